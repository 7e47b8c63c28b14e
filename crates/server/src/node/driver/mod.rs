//! The event loop of a node. It passes events to the sans-I/O node (`quorate-node`), and executes
//! the resulting outputs. It is one loop on one thread.
//!
//! *Invariant:* the loop handles all waiting events, up to `EVENTS_PER_ITERATION_MAX`, before it
//! sends anything. The frames of many requests therefore leave in one write, and no request needs a
//! task of its own. Starting new requests may take at most [`NEW_WORK_TIME_MAX`] per iteration. The
//! remaining requests wait in admission control.
//!
//! *Invariant:* the sans-I/O node learns of a lost connection after all messages that arrived on
//! it, and before all messages that arrive on the next connection to the same node. The only
//! exception is a message with a new layout, which may be held back (`new_layouts`).

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, Instant};

use quorate_access::ThrottledClients;
use quorate_gossip::Member;
use quorate_node::{
    Caller, Input, LayoutJobResult, Node, Output, RequestLogConfig, SmallMap, Time,
    unsupported_feature_level,
};
use quorate_notify::BacklogTable;
use quorate_protocol::{AddressChange, HostCapacity, Message};
use quorate_report::LocalChecks;
use quorate_ring::{NodeId, NodeSpec};
use quorate_storage::{CommitEvent, Storage};
use quorate_transport::{Endpoint, Timers};
use quorate_trust::CertificateHandle;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep_until};

use super::backups::BackupReport;
use super::data_dir::shutdown_marker::ShutdownMarker;
use super::event::{Event, FrontendRequest};
use super::handle::NodeHandle;
use super::machine_context::MachineContext;
use super::peers::address_book::AddressBook;
use super::peers::clients::RequestLimits;
use super::peers::dialback::Dialback;
use super::peers::gossip::LocalGossipState;
use super::removal::Removal;
use super::saturated_flows::SaturatedFlows;
use crate::clients::access::CredentialCache;
use crate::clients::readiness::Readiness;
use crate::config::{FrontendConfig, Network};
use crate::feature_levels::feature_levels;
use crate::host::same_host::SameHostDetector;
use crate::observe::machine_log::{CommonLine, MachineLog, info_or_debug};
use crate::observe::metrics::{Metrics, SetMetric as _};
use crate::observe::slow::SlowLog;
use crate::observe::telemetry::Tracer;
use crate::observe::top::Sampler;

mod addresses;
mod audit;
mod client_limits;
mod connections;
mod health;
mod hello;
mod incoming;
mod latency;
mod lifecycle;
mod liveness;
mod new_layouts;
mod notify;
mod outgoing;
mod overload;
mod processes;
mod recovery;
mod removal;
mod requests;
mod roster;
mod send_queues;
mod top;
mod traffic;
mod urgency;
mod wall_clock;
mod warnings;

use connections::Connections;
use health::HealthLog;
use latency::{LagProbe, LatencyWindow};
use lifecycle::LifecycleLog;
use liveness::LivenessMonitor;
use notify::ForwardedRequests;
use overload::OverloadLog;
use processes::PeerProcessTable;
use requests::{PendingRequests, Responder};
use send_queues::SendQueueStats;
use traffic::TrafficMeter;
use warnings::PeerWarnings;

/// The maximum number of events that are handled before anything is sent. It is enough for a burst
/// from all clients at once. It is bounded so that an endless stream of events does not delay the
/// first responses.
const EVENTS_PER_ITERATION_MAX: usize = 1024;

/// The time budget for handling events in one iteration. Per-request budgets alone are not enough,
/// because they add up and would starve the node's connections on the same thread.
const ITERATION_TIME_MAX: Duration = Duration::from_millis(5);

/// The time budget for starting new requests in one iteration. It bounds how long admitted requests
/// wait behind new work.
const NEW_WORK_TIME_MAX: Duration = Duration::from_millis(2);

/// How long pending requests may take to finish during shutdown.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a stopping node waits for its QUIC clients to close their connections. They normally
/// need one round trip, and a hung client must not delay the shutdown.
const CLIENTS_CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The minimum time budget for background work in one iteration. Above this minimum, the budget is
/// half the time that the iteration's events took.
const BACKGROUND_TIME_MIN: Duration = Duration::from_micros(300);

/// The loop runs at least this often, so that it notices when the process was suspended.
const HEARTBEAT: Duration = Duration::from_millis(200);

