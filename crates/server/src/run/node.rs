//! Runs a node on a thread, from reading its configuration to closing its database.

use std::any::Any;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_causal::ContextKey;
use quorate_gateway::ResourcePool;
use quorate_gossip::Gossip;
use quorate_node::{BucketDefaults, Config, DataLossCause, Limits, Node, max_feature_level};
use quorate_protocol::{
    SIBLINGS_BYTES_FACTOR, peer_frame_bytes_max, record_bytes_max, request_bytes_max,
};
use quorate_rocks::{Counters, OpenError};
use quorate_transport::{Acceptor, Endpoint, TransportSettings};
use quorate_trust::{CertificateManager, CertificatePaths};
use rand::Rng;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;

use super::access::{self, CredentialCache};
use super::backend::{LocalNode, Readiness};
use super::backups::{self, BackupReport};
use super::data_dir::opening::{load_error, log_loss, open_storage};
use super::data_dir::reopening::{self, ReopenBackoff};
use super::data_dir::shutdown_marker::ShutdownMarker;
use super::driver::{Driver, DriverConfig};
use super::event::{Event, EventSender};
use super::frontends::{self, Frontends, Listeners};
use super::host_sample;
use super::machine::{
    ActiveNode, ColocatedNodes, MachineQueues, RoutingBackend, serve_machine_addresses,
};
use super::peers::address_book::AddressBook;
use super::peers::clients::{self, ClientLimits, RequestLimits};
use super::peers::dialback::Dialback;
use super::peers::gossip::{self, GossipTransport, LocalGossipState};
use super::peers::links::{self, ReconnectPolicy};
use super::saturated_flows::SaturatedFlows;
use super::start_error::StartError;
use super::supervision::{propagate_panics, supervise_readers};
use crate::config::{NodeConfig, ValidatedConfig};
use crate::feature_levels::feature_levels;
use crate::host::addresses::with_ipv4_fallback;
use crate::host::machine;
use crate::host::open_files::{self, FileDescriptorLimits};
use crate::host::start_marker::StartMarker;
use crate::observe::metrics::{FrontendStats, Metrics};
use crate::observe::sibling_log::SiblingLog;
use crate::observe::telemetry;
use crate::observe::top::Sampler;

/// Tokio polls the driver and the sockets after at most this many tasks. The frontends yield
/// earlier, at the end of their time slices. With the default of 61, batches are small, and an
/// overloaded node has too little time for rejections.
const TASKS_PER_TICK: u32 = 1024;

/// How long a stopping node waits for its peers to receive the last responses.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(500);

/// How long a stopping node waits for the gateway to shut down. This includes the half second for
/// which the gateway keeps idle connections open.
const GATEWAY_CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The error of a node that exited without a stop request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailure(pub String);

/// A node that runs on its own thread. Dropping it stops the node and waits for it to exit.
#[derive(Debug)]
pub struct RunningNode {
    name: String,
    addresses: ListenAddresses,
    events: EventSender,
    thread: Option<JoinHandle<()>>,
    ended: watch::Receiver<Option<Result<(), NodeFailure>>>,
    /// The startup error, if the node is retrying because it has colocated nodes.
    pub(crate) start_error: Option<StartError>,
}

/// The addresses on which a node listens.
#[derive(Clone, Copy, Debug)]
struct ListenAddresses {
    quic: SocketAddr,
    http: SocketAddr,
    redis: Option<SocketAddr>,
}

impl RunningNode {
    /// Starts a node: validates the configuration, opens the data directory, binds the ports, and
    /// begins to serve. On return, the node may not be connected to a majority of its region yet;
    /// `/readyz` and `quorate ready` report when it is.
    ///
    /// Raises the process's open file limit as far as possible. Only a
    /// [`NodeGroup`](crate::NodeGroup) listens on machine addresses.
    ///
    /// # Errors
    ///
    /// Any [`StartError`].
    pub fn start(config: NodeConfig) -> Result<RunningNode, StartError> {
        RunningNode::start_in(ColocatedNodes::new([config.name.clone()]), config)
    }

