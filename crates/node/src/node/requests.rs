//! Starts client requests, and handles the timers that are due.
//!
//! The coordinator handles most requests. This module handles requests for the status, the
//! readiness, the bootstrap throttle or a new layout, because they also need other components.

use quorate_protocol::{
    DescribeResponse, Header, KeyspaceCoverage, NodeStatus, Rejection, Request, Response,
};

use crate::api::Event;
use crate::cluster::clocks::skew::ClockState;
use crate::context::ReplyTo;
use crate::coordinator::{Coordinator, Timer};
use crate::feature_levels::newest;
use crate::node::Node;

impl Node {
    /// Starts a request from a client, or one forwarded by another node.
    pub(crate) fn begin_request(&mut self, reply_to: ReplyTo, header: Header, request: Request) {
        let result = match request {
            Request::Describe => {
                let me = self.cx.layouts.node(self.cx.config.me);
                let description = DescribeResponse {
                    node: me.map(|node| node.name.clone()).unwrap_or_default(),
                    not_ready: self.ready().err(),
                    layout: self.coordinator.layout_json(&self.cx),
                    can_sample: None,
                    time_ms: None,
                };
                self.cx.respond(reply_to, Response::Described(description));
                Ok(())
            }
            Request::Status => {
                let own = self.own_status();
                self.coordinator
                    .begin_status(&mut self.cx, reply_to, &header, own)
            }
            Request::SetThrottle(_) if self.coordinator.is_draining() => Err(Rejection::Draining),
            Request::SetThrottle(bytes_per_second) => {
                let throttle = self.membership.set_throttle(&mut self.cx, bytes_per_second);
                self.cx.respond(reply_to, Response::Throttle(throttle));
                Ok(())
            }
            Request::Notify(_) => {
                let reason = "notifications are not supported by this node";
                Err(Rejection::InvalidArgument(reason.to_owned()))
            }
            Request::Revocations | Request::Revoke(_) => {
                let reason = "revocations are not supported by this node";
                Err(Rejection::InvalidArgument(reason.to_owned()))
            }
            Request::Top(_) => {
                let reason = "sampling is not supported by this node";
                Err(Rejection::InvalidArgument(reason.to_owned()))
            }
            Request::Erase(request) => {
                let progress = self.poll_erasure(request);
                self.cx.respond(reply_to, Response::Erasure(progress));
                Ok(())
            }
            Request::Apply(_) => self.begin_apply(reply_to, &header, &request),
            request => self
                .coordinator
                .accept_request(&mut self.cx, reply_to, header, request),
        };
        if let Err(rejection) = result {
            Coordinator::reject(&mut self.cx, reply_to, rejection);
        }
    }

    /// Advances write ownership and the Paxos proposers until neither makes progress. On a new
    /// owner, writes read their keys first, until its replica has been compared with the others.
    pub(crate) fn advance_owners_and_proposers(&mut self) {
        loop {
            if let Some(vnodes) = self.coordinator.advance_ownership(&mut self.cx) {
                for vnode in vnodes {
                    self.coordinator.proposers.on_ownership_acquired(vnode);
                    self.anti_entropy
                        .compare_with_neighbours(&mut self.cx, vnode);
                }
            } else if let Some(vnodes) = self.coordinator.advance_proposers(&mut self.cx) {
                for vnode in vnodes {
                    self.anti_entropy
                        .exchange_with_partners(&mut self.cx, vnode);
                }
            } else {
                return;
            }
            self.process_local_messages();
        }
    }

    /// Makes the owners of linearizable vnodes finish the logs that have stalled on this node.
    pub(crate) fn resume_stalled_logs(&mut self) {
        for get in self.cx.build_gets_for_stalled_logs() {
            self.cx.emit(Event::StalledLogResumed);
            self.begin_request(ReplyTo::Internal, Header::default(), Request::Get(get));
        }
    }

    /// Builds this node's status report.
    pub(crate) fn own_status(&mut self) -> NodeStatus {
        let mut status = self.in_memory_status();
        status.maintenance.keys_with_tombstones = self.cx.keys_with_tombstones();
        status.keyspaces = self.keyspace_statuses();
        if let Some(keys) = self.cx.keys_held() {
            status.keys = keys;
            status.keys_counted = true;
        }
        status.large_counters = self.large_counters();
        status.expired_space = self.expired_space();
        status
    }

