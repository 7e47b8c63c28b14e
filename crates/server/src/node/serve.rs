//! Runs the tasks of a node, and shuts them down.

use std::sync::Arc;
use std::time::Duration;

use quorate_gossip::Gossip;
use quorate_node::DataLossCause;
use quorate_trust::{CertificateManager, CertificatePaths};
use rand::Rng;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

use super::backups::{self, BackupReport};
use super::data_dir::reopening;
use super::driver::{Driver, DriverConfig};
use super::event::{Event, EventSender};
use super::handle::NodeHandle;
use super::host_sample;
use super::machine_context::MachineContext;
use super::peers::address_book::AddressBook;
use super::peers::clients::{ClientLimits, RequestLimits};
use super::peers::dialback::Dialback;
use super::peers::gossip::{self, GossipTransport, LocalGossipState};
use super::peers::links::{self, ReconnectPolicy};
use super::start::{Core, QuicSocket, transport_settings};
use super::supervision::{propagate_panics, supervise_readers};
use crate::clients::access::{self, CredentialCache};
use crate::config::ValidatedConfig;
use crate::host::resources;
use crate::observe::machine_log::MachineLog;
use crate::observe::metrics::Metrics;
use crate::observe::telemetry;
use crate::start_error::StartError;

/// How long a stopping node waits for its peers to receive the last responses.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(500);

/// How long a stopping node waits for the gateway to shut down. This includes the half second for
/// which the gateway keeps idle connections open.
const GATEWAY_CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// Runs all of a node's tasks until a stop is requested, then shuts them down in order. Returns
/// whether the node stopped only to reopen its database.
///
/// `start_frontends` spawns the task that serves clients through the handle. That task must end
/// after the receiver's value becomes true, which is when the node begins to drain.
pub(crate) async fn serve(
    checked: &ValidatedConfig,
    machine: MachineContext,
    core: Core,
    socket: QuicSocket,
    events: EventSender,
    queue: &mut UnboundedReceiver<Event>,
    start_frontends: impl FnOnce(Arc<NodeHandle>, watch::Receiver<bool>) -> JoinHandle<()>,
) -> Result<bool, StartError> {
    let QuicSocket { endpoint, acceptor } = socket;
    let Core {
        node,
        counters,
        marker,
        backoff,
    } = core;
    let config = &checked.config;
    let quic_settings = transport_settings(checked);
    let own = &checked.own;
    let metrics = Arc::new(Metrics::new(own, &counters, &machine.frontend_stats));
    let (tracer, exporter) = telemetry::start(checked, &metrics);
    let machine_log = MachineLog::new(Arc::clone(&machine.log_history), own.id, &own.name);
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
        machine_log.clone(),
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
    tasks.spawn(resources::save_node_count(
        config.data_dir.clone(),
        own.clone(),
        checked.nodes_on_machine,
        layout_members_receiver.clone(),
    ));
    let save_changes = access::save_changes(access.clone(), config.data_dir.clone());
    tasks.spawn(save_changes);
    let backend = Arc::new(NodeHandle::new(
        checked,
        events,
        metrics.clone(),
        access.clone(),
    ));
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
    let mut gateway = start_frontends(Arc::clone(&backend), frontend_shutdown);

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
        saturated_flows: backend.saturated_flows.clone(),
        sampler: backend.sampler.clone(),
        clock_correction_ms: Arc::clone(&backend.clock_correction_ms),
        throttled_clients: config.frontends.limits.throttled_clients.clone(),
        request_limits: RequestLimits::new(checked),
        access,
        tracer,
        machine_log,
        backups,
        serves_redis: config.frontends.redis_listen.is_some() || config.machine.redis.is_some(),
        handle: Arc::clone(&backend),
        machine,
    };
    let mut driver = Driver::new(node, driver_config, backend.readiness.clone(), metrics);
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
