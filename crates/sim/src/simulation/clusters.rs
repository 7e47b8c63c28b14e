//! Draws the shape of the cluster, for the profiles in which it varies by seed.

use rand::RngExt;

use super::mixed;
use crate::faults::lifecycle;
use crate::focus::TargetScenario;
use crate::profile::Profile;
use crate::random::stream;

/// Draws the cluster shape of a run, and whether its operators alter keyspaces.
pub(crate) fn draw_cluster(seed: u64, profile: &Profile) -> Profile {
    if profile.lifecycle {
        return lifecycle::draw_cluster(seed, profile);
    }
    if profile.mixed {
        return mixed::draw_cluster(seed, profile);
    }
    if profile.focus == Some(TargetScenario::Reverts) {
        // Reused dots harm registers and counters differently, and a proposer reuses ballots too.
        return Profile {
            counters: seed % 4 == 2,
            linearizable: seed % 4 == 3,
            ..profile.clone()
        };
    }
    if profile.focus.is_some_and(TargetScenario::steps_a_clock) && seed.is_multiple_of(2) {
        return Profile {
            nodes: (6, 9),
            large_machines: true,
            ..profile.clone()
        };
    }
    if profile.counters && profile.focus.is_none() && seed % 4 == 3 {
        return Profile {
            regions: 2,
            copies: 2,
            nodes: (4, 6),
            ..profile.clone()
        };
    }
    let mut drawn = draw_linearizable_cluster(seed, profile);
    let mut rng = stream(seed, 61);
    if profile.targets_alterations() {
        if rng.random_bool(0.5) {
            drawn.regions = 3;
            drawn.copies = 1;
        }
    } else if profile.alterations {
        // Only some runs alter keyspaces, so that the others can still use numeric quorums.
        drawn.alterations = rng.random_bool(0.4);
        if drawn.alterations {
            drawn.changes = true;
            drawn.spares = profile.spares;
        }
    }
    drawn
}

/// Draws the cluster of a linearizable profile. Other profiles are returned unchanged.
fn draw_linearizable_cluster(seed: u64, profile: &Profile) -> Profile {
    if profile.degraded {
        return draw_degraded_cluster(seed, profile);
    }
    if !profile.linearizable || profile.moves {
        return profile.clone();
    }
    let mut rng = stream(seed, 51);
    let (regions, copies, nodes) = match rng.random_range(0..6) {
        0 | 1 => (1, 3, (3, 3)),
        2 => (1, 3, (4, 4)),
        3 | 4 => (1, 5, (5, 5)),
        _ => (3, 1, (3, 4)),
    };
    // Allow membership changes only with a single region. Otherwise, a random change could remove a
    // region that the buckets use.
    let changes = profile.changes && regions == 1 && (profile.restarts || rng.random_bool(0.4));
    Profile {
        regions,
        copies,
        nodes,
        changes,
        spares: if changes { profile.spares } else { 0 },
        ..profile.clone()
    }
}

/// Picks either one region with three nodes, or three regions with one or two nodes each.
fn draw_degraded_cluster(seed: u64, profile: &Profile) -> Profile {
    let shapes = [(1, 3, 3), (3, 1, 3), (3, 1, 6), (3, 2, 6)];
    let (regions, copies, nodes) = shapes[(seed % 4) as usize];
    Profile {
        regions,
        copies,
        nodes: (nodes, nodes),
        ..profile.clone()
    }
}
