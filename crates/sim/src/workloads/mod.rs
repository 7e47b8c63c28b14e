//! Client workloads. Each implements [`Workload`](crate::world::actors::Workload), and has its own
//! buckets and checks.
//!
//! Almost every seed runs [`registers`]. Most other workloads use their own random stream, so
//! adding one does not affect the seeds that do not run it.

pub(crate) mod bucket_cuts;
pub(crate) mod bucket_updates;
pub(crate) mod closed_buckets;
pub(crate) mod collections;
pub(crate) mod combinations;
pub(crate) mod contenders;
pub(crate) mod crdt;
pub(crate) mod creations;
pub(crate) mod degraded;
pub(crate) mod duplicates;
pub(crate) mod erasure;
pub(crate) mod exclusive;
pub(crate) mod expiring;
pub(crate) mod first_ttls;
pub(crate) mod flood;
pub(crate) mod keyspaces;
pub(crate) mod large_collections;
pub(crate) mod late_puts;
pub(crate) mod ledger;
pub(crate) mod linearizable;
pub(crate) mod live_values;
mod log;
pub(crate) mod redis;
pub(crate) mod registers;
pub(crate) mod retirements;
mod script;
pub(crate) mod sequences;
pub(crate) mod successions;
pub(crate) mod survivors;
pub(crate) mod timed;
pub(crate) mod transfers;
pub(crate) mod watchers;
pub(crate) mod weekend;

use quorate_protocol::{Rejection, Response};

use crate::clients::SKEW_US;
use crate::world::World;
use crate::world::host::EPOCH_MS;

/// How long a client waits after requesting a bucket creation, in microseconds.
pub(crate) const CREATE_US: u64 = 500_000;

/// Whether an expiry time may have passed according to any clock.
pub(crate) fn may_have_expired(world: &World, expires_ms: u64) -> bool {
    let now_ms = EPOCH_MS + world.now / 1_000;
    !world.fault_log.clocks_jumped.is_empty() || expires_ms <= now_ms + SKEW_US / 1_000
}

/// Whether this expiry time had passed according to every clock `late_ms` ago. Returns false if a
/// clock may be wrong.
pub(crate) fn has_definitely_expired(world: &World, expires_ms: Option<u64>, late_ms: u64) -> bool {
    let now_ms = EPOCH_MS + world.now / 1_000;
    let jumped =
        !world.fault_log.clocks_jumped.is_empty() && world.now < world.fault_log.clocks_right_from;
    expires_ms.is_some_and(|e| e + SKEW_US / 1_000 + late_ms < now_ms) && !jumped
}

/// Returns the maximum age of the data in the response to a write made at `written_at`. The
/// response reflects the key's state at that time, even if the write then waited for other
/// replicas.
pub(crate) fn response_age_ms(world: &World, written_at: Option<u64>) -> u64 {
    written_at.map_or(0, |at| (world.now - at) / 1_000 + 1)
}

/// Whether a request failed because nodes are stopping or starting, rather than because its bucket
/// is new.
pub(crate) fn is_restart_failure(response: &Response) -> bool {
    match response {
        Response::QuorumTimeout(_) => true,
        Response::Rejected(Rejection::BucketChanged(_)) => false,
        response => response.may_succeed_elsewhere(),
    }
}