/// The driver's configuration, and its channels to the other tasks of the process.
pub(crate) struct DriverConfig {
    /// This node's name.
    pub(crate) name: String,
    /// This node's id.
    pub(crate) id: NodeId,
    /// The nodes to dial. The dialler task subscribes to this channel.
    pub(crate) roster: watch::Sender<Vec<NodeSpec>>,
    /// The other nodes of the live layouts, with the addresses that these layouts list. Gossip does
    /// not change these addresses.
    pub(crate) layout_members: watch::Sender<Vec<NodeSpec>>,
    /// The addresses at which the members must run.
    pub(crate) address_book: watch::Sender<AddressBook>,
    /// Knows whether peers have found this process at its address.
    pub(crate) dialback: Dialback,
    /// The `advertise` setting.
    pub(crate) advertise: Option<String>,
    /// The version of the latest layout, and this node's address. The gossip task subscribes to
    /// them.
    pub(crate) local_info: watch::Sender<LocalGossipState>,
    /// The frontend settings. Their per-client request limit also applies to QUIC clients.
    pub(crate) frontends: FrontendConfig,
    /// Requests that take longer than this are logged.
    pub(crate) slow_request_threshold: Option<Duration>,
    /// The size of this node's notification backlog, in bytes.
    pub(crate) notify_backlog_bytes: usize,
    /// This node's description from its configuration files.
    pub(crate) own: NodeSpec,
    /// The configured network profile. `None` selects it from the layouts.
    pub(crate) network: Option<Network>,
    /// The QUIC endpoint. It starts with the default timers, and the driver keeps them equal to the
    /// failure detector's timers.
    pub(crate) endpoint: Endpoint,
    /// The limit on the total size of the urgent frames queued for all peers, in bytes.
    pub(crate) queued_bytes_max: usize,
    /// The node's data directory.
    pub(crate) data_dir: PathBuf,
    /// The file with the node's first layout.
    pub(crate) layout_file: PathBuf,
    /// Records in the data directory whether the node was shut down cleanly.
    pub(crate) marker: ShutdownMarker,
    /// Signalled once if the database fails with a transient error, which starts the wait to reopen
    /// it.
    pub(crate) failed: Option<oneshot::Sender<()>>,
    /// Handles requests about certificates.
    pub(crate) certificates: CertificateHandle,
    /// The admission control flows whose queues are full. The gateway sheds their requests.
    pub(crate) saturated_flows: SaturatedFlows,
    /// The request samples of `quorate top`.
    pub(crate) sampler: Sampler,
    /// The node's correction of the system clock, which the gateway applies too.
    pub(crate) clock_correction_ms: Arc<AtomicI64>,
    /// The clients that have reached a limit.
    pub(crate) throttled_clients: ThrottledClients,
    /// The limits on the requests of QUIC clients.
    pub(crate) request_limits: RequestLimits,
    /// The credentials for authorizing clients.
    pub(crate) access: CredentialCache,
    /// Records traces, if they are exported or logged.
    pub(crate) tracer: Option<Tracer>,
    /// The resources of the host, for the status.
    pub(crate) capacity: Option<HostCapacity>,
    /// Tells which lines a colocated node has already logged.
    pub(crate) machine_log: MachineLog,
    /// The status of this node's scheduled backups.
    pub(crate) backups: BackupReport,
    /// Whether the node has Redis clients, at its own address or its machine's.
    pub(crate) serves_redis: bool,
    /// What the node shows to the rest of its process.
    pub(crate) handle: Arc<NodeHandle>,
    pub(crate) machine: MachineContext,
}

