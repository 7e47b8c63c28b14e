//! The node driver: starts and stops processes, delivers their inputs, executes their outputs, and
//! models their disks and clocks.

use std::time::Duration;

use quorate_node::{HostStats, Input, Node, Output, RequestLogConfig, Time};
use quorate_ring::NodeId;
use quorate_storage::{CommitEvent, CommitSeq, DurableWatermark};
use rand::{Rng, RngExt};

use super::actors::Observation;
use super::capacity::input_cpu_cost;
use super::events::{Event, PendingShutdown};
use super::host::{EPOCH_MS, new_backlogs};
use super::snapshot_mutants::InputHandler;
use super::{CONNECTION_CHECK_US, HOST_STATS_US, World};
use crate::profile::Mutant;

/// Adds the virtual time to the log lines of a node. The span has the highest level, so that every
/// filter that shows a line also shows its time.
fn log_span(now_us: u64) -> tracing::span::EnteredSpan {
    tracing::error_span!("sim", time = ?Duration::from_micros(now_us)).entered()
}

/// The approximate record size under overload. The read limit per input grows by this much for each
/// request in flight, because with faults, a single timeout can resume thousands of requests.
const FLOOD_RECORD_BYTES: u64 = 256;
/// The free disk space that each node keeps in reserve.
const DISK_RESERVE_BYTES: u64 = 1 << 30;
/// How long a draining node waits for its peers' confirmations before it stops, as in the server.
const DRAIN_US_MAX: u64 = 5_000_000;

impl World {
    pub(crate) fn start(&mut self, i: usize) {
        if self.cluster.gone.contains(&i) {
            return;
        }
        self.publish(Observation::Starting(i));
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        if self.profile.mutant == Some(Mutant::ReuseCounter) {
            seed = self.cluster.hosts[i].seed;
        }
        self.mutator
            .mutate_disk(self.profile.mutant, i, &self.cluster.hosts[i]);
        let config = self.cluster.config(i);
        // This starts the commit log of a new disk.
        self.record_trace_commits(i);
        let storage = self.cluster.hosts[i].disk.open();
        let reads_fail = self.begin_failing_reads(i);
        let span = log_span(self.now);
        let node = Node::new(
            config,
            self.cluster.configured_layout(),
            Box::new(storage),
            seed,
        );
        drop(span);
        let mut node = match node {
            Err(_) if self.end_failing_reads(i, reads_fail) => {
                // The process exits, and is restarted later.
                self.cluster.hosts[i].disk.kill();
                let delay = self.rng.random_range(10_000..1_000_000);
                self.schedule(delay, Event::Start(i));
                return;
            }
            node => node.expect("a valid node"),
        };
        node.set_request_log(RequestLogConfig {
            overwrites: true,
            ..RequestLogConfig::default()
        });
        self.end_failing_reads(i, reads_fail);
        self.publish(Observation::Started(i, &node));
        let host = &mut self.cluster.hosts[i];
        host.node = Some(node);
        host.loss = None;
        host.epoch += 1;
        host.backlogs = new_backlogs(i, host.epoch);
        host.syncing = false;
        host.disk_failed = false;
        host.wakes.clear();
        host.full = false;
        self.network.close_connections(i);
        self.reverted.on_start(i);
        self.record_trace_event(b"start", i, 0);
        self.send_host_stats(i);
    }

    /// Kills a node's process. If `loses_power` is true, only a random prefix of its unsynced data
    /// survives.
    pub(crate) fn crash(&mut self, i: usize, loses_power: bool) {
        self.record_trace_commits(i);
        let pending = self.cluster.hosts[i].disk.pending();
        let keep = self
            .rng
            .random_range(0..=pending.last.0 - pending.durable_up_to.synced.0);
        let host = &mut self.cluster.hosts[i];
        if let Some(capacity) = self.cluster.capacities.get_mut(i) {
            capacity.crash(&host.missed);
        }
        host.node = None;
        host.paused = false;
        host.missed.clear();
        if loses_power {
            host.disk.crash(keep as usize);
        } else {
            host.disk.kill();
        }
        self.record_trace_event(b"crash", i, keep);
    }

