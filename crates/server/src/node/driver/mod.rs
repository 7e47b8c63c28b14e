//! The event loop of a node. It passes events to the sans-I/O node (`quorate-node`), and executes
//! the resulting outputs. It is one loop on one thread.
//!
//! *Invariant:* the loop handles all waiting events, up to `EVENTS_PER_ITERATION_MAX`, before it
//! sends anything. The frames of many requests therefore leave in one write, and no request needs a
//! task of its own. Starting new requests has a time budget per iteration ([`PendingRequests`]).
//! The remaining requests wait in admission control.
//!
//! *Invariant:* the sans-I/O node learns of a lost connection after all messages that arrived on
//! it, and before all messages that arrive on the next connection to the same node. The only
//! exception is a message with a new layout, which may be held back (`new_layouts`).
//!
//! *Invariant:* the clock is read once per input, because the end of one input is the start of the
//! next. It is also read after each wait and after other slow work, so that an input never gets a
//! time from before its arrival.
//!
//! [`Driver`] connects its parts, which cannot name it. [`PeerTable`], [`PendingRequests`] and
//! [`Removal`] are state machines that decide, and return actions. These modules have the driver's
//! methods, and each calls only those in the rows below it:
//!
//! | module | purpose |
//! |---|---|
//! | this one | the loop, and its events |
//! | `incoming` | dispatches frames |
//! | `hello`, `submit` | begin connections; take requests through admission to the node |
//! | `membership`, `outgoing` | apply layouts and revocations; execute the node's outputs |
//! | `inputs` | passes inputs to the node, and executes the actions of the peer table |

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_node::{Input, Node, Output, RequestLogConfig, Time};
use quorate_protocol::Message;
use quorate_storage::CommitEvent;
use quorate_trust::CertificateHandle;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;

use super::backups::BackupReport;
use super::data_dir::shutdown_marker::ShutdownMarker;
use super::environment::Environment;
use super::event::{Event, HostSample};
use super::peers::table::PeerTable;
use super::peers::tasks::PeerChannels;
use super::removal::Removal;
use super::requests::PendingRequests;
use super::revocations;
use crate::observe::machine_log::{CommonLine, info_or_debug};
use crate::observe::metrics::SetMetric as _;
use crate::observe::telemetry::Tracer;

mod addresses;
mod clock;
mod hello;
mod incoming;
mod inputs;
mod markers;
mod membership;
mod monitor;
mod new_layouts;
mod notify;
mod outgoing;
mod processes;
mod quic_clients;
mod roster;
mod send_queues;
mod submit;
mod timers;
mod top;
mod traffic;
mod urgency;
mod warnings;

use addresses::Addresses;
use clock::Clock;
pub(super) use markers::Markers;
use monitor::{Monitor, Tick, next_lag_probe};
use new_layouts::NewLayouts;
use notify::Notifications;
use processes::PeerProcessTable;
use quic_clients::QuicClients;
use roster::Roster;
use send_queues::SendQueues;
use timers::{Timer, TimerTable};
use warnings::PeerWarnings;

/// The maximum number of events that are handled before anything is sent. It is enough for a burst
/// from all clients at once. It is bounded so that an endless stream of events does not delay the
/// first responses.
const EVENTS_PER_ITERATION_MAX: usize = 1024;

/// The time budget for handling events in one iteration. Per-request budgets alone are not enough,
/// because they add up and would starve the node's connections on the same thread.
const ITERATION_TIME_MAX: Duration = Duration::from_millis(5);

/// The minimum time budget for background work in one iteration. Above this minimum, the budget is
/// half the time that the iteration's events took.
const BACKGROUND_TIME_MIN: Duration = Duration::from_micros(300);

/// The loop runs at least this often, so that it notices when the process was suspended.
const HEARTBEAT: Duration = Duration::from_millis(200);

/// Why a node stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Exit,
    /// Only to reopen its database.
    Reopen,
}

