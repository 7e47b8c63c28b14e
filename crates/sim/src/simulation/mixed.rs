//! The `mixed` profile, which combines features that the other profiles test separately.
//!
//! Each run takes the cluster of `changes`, `alterations` or `linearizable`. The first two run the
//! workloads of `short`. Rolling upgrades, wiped disks and slow links are drawn independently.

use rand::RngExt;

use super::clusters;
use crate::fault_model::{FaultKind, FaultModel, SLOW_RECORDS_US};
use crate::profile::Profile;
use crate::random::stream;
use crate::world::World;
use crate::world::actors::ActorRequirement;

/// Draws the cluster shape and the operators of a run.
pub(super) fn draw_cluster(seed: u64, profile: &Profile) -> Profile {
    let mut rng = stream(seed, 91);
    let cluster = match rng.random_range(0..6) {
        0 => clusters::draw_cluster(seed, &Profile::CHANGES),
        1..=3 => clusters::draw_cluster(seed, &Profile::ALTERATIONS),
        4 => clusters::draw_cluster(seed, &Profile::LINEARIZABLE),
        // The `linearizable` profile rarely draws both several regions and alterations, so force
        // that combination.
        _ => Profile {
            regions: 3,
            copies: 1,
            ..Profile::LINEARIZABLE
        },
    };
    Profile {
        name: profile.name,
        mixed: true,
        updates: rng.random_bool(0.4),
        operations: profile.operations,
        mutant: profile.mutant,
        ..cluster
    }
}

/// Makes slow links and lost disks more frequent than in the other profiles.
pub(super) fn add_faults(seed: u64, profile: &Profile, faults: &mut FaultModel) {
    use FaultKind::{Corruption, LoseUnsyncedData, RecordLoss, Rollback};
    let mut rng = stream(seed, 92);
    if profile.regions > 1 && rng.random_bool(0.3) {
        faults.slow_link_delay_us = SLOW_RECORDS_US;
    }
    // A run has at most one kind of data loss.
    let is_other_loss =
        |kind: &FaultKind| matches!(kind, Corruption | LoseUnsyncedData | RecordLoss);
    if !faults.is_none() && !faults.kinds.iter().any(is_other_loss) && rng.random_bool(0.5) {
        faults.kinds.extend([Rollback; 4]);
    }
}

/// Returns the pairs of features that a finished run has exercised, so that tests can require each
/// combination.
pub(crate) fn feature_pairs(world: &World) -> Vec<String> {
    if !world.profile.mixed {
        return Vec::new();
    }
    let has = |name: &str| world.stats.counts.get(name).is_some_and(|count| *count > 0);
    let has_regions = world.profile.regions > 1;
    let is_altered = world.cluster.keyspaces().iter().any(|keyspace| {
        world.cluster.settled_layout.replication(keyspace)
            != world.cluster.first_layout.replication(keyspace)
    });
    let features = [
        ("wipe", has("empty disk after a change")),
        ("upgrade", has("other version")),
        ("slow link", has("slow records")),
        ("altered regions", is_altered && has_regions),
        ("linearizable", world.profile.linearizable),
        ("watches", world.actors.needs(ActorRequirement::TimeToWatch)),
        ("expiry", world.actors.needs(ActorRequirement::TimeToExpire)),
        ("CRDTs", has("CRDT: added")),
        ("Redis", has("redis: done")),
    ];
    let names: Vec<_> = features
        .iter()
        .filter(|(_, is_used)| *is_used)
        .map(|(name, _)| *name)
        .collect();
    let mut pairs = Vec::new();
    for (index, first) in names.iter().enumerate() {
        pairs.extend(
            names[index + 1..]
                .iter()
                .map(|second| format!("{first} + {second}")),
        );
    }
    pairs
}