    pub(crate) fn pause(&mut self, i: usize, duration_us: u64) {
        if self.cluster.hosts[i].node.is_some() && !self.cluster.hosts[i].paused {
            self.cluster.hosts[i].paused = true;
            self.schedule(duration_us, Event::Resume(i));
        }
    }

    pub(super) fn resume(&mut self, i: usize) {
        self.cluster.hosts[i].paused = false;
        for event in std::mem::take(&mut self.cluster.hosts[i].missed) {
            self.schedule(0, event);
        }
    }

    /// Resumes a paused node whose monotonic clock has stood still for `duration_us`.
    pub(crate) fn resume_from_suspension(&mut self, i: usize, duration_us: u64) {
        self.cluster.hosts[i].suspended_us += duration_us;
        self.resume(i);
        self.handle_input(i, Input::ClockStep(self.reported_clock_ms(i)));
    }

    /// Advances the monotonic and wall clocks of all nodes without running any event, as if the
    /// whole cluster had stalled. The virtual time stays.
    pub(crate) fn skip_time(&mut self, duration_us: u64) {
        for i in 0..self.cluster.hosts.len() {
            self.cluster.hosts[i].skipped_us += duration_us;
            self.send_host_stats(i);
        }
    }

    /// Starts a graceful shutdown of a running node. It restarts after `restart_us`, or once it has
    /// stopped if that takes longer.
    pub(crate) fn request_shutdown(&mut self, node: usize, restart_us: u64) {
        if let Some(epoch) = self.cluster.running_epoch(node)
            && !self.cluster.hosts[node].paused
        {
            self.cluster.hosts[node].backlogs.set_closed(true);
            self.admit_all_queued_requests(node);
            self.handle_input(node, Input::Drain);
            let stop = PendingShutdown {
                node,
                epoch,
                since: self.now,
                restart_at: self.now + restart_us,
            };
            self.schedule(0, Event::Drained(stop));
        }
    }

    /// Completes a graceful shutdown once no request depends on the node: syncs its disk, closes
    /// its connections, and schedules its restart.
    pub(super) fn stop_if_drained(&mut self, stop: PendingShutdown) {
        let i = stop.node;
        let host = &self.cluster.hosts[i];
        if host.epoch != stop.epoch {
            return;
        }
        let Some(node) = &host.node else {
            return;
        };
        let is_overdue = self.now >= stop.since + DRAIN_US_MAX && node.in_flight() == 0;
        if !node.is_drained() && !is_overdue {
            return self.schedule(CONNECTION_CHECK_US, Event::Drained(stop));
        }
        // A server also responds to the requests that it has queued while draining.
        self.admit_all_queued_requests(i);
        self.publish(Observation::Drained(i));
        // Shut the node down cleanly, so that it stores the sums of its Merkle trees.
        drop(self.cluster.hosts[i].node.take().map(Node::into_storage));
        let disk = &self.cluster.hosts[i].disk;
        disk.sync_up_to(disk.pending().last);
        self.crash(i, !self.faults.os_durability);
        for other in 0..self.cluster.hosts.len() {
            let is_reachable =
                !self.cluster.hosts[other].paused && self.network.is_link_up(i, other);
            if is_reachable && self.network.reset(other, i) {
                self.handle_input(other, Input::Down(NodeId(i as u64)));
            }
        }
        // After the fault phase, restart immediately.
        let delay = if self.healing {
            0
        } else {
            stop.restart_at.saturating_sub(self.now)
        };
        self.schedule(delay, Event::Start(i));
    }