    /// Like [`RunningNode::start`], in a process that may run other nodes.
    pub(super) fn start_in(
        colocated: Arc<ColocatedNodes>,
        mut config: NodeConfig,
    ) -> Result<RunningNode, StartError> {
        let limit =
            open_files::raise_and_check().map_err(|limit| StartError::OpenFiles { limit })?;
        // Divide the file descriptor limit among the nodes of this process.
        let nodes = colocated.all().len();
        config.nodes_in_process = nodes;
        config.frontends.limits.throttled_clients = quorate_access::ThrottledClients::default();
        let files = FileDescriptorLimits::per_node(limit, nodes);
        let connections_max = &mut config.frontends.limits.connections_max;
        *connections_max = files.http.min(*connections_max);
        let name = config.name.clone();
        let has_colocated_nodes = nodes > 1;
        let configured = ListenAddresses {
            quic: config.quic_listen,
            http: config.frontends.listen,
            redis: config.frontends.redis_listen,
        };
        let (events, queue) = EventSender::new(peer_frame_bytes_max(config.value_bytes_max));
        let (report, started) = sync_channel(1);
        let (end, ended) = watch::channel(None);
        let own_events = events.clone();
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || {
                let result = run(config, &colocated, own_events, queue, &report);
                end.send_replace(Some(result.map_err(|error| {
                    let failure = NodeFailure(error.to_string());
                    // If a successful start was already reported, the caller never receives this
                    // error.
                    let _ = report.try_send(Err(error));
                    failure
                })));
            })
            .map_err(|error| StartError::Internal(error.to_string()))?;
        let reported = started.recv().unwrap_or_else(|_| {
            Err(StartError::Internal(
                "node thread exited during startup".into(),
            ))
        });
        let (addresses, start_error) = match reported {
            Ok(addresses) => (addresses, None),
            Err(error) if should_retry(&error, true, has_colocated_nodes) => {
                (configured, Some(error))
            }
            Err(error) => {
                // The thread is about to exit. Join it, so that its resources are released on
                // return.
                let _ = thread.join();
                return Err(error);
            }
        };
        Ok(RunningNode {
            name,
            addresses,
            events,
            thread: Some(thread),
            ended,
            start_error,
        })
    }

    /// The node's name in the layout.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address on which the node listens for HTTP.
    #[must_use]
    pub fn http_addr(&self) -> SocketAddr {
        self.addresses.http
    }

    /// The address on which the node listens for Redis clients, if it does.
    #[must_use]
    pub fn redis_addr(&self) -> Option<SocketAddr> {
        self.addresses.redis
    }

    /// The address on which the node listens for QUIC.
    #[must_use]
    pub fn quic_addr(&self) -> SocketAddr {
        self.addresses.quic
    }

    /// Starts a graceful shutdown: the node stops accepting requests, finishes the pending ones,
    /// and exits. Does not block.
    pub fn request_stop(&self) {
        self.events.push(Event::Stop);
    }

    /// Triggers an immediate check for replaced certificate files. The node also checks every
    /// minute.
    pub fn reload(&self) {
        self.events.push(Event::Reload);
    }

    /// Stops the node, and blocks until it has exited. That takes up to 7 seconds for pending
    /// requests, plus the time to close the database.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node had already failed.
    pub fn stop(mut self) -> Result<(), NodeFailure> {
        self.stop_and_join();
        self.ended.borrow().clone().unwrap_or(Ok(()))
    }

    /// Whether the node has exited, for any reason.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// Waits until the node exits for any reason. This method is cancel safe, and can be called
    /// again.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node exited without a stop request.
    pub async fn wait(&mut self) -> Result<(), NodeFailure> {
        match self.ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err(NodeFailure("node thread exited".into())),
        }
    }

    fn stop_and_join(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            // The thread catches and reports its own panics.
            let _ = thread.join();
        }
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

type StartReporter = SyncSender<Result<ListenAddresses, StartError>>;