pub(crate) struct Driver {
    node: Node,
    config: DriverConfig,
    readiness: Readiness,
    /// The instant at which the sans-I/O node's clock reads zero.
    origin: Instant,
    /// The wall-clock time at `origin`, as last reported to the sans-I/O node.
    wall_clock_offset: Option<Duration>,
    /// Whether the node has just started and is not connected with all other nodes yet.
    is_starting: bool,
    connections: Connections,
    liveness: LivenessMonitor,
    /// The timers of the failure detector.
    timers: Timers,
    send_queues: SendQueueStats,
    /// The names of the nodes that this node dials.
    peers: SmallMap<NodeId, String>,
    /// Nodes outside all layouts that are dialled nevertheless, until the given time. They have
    /// just left, or may be about to join.
    extra_peers: SmallMap<NodeId, (NodeSpec, Instant)>,
    /// The other nodes of the cluster according to gossip, including nodes in no layout.
    gossip_members: Vec<Member>,
    /// The latest move that an operator has sent. It is not stored: if the node restarts before a
    /// layout has the new addresses, the operator repeats the command.
    address_change: Option<AddressChange>,
    /// Distinguishes this process from copies of the node.
    run_id: u64,
    /// The layout computation in progress, if any.
    layout_task: JoinSet<LayoutJobResult>,
    /// Requests to apply a layout that are waiting for `layout_task`, with the time they started
    /// waiting.
    held_applies: Vec<(Instant, Input)>,
    /// Messages with a new layout, held back until the nodes in the first field are connected, or
    /// until the given time.
    deferred: Vec<(BTreeSet<NodeId>, Instant, Input)>,
    /// Whether the roster must be rebuilt, because the layouts, the gossip members or the
    /// connections have changed.
    is_roster_stale: bool,
    pending: PendingRequests,
    /// The remaining time budget for new requests in this iteration.
    new_work_time: Duration,
    overload: OverloadLog,
    /// The events that the last iteration had no time for.
    unhandled: VecDeque<Event>,
    /// This node's notification backlogs, for watches and pub/sub.
    backlogs: BacklogTable<Caller>,
    relayed: ForwardedRequests,
    outputs: Vec<Output>,
    /// Inputs for the sans-I/O node that result from messages that could not be sent.
    follow_ups: Vec<Input>,
    warnings: PeerWarnings,
    processes: PeerProcessTable,
    same_host: SameHostDetector,
    traffic: TrafficMeter,
    lag_probe: LagProbe,
    latency: LatencyWindow,
    /// Whether a stop was requested. Before draining, the node lets subscribers poll their last
    /// messages.
    is_stopping: bool,
    /// Set once draining begins: the deadline at which the node stops even if requests are pending.
    stop_deadline: Option<Instant>,
    /// Whether the node is stopping only to reopen its database.
    is_reopening: bool,
    metrics: Arc<Metrics>,
    slow_log: SlowLog,
    health: HealthLog,
    local_checks: LocalChecks,
    lifecycle: LifecycleLog,
    removal: Removal,
    /// The save of the revocation list in progress, if any.
    save_task: JoinSet<Result<(), String>>,
    /// When the requests of disconnected frontend clients were last cancelled.
    swept: Instant,
    /// Whether any prefetch completed in this iteration. The sans-I/O node is notified only once
    /// per iteration, because each notification scans all parked requests.
    has_prefetched: bool,
}

impl Driver {
    pub(crate) fn new(
        mut node: Node,
        config: DriverConfig,
        readiness: Readiness,
        metrics: Arc<Metrics>,
    ) -> Self {
        node.set_request_log(RequestLogConfig {
            own_replica: config.tracer.is_some(),
            slower_than: config.slow_request_threshold,
            overwrites: false,
        });
        let mut driver = Driver {
            backlogs: BacklogTable::new(rand::random(), config.notify_backlog_bytes),
            relayed: ForwardedRequests::default(),
            is_stopping: false,
            same_host: SameHostDetector::new(node.layouts().newest().cluster(), config.id),
            removal: removal::load(&config),
            node,
            config,
            readiness,
            wall_clock_offset: None,
            origin: wall_clock::aligned_origin(),
            is_starting: true,
            connections: Connections::default(),
            liveness: LivenessMonitor::new(Instant::now()),
            timers: Timers::LAN,
            send_queues: SendQueueStats::default(),
            peers: SmallMap::new(),
            extra_peers: SmallMap::new(),
            gossip_members: Vec::new(),
            address_change: None,
            run_id: rand::random(),
            layout_task: JoinSet::new(),
            held_applies: Vec::new(),
            deferred: Vec::new(),
            is_roster_stale: false,
            pending: PendingRequests::default(),
            new_work_time: NEW_WORK_TIME_MAX,
            overload: OverloadLog::default(),
            unhandled: VecDeque::new(),
            outputs: Vec::new(),
            follow_ups: Vec::new(),
            warnings: PeerWarnings::default(),
            processes: PeerProcessTable::default(),
            traffic: TrafficMeter::default(),
            lag_probe: LagProbe::new(Instant::now()),
            latency: LatencyWindow::default(),
            stop_deadline: None,
            is_reopening: false,
            metrics,
            slow_log: SlowLog::default(),
            health: HealthLog::default(),
            local_checks: LocalChecks::default(),
            lifecycle: LifecycleLog::default(),
            save_task: JoinSet::new(),
            swept: Instant::now(),
            has_prefetched: false,
        };
        driver.refresh_roster();
        driver.metrics.update_regions(&driver.node.region_links());
        driver
    }

