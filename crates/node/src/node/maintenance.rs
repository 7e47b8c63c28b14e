//! Maintenance: the background work of a node, for which no client waits. The node reports its
//! commit number to other nodes, runs anti-entropy with the other replicas of its vnodes, checks
//! missing values, repairs corruption, and garbage-collects tombstones.
//!
//! Maintenance starts only on timers, so that requests take priority, and the amount of work in
//! progress is bounded. Time only determines when each step is attempted and how long confirmed
//! tombstones are kept, so a wrong clock cannot lose an acknowledged write.
//!
//! This module sends the commit reports, serves other nodes' maintenance requests, and routes each
//! reply to the component that sent the request.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{
    CommitReport, MaintenanceReply, MaintenanceRequest, Rejection, ReplicaReply, RequestId,
};
use quorate_ring::NodeId;

use crate::anti_entropy::exchange::TOMBSTONES_PER_PAGE;
use crate::api::{Event, WorkClass};
use crate::context::Waiter;
use crate::context::jobs::Job;
use crate::context::pending_requests::{PendingRequest, RESPONSE_TIMEOUT, RequestPurpose};
use crate::context::reconcile::ReconcileJob;
use crate::context::stream_page::StreamPageJob;
use crate::gc::tombstone_gc::sync_period;
use crate::host_stats::LowDiskSpace;
use crate::logging::{Cause, key_hash, log_failure, log_warn};
use crate::node::Node;
use crate::replica::merkle::roots::RootHashJob;
use crate::replica::merkle::trees::RangeHashJob;
use crate::replica::{Corruption, CorruptionKind};
use crate::time::Time;

impl Node {
    /// When the next report or timeout is due. `None` if this node's disk has failed.
    pub(crate) fn maintenance_due_at(&self) -> Option<Time> {
        if !self.cx.can_run_maintenance() {
            return None;
        }
        let expiry = self.cx.pending_request_deadlines();
        expiry
            .chain(self.cx.replica.disk.rollback().store_reports_at())
            .chain([self.commit_report_at])
            .min()
    }

    /// Handles the reports and timeouts that are due. They do not wait for the scheduler.
    pub(crate) fn on_maintenance(&mut self) {
        let now = self.cx.now;
        if !self.cx.can_run_maintenance() {
            return;
        }
        for id in self
            .cx
            .pending_requests_matching(|pending| pending.until <= now)
        {
            let is_repeated = self.cx.record_request_timeout(id);
            let cause = Cause::expected("request timed out").abnormal_if(is_repeated);
            self.end_pending_request(id, Err(cause));
        }
        if self
            .cx
            .replica
            .disk
            .rollback()
            .store_reports_at()
            .is_some_and(|at| at <= now)
        {
            self.cx.replica.disk.store_commit_reports();
        }
        if self.commit_report_at <= now {
            self.commit_report_at = now.after(COMMIT_REPORT_EVERY + self.cx.draw_report_jitter());
            self.cx.check_health();
            self.cx.send_commit_reports();
            // Wait a while after startup, because nodes in other regions take longer to connect and
            // may remember a higher commit number for this node.
            if self
                .cx
                .layout_learned_at
                .is_some_and(|at| now.since(at) >= COMMIT_REPORT_EVERY)
            {
                self.cx
                    .replica
                    .disk
                    .rollback_mut()
                    .verify_after_timeout(&self.cx.reachable);
            }
            self.continue_lifecycle();
            self.resume_stalled_logs();
            // The final sync is done only after this node's Paxos rounds have ended, because an
            // owner must remain a replica until then (rule L11).
            let is_final_sync_done = self.anti_entropy.is_final_sync_done(&self.cx)
                && !self
                    .coordinator
                    .has_consensus_in_flight(|vnode| !self.cx.is_in_latest_layout(vnode));
            self.membership
                .continue_bootstrap(&mut self.cx, is_final_sync_done);
            let has_misplaced_hints = self.handoff.may_have_misplaced_hints(&self.cx);
            self.membership
                .continue_keyspace_purges(&mut self.cx, has_misplaced_hints);
            self.cx.begin_hash_load();
            self.cx.begin_residual_tombstone_trim();
            self.cx.begin_tombstone_count();
            self.measure_progress();
        }
        self.membership.retry_cleanups(&mut self.cx);
        self.cx.rebuild_clocks();
    }

