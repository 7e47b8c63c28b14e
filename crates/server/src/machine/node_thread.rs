//! The thread of a node. It runs the node and its frontends, and restarts them after a failure.

use std::any::Any;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use quorate_gateway::{Listener, SharedRedisState};
use quorate_storage::disk::{OpenError, is_transient};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};

use super::routing::RoutingBackend;
use super::serving::{Service, ServingNode};
use super::shared::Shared;
use super::slots::NodeSlot;
use crate::clients::frontends::{Frontends, keep_certificate_current};
use crate::config::{ClientAddresses, NodeConfig, ValidatedConfig};
use crate::node::data_dir::reopening::{self, ReopenBackoff};
use crate::node::event::{Event, EventSender};
use crate::node::handle::NodeHandle;
use crate::node::serve::serve;
use crate::node::start::{Core, QuicSocket};
use crate::start_error::StartError;

/// Tokio polls the driver and the sockets after at most this many tasks. The frontends yield
/// earlier, at the end of their time slices. With the default of 61, batches are small, and an
/// overloaded node has too little time for rejections.
const TASKS_PER_TICK: u32 = 1024;

/// The services that a node has joined, with its listeners.
type JoinedServices = Vec<(Arc<Service>, ClientAddresses<Listener>)>;

pub(super) struct NodeThread {
    pub(super) machine: Arc<Shared>,
    pub(super) position: usize,
    pub(super) events: EventSender,
    /// Notified to reload the HTTPS certificate.
    pub(super) check_https: Arc<Notify>,
    /// Receives the node's QUIC address, or an error, for each start. Only the first is read.
    pub(super) report: SyncSender<Result<SocketAddr, StartError>>,
}

impl NodeThread {
    fn slot(&self) -> &Arc<NodeSlot> {
        &self.machine.slots[self.position]
    }