    /// Runs the event loop until a stop is requested and the pending requests have drained, which
    /// may take up to [`DRAIN_TIME_MAX`]. Calls `on_stop` when draining begins.
    pub(crate) async fn run(
        &mut self,
        events: &mut UnboundedReceiver<Event>,
        on_stop: impl FnOnce(),
    ) {
        let mut on_stop = Some(on_stop);
        let mut batch = Vec::with_capacity(EVENTS_PER_ITERATION_MAX);
        let mut timer = std::pin::pin!(sleep_until(tokio::time::Instant::now() + HEARTBEAT));
        let mut last_iteration = Instant::now();
        self.update_readiness();
        while !self.should_exit() {
            self.set_timer(timer.as_mut());
            self.start_saving_revocations();
            let is_saving = self.removal.is_saving();
            let is_due = self.is_due();
            let needs_events = self.unhandled.is_empty();
            let has_work = self.has_requests_to_begin() || !needs_events;
            tokio::select! {
                biased;
                Some(ended) = self.layout_task.join_next() => {
                    let computed = ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                    self.node.cache_layout(computed);
                    self.release_held_applies();
                }
                Some(ended) = self.save_task.join_next(), if is_saving => {
                    let saved = ended.unwrap_or_else(|error| Err(error.to_string()));
                    self.on_revocations_saved(&saved);
                }
                count = events.recv_many(&mut batch, EVENTS_PER_ITERATION_MAX), if needs_events => {
                    // The gateway and the links hold senders of this channel while the driver runs.
                    assert!(count > 0, "event queue closed unexpectedly");
                }
                // There is work to do now, so just let the other tasks run once. The timer below
                // could fire up to a millisecond late.
                () = tokio::task::yield_now(), if is_due || has_work => {}
                () = timer.as_mut() => {}
            }
            let began = Instant::now();
            self.config.handle.record_heartbeat(began);
            let since_last_iteration = last_iteration.elapsed();
            last_iteration += since_last_iteration;
            if since_last_iteration > self.max_tolerated_silence() + HEARTBEAT {
                self.on_process_stall(since_last_iteration);
            }
            if let Some(lag) = self.lag_probe.poll(began) {
                let histogram = &self.metrics.work.event_loop_lag_seconds;
                histogram.0.record_duration(lag);
            }
            self.check_wall_clock(began);
            self.unhandled.extend(batch.drain(..));
            let arrived = self.unhandled.iter().find_map(Event::arrival_time);
            while let Some(event) = self.unhandled.pop_front() {
                self.on_event(event, began);
                if began.elapsed() > ITERATION_TIME_MAX {
                    break;
                }
            }
            // Admitted work has priority. While events remain unhandled, start only one new
            // request.
            self.new_work_time = if self.unhandled.is_empty() {
                NEW_WORK_TIME_MAX
            } else {
                Duration::from_micros(1)
            };
            self.check_liveness();
            if self.config.sampler.is_running() {
                self.end_samples(began);
            }
            if std::mem::take(&mut self.has_prefetched) {
                self.handle_input(Input::Prefetched);
            }
            self.admit_pending_requests();
            let background_time = BACKGROUND_TIME_MIN.max(began.elapsed() / 2);
            if arrived.is_some() && self.is_due() {
                // Let the connections send first, so that no message waits for background work.
                self.process_pending_work();
                tokio::task::yield_now().await;
            }
            self.run_due_timers(background_time);
            self.process_pending_work();
            if self.is_stopping {
                self.check_decommission();
            }
            self.publish_overload();
            self.publish_clock_correction();
            // While the node is not ready, recheck in every iteration, because any message may
            // change that.
            if !self.readiness.is_ready() {
                self.update_readiness();
            }
            let work = &self.metrics.work;
            work.requests_in_flight.report(self.node.in_flight());
            if let Some(delay) = arrived.map(|arrival| arrival.elapsed()) {
                work.queueing_delay_seconds.0.record_duration(delay);
                self.node.note_queueing_delay(delay);
            }
            if self.stop_deadline.is_some()
                && let Some(on_stop) = on_stop.take()
            {
                on_stop();
            }
        }
        self.unhandled.clear();
        if !self.pending.is_empty() {
            tracing::warn!(
                requests = self.pending.len(),
                "shutting down with pending requests"
            );
        }
    }