    /// Handles a reading of the wall clock. After a step, commit reports fetch new clock samples.
    pub(crate) fn on_wall_clock(&mut self, clock_ms: u64) {
        if self.cx.record_local_clock(clock_ms) {
            self.cx.report_commits(self.cx.up_peers());
            self.cx.compare_clocks();
        }
    }

    /// Sends a commit report to a node that has become reachable, and schedules a comparison of the
    /// vnodes that both nodes hold.
    pub(crate) fn on_maintenance_peer_up(&mut self, node: NodeId) {
        self.cx.on_region_node_up(node);
        self.cx.report_commits([node]);
        self.anti_entropy
            .schedule_comparisons_with(&mut self.cx, node);
    }

    /// Fails all maintenance requests and exchanges that are waiting for a node that has become
    /// unreachable.
    pub(crate) fn on_maintenance_peer_down(&mut self, node: NodeId) {
        for id in self
            .cx
            .pending_requests_matching(|pending| pending.of == node)
        {
            self.end_pending_request(id, Err(Cause::expected("unreachable")));
        }
        self.anti_entropy.interrupt_all_with(&mut self.cx, node);
        self.cx.on_region_node_down(node);
        self.catch_up_after_relay_loss(node);
    }

    /// Handles a reply if it belongs to a maintenance request, and returns whether it did.
    pub(crate) fn try_handle_maintenance_reply(
        &mut self,
        from: NodeId,
        id: RequestId,
        reply: &mut ReplicaReply,
    ) -> bool {
        if !self.cx.awaits_maintenance_reply(id, from) {
            return matches!(reply, ReplicaReply::Maintenance(_));
        }
        if let Some(peer) = self.cx.peers.get_mut(&from) {
            peer.health.on_reply(id, self.cx.now);
        }
        let reply = match reply {
            ReplicaReply::Maintenance(reply) => Ok(std::mem::replace(
                &mut **reply,
                MaintenanceReply::TombstonesPurged,
            )),
            // A request for another node's hints is an ordinary read, so its reply is a record.
            ReplicaReply::Record(record) => Ok(MaintenanceReply::Records(vec![Some(
                std::mem::take(record),
            )])),
            other => {
                // The peer may know a newer layout in which it has left the cluster. Nobody
                // connects to a node that has left, so this node has to request its layouts.
                if matches!(
                    other,
                    ReplicaReply::Rejected(Rejection::LayoutMismatch { .. })
                ) {
                    self.cx.on_wrong_layout(from);
                }
                Err(match other {
                    ReplicaReply::Rejected(rejection) => Cause::from(&*rejection),
                    _ => Cause::abnormal("unexpected reply"),
                })
            }
        };
        self.end_pending_request(id, reply);
        true
    }