/// The body of the node's thread. Each iteration starts the node, runs it, and closes its database.
fn run(
    mut config: NodeConfig,
    colocated: &Arc<ColocatedNodes>,
    events: EventSender,
    mut queue: UnboundedReceiver<Event>,
    report: &StartReporter,
) -> Result<(), StartError> {
    let has_colocated_nodes = colocated.all().len() > 1;
    let mut backoff = ReopenBackoff::new();
    let mut started = None;
    let mut checked = None;
    let mut is_first = true;
    loop {
        let ended = revalidate_config(&config, checked.take()).and_then(|validated| {
            let validated: &ValidatedConfig = checked.insert(validated);
            catch_unwind(AssertUnwindSafe(|| {
                run_once(
                    validated,
                    colocated,
                    &events,
                    &mut queue,
                    report,
                    &mut started,
                    backoff,
                )
            }))
            .unwrap_or_else(|panic| {
                let error = StartError::Panic(panic_message(&*panic));
                tracing::error!(node = validated.config.name, "{error}");
                Err(error)
            })
        });
        is_first &= started.is_none();
        let is_stopped = reopening::discard_events(&mut queue);
        match ended {
            Ok(reopens) if is_stopped || !reopens => return Ok(()),
            Ok(_) => {}
            Err(error) if should_retry(&error, is_first, has_colocated_nodes) => {
                let node = &config.name;
                let wait = backoff.delay();
                tracing::error!(node, %error, ?wait, "node failed; retrying");
                colocated.mark_failed(node, error.to_string());
                // Ignore send errors, because a caller waits for the result only on the first
                // start.
                let _ = report.try_send(Err(error));
                if is_stopped || reopening::wait_for_stop(&mut queue, wait) {
                    return Ok(());
                }
            }
            Err(error) => return Err(error),
        }
        is_first = false;
        backoff = backoff.next_backoff();
        if let Some(ListenAddresses { quic, http, redis }) = started {
            // Reuse the ports that others already know, even if the system originally chose them.
            config.quic_listen.set_port(quic.port());
            config.frontends.listen.set_port(http.port());
            config.frontends.redis_listen = redis;
        }
    }
}

/// Reloads the files named in the configuration, which may have changed since the last start, for
/// example by a certificate renewal. On failure, the node keeps the previous contents.
fn revalidate_config(
    config: &NodeConfig,
    before: Option<ValidatedConfig>,
) -> Result<ValidatedConfig, StartError> {
    match (config.check(), before) {
        (Err(error), Some(before)) => {
            tracing::warn!(%error, "failed to reload configuration; keeping the previous one");
            // Use the current `config`, which has the ports bound at the first start.
            let mut config = config.clone();
            config.frontends.set_default_memory(before.sizes.http);
            Ok(ValidatedConfig { config, ..before })
        }
        (checked, _) => Ok(checked?),
    }
}

/// Whether the node should try to start again after this error. Otherwise its process exits.
///
/// A node with colocated nodes normally retries, so that its corrupt file does not stop them. On
/// the first start, errors such as an occupied port or data directory go to the caller instead.
fn should_retry(error: &StartError, is_first: bool, has_colocated_nodes: bool) -> bool {
    use StartError::{Internal, Open, OpenFiles, Quic, Tcp};
    // Errors of the process rather than of the node's files, such as an occupied port.
    let is_process_error = matches!(error, Quic(_) | Tcp { .. } | Internal(_));
    if is_first {
        let is_in_use = matches!(error, Open(OpenError::InUse { .. }) | OpenFiles { .. });
        has_colocated_nodes && !is_process_error && !is_in_use
    } else {
        has_colocated_nodes || is_process_error || quorate_rocks::is_transient(&error.to_string())
    }
}

