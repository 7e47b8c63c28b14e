//! Logs the node's lifecycle state, and passes operators' start commands to the sans-I/O node.

use std::time::Duration;

use quorate_node::{Input, StartCommand};
use quorate_protocol::LifecycleState;

use super::Driver;
use crate::host::start_marker::StartMarker;
use crate::setup::founding;

/// States other than `Active` are not logged during this initial period, because a normal start
/// passes through several of them.
const START_TIME: Duration = Duration::from_secs(2);

/// The driver's lifecycle bookkeeping.
#[derive(Default)]
pub(super) struct LifecycleLog {
    /// The most recently logged state description.
    logged: String,
    /// The start marker that was handled. Its file is kept until the result is durable.
    handled: Option<StartMarker>,
    /// The reason why the node rejected the `handled` start marker, if it did.
    rejection: Option<String>,
    /// Whether the node has tried to record that the cluster exists.
    has_recorded_founding: bool,
}

impl Driver {
    /// Handles a pending start marker, and logs state changes. Call this once a second.
    pub(super) fn check_lifecycle(&mut self, uptime: Duration) {
        self.handle_start_marker(uptime);
        self.record_founding();
        let state = self.node.state();
        let line = self.node.describe_state();
        if line == self.lifecycle.logged || (uptime < START_TIME && state != LifecycleState::Active)
        {
            return;
        }
        let node = &self.config.name;
        let is_active = state == LifecycleState::Active;
        if !self.config.machine_log.claim_state(&line, is_active) {
            tracing::debug!(node, "{line}");
        } else if state.serves_quorum_reads() {
            tracing::info!(node, "{line}");
        } else {
            tracing::warn!(node, "node not ready; {line}");
        }
        self.lifecycle.logged = line;
    }

    fn record_founding(&mut self) {
        if self.lifecycle.has_recorded_founding || self.node.state() == LifecycleState::Waiting {
            return;
        }
        self.lifecycle.has_recorded_founding = true;
        let cluster = self.node.described_layout().cluster();
        // A read-only configuration directory is allowed, so log this at info level only.
        if let Err(error) = founding::record(&self.config.layout_file, cluster) {
            let node = &self.config.name;
            tracing::info!(node, %error, "failed to write cluster bootstrap marker (FOUNDED)");
        }
    }

    fn handle_start_marker(&mut self, uptime: Duration) {
        let Some(marker) = StartMarker::read(&self.config.data_dir) else {
            return;
        };
        // Give peers time to connect, because an intact peer would make the node reject the
        // command.
        if marker != StartMarker::Init && uptime < START_TIME {
            return;
        }
        if self.lifecycle.handled.replace(marker) != Some(marker) {
            self.lifecycle.rejection = None;
            let node = self.config.name.clone();
            match (marker, self.node.awaited_command()) {
                // The `Init` marker needs no input, because the node received it with its
                // configuration.
                (StartMarker::Init, _) => {}
                _ if marker.is_expired(&self.config.data_dir) => {
                    let reason = format!(
                        "start command expired: pending for more than {} minutes; repeat it only \
                         if no other node has started the cluster",
                        StartMarker::TTL.as_secs() / 60
                    );
                    tracing::warn!(node, command = ?marker, "{reason}");
                    self.lifecycle.rejection = Some(reason);
                }
                (StartMarker::Found, Some(StartCommand::FoundCluster)) => {
                    tracing::info!(node, "bootstrapping a new cluster");
                    self.handle_input(Input::FoundCluster);
                }
                (StartMarker::ForceStart, Some(StartCommand::ForceStart)) => {
                    tracing::warn!(node, "force-starting from local cluster metadata");
                    self.handle_input(Input::ForceStart);
                }
                _ => {
                    let state = self.node.describe_state();
                    tracing::warn!(node, command = ?marker, "start command rejected; {state}");
                    self.lifecycle.rejection = Some(state);
                }
            }
        }
        let dir = &self.config.data_dir;
        let is_reported = match &self.lifecycle.rejection {
            Some(reason) => StartMarker::reject(dir, reason).is_ok(),
            None => self.node.is_lifecycle_durable() && StartMarker::remove(dir).is_ok(),
        };
        if is_reported {
            self.lifecycle.handled = None;
        }
    }
}