    /// Routes a reply, or the cause of its failure, to the component that sent the request.
    fn end_pending_request(&mut self, id: RequestId, result: Result<MaintenanceReply, Cause>) {
        let Some(PendingRequest {
            of: from,
            purpose,
            sent_at,
            ..
        }) = self.cx.take_pending_request(id)
        else {
            return;
        };
        let reply = match (result, &purpose) {
            (Ok(reply), _) => Some(reply),
            (Err(cause), RequestPurpose::Exchange(vnode)) => {
                let cause = cause.on_node(&self.cx.name_of(from));
                return self
                    .anti_entropy
                    .on_exchange_failure(&mut self.cx, *vnode, cause);
            }
            (Err(cause), _) => {
                log_failure!(
                    self.cx,
                    cause,
                    "background request failed",
                    purpose = purpose.name(),
                    vnode = purpose.vnode().map(|vnode| self.cx.vnode_name(vnode)),
                    peer = self.cx.name_of(from)
                );
                None
            }
        };
        match purpose {
            RequestPurpose::CommitReport => {
                if let Some(MaintenanceReply::Known {
                    commit,
                    clock_ms,
                    previous_run,
                }) = reply
                {
                    self.cx.record_clock_sample(from, sent_at, clock_ms);
                    self.on_remembered_commit(from, commit);
                    self.cx.on_previous_run(from, previous_run);
                } else if let Some(peer) = self.cx.peers.get_mut(&from) {
                    peer.is_report_due = true;
                }
            }
            RequestPurpose::Handshake => {
                if let Some(MaintenanceReply::Handshake(response)) = reply {
                    self.on_handshake_response(from, response);
                }
            }
            RequestPurpose::Roots(peer) => {
                self.anti_entropy
                    .on_roots_reply(&mut self.cx, peer, from, reply)
            }
            RequestPurpose::Exchange(vnode) => {
                if let Some(reply) = reply {
                    self.anti_entropy
                        .on_exchange_reply(&mut self.cx, vnode, from, reply);
                }
            }
            RequestPurpose::CheckMissing(key) => {
                self.checks.on_dot_statuses(&mut self.cx, key, from, reply)
            }
            RequestPurpose::RepairRecord(key) => {
                self.record_repairs
                    .on_record_repair_reply(&mut self.cx, key, from, reply)
            }
            RequestPurpose::TombstoneGc(round) => {
                self.gc.on_gc_reply(&mut self.cx, round, from, reply)
            }
            RequestPurpose::ExpiredData => self.expired_data.on_reply(&mut self.cx, from, reply),
            RequestPurpose::Prune(key) => {
                self.pruner.on_prune_reply(&mut self.cx, key, from, reply)
            }
            RequestPurpose::Repair(id, vnode) => {
                self.coordinator
                    .on_repair_result(&mut self.cx, id, vnode, reply)
            }
        }
    }

    /// Handles the highest commit number that a peer remembers for this node. If it exceeds the
    /// local commit number, this node has lost state.
    fn on_remembered_commit(&mut self, peer: NodeId, remembered_commit: u64) {
        self.update_lifecycle(|node| {
            if node
                .cx
                .replica
                .disk
                .rollback_mut()
                .check_for_loss(peer, remembered_commit)
            {
                node.cx.emit(Event::LossDetected);
                node.cx.record_loss(remembered_commit);
            }
        });
    }

    /// Handles a peer's commit report. Returns the highest commit number that this node remembers
    /// from the sender's earlier runs.
    fn on_commit_report(&mut self, from: NodeId, mut report: CommitReport) -> u64 {
        self.cx.record_peer_clock(from, &report);
        if let Some(peer) = self.cx.peers.get_mut(&from) {
            let is_first = peer.secret.replace(report.secret).is_none();
            // Send the peer a new report after its first one. Until this node appeared in the
            // peer's layouts, the peer ignored its reports.
            peer.is_report_due |= is_first && self.cx.layouts.change().is_some();
            let has_restarted =
                !is_first && self.cx.replica.disk.rollback().peer_run_id(from) != report.open;
            peer.full = report
                .full
                .map(|(free, needed)| LowDiskSpace { free, needed });
            let previous_disconnects =
                std::mem::replace(&mut peer.reported_disconnects, report.disconnects);
            let health = report.health.take().unwrap_or_default();
            if peer.health.on_report(health, self.cx.now) {
                self.cx.count_health_votes();
            }
            // Treat an idle peer as reconnected if it has restarted or lost its connection. For a
            // monitored peer, this node detects a lost connection itself.
            if (has_restarted || previous_disconnects != report.disconnects)
                && self.cx.monitoring.is_idle(from)
            {
                self.treat_as_reconnected(&[from]);
            }
        }
        if report.layouts != self.cx.layouts.digest() {
            self.cx.announce_layouts(from);
        }
        self.cx
            .replica
            .disk
            .rollback_mut()
            .record_peer_report(self.cx.now, from, &report)
    }

    /// Handles the loss of a monitored peer, which may mean that this node is also partitioned from
    /// its idle peers. The next commit reports probe them.
    pub(crate) fn suspect_partition(&mut self) {
        let mut idle = self.cx.up_peers();
        idle.retain(|node| self.cx.monitoring.is_idle(*node));
        if !idle.is_empty() {
            self.treat_as_reconnected(&idle);
            self.commit_report_at = self.cx.now;
        }
    }

