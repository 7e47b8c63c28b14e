//! Logs the lifecycle state of the node, and passes the start commands of operators to it.

use std::time::Duration;

use quorate_node::{Input, StartCommand};
use quorate_protocol::LifecycleState;

use super::Driver;
use crate::host::start_marker::StartMarker;

/// A normal start passes through several states within this time, so they are not logged.
const START_TIME: Duration = Duration::from_secs(2);

/// What the driver has done about the lifecycle so far.
#[derive(Default)]
pub(super) struct LifecycleLog {
    /// The last line about the state.
    logged: String,
    /// The marker that the node has handled, and that stays until the result is on disk.
    handled: Option<StartMarker>,
}

impl Driver {
    /// Call this once a second.
    pub(super) fn check_lifecycle(&mut self, uptime: Duration) {
        self.handle_start_marker();
        let state = self.node.state();
        let line = self.node.describe_state();
        if line == self.lifecycle.logged || (uptime < START_TIME && state != LifecycleState::Active)
        {
            return;
        }
        let node = &self.config.name;
        if state.serves_quorum_reads() {
            tracing::info!(node, "{line}");
        } else {
            tracing::warn!(node, "this node is not ready; {line}");
        }
        self.lifecycle.logged = line;
    }

    fn handle_start_marker(&mut self) {
        let Some(marker) = StartMarker::read(&self.config.data_dir) else {
            return;
        };
        if self.lifecycle.handled.replace(marker) != Some(marker) {
            let node = self.config.name.clone();
            match (marker, self.node.awaited_command()) {
                // The node got this marker with its configuration.
                (StartMarker::Init, _) => {}
                (StartMarker::Found, Some(StartCommand::Found)) => {
                    tracing::info!(node, "founding a new cluster");
                    self.input(Input::Found);
                }
                (StartMarker::ForceStart, Some(StartCommand::ForceStart)) => {
                    tracing::warn!(node, "starting without an intact peer");
                    self.input(Input::ForceStart);
                }
                _ => {
                    let state = self.node.describe_state();
                    tracing::warn!(node, command = ?marker, "ignoring the command; {state}");
                }
            }
        }
        if self.node.is_lifecycle_durable() && StartMarker::remove(&self.config.data_dir).is_ok() {
            self.lifecycle.handled = None;
        }
    }
}