    /// Admits requests, submits the sans-I/O node's commits, and sends its messages and responses,
    /// until no work is left.
    fn process_pending_work(&mut self) {
        loop {
            self.admit_pending_requests();
            while let Some(input) = self.node.submit() {
                self.on_commit(input);
            }
            self.refresh_stale_roster();
            self.release_deferred();
            self.respond_to_notify_requests();
            if !self.outputs.is_empty() || !self.follow_ups.is_empty() {
                self.execute_outputs();
            } else if self.is_stopping && self.stop_deadline.is_none() && self.backlogs.is_drained()
            {
                // Start draining requests only once the notification backlogs are delivered,
                // because QUIC clients cannot poll a draining node.
                self.start_draining();
            } else {
                break;
            }
        }
        // The frontends run on this thread, so the routes are current before they see a response.
        self.publish_routes();
    }

    /// Updates the node's routes, if its layout or bucket table has changed.
    fn publish_routes(&self) {
        let process = &self.config.machine.node_names;
        let routes = &self.config.handle.routes;
        let updated = routes
            .borrow()
            .updated(&self.node, &self.config.own, process);
        if let Some(updated) = updated {
            routes.send_replace(updated);
        }
    }

    /// Closes all connections, and waits up to `timeout` for the peers to receive the queued data.
    pub(crate) async fn finish(&mut self, timeout: Duration) {
        std::mem::take(&mut self.connections).finish(timeout).await;
    }

    /// Whether the node stopped only to reopen its database.
    pub(crate) fn is_reopening(&self) -> bool {
        self.is_reopening
    }

    /// Returns the error message if the node stopped because this version does not support the
    /// cluster's feature level.
    pub(crate) fn unsupported_feature_level(&self) -> Option<String> {
        let level = self.node.unsupported_feature_level()?;
        Some(unsupported_feature_level(feature_levels(), level))
    }