    /// Treats peers that may have accepted writes without this node as if they had just
    /// reconnected: discards the ownership permissions from them, and considers the local replicas
    /// behind until they have been compared (rule R17).
    fn treat_as_reconnected(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.coordinator
                .ownerships
                .forget_permissions(&self.cx, *node);
            if let Some(peer) = self.cx.peers.get_mut(node) {
                peer.up_since = self.cx.now;
                peer.is_report_due = true;
            }
        }
        let local_peers: BTreeSet<_> = nodes
            .iter()
            .filter(|node| self.cx.is_in_own_region(**node))
            .collect();
        self.anti_entropy
            .schedule_comparisons(&mut self.cx, |_, peer| local_peers.contains(&peer));
    }

    /// Handles a maintenance request from another node, or from this node itself.
    pub(crate) fn on_maintenance_request(&mut self, waiter: Waiter, message: MaintenanceRequest) {
        let reply = match message {
            _ if self
                .anti_entropy
                .should_reject_during_stream(&self.cx, &message) =>
            {
                Err(Rejection::Recovering(
                    "streaming the partition from another replica".to_owned(),
                ))
            }
            MaintenanceRequest::CommitReport(report) => {
                let Waiter::Peer(from, _) = waiter else {
                    return;
                };
                let peer = self.cx.peers.get_mut(&from);
                Ok(MaintenanceReply::Known {
                    previous_run: peer.and_then(|peer| peer.runs.record(report.open)),
                    commit: self.on_commit_report(from, report),
                    clock_ms: self.cx.clocks.local_time_ms(self.cx.now),
                })
            }
            MaintenanceRequest::Handshake(request) => return self.on_handshake(waiter, &request),
            MaintenanceRequest::Repair(vnode) => {
                return self
                    .anti_entropy
                    .on_repair_request(&mut self.cx, waiter, vnode);
            }
            MaintenanceRequest::Root(message) => {
                let job = Job::Root(message);
                return self.cx.add_maintenance_job(waiter, job);
            }
            MaintenanceRequest::Roots(vnodes) => {
                let vnodes = vnodes
                    .into_iter()
                    .map(|v| self.cx.is_replica(v).then_some(v));
                let until = self.cx.now.after(RESPONSE_TIMEOUT / 2);
                let job = Job::Roots(RootHashJob::new(vnodes.collect(), until));
                return self.cx.add_maintenance_job(waiter, job);
            }
            MaintenanceRequest::Stream(message) => {
                let Waiter::Peer(from, _) = waiter else {
                    return;
                };
                match StreamPageJob::new(from, message) {
                    Ok(job) => return self.cx.add_maintenance_job(waiter, Job::Stream(job)),
                    Err(rejection) => Err(rejection),
                }
            }
            MaintenanceRequest::Parts(message) => match RangeHashJob::new(&message) {
                Ok(job) => {
                    let class = WorkClass::for_exchange(message.is_routine);
                    return self.cx.add_maintenance_job(waiter, Job::Parts(class, job));
                }
                Err(rejection) => Err(rejection),
            },
            MaintenanceRequest::Tombstones(message) => {
                let from = message.from.map(|from| from.to_vec());
                let replica = &mut self.cx.replica;
                let found = replica.scan_all_tombstones(message.vnode, from, TOMBSTONES_PER_PAGE);
                found.map(|(tombstones, next)| {
                    MaintenanceReply::Tombstones(tombstones, next.map(Into::into))
                })
            }
            MaintenanceRequest::Reconcile(message) => {
                let is_for_bootstrap = match waiter {
                    Waiter::Peer(from, _) => self.cx.is_needed_for_bootstrap(from, message.vnode),
                    Waiter::Local(_) => false,
                };
                let class = WorkClass::for_exchange(message.is_routine);
                let job = Job::Reconcile(class, ReconcileJob::new(message, is_for_bootstrap));
                return self.cx.add_maintenance_job(waiter, job);
            }
            MaintenanceRequest::DotStatuses(message) => {
                let statuses = self.cx.replica.dot_statuses(&message);
                statuses.map(MaintenanceReply::DotStatuses)
            }
            MaintenanceRequest::ConfirmTombstones(message) => {
                let is_obsolete = self.cx.obsolete_key_flags(&message);
                let confirmed =
                    self.cx
                        .replica
                        .confirm_tombstones(message.vnode, &message.keys, &is_obsolete);
                let reply = match confirmed {
                    Ok(confirmed) => ReplicaReply::Maintenance(Box::new(
                        MaintenanceReply::TombstonesConfirmed(confirmed),
                    )),
                    Err(rejection) => ReplicaReply::Rejected(rejection),
                };
                let replica = &mut self.cx.replica;
                let period = sync_period(&message);
                if let Some((waiter, reply)) =
                    replica.disk.reply_after_group_commit(reply, waiter, period)
                {
                    self.cx.reply(waiter, reply);
                }
                return;
            }
            MaintenanceRequest::PurgeTombstones(message) => {
                let is_obsolete = self.cx.obsolete_key_flags(&message);
                let replica = &mut self.cx.replica;
                let mut visited = Vec::new();
                let purged = replica.purge_tombstones(
                    message.vnode,
                    &message.keys,
                    &is_obsolete,
                    &mut visited,
                );
                // Queue the purged keys for pruning, because a CRDT keeps some obsolete data until
                // all replicas have its removals.
                for (entry, record) in visited {
                    let bucket = entry.bucket;
                    let key = &entry.key;
                    self.pruner.queue_if_prunable(
                        &mut self.cx,
                        message.vnode,
                        bucket,
                        key,
                        &record,
                    );
                }
                purged.map(|keys| {
                    for _ in 0..keys {
                        self.cx.emit(Event::TombstonesPurged);
                    }
                    MaintenanceReply::TombstonesPurged
                })
            }
        };
        let reply = match reply {
            Ok(reply) => ReplicaReply::Maintenance(Box::new(reply)),
            Err(rejection) => ReplicaReply::Rejected(rejection),
        };
        // Hold the reply until earlier commits are written, as for the result of a read.
        if let Some((waiter, reply)) = self.cx.replica.disk.reply_when_all_written(reply, waiter) {
            self.cx.reply(waiter, reply);
        }
    }
}

