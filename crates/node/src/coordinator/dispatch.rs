//! Dispatches replica replies and connection losses to the requests that they affect.

use quorate_protocol::{Rejection, ReplicaReply, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::request_log::reply_label;
use crate::coordinator::{Coordinator, RequestKind};

impl Coordinator {
    /// Handles a replica's reply to a request. The replica may be this node itself.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        message_id: RequestId,
        reply: ReplicaReply,
    ) {
        let now = cx.now;
        if let ReplicaReply::NotForwarded(nodes) = reply {
            return self.send_directly(cx, message_id, nodes);
        }
        let (id, repeats) = match self.follow_ups.remove(&message_id) {
            Some(follow_up) => follow_up,
            None => (self.scans.remove(&message_id).unwrap_or(message_id), 0),
        };
        if let ReplicaReply::Rejected(Rejection::BucketChanged(entry)) = &reply {
            self.on_bucket_changed(cx, id, entry);
        }
        if self.repairs.remove_in_flight(id, from) {
            return;
        }
        cx.on_lag_probe_reply(from, message_id, &reply);
        if let Some(peer) = cx.peers.get_mut(&from) {
            peer.stats.on_replica_reply(now, message_id, &reply);
        }
        self.log_reply(cx, id, from, reply_label(&reply));
        if let ReplicaReply::MissingDependencies(reply) = &reply {
            return self.on_missing_dependencies(cx, id, from, reply);
        }
        let Some(state) = self.requests.get_mut(&id) else {
            return; // The request has ended, or this is the reply to a probe.
        };
        if let Some(log) = &mut state.request_cx.explain_log {
            log.record_reply(now, from, &reply);
        }
        match &mut state.kind {
            RequestKind::Write(_) => self.on_write_reply(cx, id, from, reply, repeats),
            RequestKind::Read(_) => self.on_read_reply(cx, id, from, reply, repeats),
            RequestKind::Change(_) => self.on_change_reply(cx, from, id, reply),
            RequestKind::List(_) => {
                if let ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }) = reply {
                    cx.on_wrong_layout(from);
                }
                self.on_scan_reply(cx, id, message_id, Some(reply));
            }
            RequestKind::Status(status) => {
                match reply {
                    ReplicaReply::Status(reported) => status.on_status(from, *reported),
                    _ => status.mark_failed(from),
                }
                self.advance_status(cx, id);
            }
            // This is a rejection, because tables go to `on_table_merged`.
            RequestKind::BucketList(_) => self.stop_awaiting_table(cx, id, from),
            // Layout replies go to `membership`.
            RequestKind::Apply
            | RequestKind::Forward(_)
            | RequestKind::Repair(_)
            | RequestKind::PreRead(_)
            | RequestKind::Consensus(_)
            | RequestKind::Waiting(_) => {}
        }
    }

    /// Stops using a node as a replica. Requests forwarded to it continue.
    pub(crate) fn on_replica_lost(&mut self, cx: &mut NodeContext, node: NodeId) {
        let now = cx.now;
        self.repairs.forget(node);
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            let Some(state) = self.requests.get_mut(&id) else {
                continue;
            };
            if let Some(log) = &mut state.request_cx.explain_log {
                log.record_disconnect(now, node);
            }
            match &mut state.kind {
                RequestKind::Write(_) => self.on_write_replica_lost(cx, id, node),
                RequestKind::Read(read) => {
                    if read.awaits(node) {
                        read.on_disconnect(node);
                        self.advance_read(cx, id);
                    }
                }
                RequestKind::Change(change) => {
                    change.mark_failed(node);
                    self.advance_change(cx, id);
                }
                RequestKind::List(list) => {
                    for scan in list.scans_in_flight_to(node) {
                        self.on_scan_reply(cx, id, scan, None);
                    }
                }
                RequestKind::BucketList(_) => self.stop_awaiting_table(cx, id, node),
                // A repair detects the lost node when its own maintenance requests fail.
                RequestKind::Repair(_) => {}
                RequestKind::Status(status) => {
                    status.mark_failed(node);
                    self.advance_status(cx, id);
                }
                // A write's pre-reads are separate requests, which handle the lost node themselves.
                RequestKind::Apply
                | RequestKind::Forward(_)
                | RequestKind::PreRead(_)
                | RequestKind::Consensus(_)
                | RequestKind::Waiting(_) => {}
            }
        }
    }
}
