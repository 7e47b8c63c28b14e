//! Handles messages from other nodes, and requests to the local replica, which come from other
//! nodes or from the local coordinator.
//!
//! `on_peer_request` checks that a request is meant for this node and is compatible with its
//! layouts. `on_replica_request` executes it once its rows are cached (`prefetch`).
//! `process_local_messages` does the same for the messages that this node sends to itself.
//! `on_reply` routes each reply to the component that is waiting for it.
//!
//! This module also notifies every component when a node becomes unreachable (`lose_peer`).

use std::collections::BTreeSet;

use quorate_protocol::{
    Header, MergeRequest, Message, OwnershipClaim, PermissionToken, Rejection, ReplicaReply,
    ReplicaRequest, RequestId, Response, Route,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::{LocalMessage, ReplyTo, Waiter};
use crate::coordinator::ownership::Demand;
use crate::coordinator::validation;
use crate::node::Node;
use crate::node::prefetch::DispatchKind;
use crate::permissions::Permission;
use crate::replica::write::extensions::LocalWriteError;

impl Node {
    /// Handles a message from another node.
    pub(crate) fn on_message(&mut self, from: NodeId, mut message: Message) {
        // Ignore all messages if the cluster's feature level is unsupported. This node is about to
        // shut down, and must not store data that it may only partly understand.
        if self.unsupported_feature_level.is_some() {
            return;
        }
        let from = self.relay_write_if_requested(from, &mut message);
        if let Message::Replica(id, ..) = &message {
            self.cx.ledger.record_received(from, *id);
        }
        match message {
            Message::Request(id, header, request) => {
                self.begin_request(ReplyTo::Node(from, id), header, request);
            }
            Message::Response(id, response) => {
                self.coordinator
                    .on_response(&mut self.cx, from, id, response)
            }
            // Reply even if the sender has another layout, because the status also shows that
            // layouts differ.
            Message::Replica(id, _, ReplicaRequest::Status) => {
                let status = ReplicaReply::Status(Box::new(self.own_status()));
                self.cx.send(from, Message::Reply(id, status));
            }
            Message::Replica(id, header, request) => {
                self.on_peer_request(from, id, header, request, DispatchKind::New);
            }
            Message::Reply(id, reply) => {
                if let Some(peer) = self.cx.peers.get_mut(&from) {
                    peer.replied_at = self.cx.now;
                }
                self.cx.record_reply(from, id);
                self.on_reply(from, id, reply);
            }
            Message::Abandon(ids) => {
                let ids: BTreeSet<_> = ids.into_iter().collect();
                self.coordinator
                    .abandon_requests(&mut self.cx, |reply_to| match reply_to {
                        ReplyTo::Node(node, id) => node == from && ids.contains(&id),
                        ReplyTo::Client(_) | ReplyTo::Internal => false,
                    });
            }
        }
    }

    /// Validates and executes another node's request to the local replica.
    pub(crate) fn on_peer_request(
        &mut self,
        from: NodeId,
        id: RequestId,
        header: Header,
        request: ReplicaRequest,
        arrival: DispatchKind,
    ) {
        // The node may have learned of an unsupported feature level while the request was parked.
        if self.unsupported_feature_level.is_some() {
            return;
        }
        // This check must precede the layout checks, because without the bucket's entry this node
        // may not know that it is a replica for the bucket.
        if self.cx.is_for_unknown_generation(&request) {
            return self.schema.park(&mut self.cx, from, id, header, request);
        }
        let owns_request_target = self.cx.owns_request_target(&request);
        if !owns_request_target && self.may_confirm_as_former_replica(&header, &request) {
            let merged = ReplicaReply::Merged { synced: true };
            return self.cx.send(from, Message::Reply(id, merged));
        }
        let is_current = header.layout_version == self.cx.layouts.version();
        if !self.cx.accepts_layout_version(&header, &request)
            || (!owns_request_target && !is_current)
        {
            return self.cx.reject_wrong_layout(from, id);
        }
        // Reject the request if this node is not a replica for the key, because no read would find
        // the data here.
        if !owns_request_target {
            // Request the sender's bucket table, in case it has a bucket that is unknown here.
            self.cx.retry_bucket_table(from);
            // The sender may not know yet that an earlier layout has retired. In that
            // layout, this node may have been a replica.
            if self.cx.layouts.current().version() > 1 {
                return self.cx.reject_wrong_layout(from, id);
            }
            let rejected = ReplicaReply::Rejected(Rejection::Malformed(
                "node is not a replica of the partition and stores no hints for it".to_owned(),
            ));
            self.cx.send(from, Message::Reply(id, rejected));
            return;
        }
        if let ReplicaRequest::Scan(scan) = &request {
            let deadline = match validation::request_timeout(&header, &self.cx.config.limits) {
                Ok(timeout) => self.cx.now.after(timeout),
                Err(rejection) => {
                    let rejected = Message::Reply(id, ReplicaReply::Rejected(rejection));
                    self.cx.send(from, rejected);
                    return;
                }
            };
            return self
                .coordinator
                .on_scan(&mut self.cx, Waiter::Peer(from, id), deadline, scan);
        }
        self.serve_or_park(Waiter::Peer(from, id), header, request, arrival);
    }

    /// Like [`Node::on_peer_request`], for a request from this node to itself.
    pub(crate) fn on_own_request(
        &mut self,
        id: RequestId,
        request: ReplicaRequest,
        arrival: DispatchKind,
    ) {
        let version = self.cx.layouts.version();
        // If the partition has moved to other nodes, reject the request just like one from a peer.
        if !self.cx.owns_request_target(&request) {
            let rejected = ReplicaReply::Rejected(Rejection::LayoutMismatch { version });
            return self.cx.enqueue(LocalMessage::Reply(id, rejected));
        }
        let header = Header {
            layout_version: version,
            ..Header::default()
        };
        self.serve_or_park(Waiter::Local(id), header, request, arrival);
    }

    /// Resumes the requests that were parked for a bucket generation that is now known.
    pub(super) fn resume_schema_waiters(&mut self) {
        for (from, message) in self.schema.resume_parked(&mut self.cx) {
            self.on_message(from, message);
        }
    }

    /// Executes a request to the local replica.
    pub(crate) fn on_replica_request(
        &mut self,
        waiter: Waiter,
        header: &Header,
        request: ReplicaRequest,
    ) {
        // Check whether a client is waiting for the request, which a deadline indicates. Other
        // requests, such as handoff and repair, are served even in superseded bucket generations.
        let is_awaited = || match waiter {
            Waiter::Peer(..) => header.timeout_ms > 0,
            Waiter::Local(id) => self.coordinator.request_deadline(id).is_some(),
        };
        let buckets = &self.cx.buckets;
        let reject = |id, keyspace| {
            let rejection = buckets.stale_bucket_rejection(id, keyspace)?;
            (is_awaited() || buckets.is_generation_dropped(id, keyspace)).then_some(rejection)
        };
        let stale = match &request {
            ReplicaRequest::Merge(merge) => {
                let mut changes = merge.changes.iter();
                let denied = self.cx.check(Permission::AcceptWrites).err();
                denied.or_else(|| {
                    changes.find_map(|change| reject(change.bucket, merge.vnode.keyspace))
                })
            }
            ReplicaRequest::Read(read) => reject(read.bucket, read.vnode.keyspace),
            _ => None,
        };
        if let Some(rejection) = stale {
            self.cx.reply(waiter, ReplicaReply::Rejected(rejection));
            return;
        }
        if matches!(request, ReplicaRequest::Merge(_) | ReplicaRequest::Read(_)) && is_awaited() {
            self.cx.scheduler.note_request(self.cx.now);
        }
        // Check the permission only now. It may have been revoked while the request was parked.
        if let Some(token) = header.permission
            && !self.is_permitted(&request, token)
        {
            if let ReplicaRequest::Merge(merge) = &request {
                self.cx.record_rejected_merge(merge);
            }
            return self.cx.reply(waiter, ReplicaReply::Revoked(token));
        }
        match request {
            ReplicaRequest::Read(read) if read.hinted => {
                let hint_targets = self.cx.replica.hints.targets(read.vnode);
                if let Some((waiter, reply)) =
                    self.cx
                        .replica
                        .reply_to_hint_read(&read, &hint_targets, waiter)
                {
                    self.cx.reply(waiter, reply);
                }
            }
            ReplicaRequest::Read(read) => {
                if let Some((waiter, reply)) = self.cx.replica.reply_to_read(&read, waiter) {
                    self.cx.reply(waiter, reply);
                }
            }
            ReplicaRequest::Bucket(entry) => {
                if let Some((waiter, reply)) = self.cx.on_bucket_entry(waiter, *entry) {
                    self.cx.reply(waiter, reply);
                }
                self.resume_schema_waiters();
            }
            ReplicaRequest::Buckets(message) => {
                let table = self.cx.build_bucket_table_reply(&message);
                // Request the sender's bucket table if the sender is in no live layout, because no
                // other node will.
                if let Waiter::Peer(from, _) = waiter
                    && !self.cx.peers.contains_key(&from)
                    && message.digest != self.cx.buckets.digest()
                {
                    self.cx.request_bucket_table(from);
                }
                self.cx.reply(waiter, table);
            }
            ReplicaRequest::Maintenance(message) => self.on_maintenance_request(waiter, *message),
            ReplicaRequest::Layout(message) => self.on_layout_request(waiter, *message),
            ReplicaRequest::Ownership(ownership) => {
                if let Waiter::Peer(claimant, _) = waiter {
                    let claim = OwnershipClaim {
                        ownership,
                        ticket: 0,
                        claimant,
                    };
                    self.on_demand(waiter, Demand::UnfencedPermission, claim);
                }
            }
            ReplicaRequest::Permission(claim) => self.on_demand(waiter, Demand::Permission, claim),
            ReplicaRequest::Recall(claim) => self.on_demand(waiter, Demand::Recall, claim),
            ReplicaRequest::Consensus(message) => self.cx.on_consensus(waiter, &message),
            ReplicaRequest::Stopping => {
                if let Waiter::Peer(from, id) = waiter {
                    self.coordinator.on_stopping(&mut self.cx, from, id);
                }
            }
            ReplicaRequest::Scan(_) => unreachable!("the callers pass scans to `on_scan`"),
            ReplicaRequest::Status => {
                let status = ReplicaReply::Status(Box::new(self.own_status()));
                self.cx.reply(waiter, status);
            }
            ReplicaRequest::Merge(merge) => self.on_merge(waiter, &merge),
        }
    }

    /// Whether the sender of a write or pre-read still has this node's permission (rule R19).
    fn is_permitted(&self, request: &ReplicaRequest, token: PermissionToken) -> bool {
        let vnode = match request {
            ReplicaRequest::Merge(merge) => merge.vnode,
            ReplicaRequest::Read(read) => read.vnode,
            _ => return true,
        };
        self.coordinator.ownerships.is_valid(vnode, token)
    }

    /// Whether this is an exclusive write that needs this node only for a layout that has retired.
    /// The sender's later layout stores the write. This node confirms that no other owner has had
    /// its permission, so that the write does not fail during a planned change.
    fn may_confirm_as_former_replica(&self, header: &Header, request: &ReplicaRequest) -> bool {
        matches!(request, ReplicaRequest::Merge(_))
            && header.layout_version == self.cx.layouts.current().version()
            && header
                .permission
                .is_some_and(|token| self.is_permitted(request, token))
    }

    fn on_demand(&mut self, waiter: Waiter, demand: Demand, claim: OwnershipClaim) {
        if let Waiter::Peer(from, id) = waiter {
            self.coordinator
                .ownerships
                .on_demand(&self.cx, from, id, demand, claim);
        }
    }

    fn on_merge(&mut self, waiter: Waiter, merge: &MergeRequest) {
        if let Some(missing) = self.cx.replica.missing_dependencies(merge) {
            self.cx.emit(Event::DependenciesMissing);
            self.cx.record_rejected_merge(merge);
            let reply = ReplicaReply::MissingDependencies(Box::new(missing));
            return self.cx.reply(waiter, reply);
        }
        match self.cx.store_merge(merge) {
            Ok(due) => {
                if merge.hint_for.is_some() {
                    self.cx.emit(Event::HintStored);
                }
                if !merge.route.quiet
                    && let Some((waiter, synced)) = self.cx.replica.disk.wait_for(due, waiter)
                {
                    let merged = ReplicaReply::Merged { synced };
                    self.cx.reply(waiter, merged);
                }
            }
            Err(rejection) => {
                match rejection {
                    Rejection::DiskFull { .. } => self.cx.emit(Event::DiskFull),
                    Rejection::Overloaded => self.cx.emit(Event::DiskBacklogExceeded),
                    _ => {}
                }
                self.cx.reply(waiter, ReplicaReply::Rejected(rejection));
            }
        }
    }

    /// Processes the queued messages from this node to itself.
    pub(crate) fn process_local_messages(&mut self) {
        while let Some(local) = self.cx.pop_local_message() {
            match local {
                LocalMessage::Request(id, ReplicaRequest::Scan(scan)) => {
                    if let Some(deadline) = self.coordinator.deadline_of_scan(id) {
                        self.coordinator
                            .on_scan(&mut self.cx, Waiter::Local(id), deadline, &scan);
                    }
                }
                // Run the pre-read of a previously parked write immediately. It must not wait
                // behind later writes.
                LocalMessage::Request(id, request) if self.coordinator.has_waited_for_disk(id) => {
                    self.on_own_request(id, request, DispatchKind::Resumed);
                }
                LocalMessage::Request(id, request) => {
                    self.on_own_request(id, request, DispatchKind::New)
                }
                LocalMessage::Write(id, write)
                    if self.coordinator.exceeds_reply_memory(&self.cx, &write) =>
                {
                    let rejected = Response::Rejected(Rejection::Overloaded);
                    self.coordinator.finish(&mut self.cx, id, rejected);
                }
                LocalMessage::Write(id, mut write) => {
                    match self.cx.apply_client_write(id, &mut write) {
                        Ok((due, written)) => {
                            self.coordinator.account_reply_bytes(id, &written);
                            self.cx.enqueue(LocalMessage::Written(id, written));
                            if let Some((waiter, synced)) = due.and_then(|due| {
                                self.cx.replica.disk.wait_for(due, Waiter::Local(id))
                            }) {
                                let merged = ReplicaReply::Merged { synced };
                                self.cx.reply(waiter, merged);
                            }
                        }
                        Err(LocalWriteError::Rejected(rejection)) => {
                            self.cx.enqueue(LocalMessage::WriteRejected(id, rejection));
                        }
                        Err(LocalWriteError::NeedsQuorumRead(keys)) => {
                            self.coordinator
                                .pre_read_expired_keys(&mut self.cx, id, write, &keys);
                        }
                    }
                }
                LocalMessage::Resume(id) => self.coordinator.resume(&mut self.cx, id),
                LocalMessage::Reply(id, reply) => self.on_reply(self.cx.config.me, id, reply),
                LocalMessage::Written(id, written) => {
                    self.coordinator.replicate(&mut self.cx, id, written)
                }
                // The write has not been sent to any replica yet, so it is safe to report a
                // rejection.
                LocalMessage::WriteRejected(id, rejection) => {
                    match rejection {
                        Rejection::ConditionFailed(_) => self.cx.emit(Event::ConditionFailed),
                        Rejection::Overloaded => self.cx.emit(Event::DiskBacklogExceeded),
                        _ => {}
                    }
                    self.coordinator
                        .finish(&mut self.cx, id, Response::Rejected(rejection))
                }
                LocalMessage::SubrequestEnded => self.coordinator.on_subrequest_ended(&mut self.cx),
            }
        }
        for keyspace in self.cx.take_new_keyspaces() {
            self.anti_entropy
                .schedule_comparisons(&mut self.cx, |vnode, _| vnode.keyspace == keyspace);
        }
    }

    /// Handles the reply of a replica, which may be this node itself.
    pub(crate) fn on_reply(&mut self, from: NodeId, id: RequestId, mut reply: ReplicaReply) {
        if let ReplicaReply::Buckets(entries) = reply {
            if let Some(peer) = self.cx.peers.get_mut(&from) {
                peer.table_retry = Default::default();
            }
            let is_merged = self
                .cx
                .on_bucket_entries(from, &entries.unwrap_or_default());
            self.membership.on_table_compared(from, id);
            if is_merged {
                self.coordinator.on_table_merged(&mut self.cx, from, id);
            } else {
                self.coordinator.stop_awaiting_table(&mut self.cx, id, from);
            }
            return self.resume_schema_waiters();
        }
        let proposers = &mut self.coordinator.proposers;
        if proposers.awaits(id) || matches!(reply, ReplicaReply::Vote(_)) {
            return proposers.on_reply(&mut self.cx, from, id, reply);
        }
        match reply {
            ReplicaReply::Done => {
                self.coordinator.ownerships.on_reply(from, id, None);
                self.coordinator.shutdown.on_reply(from, id);
            }
            ReplicaReply::Granted(token) => {
                self.coordinator.ownerships.on_reply(from, id, Some(token));
            }
            ReplicaReply::Revoked(token) => self.coordinator.ownerships.on_revoked(from, token),
            _ => {}
        }
        if let ReplicaReply::Layout(reply) = reply {
            return self.on_layout_reply(from, id, *reply);
        }
        if let ReplicaReply::Rejected(Rejection::BucketChanged(entry)) = &reply {
            self.cx.merge_returned_entry(from, entry);
        }
        self.cx.timeouts.record_response(self.cx.now, id, from);
        if self
            .handoff
            .try_handle_handoff_reply(&mut self.cx, from, id, &reply)
            || self.try_handle_maintenance_reply(from, id, &mut reply)
        {
            return;
        }
        self.membership.on_no_vote(&mut self.cx, from, id);
        self.respond_to_ended_proposals();
        self.coordinator.on_reply(&mut self.cx, from, id, reply);
    }

    /// Handles a node becoming unreachable, so that requests stop waiting for it.
    pub(crate) fn on_down(&mut self, node: NodeId) {
        let is_unplanned = self.cx.is_up(node) && !self.cx.is_stopping(node);
        if is_unplanned && !self.cx.monitoring.is_idle(node) {
            self.suspect_partition();
        }
        if let Some(peer) = self.cx.peers.get_mut(&node) {
            peer.is_known = true;
        }
        self.coordinator
            .ownerships
            .on_connection_changed(&self.cx, node);
        self.coordinator
            .proposers
            .on_connection_changed(&self.cx, node);
        self.coordinator.shutdown.on_down(node);
        // Notify the layout proposer even if the node is not a peer. The proposer may be waiting
        // for a node that no live layout contains yet.
        self.membership.on_node_lost(&mut self.cx, node);
        self.respond_to_ended_proposals();
        self.lose_peer(node);
        self.coordinator.on_coordinator_lost(&mut self.cx, node);
    }

    /// Stops using a node as a replica, because it went down or is in no live layout any more.
    /// Requests that were forwarded to it continue.
    pub(crate) fn lose_peer(&mut self, node: NodeId) {
        match self.cx.peers.get_mut(&node) {
            Some(peer) if peer.up => {
                peer.up = false;
                peer.down_since = self.cx.now;
                peer.disconnects += 1;
                peer.health.on_down(peer.stopping_until > self.cx.now);
                peer.stats.on_reconnect();
            }
            _ => return,
        }
        self.cx.count_health_votes();
        self.cx.compare_clocks();
        self.cx.timeouts.forget_peer(node);
        self.cx.drop_jobs_from_peer(node);
        self.handoff.restart_for_target(&mut self.cx, node);
        self.on_maintenance_peer_down(node);
        self.membership.on_node_lost(&mut self.cx, node);
        self.respond_to_ended_proposals();
        self.coordinator.on_replica_lost(&mut self.cx, node);
    }

    /// Forwards a write to the other replicas if this node is its relay. Returns the node that
    /// should get the reply to this message: the sender, or the coordinator if the sender only
    /// relayed the write.
    pub(crate) fn relay_write_if_requested(
        &mut self,
        from: NodeId,
        message: &mut Message,
    ) -> NodeId {
        let Message::Replica(id, header, ReplicaRequest::Merge(merge)) = message else {
            return from;
        };
        let receivers = std::mem::take(&mut merge.route.forward_to).into_iter();
        if let Some(coordinator) = merge.route.coordinator.take() {
            return coordinator;
        }
        let (reachable, unreachable_nodes): (Vec<_>, Vec<_>) =
            receivers.partition(|node| self.cx.is_up(*node));
        for node in reachable {
            self.cx.emit(Event::Relayed);
            let merge = MergeRequest {
                route: Route {
                    coordinator: Some(from),
                    ..merge.route.clone()
                },
                ..merge.clone()
            };
            let request = ReplicaRequest::Merge(merge);
            self.cx
                .send(node, Message::Replica(*id, header.clone(), request));
        }
        if !unreachable_nodes.is_empty() {
            let reply = ReplicaReply::NotForwarded(unreachable_nodes);
            self.cx.send(from, Message::Reply(*id, reply));
        }
        from
    }
}
