//! Lists the buckets for a backup, after merging the bucket tables of all reachable peers.
//!
//! Backups must continue while nodes are down, so the listing requires no quorum. Its response says
//! whether the missing nodes could have acknowledged a bucket on their own.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{BucketsRequest, Message, ReplicaRequest, RequestId, Response};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};

/// How long to wait for the tables. It is well below the default timeout of clients, so that a slow
/// peer does not fail the backup.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The sans-I/O state of one bucket listing.
#[derive(Debug)]
pub(crate) struct BucketListState {
    awaited: BTreeSet<NodeId>,
    /// The nodes whose tables are part of the local one, including this node.
    merged: BTreeSet<NodeId>,
}

impl Coordinator {
    /// Requests the bucket table of every reachable peer. A node that has just started also waits
    /// for peers that are not connected yet, because a scheduled backup may be due at once.
    pub(crate) fn begin_bucket_list(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
    ) {
        request_cx.deadline = request_cx.deadline.min(cx.now.after(TIMEOUT));
        let awaited: BTreeSet<NodeId> = cx
            .peers
            .keys()
            .copied()
            .filter(|node| cx.is_up(*node) || cx.may_connect_soon(*node))
            .collect();
        let is_alone = awaited.is_empty();
        let merged = BTreeSet::from([cx.config.me]);
        let state = BucketListState { awaited, merged };
        let id = self.start(cx, request_cx, RequestKind::BucketList(state));
        if is_alone {
            return self.finish_bucket_list(cx, id);
        }
        for node in cx.up_peers() {
            self.request_table(cx, id, node);
        }
    }

    /// Requests the table of a newly connected peer, for each listing that waits for it.
    pub(crate) fn request_awaited_tables(&self, cx: &mut NodeContext, node: NodeId) {
        for (id, state) in &self.requests {
            if let RequestKind::BucketList(list) = &state.kind
                && list.awaited.contains(&node)
            {
                self.request_table(cx, *id, node);
            }
        }
    }

    fn request_table(&self, cx: &mut NodeContext, id: RequestId, node: NodeId) {
        let header = self.requests[&id].request_cx.replica_header(cx);
        let digest = cx.buckets.digest();
        let request = ReplicaRequest::Buckets(BucketsRequest { digest });
        cx.send(node, Message::Replica(id, header, request));
    }

    /// Records that a peer's reply to the table request `id` has been merged.
    pub(crate) fn on_table_merged(&mut self, cx: &mut NodeContext, from: NodeId, id: RequestId) {
        if let Some(list) = self.bucket_list_state_mut(id) {
            list.merged.insert(from);
            self.stop_awaiting_table(cx, id, from);
        }
    }

    /// Stops waiting for a peer's table, and responds if no other table is awaited.
    pub(crate) fn stop_awaiting_table(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        node: NodeId,
    ) {
        let Some(list) = self.bucket_list_state_mut(id) else {
            return;
        };
        list.awaited.remove(&node);
        if list.awaited.is_empty() {
            self.finish_bucket_list(cx, id);
        }
    }

    /// Responds with the buckets of the tables that have arrived so far.
    pub(crate) fn finish_bucket_list(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(list) = self.bucket_list_state(id) else {
            return;
        };
        let missing = cx
            .layouts
            .nodes()
            .into_iter()
            .filter(|node| !list.merged.contains(node))
            .collect();
        let response = Response::MergedBuckets {
            buckets: cx.buckets.describe_buckets_in_use(&cx.layouts),
            may_lack_buckets: cx.buckets.could_form_write_quorum(&missing),
        };
        self.finish(cx, id, response);
    }
}