    pub(crate) fn handle_input(&mut self, i: usize, input: Input) {
        if self.cluster.hosts[i].node.is_none() {
            return;
        }
        let notifies = self.mutator.may_notify(self, &input);
        let reads_fail = self.begin_failing_reads(i);
        self.publish(Observation::BeforeInput(i, &input));
        let host = &mut self.cluster.hosts[i];
        let Some(node) = host.node.as_mut() else {
            return;
        };
        let before = host.disk.read_bytes();
        let mut out = Vec::new();
        let cost = input_cpu_cost(&input);
        let is_wake = matches!(input, Input::Wake);
        let is_flooded = self.profile.overload && self.profile.faults;
        let allowance = u64::from(is_flooded) * node.in_flight() as u64 * FLOOD_RECORD_BYTES;
        let mut handler = InputHandler {
            node,
            disk: &host.disk,
            now: Time(self.now + host.skipped_us - host.suspended_us),
            out: &mut out,
        };
        let span = log_span(self.now);
        handler.handle(self.profile.mutant, input);
        drop(span);
        if let Some(capacity) = self.cluster.capacities.get_mut(i) {
            capacity.charge(cost);
            if is_wake {
                node.record_wake_duration(cost);
            }
        } else {
            // During the fault phase, a quarter of the nodes run background work only at its
            // minimum rate.
            let is_congested = host.seed[1] < 64 && !self.healing && !self.faults.is_none();
            node.note_queueing_delay(Duration::from_secs(is_congested.into()));
        }
        let read_bytes = (host.disk.read_bytes() - before).saturating_sub(allowance);
        self.stats.most_read = self.stats.most_read.max((read_bytes, i, self.now));
        self.end_failing_reads(i, reads_fail);
        self.record_trace_commits(i);
        self.publish(Observation::AfterInput(i));
        out.retain(|output| notifies || !matches!(output, Output::Changed(..)));
        for output in out {
            self.execute_output(i, output);
        }
        self.respond_to_notify_requests(i);
        self.schedule_follow_up_events(i);
    }

    pub(super) fn schedule_follow_up_events(&mut self, i: usize) {
        let host = &mut self.cluster.hosts[i];
        if host.node.is_none() {
            return;
        }
        if let Some(at) = host.wake_at()
            && host.wakes.first().is_none_or(|planned| at < *planned)
        {
            host.wakes.insert(at);
            let epoch = host.epoch;
            let delay = at.saturating_sub(self.now);
            self.schedule(delay, Event::Wake { node: i, epoch });
        }
        self.schedule_sync(i);
        self.record_death_notice(i);
    }

    /// Records when a node learns that it was declared dead.
    fn record_death_notice(&mut self, i: usize) {
        let node = self.cluster.hosts[i].node.as_ref();
        if self.fault_log.unaware_dead.contains(&i)
            && node.is_some_and(|node| node.layouts().is_dead(NodeId(i as u64)))
        {
            self.fault_log.unaware_dead.remove(&i);
            self.fault_log.heard_dead_at = self.now;
        }
    }

    pub(super) fn execute_output(&mut self, i: usize, output: Output) {
        match output {
            Output::Send(to, mut message) => {
                self.mutator.mutate_sent(self, i, &mut message);
                self.send(i, to.0 as usize, message);
            }
            Output::Response(caller, response) => self.respond(i, caller, response),
            Output::Event(event) => {
                self.record_trace_event(b"event", i, event as u64);
                *self.stats.events.entry(event).or_default() += 1;
            }
            // The oracle identifies values by their dots, which a reverted node reuses for writes
            // that reach no other node, and that it later discards.
            Output::Overwrite(_) if self.is_isolated_by_revert(i) => {}
            Output::Overwrite(overwrite) => {
                self.mutator.on_overwrite(&overwrite);
                self.publish(Observation::Overwritten(&overwrite));
            }
            Output::Changed(bucket, key) => {
                self.record_trace_event(b"changed", i, 0);
                self.record_trace_bytes(bucket.as_bytes());
                self.record_trace_bytes(key.as_bytes());
                let now = self.elapsed();
                self.cluster.hosts[i]
                    .backlogs
                    .record_change(now, &bucket, key);
            }
            Output::LimitReached(..) => {}
            // The simulator does not enable these outputs.
            Output::LocalReplica(_) | Output::SlowRequest(_) => {}
        }
    }

