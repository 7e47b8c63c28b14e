//! Missing-value checks: a vote that distinguishes a delete from data loss (rule R3).
//!
//! A check begins when this replica has seen a value but has neither the value nor its tombstone,
//! while another replica still has the value. Either the value was deleted and its tombstone
//! purged, or this replica has lost it. The primaries vote to decide which. A recovering or
//! bootstrapping vnode also begins a check if its anti-entropy peer rejects one of its values.

use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{Dot, DotSet, Record};
use quorate_protocol::{
    DotStatus, DotStatusRequest, DotStatuses, MaintenanceReply, MaintenanceRequest, MergeRequest,
    ReplicaRequest,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, key_hash, log_debug, log_failure, log_warn};
use crate::replica::rows::KeyRef;
use crate::replica::{OwnedKey, decode};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of concurrent checks.
const IN_FLIGHT_MAX: usize = 32;

/// A check in progress for one key.
#[derive(Debug)]
struct MissingValueCheck {
    /// The dots of the missing values.
    dots: Vec<Dot>,
    /// The primaries that have not voted yet.
    awaited: BTreeSet<NodeId>,
    votes: SmallMap<NodeId, DotStatuses>,
}

/// The worker that runs missing-value checks.
#[derive(Debug, Default)]
pub(crate) struct MissingValueChecker {
    in_progress: BTreeMap<OwnedKey, MissingValueCheck>,
}

/// The result of the vote on one dot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckOutcome {
    /// The value was deleted.
    Deleted,
    /// The value is alive. Every replica that lacks it has lost it.
    Alive,
    /// The votes do not decide the outcome.
    Inconclusive,
}

/// Counts the votes of all `n` primaries on one dot. `None` stands for a primary that did not
/// respond.
pub(crate) fn check_outcome(statuses: &[Option<DotStatus>]) -> CheckOutcome {
    let count = |status: DotStatus| statuses.iter().filter(|v| **v == Some(status)).count();
    let unanswered = statuses.iter().filter(|v| v.is_none()).count();
    let live = count(DotStatus::Live);
    let unsure = count(DotStatus::LiveUnsure);
    let missing = count(DotStatus::Missing);
    // These replicas were bootstrapped from sources that lacked the value, and may have lost it
    // unnoticed. Their votes therefore count only if no intact replica has the value.
    let bootstrapped_without = count(DotStatus::BootstrappedWithout);
    let majority = statuses.len() / 2 + 1;
    // A tombstone is purged only after every replica has confirmed it, and confirming marks the
    // value's dot as seen. If one replica never saw the dot, no tombstone was purged, so a deleted
    // value would still have a tombstone on some replica.
    let never_purged = count(DotStatus::Unseen) > 0;
    if count(DotStatus::Removed) > 0 {
        CheckOutcome::Deleted
    } else if never_purged && unanswered == 0 && live + unsure > 0 {
        CheckOutcome::Alive
    } else if live > 0 {
        if missing >= majority && !never_purged {
            CheckOutcome::Deleted
        } else if missing + unanswered >= majority {
            CheckOutcome::Inconclusive
        } else {
            CheckOutcome::Alive
        }
    } else if unanswered > 0 || never_purged {
        // Either some primaries did not vote, or none has the value and no tombstone for it was
        // ever purged. In the latter case the value is still in transit, for example in a hint.
        CheckOutcome::Inconclusive
    } else if missing + bootstrapped_without > 0 {
        CheckOutcome::Deleted
    } else if unsure > 0 {
        CheckOutcome::Alive
    } else {
        CheckOutcome::Inconclusive
    }
}

impl Worker for MissingValueChecker {
    /// Due immediately (`Time::default()` is in the past) if a key awaits a check and the
    /// concurrency limit allows one.
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let can_begin =
            cx.replica.damage.queued_check_count() > 0 && self.in_progress.len() < IN_FLIGHT_MAX;
        can_begin.then_some(Time::default())
    }

    /// Starts missing-value checks.
    fn step(&mut self, cx: &mut NodeContext) {
        while self.in_progress.len() < IN_FLIGHT_MAX {
            let Some((owned_key, dots)) = cx.replica.damage.pop_queued_check() else {
                break;
            };
            let (vnode, bucket, key) = owned_key.clone();
            if !cx.is_replica(vnode) || self.in_progress.contains_key(&owned_key) {
                continue;
            }
            let dots: Vec<Dot> = dots.into_iter().collect();
            cx.replica
                .damage
                .watch_removals(KeyRef::new(vnode, bucket, &key), &dots);
            let wire_dots = dots.iter().map(|dot| (dot.actor.0, dot.counter)).collect();
            let request = DotStatusRequest {
                vnode,
                bucket,
                key,
                dots: wire_dots,
            };
            let primaries = cx.primaries(vnode);
            let awaited = primaries.into_iter().filter(|n| cx.is_up(*n)).collect();
            let check = MissingValueCheck {
                dots,
                awaited,
                votes: SmallMap::new(),
            };
            let nodes = check.awaited.clone();
            self.in_progress.insert(owned_key.clone(), check);
            cx.emit(Event::MissingValueChecked);
            for node in nodes {
                let request = MaintenanceRequest::DotStatuses(request.clone());
                cx.request_maintenance(
                    node,
                    request,
                    RequestPurpose::CheckMissing(owned_key.clone()),
                );
            }
        }
    }
}

