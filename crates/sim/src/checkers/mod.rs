//! Invariants that hold under all workloads and faults. Each workload has further checks.

pub(crate) mod convergence;
pub(crate) mod keyspace_purge;
mod layouts;
mod messages;
pub(crate) mod operation_ids;
mod overwrites;
mod repairs;
mod responses;
mod snapshots;
mod status;
mod storage;
pub(crate) mod streams;
pub(crate) mod ttl_searches;

use self::keyspace_purge::KeyspacePurgeChecker;
use self::layouts::LayoutChecker;
use self::messages::MessageChecker;
use self::overwrites::OverwriteChecker;
use self::repairs::RepairChecker;
use self::responses::ResponseChecker;
use self::snapshots::SnapshotChecker;
use self::status::StatusChecker;
use self::storage::StorageChecker;
use crate::world::actors::ActorRegistry;

/// Adds all checkers to a run. `keys` are the keys of the register workload.
pub(crate) fn add_checkers(actors: &mut ActorRegistry, keys: &[String]) {
    actors.add_checker(KeyspacePurgeChecker::new(keys));
    actors.add_checker(LayoutChecker::default());
    actors.add_checker(MessageChecker);
    actors.add_checker(OverwriteChecker);
    actors.add_checker(RepairChecker::new(keys));
    actors.add_checker(ResponseChecker);
    actors.add_checker(SnapshotChecker::default());
    actors.add_checker(StatusChecker);
    actors.add_checker(StorageChecker);
}