    /// Schedules the write and sync of a node's pending commits, unless its disk is busy.
    fn schedule_sync(&mut self, i: usize) {
        let pending = self.cluster.hosts[i].disk.pending();
        let epoch = self.cluster.hosts[i].epoch;
        let committed = pending.last;
        let is_done = if self.faults.os_durability {
            committed == pending.durable_up_to.written
                && pending.sync_requested <= pending.durable_up_to.synced
        } else {
            committed == pending.durable_up_to.synced
        };
        let hangs = self.faults.hanging_disk == Some(i);
        if hangs || self.cluster.hosts[i].syncing || self.cluster.hosts[i].disk_failed || is_done {
            return;
        }
        if self.profile.mutant == Some(Mutant::AckBeforeSync) {
            let lie = DurableWatermark {
                written: committed,
                synced: committed,
            };
            self.cluster.hosts[i].syncing = true;
            let delay = self.draw_sync_delay_us().max(self.faults.sync_us_min(i));
            self.schedule(
                delay,
                Event::DiskDone {
                    node: i,
                    epoch,
                    seq: committed,
                },
            );
            self.handle_input(i, Input::Durable(lie));
            return;
        }
        self.cluster.hosts[i].syncing = true;
        let capacity = self.cluster.capacities.get_mut(i);
        let delay = capacity.map_or(0, |queues| queues.write(&self.cluster.hosts[i].disk))
            + self.draw_sync_delay_us().max(self.faults.sync_us_min(i));
        self.schedule(
            delay,
            Event::DiskDone {
                node: i,
                epoch,
                seq: committed,
            },
        );
    }

    fn draw_sync_delay_us(&mut self) -> u64 {
        if self.rng.random_bool(self.faults.sync_stall) {
            self.rng.random_range(0..1_000_000)
        } else {
            self.rng.random_range(50..=self.faults.sync_us_max)
        }
    }

    pub(super) fn on_disk_done(&mut self, i: usize, epoch: u64, seq: CommitSeq) {
        if self.cluster.running_epoch(i) != Some(epoch) {
            return;
        }
        self.cluster.hosts[i].syncing = false;
        let disk = self.cluster.hosts[i].disk.clone();
        self.record_trace_event(b"disk", i, seq.0);
        let mut event = disk.write_up_to(seq);
        let is_requested = disk.pending().sync_requested > disk.pending().durable_up_to.synced;
        if !self.faults.os_durability || is_requested || self.rng.random_bool(0.1) {
            // Draw the failure only now, so that no failure is still pending when the faults end.
            if self.rng.random_bool(self.faults.sync_failure) {
                disk.fail_next_sync();
            }
            self.stats.syncs += 1;
            event = disk.sync_up_to(seq);
        }
        match event {
            CommitEvent::Durable(durable_up_to) => {
                if self.profile.mutant == Some(Mutant::AckBeforeSync) {
                    self.schedule_sync(i); // The node already has this report.
                } else {
                    self.handle_input(i, Input::Durable(durable_up_to));
                }
            }
            CommitEvent::DiskFailed(reason) => {
                self.count("failed sync");
                self.handle_input(i, Input::DiskFailed(reason));
                let delay = self.rng.random_range(500_000..5_000_000);
                self.cluster.hosts[i].disk_failed = true;
                self.schedule(delay, Event::ReplaceDisk { node: i, epoch });
            }
        }
    }

    pub(super) fn on_prefetch_done(&mut self, i: usize, epoch: u64, ticket: u64) {
        if self.cluster.running_epoch(i) == Some(epoch) {
            self.cluster.hosts[i].disk.finish_ticket(ticket);
            self.record_trace_event(b"prefetched", i, ticket);
            self.count("cold rows");
            self.handle_input(i, Input::Prefetched);
        }
    }

    /// Injects read errors into a node's next reads, if its disk currently has that fault. Returns
    /// the number of injected errors.
    fn begin_failing_reads(&mut self, i: usize) -> u32 {
        let chance = self.cluster.hosts[i].reads_fail;
        if chance == 0.0 || !self.rng.random_bool(chance) {
            return 0;
        }
        // Either one read fails, or one read and all later ones.
        let count = [1, u32::MAX][self.rng.random_range(0..2)];
        let after = self.rng.random_range(0..10);
        self.cluster.hosts[i].disk.fail_reads(after, count);
        count
    }