/// Starts the node once, and runs it until its database is closed. Returns whether the database
/// should be reopened. `started` receives the addresses once the node listens.
fn run_once(
    checked: &ValidatedConfig,
    colocated: &Arc<ColocatedNodes>,
    events: &EventSender,
    queue: &mut UnboundedReceiver<Event>,
    report: &StartReporter,
    started: &mut Option<ListenAddresses>,
    backoff: ReopenBackoff,
) -> Result<bool, StartError> {
    // The process has checked this at its start, but the node's files may have been replaced since.
    if !checked.config.machine.is_empty() && colocated.is_foreign(checked) {
        return Err(StartError::ForeignNode);
    }
    let internal = |error: &dyn std::fmt::Display| StartError::Internal(error.to_string());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .event_interval(TASKS_PER_TICK)
        .enable_all()
        .build()
        .map_err(|error| internal(&error))?;
    let (storage, marker, first) = open_storage(checked, events, queue)?;
    log_loss(checked, &marker);
    // The generator's state may be from a snapshot, and would then repeat earlier actor ids.
    rand::rng().reseed().map_err(|error| internal(&error))?;
    let mut seed = [0; 32];
    rand::rng().fill_bytes(&mut seed);
    let counters = storage.counters();
    let node = Node::new(
        core_config(checked, marker.loss_cause()),
        first,
        Box::new(storage),
        seed,
    )
    .map_err(|reason| load_error(checked, reason))?;
    runtime.block_on(async {
        let config = &checked.config;
        let address = with_ipv4_fallback(config.quic_listen);
        let settings = transport_settings(checked);
        let (endpoint, acceptor) = Endpoint::bind(address, &checked.credentials, settings)?;
        endpoint.on_authentication_failure(quorate_access::audit::handshake_failed);
        let listeners = Listeners::bind(&config.frontends)?;
        let addresses = ListenAddresses {
            quic: endpoint.local_addr(),
            http: listeners.local_addr().map_err(|e| internal(&e))?,
            redis: listeners.redis_addr().map_err(|e| internal(&e))?,
        };
        log_started(checked, addresses);
        let _ = report.try_send(Ok(addresses));
        *started = Some(addresses);
        let sockets = Sockets {
            endpoint,
            acceptor,
            listeners,
        };
        let core = Core {
            node,
            counters,
            marker,
            backoff,
        };
        Box::pin(serve(
            checked,
            colocated,
            core,
            sockets,
            events.clone(),
            queue,
        ))
        .await
    })
}

fn core_config(checked: &ValidatedConfig, loss: Option<DataLossCause>) -> Config {
    let ValidatedConfig { config, sizes, .. } = checked;
    let responses = config.frontends.limits.response_memory_max();
    let defaults = Limits::default();
    let interval = |default| config.test_interval.unwrap_or(default);
    Config {
        me: checked.id,
        feature_levels: feature_levels(),
        secret: ContextKey::new(&checked.secret),
        defaults: BucketDefaults {
            auto_create: config.auto_create_buckets,
            ..Default::default()
        },
        limits: Limits {
            value_bytes_max: config.value_bytes_max,
            max_siblings: config.max_siblings,
            siblings_bytes_max: SIBLINGS_BYTES_FACTOR * config.value_bytes_max,
            record_bytes_max: record_bytes_max(config.value_bytes_max),
            requests_max: ResourcePool::with_reserve(config.requests_max),
            // Frontend responses have their own limit, so slow readers do not block other requests.
            requests_bytes_max: ResourcePool::with_reserve(
                sizes.requests.saturating_add(responses),
            ),
            response_bytes_max: responses,
            disk_backlog_bytes_max: sizes.disk_backlog,
            dot_cache_bytes: sizes.dot_cache,
            record_cache_bytes: sizes.record_cache,
            hedge_percent: config.hedge_percent as u32,
            background_bytes_per_second: config.background_bytes_per_second as u64,
            anti_entropy_interval: interval(defaults.anti_entropy_interval),
            scrub_interval: interval(defaults.scrub_interval),
            tombstone_gc_interval: interval(defaults.tombstone_gc_interval),
            deferral_max: interval(defaults.deferral_max),
            anti_entropy_bytes_per_second: config.anti_entropy_bytes_per_second as u64,
            stream_bytes_per_second: config.stream_bytes_per_second as u64,
            bootstrap_bytes_per_second: config.anti_entropy_bytes_per_second as u64,
            report_jitter_max: Duration::from_millis(100),
            ..defaults
        },
        is_founder: StartMarker::read(&config.data_dir) == Some(StartMarker::Init),
        loss,
    }
}

/// Creates the gossip state machine, with the identity that this node advertises.
fn new_gossip(checked: &ValidatedConfig, generation: u64) -> Gossip {
    let ValidatedConfig { config, own, .. } = checked;
    let identity = quorate_gossip::Identity {
        node: own.id,
        generation,
        name: own.name.clone(),
        quic: config.advertise.as_ref().unwrap_or(&own.quic).clone(),
        http: own.http.clone(),
    };
    Gossip::new(identity, rand::rng().next_u64())
}

