//! The marker files of a node: operators' start commands, the founding of the cluster, and disk
//! failures. Also logs the lifecycle state, on which they depend.

use std::time::Duration;

use quorate_node::{Input, Node, StartCommand};
use quorate_protocol::LifecycleState;
use quorate_storage::disk::is_transient;
use tokio::sync::oneshot;

use crate::host::start_marker::StartMarker;
use crate::node::data_dir::shutdown_marker::ShutdownMarker;
use crate::node::environment::Environment;
use crate::setup::founding;

/// States other than `Active` are not logged during this initial period, because a normal start
/// passes through several of them.
const START_TIME: Duration = Duration::from_secs(2);

pub(crate) struct Markers {
    /// Records whether the node was shut down cleanly.
    shutdown: ShutdownMarker,
    /// Signalled once if the database fails with a transient error, which starts the wait to reopen
    /// it.
    failed: Option<oneshot::Sender<()>>,
    /// The most recently logged state description.
    logged: String,
    /// The start marker that was handled. Its file is kept until the result is durable.
    handled: Option<StartMarker>,
    /// The reason why the node rejected the `handled` start marker, if it did.
    rejection: Option<String>,
    /// Whether the node has tried to record that the cluster exists.
    has_recorded_founding: bool,
}

/// Reads the start marker, if it is time to handle it.
pub(super) fn due_start_marker(env: &Environment<'_>, uptime: Duration) -> Option<StartMarker> {
    let marker = StartMarker::read(&env.config.data_dir)?;
    // Give peers time to connect, because an intact peer would make the node reject the command.
    (marker == StartMarker::Init || uptime >= START_TIME).then_some(marker)
}

impl Markers {
    pub(crate) fn new(shutdown: ShutdownMarker, failed: oneshot::Sender<()>) -> Self {
        Markers {
            shutdown,
            failed: Some(failed),
            logged: String::new(),
            handled: None,
            rejection: None,
            has_recorded_founding: false,
        }
    }

    pub(super) fn into_shutdown_marker(self) -> ShutdownMarker {
        self.shutdown
    }

    pub(super) fn report_disk_failure(&mut self, env: &Environment<'_>, reason: &str) {
        let node = &env.config.name;
        if is_transient(reason) {
            tracing::error!(
                node,
                reason,
                "disk not writable; writes suspended until space is available and the database \
                 reopens"
            );
            if let Some(failed) = self.failed.take() {
                let _ = failed.send(());
            }
        } else {
            tracing::error!(
                node,
                reason,
                "disk failed, writes disabled; restart the node on a healthy disk"
            );
        }
    }

    pub(super) fn record_disk_failure(&mut self, env: &Environment<'_>) {
        if let Err(error) = self.shutdown.on_disk_failed() {
            let node = &env.config.name;
            tracing::warn!(node, %error, "failed to record disk failure in data directory");
        }
    }

    /// Returns the input for a start marker that is new and valid.
    pub(super) fn on_start_marker(
        &mut self,
        env: &Environment<'_>,
        marker: StartMarker,
        core: &Node,
    ) -> Option<Input> {
        if self.handled.replace(marker) == Some(marker) {
            return None;
        }
        self.rejection = None;
        let node = &env.config.name;
        match (marker, core.awaited_command()) {
            // The `Init` marker needs no input, because the node received it with its
            // configuration.
            (StartMarker::Init, _) => {}
            _ if marker.is_expired(&env.config.data_dir) => {
                let reason = format!(
                    "start command expired: pending for more than {} minutes; repeat it only if no \
                     other node has started the cluster",
                    StartMarker::TTL.as_secs() / 60
                );
                tracing::warn!(node, command = ?marker, "{reason}");
                self.rejection = Some(reason);
            }
            (StartMarker::Found, Some(StartCommand::FoundCluster)) => {
                tracing::info!(node, "bootstrapping a new cluster");
                return Some(Input::FoundCluster);
            }
            (StartMarker::ForceStart, Some(StartCommand::ForceStart)) => {
                tracing::warn!(node, "force-starting from local cluster metadata");
                return Some(Input::ForceStart);
            }
            _ => {
                let state = core.describe_state();
                tracing::warn!(node, command = ?marker, "start command rejected; {state}");
                self.rejection = Some(state);
            }
        }
        None
    }

    /// Tells the operator the outcome of the start marker, once that is durable.
    pub(super) fn report_start_marker(&mut self, env: &Environment<'_>, core: &Node) {
        let dir = &env.config.data_dir;
        let is_reported = match &self.rejection {
            Some(reason) => StartMarker::reject(dir, reason).is_ok(),
            None => core.is_lifecycle_durable() && StartMarker::remove(dir).is_ok(),
        };
        if is_reported {
            self.handled = None;
        }
    }

    /// Records and logs the changes of the node's state. Call this once a second.
    pub(super) fn record_state(&mut self, env: &Environment<'_>, uptime: Duration, core: &Node) {
        let node = &env.config.name;
        let state = core.state();
        if !self.has_recorded_founding && state != LifecycleState::Waiting {
            self.has_recorded_founding = true;
            let cluster = core.described_layout().cluster();
            // A read-only configuration directory is allowed, so log this at info level only.
            if let Err(error) = founding::record(&env.config.layout, cluster) {
                tracing::info!(node, %error, "failed to write cluster bootstrap marker (FOUNDED)");
            }
        }
        let line = core.describe_state();
        let is_active = state == LifecycleState::Active;
        if line != self.logged && (is_active || uptime >= START_TIME) {
            if !env.log.claim_state(&line, is_active) {
                tracing::debug!(node, "{line}");
            } else if state.serves_quorum_reads() {
                tracing::info!(node, "{line}");
            } else {
                tracing::warn!(node, "node not ready; {line}");
            }
            self.logged = line;
        }
        if self.shutdown.has_unrecorded_loss()
            && core.is_loss_recorded()
            && let Err(error) = self.shutdown.on_loss_recorded()
        {
            tracing::warn!(node, %error, "failed to delete data loss marker file");
        }
    }
}
