//! Groups of clients. Each implements [`Workload`](crate::world::actors::Workload), and has its own
//! buckets and checks.
//!
//! Almost every seed has the [`registers`]. Most other workloads have their own random stream, so a
//! seed without them runs as if they did not exist.

pub(crate) mod bucket_updates;
pub(crate) mod collections;
pub(crate) mod combinations;
pub(crate) mod contenders;
pub(crate) mod crdt;
pub(crate) mod creations;
pub(crate) mod degraded;
pub(crate) mod expiring;
pub(crate) mod flood;
pub(crate) mod keyspaces;
pub(crate) mod large_collections;
pub(crate) mod ledger;
pub(crate) mod linearizable;
mod log;
pub(crate) mod redis;
pub(crate) mod registers;
pub(crate) mod retirements;
pub(crate) mod sequences;
pub(crate) mod transfers;
pub(crate) mod watchers;

use quorate_protocol::{Rejection, Response};

use crate::clients::SKEW_US;
use crate::world::World;
use crate::world::host::EPOCH_MS;

/// How long a client waits after it has asked for a bucket, in microseconds.
pub(crate) const CREATE_US: u64 = 500_000;

/// Whether an expiry time may have passed according to any clock.
pub(crate) fn may_have_expired(world: &World, expires_ms: u64) -> bool {
    let now_ms = EPOCH_MS + world.now / 1_000;
    !world.fault_log.clocks_jumped.is_empty() || expires_ms <= now_ms + SKEW_US / 1_000
}

/// Whether this expiry time had passed according to every clock `late_ms` ago. Also false if a
/// clock may be wrong.
pub(crate) fn is_long_over(world: &World, expires_ms: Option<u64>, late_ms: u64) -> bool {
    let now_ms = EPOCH_MS + world.now / 1_000;
    let jumped =
        !world.fault_log.clocks_jumped.is_empty() && world.now < world.fault_log.clocks_right_from;
    expires_ms.is_some_and(|e| e + SKEW_US / 1_000 + late_ms < now_ms) && !jumped
}

/// The maximum age of what a response shows, if it responds to a write from this time: it shows
/// what the key had when the write was made, although the write may wait for other replicas.
pub(crate) fn age_ms(world: &World, written_at: Option<u64>) -> u64 {
    written_at.map_or(0, |at| (world.now - at) / 1_000 + 1)
}

/// Whether a request has failed because nodes stop or start, and not because its bucket is new.
pub(crate) fn is_failure_of_restart(response: &Response) -> bool {
    match response {
        Response::QuorumTimeout(_) => true,
        Response::Rejected(Rejection::BucketChanged(_)) => false,
        response => response.may_succeed_elsewhere(),
    }
}
