//! Locks.

use super::parameters::{self, BucketPath, KeyPath};
use super::problems;

/// Acquire a lock
///
/// The bucket must be linearizable. Status `423` names the `holder`. With `wait`, the client joins
/// a FIFO queue, and repeats the same request immediately after each `423` to keep its position.
/// The lease counts from before the client sent the successful request.
#[utoipa::path(
    post,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Acquire),
    responses(
        (
            status = 204,
            description = "The client holds the lock.",
            headers(
                ("Quorate-Fencing-Token", description = "Greater than that of earlier holders."),
            ),
        ),
        problems::AcquireLock,
    ),
)]
pub(super) fn acquire_lock() {}

/// Renew the lease of a lock
///
/// Status `409` means that the client has lost the lock.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Renew),
    responses((status = 204, description = "The lease has restarted."), problems::UpdateLock),
)]
pub(super) fn renew_lock() {}

/// Release a lock, or leave its queue
///
/// Status `409` means that the client is neither the holder nor a waiter.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Release),
    responses((status = 204, description = "The client is removed."), problems::UpdateLock),
)]
pub(super) fn release_lock() {}