/// Returns the settings of the QUIC endpoint. The driver sets the timers separately, because they
/// depend on the layouts.
fn transport_settings(checked: &ValidatedConfig) -> TransportSettings {
    let ValidatedConfig { config, sizes, .. } = checked;
    let default = TransportSettings::default();
    let max_frame = peer_frame_bytes_max(config.value_bytes_max);
    TransportSettings {
        feature_level: Some(max_feature_level(feature_levels())),
        // This timeout only frees connections that the driver's failure detector never probes.
        idle_timeout: Some(Duration::from_secs(3_600)),
        max_frame,
        max_client_frame: request_bytes_max(config.value_bytes_max),
        client_window: Some(clients::WINDOW_MIN),
        max_queued: sizes.send_queue.min(2 * max_frame),
        connection_window: sizes.send_queue.min(default.connection_window),
        ..default
    }
}

fn log_started(checked: &ValidatedConfig, addresses: ListenAddresses) {
    let ListenAddresses { quic, http, redis } = addresses;
    let ValidatedConfig { config, layout, .. } = checked;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = config.name,
        %quic,
        %http,
        admin = config.frontends.admin_listen.map(tracing::field::display),
        redis = redis.map(tracing::field::display),
        data_dir = %config.data_dir.display(),
        durability = ?config.durability,
        cluster = %layout.cluster(),
        layout = layout.version(),
        "started"
    );
}

/// The sans-I/O node with its open database.
struct Core {
    node: Node,
    /// The storage engine's counters.
    counters: Arc<Counters>,
    marker: ShutdownMarker,
    /// The backoff before reopening the database.
    backoff: ReopenBackoff,
}

struct Sockets {
    endpoint: Endpoint,
    acceptor: Acceptor,
    listeners: Listeners,
}