/// How often a node reports its commit number to the peers that it monitors.
pub(crate) const COMMIT_REPORT_EVERY: Duration = Duration::from_secs(1);

impl Node {
    /// Schedules a comparison with the region of a remote node that has become unreachable. The
    /// node may have been a relay, in which case the writes that it had not yet forwarded are lost.
    pub(crate) fn catch_up_after_relay_loss(&mut self, lost: NodeId) {
        if !self.cx.is_in_own_region(lost) {
            self.anti_entropy.schedule_catch_up(&mut self.cx, lost);
        }
    }

    /// Reports the corrupt records that were found, and the tree entries that were repaired without
    /// the other replicas.
    pub(crate) fn report_corruption(&mut self) {
        while let Some(corruption) = self.cx.replica.damage.next_corruption() {
            self.report_corrupt_key(&corruption);
        }
    }

    #[cold]
    fn report_corrupt_key(&mut self, corruption: &Corruption) {
        let cx = &mut self.cx;
        let (vnode, bucket, key) = &corruption.at;
        cx.emit(Event::CorruptionDetected);
        let cause = match corruption.kind {
            CorruptionKind::UnreadableRecord => "checksum or decoding error",
            CorruptionKind::LostRecord => "record is missing from disk",
            CorruptionKind::RewrittenLeaf => {
                cx.emit(Event::CorruptionRepaired);
                return log_warn!(
                    cx,
                    "corrupt Merkle tree leaf rewritten",
                    vnode = cx.vnode_name(*vnode),
                    bucket = cx.bucket_name(*bucket),
                    key_hash = key_hash(key)
                );
            }
        };
        log_warn!(
            cx,
            "corrupt record detected",
            vnode = cx.vnode_name(*vnode),
            bucket = cx.bucket_name(*bucket),
            key_hash = key_hash(key),
            cause = cause
        );
    }

    /// Reports how many expired values were deleted.
    pub(crate) fn report_expired(&mut self) {
        for _ in 0..self.cx.replica.records.take_expired_dropped() {
            self.cx.emit(Event::ExpiredDropped);
        }
    }
}