    /// Returns the storage, which the caller must close, and the shutdown marker of its directory.
    pub(crate) fn into_storage(self) -> (Box<dyn Storage>, ShutdownMarker) {
        (self.node.into_storage(), self.config.marker)
    }

    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_micros() as u64)
    }

    fn should_exit(&self) -> bool {
        self.stop_deadline.is_some_and(|until| {
            let remaining = until.saturating_duration_since(Instant::now());
            let awaits_clients = remaining > DRAIN_TIME_MAX - CLIENTS_CLOSE_TIME_MAX
                && self.connections.clients().next().is_some();
            let is_idle = self.pending.is_empty()
                && !self.removal.is_saving()
                && !self.config.handle.has_hand_overs();
            remaining.is_zero() || (is_idle && self.node.is_drained() && !awaits_clients)
        })
    }

    /// Sets the timer to the next wake-up time. A running timer is never postponed, because firing
    /// early is harmless. Otherwise nearly every request would reset the timer, since most finish
    /// long before their deadline.
    fn set_timer(&self, timer: std::pin::Pin<&mut Sleep>) {
        let admission = self.pending.admission.wake_at();
        let next_wake = self
            .node
            .wake_at()
            .into_iter()
            .chain(admission)
            .min()
            .map(|at| self.origin + Duration::from_micros(at.0));
        let heartbeat = self.liveness.check_at().min(Instant::now() + HEARTBEAT);
        let deferred = self.deferred.iter().map(|(_, until, _)| *until).min();
        let lag_probe = Some(self.lag_probe.due_at());
        let wake_times = [next_wake, self.stop_deadline, deferred, lag_probe]
            .into_iter()
            .flatten();
        let next_wake = tokio::time::Instant::from_std(wake_times.fold(heartbeat, Instant::min));
        if timer.is_elapsed() || next_wake < timer.deadline() {
            timer.reset(next_wake);
        }
    }

    fn handle_input(&mut self, mut input: Input) {
        debug_assert!(
            self.layout_job(&input).is_none(),
            "the event loop must not compute a layout"
        );
        if let Some(tracer) = &mut self.config.tracer {
            tracer.on_input(&mut input);
        }
        let now = self.now();
        let first_output = self.outputs.len();
        let caller = match &input {
            Input::Request(caller, ..) => Some(*caller),
            _ => None,
        };
        let is_wake = matches!(input, Input::Wake);
        self.node.handle(now, input, &mut self.outputs);
        if !is_wake {
            self.charge_input(now, caller, first_output);
        }
    }

    /// Whether the sans-I/O node's next wake-up is due.
    fn is_due(&self) -> bool {
        self.node.wake_at().is_some_and(|at| at <= self.now())
    }

    /// Runs the sans-I/O node's timers and background work for up to about `time_max`.
    fn run_due_timers(&mut self, time_max: Duration) {
        let until = Instant::now() + time_max;
        while self.is_due() {
            let began = Instant::now();
            self.handle_input(Input::Wake);
            self.node.record_wake_duration(began.elapsed());
            if Instant::now() >= until {
                break;
            }
        }
    }

    /// Handles one event. `began` is the start time of the current iteration.
    fn on_event(&mut self, event: Event, began: Instant) {
        match event {
            Event::Frames(id, frames, since, permit) => {
                self.reset_liveness_timeout(id);
                let mut frames = frames.into_iter();
                while let Some(frame) = frames.next() {
                    self.on_frame(id, &frame, since);
                    if frames.len() > 0 && began.elapsed() > ITERATION_TIME_MAX {
                        let rest = Event::Frames(id, frames.collect(), since, permit);
                        return self.unhandled.push_front(rest);
                    }
                }
            }
            Event::Frontend(message) => {
                let FrontendRequest {
                    since,
                    header,
                    request,
                    response_to,
                    origin,
                    _slot,
                } = *message;
                let response_to = Responder::Frontend {
                    response_to,
                    is_own: origin.is_none(),
                };
                self.submit_request(
                    response_to,
                    origin.unwrap_or_default(),
                    header,
                    request,
                    since,
                );
            }
            Event::Commit(CommitEvent::Durable(durable_up_to)) => {
                self.on_commit(Input::Durable(durable_up_to));
            }
            Event::Commit(CommitEvent::DiskFailed(reason)) => {
                self.on_commit(Input::DiskFailed(reason))
            }
            Event::Prefetched => self.has_prefetched = true,
            Event::Members(members) => {
                self.gossip_members = members;
                self.is_roster_stale = true;
            }
            Event::Suspected(node) => self.probe_connections(node, Instant::now()),
            Event::NewerLayout(node) => self.handle_input(Input::NewerLayout(node)),
            Event::HostSample(sample) => {
                self.end_abandoned_requests();
                self.limit_send_queues();
                self.relayed.cancel_stale(None);
                self.metrics.notify.update(&self.backlogs.stats());
                self.on_host_sample(&sample);
                self.check_addresses();
                self.removal.retry_failed_save();
                self.check_decommission();
            }
            Event::RejectedAsRevoked => self.check_decommission(),
            Event::Refused(peer) => self.on_refused_peer(&peer),
            Event::Opened(id, direction, sender) => self.on_connection(id, direction, sender),
            Event::Closed(id, reason) => self.remove_connection(id, &reason),
            Event::Reload => self.config.certificates.check_files(),
            Event::Stop => {
                self.is_reopening = false;
                self.is_stopping = true;
            }
            #[cfg(test)]
            Event::Run(fault) => (fault.0)(),
            Event::Reopen => self.reopen(),
        }
    }

    /// Stops the node in order to start it again, unless it is stopping anyway.
    fn reopen(&mut self) {
        self.is_reopening |= !self.is_stopping;
        self.is_stopping = true;
    }

    /// Records the line. Returns whether to log it at level `info`, because no colocated node has.
    fn claim_log_line(&self, line: CommonLine) -> bool {
        self.config.machine_log.claim(line, Instant::now())
    }

    /// Stops accepting requests, and sends a shutdown notice to peers and clients. The loop exits
    /// once pending requests have drained.
    fn start_draining(&mut self) {
        let requests = self.pending.len();
        info_or_debug!(
            self.is_reopening || self.claim_log_line(CommonLine::Draining) || requests > 0,
            node = self.config.name,
            requests,
            "draining"
        );
        self.stop_deadline = Some(Instant::now() + DRAIN_TIME_MAX);
        self.admit_all_requests();
        self.handle_input(Input::Drain);
        self.release_held_applies();
        for id in self.connections.clients().collect::<Vec<_>>() {
            let _ = self.send_frame(id, Message::STOPPING.encode());
        }
        self.update_readiness();
    }
}