/// Runs all of a node's tasks until a stop is requested, then shuts them down in order. Returns
/// whether the node stopped only to reopen its database.
async fn serve(
    checked: &ValidatedConfig,
    colocated: &Arc<ColocatedNodes>,
    core: Core,
    sockets: Sockets,
    events: EventSender,
    queue: &mut UnboundedReceiver<Event>,
) -> Result<bool, StartError> {
    let Sockets {
        endpoint,
        acceptor,
        listeners,
    } = sockets;
    let Core {
        node,
        counters,
        marker,
        backoff,
    } = core;
    let config = &checked.config;
    let readiness = Readiness::new();
    let quic_settings = transport_settings(checked);
    let own = &checked.own;
    let traffic = FrontendStats::default();
    let metrics = Arc::new(Metrics::new(own, &counters, &traffic));
    let (tracer, exporter) = telemetry::start(checked, &metrics);
    let machine = colocated.machine_of(checked);
    let sibling_log = SiblingLog::new(Arc::clone(&machine.log_history), own.id, &own.name);
    let redials = ReconnectPolicy::default();
    let (roster, roster_receiver) = watch::channel(Vec::new());
    let (layout_members, layout_members_receiver) = watch::channel(Vec::new());
    let (local_info, local_info_updates) = watch::channel(LocalGossipState::default());
    let (address_book, address_book_updates) = watch::channel(AddressBook::default());
    let dialback = Dialback::new(endpoint.clone(), address_book_updates);
    let (transport, packets) = GossipTransport::new();
    let files = CertificatePaths {
        ca: checked.config.ca.clone(),
        certificate: checked.config.certificate.clone(),
        key: checked.config.key.clone(),
    };
    let (certificate_manager, certificates) = CertificateManager::new(
        own.name.clone(),
        own.id,
        files,
        &checked.credentials,
        endpoint.clone(),
        config.ca_dir.clone(),
    );

    let is_restored = marker.loss_cause() == Some(DataLossCause::Restored);
    let (access_reader, access) = CredentialCache::new(access::load(&config.data_dir, is_restored));

    // A panic in any of these tasks stops the node.
    let mut tasks = JoinSet::new();
    let (readers, mut new_readers) = unbounded_channel();
    let inbound = links::Inbound {
        events: events.clone(),
        redials: redials.clone(),
        transport: transport.clone(),
        dialback: dialback.clone(),
    };
    let accept = links::accept(
        acceptor,
        inbound,
        access.clone(),
        ClientLimits::new(checked),
        readers,
    );
    let accepting = tasks.spawn(accept);
    // The readers are in a separate `JoinSet`, because they must outlive the other tasks and keep
    // their connections open until the peers have received the last responses.
    let mut reading = JoinSet::new();
    let dialling = links::maintain_connections(
        endpoint.clone(),
        events.clone(),
        redials,
        transport.clone(),
        roster_receiver,
        dialback.clone(),
        sibling_log.clone(),
    );
    tasks.spawn(dialling);
    tasks.spawn(dialback.clone().verify_self(own.id));
    tasks.spawn(certificate_manager.run());
    if let Some(ca_dir) = &config.ca_dir {
        let renewal = quorate_trust::renew_all(
            own.name.clone(),
            ca_dir.clone(),
            endpoint.clone(),
            layout_members_receiver.clone(),
        );
        let dialback = dialback.clone();
        tasks.spawn(async move {
            // A copy of a CA node must not replace the certificates of the original nodes.
            dialback.wait_for_confirmation().await;
            renewal.await;
        });
    }
    if !config.seeds.is_empty() {
        let seeds = config.seeds.clone();
        let dialling_seeds = gossip::dial_seeds(
            endpoint.clone(),
            dialback.clone(),
            seeds,
            transport.clone(),
            events.clone(),
        );
        tasks.spawn(dialling_seeds);
    }
    let (leave, leave_receiver) = oneshot::channel();
    let task = gossip::GossipTask {
        core: new_gossip(checked, marker.generation()),
        transport,
        events: events.clone(),
        metrics: metrics.clone(),
    };
    let mut gossip_task = Box::pin(gossip::run(
        task,
        packets,
        local_info_updates,
        leave_receiver,
    ));
    let dir = config.data_dir.clone();
    let reserve = config.disk_reserve;
    // The first measurement must come before the first request. Otherwise the node could write to a
    // full disk, or return expired values.
    let used = host_sample::used_bytes(&dir);
    events.push(Event::HostSample(host_sample::measure(&dir, reserve, used)));
    tasks.spawn(host_sample::run(dir.clone(), reserve, used, events.clone()));
    let (failed, failed_receiver) = oneshot::channel();
    tasks.spawn(reopening::watch(
        dir,
        checked.sizes.write_buffers,
        backoff,
        failed_receiver,
        events.clone(),
    ));
    tasks.spawn(machine::save_node_count(
        config.data_dir.clone(),
        own.clone(),
        checked.nodes_on_machine,
        layout_members_receiver.clone(),
    ));
    let save_changes = access::save_changes(access.clone(), config.data_dir.clone());
    tasks.spawn(save_changes);
    let saturated_flows = SaturatedFlows::default();
    let clock_correction_ms = Arc::clone(&access.clock_correction_ms);
    let sampler = Sampler::default();
    let backend = LocalNode {
        clock_correction_ms: Arc::clone(&clock_correction_ms),
        saturated_flows: saturated_flows.clone(),
        sampler: sampler.clone(),
        metrics: metrics.clone(),
        events,
        readiness: readiness.clone(),
        access: access.clone(),
        experiments: config.experiments.clone(),
    };
    let backups = BackupReport::default();
    let schedule = config.backups.clone();
    let reported = backups.clone();
    tasks.spawn(backups::run(
        schedule,
        backend.clone(),
        checked.id,
        reported,
    ));
    let own_node = backend.clone();
    let send_request = async move |header, request| own_node.submit(header, request, None).await;
    let access_reader = access_reader.with_first_token(config.first_token_hash.clone());
    tasks.spawn(access_reader.run(send_request));
    let (close_frontends, frontend_shutdown) = watch::channel(false);
    let (inboxes, queues) = MachineQueues::new(config.machine, &traffic);
    let active = Arc::new(ActiveNode::new(backend, Arc::clone(&machine), inboxes));
    let routing = RoutingBackend::new(Arc::clone(&active), Arc::clone(colocated));
    let tls = checked.tls.clone();
    let redis = machine.redis.clone();
    let frontends = Frontends::new(&config.frontends, tls, Arc::new(routing), &traffic, redis);
    let own_addresses = Arc::clone(&frontends).serve(listeners, frontend_shutdown.clone());
    let machine_addresses = serve_machine_addresses(
        frontends,
        queues,
        Arc::clone(&active),
        Arc::clone(colocated),
        frontend_shutdown,
    );
    let mut gateway = tokio::spawn(async { tokio::join!(own_addresses, machine_addresses) });
    let check_https = Arc::new(Notify::new());
    tasks.spawn(frontends::keep_certificate_current(
        own.name.clone(),
        checked.tls.clone(),
        Arc::clone(&check_https),
    ));

    let driver_config = DriverConfig {
        name: checked.config.name.clone(),
        id: checked.id,
        roster,
        layout_members,
        address_book,
        dialback,
        advertise: config.advertise.clone(),
        local_info,
        frontends: config.frontends.clone(),
        slow_request_threshold: config.slow_request_threshold,
        notify_backlog_bytes: config.notify_backlog_bytes,
        own: own.clone(),
        network: config.network,
        endpoint: endpoint.clone(),
        queued_bytes_max: 2 * (quic_settings.max_queued + quic_settings.connection_window),
        data_dir: config.data_dir.clone(),
        layout_file: config.layout.clone(),
        capacity: checked.host_capacity(),
        marker,
        failed: Some(failed),
        certificates,
        check_https,
        saturated_flows,
        sampler,
        clock_correction_ms,
        throttled_clients: config.frontends.limits.throttled_clients.clone(),
        request_limits: RequestLimits::new(checked),
        access,
        tracer,
        sibling_log,
        backups,
        serves_redis: config.frontends.redis_listen.is_some() || config.machine.redis.is_some(),
        registration: colocated.register(&config.name, active),
    };
    let mut driver = Driver::new(node, driver_config, readiness, metrics);
    let run = driver.run(queue, || {
        // Reject new connections. Serve the existing ones until the end.
        accepting.abort();
        close_frontends.send_replace(true);
    });
    tokio::select! {
        () = run => {}
        () = &mut gossip_task => unreachable!("gossip task exited unexpectedly"),
        () = propagate_panics(&mut tasks) => unreachable!("supervisor never returns"),
        () = supervise_readers(&mut new_readers, &mut reading) => {
            unreachable!("supervisor never returns")
        }
    }
    let mut reopens = driver.is_reopening();
    tokio::select! {
        _ = tokio::time::timeout(GATEWAY_CLOSE_TIME_MAX, &mut gateway) => {}
        () = reject_queued_requests(queue, &mut reopens) => {
            unreachable!("the links hold the other end")
        }
    }
    tasks.abort_all();
    // Announce this node's departure through gossip, so that its peers need not wait for failure
    // detection.
    let _ = leave.send(());
    gossip_task.await;
    driver.finish(CLOSE_TIME_MAX).await;
    endpoint.close("node is shutting down");
    endpoint.wait_idle(CLOSE_TIME_MAX).await;
    let node = &checked.config.name;
    let unsupported_feature_level = driver.unsupported_feature_level();
    let (storage, mut marker) = driver.into_storage();
    let mut recorded = Ok(());
    match storage.close_with(&mut || recorded = marker.on_closed()) {
        Ok(()) if recorded.is_ok() => tracing::info!(node, "closed"),
        Ok(()) => {
            let error = recorded.expect_err("expected a shutdown marker error");
            tracing::warn!(node, %error, "failed to write shutdown marker");
        }
        Err(error) if reopens => {
            tracing::info!(node, %error, "database closed with an error; reopening");
        }
        Err(error) => tracing::error!(node, %error, "failed to flush some writes to disk"),
    }
    if let Some(exporter) = exporter {
        exporter.finish(CLOSE_TIME_MAX);
    }
    match unsupported_feature_level {
        Some(reason) => Err(StartError::FeatureLevel(reason)),
        None => Ok(reopens),
    }
}

/// Rejects the frontend requests that are still queued after the driver has exited. None of them
/// had any effect. A stop request that arrives meanwhile clears `reopens`.
async fn reject_queued_requests(queue: &mut UnboundedReceiver<Event>, reopens: &mut bool) {
    while let Some(event) = queue.recv().await {
        match event {
            Event::Frontend(request) => request.reject_as_draining(),
            Event::Stop => *reopens = false,
            _ => {}
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    match (panic.downcast_ref::<&str>(), panic.downcast_ref::<String>()) {
        (Some(message), _) => (*message).to_owned(),
        (_, Some(message)) => message.clone(),
        _ => "unknown panic".to_owned(),
    }
}
