//! Decides whether this replica streams to another one (see [`super::stream`]).

use quorate_causal::DotSet;
use quorate_protocol::{Rejection, ReplicaReply};

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::stream::{is_worth_scanning, seen_dots_if_small};
use crate::context::NodeContext;
use crate::context::stream_page::{StreamPageJob, stream_reply};
use crate::replica::units::rejected;

impl AntiEntropy {
    /// Runs one time slice of a page. Returns the reply once there is one.
    pub(crate) fn stream_page_slice(
        &mut self,
        cx: &mut NodeContext,
        job: &mut StreamPageJob,
        units: usize,
        is_late: bool,
    ) -> Option<ReplicaReply> {
        if job.keys_min > 0 && !self.agrees_to_stream(cx, job) {
            if !self.is_behind_requester(cx, job) {
                return Some(stream_reply(None));
            }
            // The requester's exchange would now push its keys one by one, so stop it. This
            // replica's own exchange gets them by a stream, and covers both directions.
            self.queue_exchange((job.vnode, job.requester), false);
            self.schedule_check(cx.now);
            let reason = "catching up with another replica".to_owned();
            return Some(rejected(Rejection::Recovering(reason)));
        }
        job.keys_min = 0;
        cx.health.slowness.record_load(cx.now);
        job.read_slice(cx, units, is_late)
    }

    /// Whether the requester lacks enough of the local data to justify a scan.
    fn agrees_to_stream(&self, cx: &NodeContext, job: &StreamPageJob) -> bool {
        let vnode = job.vnode;
        let keys = cx.replica.vnodes.key_count(vnode);
        // A vnode that is being filled would end the outgoing stream too early.
        if self.awaits_full_stream(cx, vnode) {
            return false;
        }
        if let Some(remote) = &job.seen
            && let Some(local) = seen_dots_if_small(cx, vnode)
        {
            return is_worth_scanning(cx, count_missing(&local, remote), keys);
        }
        keys >= job.keys_min
    }

    /// Whether this replica lacks many of the requester's writes, and can fetch them itself.
    ///
    /// Two replicas cannot keep rejecting each other. Each does so only if it lacks more of the
    /// other's dots than the reverse, or while its own stream runs, during which it requests no
    /// other.
    fn is_behind_requester(&self, cx: &NodeContext, job: &StreamPageJob) -> bool {
        let vnode = job.vnode;
        let Some(remote) = &job.seen else {
            return false;
        };
        let can_fetch = cx.replica.vnodes.is_complete(vnode)
            && !cx.replica.disk.is_full()
            && cx.is_up(job.requester)
            && cx.primaries(vnode).contains(&job.requester);
        if !can_fetch {
            return false;
        }
        let keys = cx.replica.vnodes.key_count(vnode);
        // Check for a running stream first. It fragments the dot clock, so `seen_dots_if_small` may
        // return `None`.
        self.is_receiving_incremental_stream(vnode)
            || seen_dots_if_small(cx, vnode)
                .is_some_and(|local| is_worth_scanning(cx, count_missing(remote, &local), keys))
    }
}

/// Counts the `dots` that are not in `seen`. This exceeds the number of missed keys if a key was
/// written several times.
fn count_missing(dots: &DotSet, seen: &DotSet) -> u64 {
    let mut missing = dots.clone();
    missing.subtract(seen);
    missing
        .iter()
        .flat_map(|(_, intervals)| intervals.iter())
        .fold(0, |count, (first, last)| {
            count.saturating_add(last - first).saturating_add(1)
        })
}
