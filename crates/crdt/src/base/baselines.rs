//! Baselines: earlier versions of a counter total, which reads subtract after a partial end.
//!
//! A Redis `DEL` or a deadline ends the increments that were made before it. An actor that has
//! missed it continues its total, so the next version includes ended and current increments. To
//! separate them, a read needs the last version from before the end. There are two sources:
//!
//! - An actor that is out of contact keeps a *history* of its versions.
//! - A write that sets a deadline at short notice stores *snapshots* of the other actors' totals,
//!   because the deadline may pass before they notice that they are out of contact.
//!
//! Both are bounded. Without the exact version, the increments since the closest one survive.

use quorate_causal::{DotRange, Sibling};

use crate::base::sync::CONVERGED_MS;
use crate::base::write::{Limits, WriteContext};

/// The number of earlier versions in a full history. Each increment decodes all of them. A longer
/// outage thins the history, until the gaps are at most a 15th of its duration.
const HISTORY_VERSIONS_MAX: usize = 32;

impl Limits {
    /// Returns these limits for a write to a projection of a record that has `totals_bytes`.
    pub(crate) fn with_history_of(self, totals_bytes: usize) -> Limits {
        let has_room = totals_bytes < self.history_bytes_max;
        Limits {
            history_bytes_max: if has_room { usize::MAX } else { 0 },
            ..self
        }
    }
}

/// Decides which versions of its totals a write keeps.
#[derive(Clone, Copy)]
pub(crate) struct History<'a> {
    inputs: WriteContext<'a>,
    has_room: bool,
}

impl<'a> History<'a> {
    /// `totals_bytes` measures the totals of the key. It is called only during an outage.
    pub(crate) fn new(inputs: WriteContext<'a>, totals_bytes: impl FnOnce() -> usize) -> Self {
        let has_room = inputs.sync_state.lost_contact_ms.is_some()
            && totals_bytes() < inputs.limits.history_bytes_max;
        History { inputs, has_room }
    }

    /// Returns the ranges that an increment removes, given the `versions` of its total, oldest
    /// first.
    pub(crate) fn replaced_versions(self, mut versions: Vec<&Sibling>) -> Vec<DotRange> {
        let sync_state = self.inputs.sync_state;
        if !self.inputs.stores_write_times || sync_state.lost_contact_ms.is_none() {
            return versions.iter().map(|version| version.range).collect();
        }
        // No unknown end can precede a version that all replicas have.
        let first = versions
            .iter()
            .rposition(|version| sync_state.is_replicated(version.expiry.written_ms()));
        let mut replaced: Vec<&Sibling> = versions.drain(..first.unwrap_or(0)).collect();
        if self.has_room {
            while versions.len() > HISTORY_VERSIONS_MAX {
                replaced.push(versions.remove(densest_version(&versions, self.inputs.now_ms)));
            }
        } else if versions.len() > 1 {
            replaced.push(versions.remove(densest_version(&versions, self.inputs.now_ms)));
        } else {
            // Begin a history only with the version that the unreachable replica may know.
            replaced
                .extend(versions.pop_if(|it| !sync_state.precedes_outage(it.expiry.written_ms())));
        }
        replaced.iter().map(|version| version.range).collect()
    }
}

/// Returns the index of the version whose removal leaves the shortest gap. It is never the first.
fn densest_version(versions: &[&Sibling], now_ms: u64) -> usize {
    let written_ms = |index: usize| {
        let version = versions.get(index);
        version.map_or(now_ms, |version| version.expiry.written_ms())
    };
    (1..versions.len())
        .min_by_key(|index| written_ms(index + 1).saturating_sub(written_ms(index - 1)))
        .expect("there are several versions")
}

impl WriteContext<'_> {
    /// Whether moving a deadline from `old_ms` to `new_ms` needs snapshots. `None` is no deadline.
    /// Before a more distant deadline, each actor receives it, or begins its history.
    pub(crate) fn is_short_notice(self, old_ms: Option<u64>, new_ms: Option<u64>) -> bool {
        let limit_ms = old_ms.unwrap_or(u64::MAX).min(self.now_ms + CONVERGED_MS);
        self.stores_write_times && new_ms.is_some_and(|new_ms| new_ms < limit_ms)
    }
}