impl MissingValueChecker {
    /// Handles a primary's vote. `reply` is `None` if the request failed.
    pub(crate) fn on_dot_statuses(
        &mut self,
        cx: &mut NodeContext,
        owned_key: OwnedKey,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(check) = self.in_progress.get_mut(&owned_key) else {
            return;
        };
        check.awaited.remove(&from);
        if let Some(MaintenanceReply::DotStatuses(vote)) = reply
            && vote.statuses.len() == check.dots.len()
        {
            check.votes.insert(from, vote);
        }
        if check.awaited.is_empty()
            && let Some(check) = self.in_progress.remove(&owned_key)
        {
            self.finish_check(cx, &owned_key, &check);
        }
    }

    /// Counts the votes, and deletes or restores the values.
    fn finish_check(
        &mut self,
        cx: &mut NodeContext,
        owned_key: &OwnedKey,
        check: &MissingValueCheck,
    ) {
        let (vnode, bucket, key) = owned_key;
        let removal_arrived = cx.replica.damage.unwatch_removals(*vnode, *bucket, key);
        if !cx.is_replica(*vnode) {
            return; // Another node holds the vnode now.
        }
        let primaries = cx.primaries(*vnode);
        let mut deleted = Vec::new();
        let mut alive = DotSet::new();
        for (i, dot) in check.dots.iter().enumerate() {
            let statuses: Vec<Option<DotStatus>> = primaries
                .iter()
                .map(|node| check.votes.get(node).map(|vote| vote.statuses[i]))
                .collect();
            let outcome = check_outcome(&statuses);
            log_outcome(cx, owned_key, *dot, outcome, &primaries, &statuses);
            match outcome {
                CheckOutcome::Deleted => {
                    deleted.push(*dot);
                }
                CheckOutcome::Alive => {
                    alive.insert(*dot);
                }
                CheckOutcome::Inconclusive => cx.emit(Event::MissingValueInconclusive),
            }
        }
        if !deleted.is_empty() {
            cx.emit(Event::MissingValueDeleted);
            cx.replica.add_removed_to_clock(*vnode, &deleted);
            let tombstones: DotSet = deleted.into_iter().collect();
            // Send the tombstones together with the primaries' other values. One of these may have
            // replaced the deleted value, and a replica that lacks it would otherwise be left with
            // no value at all.
            let mut removal = Record::from_parts(Vec::new(), tombstones);
            for vote in check.votes.values() {
                if let Ok(record) = decode(&vote.record) {
                    removal.merge(&record);
                }
            }
            let removal = removal.encode();
            let mut holders: BTreeSet<NodeId> = check
                .votes
                .iter()
                .filter(|(_, vote)| {
                    vote.statuses
                        .iter()
                        .any(|status| matches!(status, DotStatus::Live | DotStatus::LiveUnsure))
                })
                .map(|(node, _)| *node)
                .collect();
            // Also merge the removal locally. If this replica never had the value, it has no other
            // way to learn of the removal.
            holders.insert(cx.config.me);
            for node in holders {
                let merge = MergeRequest::new(*vnode, *bucket, key.clone(), removal.clone());
                let merge = ReplicaRequest::Merge(merge);
                cx.call(node, merge);
            }
        }
        // If the bucket was dropped in the meantime, restore nothing. Its purge may have passed
        // this key already, so nothing would delete the restored value.
        let may_touch = cx.is_accessible(*bucket, vnode.keyspace);
        if alive.is_empty() || removal_arrived || !may_touch {
            return;
        }
        // Restore from the whole records of the replicas that have the values. These records also
        // have tombstones for values that may still be live here.
        let mut remote = Record::new();
        for vote in check.votes.values() {
            let Ok(record) = decode(&vote.record) else {
                continue;
            };
            if record
                .live()
                .iter()
                .any(|value| alive.contains(value.range.dot))
            {
                remote.merge(&record);
            }
        }
        match cx
            .replica
            .restore_lost_values(*vnode, *bucket, key, &remote, &alive)
        {
            Ok(true) => {
                cx.emit(Event::ValueRestored);
                log_warn!(
                    cx,
                    "lost value restored from other replicas",
                    vnode = cx.vnode_name(*vnode),
                    bucket = cx.bucket_name(*bucket),
                    key_hash = key_hash(key)
                );
            }
            Ok(false) => {}
            Err(rejection) => log_failure!(
                cx,
                Cause::from(rejection),
                "failed to restore lost value",
                vnode = cx.vnode_name(*vnode),
                bucket = cx.bucket_name(*bucket),
                key_hash = key_hash(key)
            ),
        }
    }
}

