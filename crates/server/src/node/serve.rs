//! Runs the tasks of a node, and shuts them down.

use std::sync::Arc;
use std::time::Duration;

use quorate_node::{DataLossCause, Node, unsupported_feature_level};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::data_dir::reopening;
use super::data_dir::shutdown_marker::ShutdownMarker;
use super::driver::{Driver, Markers, Stop};
use super::environment::Environment;
use super::event::{Event, EventSender};
use super::handle::NodeHandle;
use super::machine_context::MachineContext;
use super::peers::tasks::PeerTasks;
use super::start::{Core, QuicSocket};
use super::supervision::propagate_panics;
use super::{backups, certificates, host_sample};
use crate::clients::access::{self, CredentialCache, CredentialRefresher};
use crate::config::ValidatedConfig;
use crate::feature_levels::feature_levels;
use crate::host::resources;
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
/// after the receiver's value becomes true, which is when the node begins to drain. Its second
/// result is dropped before the database closes, which may take long but is no hang.
pub(crate) async fn serve<R>(
    checked: &ValidatedConfig,
    machine: MachineContext,
    core: Core,
    socket: QuicSocket,
    events: EventSender,
    queue: &mut UnboundedReceiver<Event>,
    start_frontends: impl FnOnce(
        Arc<NodeHandle>,
        &mut JoinSet<()>,
        watch::Receiver<bool>,
    ) -> (JoinHandle<()>, R),
) -> Result<bool, StartError> {
    let data_dir = &checked.config.data_dir;
    let metrics = Arc::new(Metrics::new(
        &checked.own,
        &core.counters,
        &machine.frontend_stats,
    ));
    let (tracer, exporter) = telemetry::start(checked, &metrics);
    let is_restored = core.marker.loss_cause() == Some(DataLossCause::Restored);
    let (refresher, access) = CredentialCache::new(access::load(data_dir, is_restored));
    let handle = NodeHandle::new(checked, events, metrics, access);
    let env = &Environment::new(checked, machine, handle, socket.endpoint);

    // A panic in any of these tasks stops the node. None of them runs before the driver does.
    let tasks = &mut JoinSet::new();
    let generation = core.marker.generation();
    let (mut peers, channels) = PeerTasks::spawn(env, tasks, socket.acceptor, generation);
    let certificates = certificates::spawn(env, tasks, &channels);
    host_sample::spawn(env, tasks);
    let markers = Markers::new(core.marker, reopening::spawn(env, tasks, core.backoff));
    let members = channels.layout_members.subscribe();
    tasks.spawn(resources::save_node_count(
        data_dir.clone(),
        checked.own.clone(),
        checked.nodes_on_machine,
        members,
    ));
    let backups = backups::spawn(env, tasks);
    spawn_credential_tasks(env, tasks, refresher);
    let (close_frontends, frontend_shutdown) = watch::channel(false);
    let (mut gateway, registration) =
        start_frontends(Arc::clone(&env.handle), tasks, frontend_shutdown);

    let mut driver = Driver::new(
        env,
        core.node,
        channels,
        certificates,
        markers,
        backups,
        tracer,
    );
    let accepting = peers.accepting.clone();
    let run = driver.run(queue, || {
        // Reject new connections. Serve the existing ones until the end.
        accepting.abort();
        close_frontends.send_replace(true);
    });
    let mut reopens = tokio::select! {
        stop = run => stop == Stop::Reopen,
        () = peers.run() => unreachable!("supervisor never returns"),
        () = propagate_panics(tasks) => unreachable!("supervisor never returns"),
    };

    tokio::select! {
        _ = tokio::time::timeout(GATEWAY_CLOSE_TIME_MAX, &mut gateway) => {}
        () = reject_queued_requests(queue, &mut reopens) => {
            unreachable!("the links hold the other end")
        }
    }
    tasks.abort_all();
    peers.leave().await;
    let (node, marker) = Box::pin(driver.finish(CLOSE_TIME_MAX)).await;
    let unsupported_level = node.unsupported_feature_level();
    drop(registration);
    close_database(&checked.config.name, node, marker, reopens);
    if let Some(exporter) = exporter {
        exporter.finish(CLOSE_TIME_MAX);
    }
    match unsupported_level {
        Some(level) => Err(StartError::FeatureLevel(unsupported_feature_level(
            feature_levels(),
            level,
        ))),
        None => Ok(reopens),
    }
}

/// Spawns the tasks that read the credentials through this node, and save them.
fn spawn_credential_tasks(
    env: &Environment<'_>,
    tasks: &mut JoinSet<()>,
    refresher: CredentialRefresher,
) {
    let node = Arc::clone(&env.handle);
    tasks.spawn(access::save_changes(
        node.access.clone(),
        env.config.data_dir.clone(),
    ));
    let refresher = refresher.with_first_token(env.config.first_token_hash.clone());
    tasks.spawn(refresher.run(async move |header, request| node.execute(header, request).await));
}

/// Rejects the frontend requests that are still queued after the driver has exited. None of them
/// had any effect. A stop request that arrives meanwhile clears `reopens`.
async fn reject_queued_requests(queue: &mut UnboundedReceiver<Event>, reopens: &mut bool) {
    while let Some(event) = queue.recv().await {
        match event {
            Event::Frontend(call) => call.reject_as_draining(),
            Event::Stop => *reopens = false,
            _ => {}
        }
    }
}

/// Closes the database, and records a clean shutdown in its directory.
fn close_database(node: &str, core: Node, mut marker: ShutdownMarker, reopens: bool) {
    let mut recorded = Ok(());
    let closed = core
        .into_storage()
        .close_with(&mut || recorded = marker.on_closed());
    match (closed, recorded) {
        (Ok(()), Ok(())) => tracing::info!(node, "closed"),
        (Ok(()), Err(error)) => tracing::warn!(node, %error, "failed to write shutdown marker"),
        (Err(error), _) if reopens => {
            tracing::info!(node, %error, "database closed with an error; reopening");
        }
        (Err(error), _) => tracing::error!(node, %error, "failed to flush some writes to disk"),
    }
}
