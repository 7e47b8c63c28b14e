//! Catches up a replica that cannot merge a trimmed delta, because it has missed earlier writes of
//! the key.
//!
//! Only the missing chunks of operation ids are sent. Resending all of them could take longer than
//! filling the next one, and the replica would never catch up.

use quorate_causal::{DotSet, Record};
use quorate_protocol::{KeyChange, MergeRequest, MissingDependencies, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::permissions::Permission;

impl Coordinator {
    /// Sends a replica the CRDT items that it lacks, so that it can merge later trimmed deltas. If
    /// the write is still in flight, the items are sent with it. Otherwise, they are sent as a read
    /// repair.
    pub(crate) fn on_missing_dependencies(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        reply: &MissingDependencies,
    ) {
        let present = DotSet::decode(&reply.live_dots).unwrap_or_default();
        if self.write_state(id).is_some() {
            self.send_missing_items(cx, id, from, &present);
            self.advance_write(cx, id);
        } else if !self.repairs.is_repairing(cx.now, from, reply.vnode)
            && let Some(repair) = build_missing_items_repair(cx, reply, &present)
        {
            // Skip the repair delay for buckets with key groups. The counter could seal its next
            // chunk of operation ids during that delay.
            self.send_read_repair(cx, from, repair, false, None);
        }
    }
}

/// Returns this node's current records of the keys, without the items that are `present`.
fn build_missing_items_repair(
    cx: &mut NodeContext,
    reply: &MissingDependencies,
    present: &DotSet,
) -> Option<MergeRequest> {
    let vnode = reply.vnode;
    if !cx.is_replica(vnode) || !cx.replica.vnodes.may(Permission::ServeQuorumReads, vnode) {
        return None;
    }
    let mut changes = Vec::new();
    for (bucket, key) in &reply.keys {
        let record = cx.replica.load_cached(vnode, *bucket, key).ok()?;
        // Always include expiry items, because an expiry time can change without a new dot.
        let missing = record
            .live()
            .iter()
            .filter(|item| item.is_expiry() || !present.contains(item.range.dot))
            .cloned()
            .collect();
        changes.push(KeyChange {
            bucket: *bucket,
            key: key.clone(),
            record: Record::from_parts(missing, record.tombstones().clone()).encode(),
        });
    }
    Some(MergeRequest::from_changes(vnode, changes))
}