pub(super) struct Driver<'a> {
    env: &'a Environment<'a>,
    node: Node,
    outputs: Vec<Output>,
    /// Records traces, if they are exported or logged.
    tracer: Option<Tracer>,
    clock: Clock,
    /// The latest reading of `clock`.
    now: Time,
    timers: TimerTable,
    /// Whether the node has just started and is not connected with all other nodes yet.
    is_starting: bool,
    /// Set once a stop is requested. Before draining, the node lets subscribers poll their last
    /// messages.
    stop: Option<Stop>,

    pending: PendingRequests,
    clients: QuicClients,
    notifications: Notifications,

    peers: PeerTable,
    send_queues: SendQueues,
    processes: PeerProcessTable,
    violations: PeerWarnings,

    roster: Roster,
    addresses: Addresses,
    new_layouts: NewLayouts,
    removal: Removal,
    certificates: CertificateHandle,

    monitor: Monitor,
    markers: Markers,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        env: &'a Environment<'a>,
        mut node: Node,
        channels: PeerChannels,
        certificates: CertificateHandle,
        markers: Markers,
        backups: BackupReport,
        tracer: Option<Tracer>,
    ) -> Self {
        node.set_request_log(RequestLogConfig {
            own_replica: tracer.is_some(),
            slower_than: env.config.slow_request_threshold,
            overwrites: false,
        });
        let removal = membership::load_revocations(env);
        let limits = &env.config.frontends.limits;
        let clock = Clock::aligned();
        let mut driver = Driver {
            env,
            outputs: Vec::new(),
            tracer,
            clock,
            now: clock.now(),
            timers: TimerTable::new(clock),
            is_starting: true,
            stop: None,
            pending: PendingRequests::new(
                limits.requests_max,
                limits.response_memory_max(),
                node.default_timeout(),
            ),
            clients: QuicClients::new(env),
            notifications: Notifications::new(env),
            peers: PeerTable::new(),
            send_queues: SendQueues::new(env, clock),
            processes: PeerProcessTable::default(),
            violations: PeerWarnings::default(),
            addresses: Addresses::new(&channels),
            roster: Roster::new(env, &node, channels),
            new_layouts: NewLayouts::default(),
            removal,
            certificates,
            monitor: Monitor::new(env, backups),
            markers,
            node,
        };
        driver.refresh_roster();
        env.metrics.update_regions(&driver.node.region_links());
        driver
    }

    /// Runs the event loop until a stop is requested and the pending requests have drained. Calls
    /// `on_drain` when draining begins.
    pub(super) async fn run(
        &mut self,
        events: &mut UnboundedReceiver<Event>,
        on_drain: impl FnOnce(),
    ) -> Stop {
        let mut on_drain = Some(on_drain);
        let mut batch = Vec::with_capacity(EVENTS_PER_ITERATION_MAX);
        // The events that the last iteration had no time for.
        let mut unhandled = VecDeque::new();
        // The revocation list is saved on another thread, because the disk may hang.
        let mut save_task = JoinSet::new();
        let now = self.read_clock();
        self.timers.set(Timer::Heartbeat, now.after(HEARTBEAT));
        self.timers.set(Timer::FailureDetection, now);
        self.timers.set(Timer::LagProbe, next_lag_probe(now));
        self.update_readiness();
        while !(self.pending.is_draining() && self.is_drained(self.now)) {
            self.timers.set(Timer::Node, self.node.wake_at());
            self.timers
                .set(Timer::Admission, self.pending.admission().wake_at());
            if let Some((list, notices)) = self.removal.start_save() {
                let dir = self.env.config.data_dir.clone();
                save_task.spawn_blocking(move || revocations::save(&dir, &list, &notices));
            }
            let is_saving = self.removal.is_saving();
            let needs_events = unhandled.is_empty();
            let has_work = self.timers.overdue(Timer::Node, self.now).is_some()
                || self.pending.has_requests_to_begin()
                || !needs_events;
            let timer = self.timers.sleep();
            tokio::select! {
                biased;
                Some(computed) = self.new_layouts.computed() => {
                    self.node.cache_layout(computed);
                    self.read_clock();
                    self.release_held_applies();
                }
                Some(ended) = save_task.join_next(), if is_saving => {
                    let saved = ended.unwrap_or_else(|error| Err(error.to_string()));
                    self.read_clock();
                    self.on_revocations_saved(&saved);
                }
                count = events.recv_many(&mut batch, EVENTS_PER_ITERATION_MAX), if needs_events => {
                    // The gateway and the links hold senders of this channel while the driver runs.
                    assert!(count > 0, "event queue closed unexpectedly");
                }
                // There is work to do now, so just let the other tasks run once. The timer below
                // could fire up to a millisecond late.
                () = tokio::task::yield_now(), if has_work => {}
                () = timer => {}
            }
            unhandled.extend(batch.drain(..));
            self.run_iteration(&mut unhandled).await;
            if let Some(on_drain) = on_drain.take_if(|_| self.pending.is_draining()) {
                on_drain();
            }
        }
        let requests = self.pending.len();
        if requests > 0 {
            tracing::warn!(requests, "shutting down with pending requests");
        }
        self.stop.expect("only a stopping node drains")
    }

    /// Closes all connections and the endpoint, and waits up to `timeout` for each. Returns the
    /// node, whose storage the caller must close, and the shutdown marker of its directory.
    pub(super) async fn finish(self, timeout: Duration) -> (Node, ShutdownMarker) {
        let mut finishing = JoinSet::new();
        for sender in self.peers.into_senders() {
            finishing.spawn(async move { sender.finish(timeout).await });
        }
        finishing.join_all().await;
        self.env.endpoint.close("node is shutting down");
        self.env.endpoint.wait_idle(timeout).await;
        (self.node, self.markers.into_shutdown_marker())
    }

    async fn run_iteration(&mut self, events: &mut VecDeque<Event>) {
        let env = self.env;
        let began = self.begin_iteration();
        let arrived = events.iter().find_map(Event::arrival_time);
        let has_prefetched = self.handle_events(events, began);
        let now = self.now;
        self.pending.begin_iteration(!events.is_empty());
        if let Some(late) = self.timers.overdue(Timer::FailureDetection, now) {
            let check_at = self.peers.check(now, late, self.node.monitored());
            self.timers.set(Timer::FailureDetection, check_at);
            self.execute_peer_actions();
        }
        if env.handle.sampler.is_running() {
            let began = self.clock.instant(began);
            let is_stopping = self.stop.is_some();
            top::end_samples(
                env,
                began,
                is_stopping,
                &self.pending,
                &self.node,
                &mut self.outputs,
            );
        }
        // Notify the node only once, because each notification scans all parked requests.
        if has_prefetched {
            self.handle_input(Input::Prefetched);
        }
        self.admit_pending_requests();
        let now = self.now;
        if self.is_due(now) {
            if arrived.is_some() {
                // Let the connections send first, so that no message waits for background work.
                self.process_pending_work();
                tokio::task::yield_now().await;
                self.read_clock();
            }
            self.run_due_timers(BACKGROUND_TIME_MIN.max(now.since(began) / 2));
        }
        self.process_pending_work();
        if self.stop.is_some() {
            self.check_decommission();
        }
        self.publish_state(arrived);
    }

    /// Checks for a pause of the process and a step of the wall clock. Returns the time.
    fn begin_iteration(&mut self) -> Time {
        let instant = Instant::now();
        let now = self.clock.time_at(instant);
        self.now = now;
        self.env.handle.record_heartbeat(instant);
        if let Some(late) = self.timers.overdue(Timer::Heartbeat, now)
            && late > self.peers.max_tolerated_silence()
        {
            let stopped = late + HEARTBEAT;
            tracing::warn!(
                node = self.env.config.name,
                ?stopped,
                "process paused for longer than the peer timeout; reconnecting"
            );
            self.peers.on_process_stall(now, self.node.monitored());
            self.execute_peer_actions();
        }
        self.timers.set(Timer::Heartbeat, now.after(HEARTBEAT));
        if let Some(lag) = self.timers.overdue(Timer::LagProbe, now) {
            self.timers.set(Timer::LagProbe, next_lag_probe(now));
            let histogram = &self.env.metrics.work.event_loop_lag_seconds;
            histogram.0.record_duration(lag);
        }
        if let Some((now, clock_ms)) = self.monitor.wall_clock.detect_step(self.clock, now) {
            self.now = now;
            self.node
                .handle(now, Input::ClockStep(clock_ms), &mut self.outputs);
        }
        now
    }

    /// Handles events until the iteration's budget is spent. Returns whether any prefetch has
    /// completed.
    fn handle_events(&mut self, events: &mut VecDeque<Event>, began: Time) -> bool {
        let deadline = began.after(ITERATION_TIME_MAX);
        let mut has_prefetched = false;
        while self.now <= deadline
            && let Some(event) = events.pop_front()
        {
            let now = self.now;
            match event {
                Event::Frames(id, frames, since, permit) => {
                    self.peers.on_frames(now, id);
                    let arrived = self.clock.time_at(since);
                    let mut frames = frames.into_iter();
                    while let Some(frame) = frames.next() {
                        let frame_began = self.now;
                        self.on_frame(id, &frame, arrived);
                        self.end_step(frame_began);
                        if frames.len() > 0 && self.now > deadline {
                            events.push_front(Event::Frames(id, frames.collect(), since, permit));
                            break;
                        }
                    }
                }
                Event::Frontend(call) => self.submit_call(call),
                Event::Commit(CommitEvent::Durable(durable_up_to)) => {
                    self.handle_input(Input::Durable(durable_up_to));
                }
                Event::Commit(CommitEvent::DiskFailed(reason)) => self.on_disk_failed(reason),
                Event::Prefetched => has_prefetched = true,
                Event::Members(members) => self.roster.set_gossip_members(members),
                Event::Suspected(node) => self.peers.probe(now, node),
                Event::NewerLayout(node) => self.handle_input(Input::NewerLayout(node)),
                Event::HostSample(sample) => self.on_host_sample(&sample),
                Event::RejectedAsRevoked => self.check_decommission(),
                Event::Refused(peer) => {
                    self.processes.on_refused(now, &peer, &mut self.peers);
                    self.execute_peer_actions();
                    self.processes.log_refusal(self.env, &peer, &self.roster);
                }
                Event::Opened(id, direction, sender) => self.on_connection(id, direction, sender),
                Event::Closed(id, reason) => self.peers.remove(now, id, &reason),
                Event::Reload => self.certificates.check_files(),
                Event::Stop => self.stop = Some(Stop::Exit),
                Event::Reopen => _ = self.stop.get_or_insert(Stop::Reopen),
                #[cfg(test)]
                Event::Run(fault) => (fault.0)(),
            }
            self.execute_peer_actions();
            self.end_step(now);
        }
        has_prefetched
    }

    /// Reads the clock after a step that `began` at this time, unless an input has done so.
    fn end_step(&mut self, began: Time) {
        if self.now == began {
            self.read_clock();
        }
    }

    /// Whether the sans-I/O node's next wake-up is due.
    fn is_due(&self, now: Time) -> bool {
        self.node.wake_at().is_some_and(|at| at <= now)
    }

    /// Runs the sans-I/O node's timers and background work for up to about `time_max`.
    fn run_due_timers(&mut self, time_max: Duration) {
        let until = self.now.after(time_max);
        while self.now < until && self.is_due(self.now) {
            let began = self.now;
            self.handle_input(Input::Wake);
            self.node.record_wake_duration(self.now.since(began));
        }
    }

    /// Admits requests, submits the sans-I/O node's commits, and sends its messages and responses,
    /// until no work is left.
    fn process_pending_work(&mut self) {
        loop {
            self.admit_pending_requests();
            while let Some(input) = self.node.submit() {
                // Storage may have written its log, which is not the cost of the next input.
                self.read_clock();
                match input {
                    Input::DiskFailed(reason) => self.on_disk_failed(reason),
                    input => self.handle_input(input),
                }
            }
            let now = self.read_clock();
            if self.roster.is_stale(now) {
                self.refresh_roster();
                self.read_clock();
            }
            while let Some(input) = self.new_layouts.release(now, &self.peers, &mut self.timers) {
                self.handle_input_after_layout_job(input);
            }
            let is_stopping = self.stop.is_some();
            self.notifications.respond(
                self.env,
                now,
                is_stopping,
                &mut self.node,
                &mut self.outputs,
            );
            if !self.outputs.is_empty() {
                self.execute_outputs();
            } else if is_stopping && !self.pending.is_draining() && self.notifications.is_drained()
            {
                // Start draining requests only once the notification backlogs are delivered,
                // because QUIC clients cannot poll a draining node.
                self.start_draining();
            } else {
                break;
            }
        }
        // The frontends run on this thread, so the routes are current before they see a response.
        self.env.publish_routes(&self.node);
    }

    /// Publishes the node's state at the end of an iteration, whose first request or message
    /// `arrived` at the given time.
    fn publish_state(&mut self, arrived: Option<Instant>) {
        let handle = &self.env.handle;
        let now = self.now;
        let admission = self.pending.admission();
        handle.saturated_flows.set(admission.full_flows(now));
        if admission.is_overloaded(now) {
            self.node.note_overload();
        }
        let correction_ms = self.node.clock_correction_ms();
        handle
            .clock_correction_ms
            .store(correction_ms, Ordering::Relaxed);
        // While the node is not ready, recheck in every iteration, because any message may change
        // that.
        if !handle.readiness.is_ready() {
            self.update_readiness();
        }
        let work = &self.env.metrics.work;
        work.requests_in_flight.report(self.node.in_flight());
        if let Some(delay) = arrived.map(|arrival| now.since(self.clock.time_at(arrival))) {
            work.queueing_delay_seconds.0.record_duration(delay);
            self.node.note_queueing_delay(delay);
        }
    }

    /// Does the work that is due once a second.
    fn on_host_sample(&mut self, sample: &HostSample) {
        let env = self.env;
        self.end_abandoned_requests();
        self.send_queues.enforce_limits(&mut self.peers);
        self.execute_peer_actions();
        self.notifications.sweep(env);

        let tick = Tick {
            now: self.clock.now(),
            sample,
            storage: self.node.storage().stats(),
        };
        let network_latency = self.node.network_latency();
        self.pending
            .set_base_latency(network_latency, tick.storage.sync_time);
        let mut host =
            self.monitor
                .measure(env, &tick, &mut self.node, &self.peers, &mut self.pending);
        host.links = self
            .send_queues
            .traffic
            .measure(env, &self.peers, self.node.layouts());
        host.certificate = self.certificates.validity();
        host.revoked_peers = membership::revoked_peers(env, &self.removal);
        let (now, clock_ms) = self.monitor.wall_clock.read(self.clock);
        self.now = now;
        host.clock_ms = clock_ms;
        self.monitor
            .export_host(env, &tick, &host, &self.node, &self.peers, &self.roster);
        // Bypass `Driver::handle_input`, because the sans-I/O node needs the monotonic time at
        // which the wall clock was read.
        self.node
            .handle(now, Input::HostStats(Box::new(host)), &mut self.outputs);
        let duplicates = self
            .processes
            .report(now, &self.peers, &self.roster)
            .collect();
        self.monitor
            .export_status(env, &tick, &mut self.node, duplicates);
        if self.node.symptom().is_some() {
            self.update_readiness();
        }
        self.monitor.log_health(env, &tick, &self.node);

        if let Some(marker) = markers::due_start_marker(env, tick.uptime()) {
            if let Some(command) = self.markers.on_start_marker(env, marker, &self.node) {
                self.handle_input(command);
            }
            self.markers.report_start_marker(env, &self.node);
        }
        self.markers.record_state(env, tick.uptime(), &self.node);

        if self.addresses.is_stale(env, &self.node, &self.removal) {
            self.roster.mark_stale();
        }
        if self.addresses.own_refusal().is_some() {
            self.update_readiness();
        }
        self.removal.retry_failed_save();
        self.check_decommission();
        self.read_clock();
    }

    /// Stops accepting requests, and sends a shutdown notice to peers and clients. The loop exits
    /// once pending requests have drained.
    fn start_draining(&mut self) {
        let requests = self.pending.len();
        let is_reopening = self.stop == Some(Stop::Reopen);
        info_or_debug!(
            is_reopening || self.env.claim_log_line(CommonLine::Draining) || requests > 0,
            node = self.env.config.name,
            requests,
            "draining"
        );
        let deadline = self.pending.start_draining(self.clock.now());
        self.timers.set(Timer::Drain, deadline);
        self.admit_pending_requests();
        self.handle_input(Input::Drain);
        self.release_held_applies();
        for id in self.peers.clients().collect::<Vec<_>>() {
            self.send_frame(id, Message::STOPPING.encode());
        }
        self.update_readiness();
    }

    fn is_drained(&self, now: Time) -> bool {
        let is_idle = !self.removal.is_saving()
            && !self.env.handle.has_hand_overs()
            && self.node.is_drained();
        let has_clients = self.peers.clients().next().is_some();
        self.pending.is_drained(now, is_idle, has_clients)
    }
}
