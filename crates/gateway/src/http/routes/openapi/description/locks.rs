//! Locks.

use super::parameters::{self, BucketPath, KeyPath};
use super::problems;

/// Acquire a lock
///
/// Requires a linearizable bucket. A `423` response includes the `holder`. With `wait`, the client
/// joins a FIFO queue and must retry immediately after each `423` to keep its position. Clients
/// should measure the lease from just before sending the successful request.
#[utoipa::path(
    post,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Acquire),
    responses(
        (
            status = 204,
            description = "Lock acquired.",
            headers(
                ("Quorate-Fencing-Token", description = "Fencing token, greater than that of any \
                    previous holder."),
            ),
        ),
        problems::AcquireLock,
    ),
)]
pub(super) fn acquire_lock() {}

/// Renew a lock lease
///
/// Status `409` means that the client has lost the lock.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Renew),
    responses((status = 204, description = "Lease renewed."), problems::UpdateLock),
)]
pub(super) fn renew_lock() {}

/// Release a lock, or leave its queue
///
/// Status `409` means that the client is neither the holder nor a waiter.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/locks/{key}",
    params(BucketPath, KeyPath, parameters::Release),
    responses((status = 204, description = "Lock released, or waiter removed from the \
        queue."), problems::UpdateLock),
)]
pub(super) fn release_lock() {}