/// Logs the vote on one value. Logs a warning if a live value is deleted although no replica has
/// its tombstone, because the delete is then only inferred.
fn log_outcome(
    cx: &mut NodeContext,
    owned_key: &OwnedKey,
    dot: Dot,
    outcome: CheckOutcome,
    primaries: &[NodeId],
    statuses: &[Option<DotStatus>],
) {
    let (vnode, bucket, key) = owned_key;
    let has_vote = |status| statuses.contains(&Some(status));
    let is_live = has_vote(DotStatus::Live) || has_vote(DotStatus::LiveUnsure);
    if outcome == CheckOutcome::Deleted && is_live && !has_vote(DotStatus::Removed) {
        log_warn!(
            cx,
            "repair deleted a value that other replicas no longer have",
            vnode = cx.vnode_name(*vnode),
            bucket = cx.bucket_name(*bucket),
            key_hash = key_hash(key),
            dot = dot.to_string(),
            votes = describe_votes(cx, primaries, statuses)
        );
    } else {
        log_debug!(
            cx,
            "missing-value check finished",
            vnode = cx.vnode_name(*vnode),
            bucket = cx.bucket_name(*bucket),
            key_hash = key_hash(key),
            dot = dot.to_string(),
            votes = describe_votes(cx, primaries, statuses),
            outcome = format!("{outcome:?}")
        );
    }
}

fn describe_votes(
    cx: &NodeContext,
    primaries: &[NodeId],
    statuses: &[Option<DotStatus>],
) -> String {
    let votes: Vec<String> = primaries
        .iter()
        .zip(statuses)
        .map(|(node, status)| match status {
            Some(status) => format!("{}: {status:?}", cx.name_of(*node)),
            None => format!("{}: no reply", cx.name_of(*node)),
        })
        .collect();
    votes.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_decide_whether_a_missing_value_was_deleted() {
        use DotStatus::{BootstrappedWithout, Live, LiveUnsure, Missing, Removed, Unknown, Unseen};
        // A tombstone on any replica decides the vote.
        assert_eq!(
            check_outcome(&[Some(Live), Some(Live), Some(Removed)]),
            CheckOutcome::Deleted
        );
        // Either one replica has lost the value, or one replica missed the delete and the others
        // have purged the tombstone.
        assert_eq!(
            check_outcome(&[Some(Live), Some(Live), Some(Missing)]),
            CheckOutcome::Alive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), Some(Missing)]),
            CheckOutcome::Deleted
        );
        // A replica that has lost state does not vote for a delete.
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), Some(Unknown)]),
            CheckOutcome::Alive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), None]),
            CheckOutcome::Inconclusive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Unknown), None]),
            CheckOutcome::Alive
        );
        // The value never reached all replicas and none has it now, so it is still in transit.
        assert_eq!(
            check_outcome(&[Some(Missing), Some(Unseen), Some(Unseen)]),
            CheckOutcome::Inconclusive
        );
        // The only replica that has the value has lost state.
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(Missing), Some(Unknown)]),
            CheckOutcome::Deleted
        );
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(Missing), None]),
            CheckOutcome::Inconclusive
        );
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(Unknown), Some(Unknown)]),
            CheckOutcome::Alive
        );
        // All replicas that had seen the delete have left the layout. The replicas that replaced
        // them were bootstrapped without the value.
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(BootstrappedWithout), Some(Unknown)]),
            CheckOutcome::Deleted
        );
        // But if an intact replica has the value, these replicas may have been bootstrapped from
        // one that had lost it.
        assert_eq!(
            check_outcome(&[
                Some(Live),
                Some(BootstrappedWithout),
                Some(BootstrappedWithout)
            ]),
            CheckOutcome::Alive
        );
        // A replica that never saw the value did not confirm a tombstone, so none was purged. But a
        // replica that did not respond may have a tombstone.
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(Missing), Some(Unseen)]),
            CheckOutcome::Alive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), Some(Missing), Some(Unseen)]),
            CheckOutcome::Alive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), Some(Unseen), None, None]),
            CheckOutcome::Inconclusive
        );
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing), Some(Missing), Some(Unseen), None]),
            CheckOutcome::Inconclusive
        );
        assert_eq!(
            check_outcome(&[Some(LiveUnsure), Some(Removed), Some(Unseen)]),
            CheckOutcome::Deleted
        );
        // A tie keeps the value.
        assert_eq!(
            check_outcome(&[Some(Live), Some(Missing)]),
            CheckOutcome::Alive
        );
    }
}