    /// Builds this node's status report without reading the disk. It lacks the keyspaces, the
    /// exact key counts, and the figures that only notices need.
    pub fn in_memory_status(&mut self) -> NodeStatus {
        let maintenance = self.maintenance_status();
        let peers = self.cx.peers.iter().filter(|(_, peer)| !peer.up);
        let unhealthy: Vec<_> = self
            .cx
            .health
            .unhealthy()
            .map(|(node, s)| (node.0, s.text().to_owned()))
            .collect();
        let monitored = self.cx.monitoring.monitored();
        let has_idle_peers = self.cx.peers.keys().any(|node| !monitored.contains(node));
        let monitored = has_idle_peers.then(|| monitored.iter().map(|node| node.0).collect());
        let corrupt_files = self.cx.host_stats.corrupt_files.clone();
        NodeStatus {
            id: self.cx.config.me.0,
            name: self.cx.name_of(self.cx.config.me),
            release: self.cx.host_stats.release.clone(),
            max_feature_level: newest(self.cx.config.feature_levels),
            uptime_s: self.cx.host_stats.uptime_s,
            not_ready: self.ready().err(),
            layout_version: self.cx.layouts.version(),
            layout_s: self
                .cx
                .layout_learned_at
                .map_or(0, |at| self.cx.now.since(at).as_secs()),
            keys: self.cx.host_stats.records,
            keys_counted: false,
            disk_bytes: self.cx.host_stats.disk_bytes,
            disk_free_bytes: self.cx.host_stats.disk_free_bytes.unwrap_or(0),
            // If the free space is unknown, the node never rejects a write because of a full disk.
            disk_reserve_bytes: match self.cx.host_stats.disk_free_bytes {
                Some(_) => self.cx.host_stats.disk_reserve_bytes,
                None => 0,
            },
            disk_backlog_bytes: self.disk_backlog_bytes(),
            in_flight: self.coordinator.in_flight() as u64,
            unreachable: peers.map(|(node, _)| self.cx.name_of(*node)).collect(),
            clock_s: self.cx.host_stats.clock_ms / 1_000,
            // Report no fault if the node merely has not received any peer's clock yet.
            clock_fault: match self.cx.clock_skew.state() {
                ClockState::Skewed(_) | ClockState::OutvotedBeforeRestart => self.cx.clock_fault(),
                _ => None,
            },
            secret: self.cx.config.secret.id(),
            hints: self.pending_hints(),
            maintenance,
            certificate: self.cx.host_stats.certificate,
            regions: self.region_links(),
            traffic: self.cx.host_stats.traffic.clone(),
            latency: self.cx.host_stats.latency.clone(),
            capacity: self.cx.host_stats.capacity,
            backup: self.cx.host_stats.backup.clone(),
            largest_partition: self.largest_partition(),
            revoked_peers: self.cx.host_stats.revoked_peers.clone(),
            failed_colocated_nodes: self.cx.host_stats.failed_colocated_nodes.clone(),
            keys_without_ttl: self.keys_without_ttl(),
            large_counters: Vec::new(),
            expired_space: None,
            superseded: self.cx.buckets.superseded_names(),
            unhealthy,
            monitored,
            bootstrap_rates: Some(self.cx.bootstrap_rates()),
            leaving_buckets: self
                .cx
                .buckets
                .bucket_names_with_coverage(KeyspaceCoverage::LastRegionRetiring),
            uncovered_buckets: self
                .cx
                .buckets
                .bucket_names_with_coverage(KeyspaceCoverage::NoReplicas),
            keyspaces: Vec::new(),
            has_failed_disk: self.cx.replica.disk.disk_failure().is_some(),
            are_hints_full: self
                .cx
                .replica
                .hints
                .is_nearly_full(self.cx.config.limits.hint_bytes_max),
            cluster_settings: self.cluster_settings(),
            same_host_peers: self.same_host_peers.clone(),
            corrupt_files: (!corrupt_files.is_empty()).then_some(corrupt_files),
            slowness: self.slowness(),
        }
    }

    /// Starts the requests that have waited for clock samples, once the vote is decided.
    pub(crate) fn resume_clock_waiters(&mut self) {
        while let Some(id) = self.coordinator.pop_clock_waiter(&self.cx) {
            self.coordinator.resume(&mut self.cx, id);
            self.process_local_messages();
        }
    }

    /// Handles all timers that are due.
    pub(crate) fn on_timers(&mut self) {
        while let Some((id, timer)) = self.coordinator.pop_due_timer(&mut self.cx) {
            self.coordinator.on_timer(&mut self.cx, id, timer);
            if timer == Timer::Deadline
                && let Some(timeout) = self.membership.on_proposal_timeout(id)
            {
                self.coordinator.finish(&mut self.cx, id, timeout);
            }
            self.process_local_messages();
        }
        self.schema.compare_with_next_peer(&mut self.cx);
        self.schema.expire_parked(&mut self.cx);
        if self
            .cx
            .parked
            .expires_at()
            .is_some_and(|at| at <= self.cx.now)
        {
            self.resume_prefetched();
        }
    }
}