    /// The body of the thread. Each iteration starts the node, runs it, and closes its database.
    pub(super) fn run(
        self,
        mut config: NodeConfig,
        mut queue: UnboundedReceiver<Event>,
    ) -> Result<(), StartError> {
        let has_colocated_nodes = self.machine.slots.len() > 1;
        let mut backoff = ReopenBackoff::new();
        let mut quic = None;
        let mut checked = None;
        let mut is_first = true;
        loop {
            let ended = revalidate_config(&config, checked.take()).and_then(|validated| {
                let validated: &ValidatedConfig = checked.insert(validated);
                let run = || self.run_once(validated, &mut queue, &mut quic, backoff);
                catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
                    let error = StartError::Panic(panic_message(&*panic));
                    tracing::error!(node = config.name, "{error}");
                    Err(error)
                })
            });
            is_first &= quic.is_none();
            let is_stopped = reopening::discard_events(&mut queue);
            match ended {
                Ok(reopens) if is_stopped || !reopens => return Ok(()),
                Ok(_) => {}
                Err(error) if should_retry(&error, is_first, has_colocated_nodes) => {
                    let node = &config.name;
                    let wait = backoff.delay();
                    tracing::error!(node, %error, ?wait, "node failed; retrying");
                    self.slot().mark_failed();
                    self.machine.failures.send_modify(|failures| {
                        failures.insert(node.clone(), error.to_string());
                    });
                    let _ = self.report.try_send(Err(error));
                    if is_stopped || reopening::wait_for_stop(&mut queue, wait) {
                        return Ok(());
                    }
                }
                Err(error) => return Err(error),
            }
            is_first = false;
            backoff = backoff.next_backoff();
            if let Some(quic) = quic {
                // Reuse the port that peers know, even if the system originally chose it.
                config.quic_listen.set_port(quic.port());
            }
        }
    }

    /// Starts the node once, and runs it until its database is closed. Returns whether the database
    /// should be reopened. `quic` receives the node's address once it listens.
    fn run_once(
        &self,
        checked: &ValidatedConfig,
        queue: &mut UnboundedReceiver<Event>,
        quic: &mut Option<SocketAddr>,
        backoff: ReopenBackoff,
    ) -> Result<bool, StartError> {
        let redis = self.machine.redis_state_of(checked)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .event_interval(TASKS_PER_TICK)
            .enable_all()
            .build()
            .map_err(StartError::internal)?;
        let core = Core::open(self.machine.engine, checked, &self.events, queue, backoff)?;
        runtime.block_on(async {
            let socket = QuicSocket::bind(checked)?;
            let own_service = &self.machine.node_services[self.position];
            let mut services = JoinedServices::new();
            for service in [own_service, &self.machine.machine_service] {
                services.push((Arc::clone(service), service.join(self.slot()).await?));
            }
            let address = *quic.insert(socket.endpoint.local_addr());
            log_started(checked, address, own_service.local_addresses());
            let _ = self.report.try_send(Ok(address));
            self.machine.failures.send_modify(|failures| {
                failures.remove(&checked.config.name);
            });
            let context = self.machine.context_of(self.slot());
            let events = self.events.clone();
            let start_frontends = |handle: Arc<NodeHandle>, tasks: &mut JoinSet<()>, shutdown| {
                let registration = self.slot().register(Arc::clone(&handle));
                tasks.spawn(keep_certificate_current(
                    checked.config.name.clone(),
                    checked.tls.clone(),
                    Arc::clone(&self.check_https),
                ));
                let frontends = self.start_frontends(checked, handle, redis, services, shutdown);
                (frontends, registration)
            };
            Box::pin(serve(
                checked,
                context,
                core,
                socket,
                events,
                queue,
                start_frontends,
            ))
            .await
        })
    }

    /// Spawns the task that serves clients until `shutdown` becomes true.
    fn start_frontends(
        &self,
        checked: &ValidatedConfig,
        handle: Arc<NodeHandle>,
        redis: SharedRedisState,
        services: JoinedServices,
        shutdown: watch::Receiver<bool>,
    ) -> JoinHandle<()> {
        let slot = self.slot();
        let backend = Arc::new(RoutingBackend::new(handle, self.machine.slots.clone()));
        let config = &checked.config.frontends;
        let tls = checked.tls.clone();
        let frontends = Frontends::new(config, tls, backend, &slot.frontend_stats, redis);
        let mut serving = JoinSet::new();
        for (service, listeners) in services {
            let own = Arc::clone(slot);
            let node = Arc::new(ServingNode { service, own });
            serving.spawn(node.serve(Arc::clone(&frontends), listeners, shutdown.clone()));
        }
        tokio::spawn(async { _ = serving.join_all().await })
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
            // Use the current `config`, which has the port bound at the first start.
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
pub(super) fn should_retry(error: &StartError, is_first: bool, has_colocated_nodes: bool) -> bool {
    use StartError::{Internal, Open, Quic, Tcp};
    // Errors of the process rather than of the node's files, such as an occupied port.
    let is_process_error = matches!(error, Quic(_) | Tcp { .. } | Internal(_));
    if is_first {
        let is_in_use = matches!(error, Open(OpenError::InUse { .. }));
        has_colocated_nodes && !is_process_error && !is_in_use
    } else {
        has_colocated_nodes || is_process_error || is_transient(&error.to_string())
    }
}

fn log_started(checked: &ValidatedConfig, quic: SocketAddr, addresses: ClientAddresses) {
    let ValidatedConfig { config, layout, .. } = checked;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = config.name,
        %quic,
        http = addresses.http.map(tracing::field::display),
        admin = addresses.admin.map(tracing::field::display),
        redis = addresses.redis.map(tracing::field::display),
        data_dir = %config.data_dir.display(),
        durability = ?config.durability,
        cluster = %layout.cluster(),
        layout = layout.version(),
        "started"
    );
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    match (panic.downcast_ref::<&str>(), panic.downcast_ref::<String>()) {
        (Some(message), _) => (*message).to_owned(),
        (_, Some(message)) => message.clone(),
        _ => "unknown panic".to_owned(),
    }
}