    /// Ends the injected failures. Returns whether any read failed.
    fn end_failing_reads(&mut self, i: usize, begun: u32) -> bool {
        if begun == 0 {
            return false;
        }
        let has_failed = self.cluster.hosts[i].disk.fail_reads(0, 0) < begun;
        if has_failed {
            self.count("failed read");
        }
        has_failed
    }

    /// Notifies a node that its disk is nearly full, or that it has space again.
    pub(crate) fn fill_disk(&mut self, i: usize, full: bool) {
        self.record_trace_event(b"disk full", i, u64::from(full));
        self.cluster.hosts[i].full = full;
        self.send_host_stats(i);
    }

    /// Returns a node's free disk space. During the fault phase, full nodes with even ids have
    /// exhausted their reserve too.
    fn disk_free_bytes(&self, i: usize) -> u64 {
        if !self.cluster.hosts[i].full {
            2 * DISK_RESERVE_BYTES
        } else if !self.healing && i.is_multiple_of(2) {
            0
        } else {
            DISK_RESERVE_BYTES - 1
        }
    }

    /// Returns a node's wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn clock_ms(&self, i: usize) -> u64 {
        let host = &self.cluster.hosts[i];
        let elapsed_ms = (self.now + host.skipped_us) / 1_000;
        (EPOCH_MS + elapsed_ms).saturating_add_signed(host.offset_ms + host.jump_ms)
    }

    /// Returns the wall-clock time that a node's driver reports to it.
    fn reported_clock_ms(&self, i: usize) -> u64 {
        let hidden_us = match self.profile.mutant {
            Some(Mutant::TrustStaleSamples) => self.cluster.hosts[i].suspended_us,
            _ => 0,
        };
        self.clock_ms(i) - hidden_us / 1_000
    }

    /// Offsets the clock of a node's machine by `jump_ms`. Zero corrects it.
    pub(crate) fn step_machine_clock(&mut self, node: usize, jump_ms: i64) {
        for i in self.cluster.nodes_on_same_machine(node) {
            self.cluster.hosts[i].jump_ms = jump_ms;
            self.cluster.hosts[i].stepped_at = Some(self.now);
            self.send_host_stats(i);
        }
    }

    /// Like [`World::step_machine_clock`], and relaxes the checks that rely on correct clocks.
    pub(crate) fn set_clock_jump(&mut self, node: usize, jump_ms: i64) {
        if jump_ms != 0 {
            let first = self.cluster.nodes_on_same_machine(node)[0];
            self.fault_log.clocks_jumped.insert(first);
        }
        self.step_machine_clock(node, jump_ms);
    }

    /// Sends a node its host statistics and the wall-clock time.
    pub(crate) fn send_host_stats(&mut self, i: usize) {
        if self.cluster.hosts[i].paused {
            return;
        }
        let host_stats = HostStats {
            disk_free_bytes: Some(self.disk_free_bytes(i)),
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            is_saturated: self.has_backlog(i),
            reads_hang: self.cluster.hosts[i].reads_hang_until > self.now,
            clock_ms: self.reported_clock_ms(i),
            ..HostStats::default()
        };
        self.handle_input(i, Input::HostStats(Box::new(host_stats)));
        // Deferred background work must be safe under all other faults.
        let is_overloaded =
            self.cluster.hosts[i].seed[1].is_multiple_of(8) && !self.scope.is_calm && !self.healing;
        if is_overloaded
            && !self.profile.overload
            && let Some(node) = &mut self.cluster.hosts[i].node
        {
            node.note_overload();
        }
        if let Some(symptom) = self.cluster.hosts[i].node.as_ref().and_then(Node::symptom) {
            self.count(symptom.text());
        }
        if self.cluster.hosts[i]
            .node
            .as_ref()
            .and_then(Node::slowness)
            .is_some()
        {
            self.count("node is slow");
        }
    }

    pub(super) fn send_host_stats_to_all(&mut self) {
        self.schedule(HOST_STATS_US, Event::HostStats);
        for i in 0..self.cluster.hosts.len() {
            self.send_host_stats(i);
        }
    }
}
