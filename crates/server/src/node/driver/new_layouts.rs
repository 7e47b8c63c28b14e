//! New layouts: before the sans-I/O node uses a layout, the driver first connects to its new nodes,
//! and then computes it on another thread.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::time::Duration;

use quorate_node::{Event, Input, LayoutJob, LayoutJobResult, Node, Time};
use quorate_protocol::{
    LayoutReply, LayoutRequest, LiveLayouts, Message, ReplicaReply, ReplicaRequest, Request,
};
use quorate_ring::{NodeId, NodeSpec};
use tokio::task::JoinSet;

use super::addresses::Addresses;
use super::roster::Roster;
use super::timers::{Timer, TimerTable};
use super::warnings::PeerWarnings;
use crate::node::environment::Environment;
use crate::node::peers::table::PeerTable;

/// How long a new layout is held back until its new nodes are connected.
const DEFER_TIME_MAX: Duration = Duration::from_millis(500);

/// The inputs that wait because of their layout.
#[derive(Default)]
pub(super) struct NewLayouts {
    /// Inputs that wait until the nodes in the first field are up, or until the given time.
    deferred: Vec<(BTreeSet<NodeId>, Time, Input)>,
    /// The layout computation in progress, if any.
    task: JoinSet<LayoutJobResult>,
    /// Requests to apply a layout that wait for `task`, with the time they started waiting.
    held: Vec<(Time, Input)>,
    invalid_layouts: PeerWarnings,
}

impl NewLayouts {
    /// Whether a peer has sent the layout of a copy of this cluster, which must be ignored.
    pub(super) fn is_from_copied_cluster(
        &mut self,
        env: &Environment<'_>,
        input: &Input,
        addresses: &Addresses,
    ) -> bool {
        let is_copy = matches!(
            input,
            Input::Message(_, Message::Replica(..) | Message::Reply(..))
        ) && newest_layout(input)
            .is_some_and(|(version, nodes)| addresses.book().is_layout_of_copy(version, nodes));
        if is_copy && self.invalid_layouts.should_log("") {
            tracing::error!(
                node = env.config.name,
                "ignoring a layout that moves all nodes; if this cluster has moved, repeat \
                 `quorate cluster move`"
            );
        }
        is_copy
    }

    /// If the input contains a newer layout, returns its nodes that must be connected first. Once
    /// the layout is in use, pending writes would fail without a connection to them.
    pub(super) fn missing_nodes(
        &self,
        env: &Environment<'_>,
        input: &Input,
        node: &Node,
        peers: &PeerTable,
        roster: &Roster,
    ) -> Vec<NodeSpec> {
        let Some((version, nodes)) = newest_layout(input) else {
            return Vec::new();
        };
        if version <= node.layouts().newest().version() || !node.accepts_layouts_of(input) {
            return Vec::new();
        }
        // Do not wait for disconnected nodes that were in the roster before this layout, because
        // they are down.
        let is_awaited = |id: &NodeId| self.deferred.iter().any(|(all, ..)| all.contains(id));
        nodes
            .iter()
            .filter(|spec| spec.id != env.checked.id && !peers.is_up(spec.id))
            .filter(|spec| !roster.names().contains_key(&spec.id) || is_awaited(&spec.id))
            .cloned()
            .collect()
    }

    pub(super) fn defer(
        &mut self,
        now: Time,
        missing: &[NodeSpec],
        input: Input,
        timers: &mut TimerTable,
    ) {
        let missing = missing.iter().map(|spec| spec.id).collect();
        self.deferred
            .push((missing, now.after(DEFER_TIME_MAX), input));
        self.set_timer(timers);
    }

    /// Returns the next deferred input whose nodes are up, or whose deadline has passed.
    pub(super) fn release(
        &mut self,
        now: Time,
        peers: &PeerTable,
        timers: &mut TimerTable,
    ) -> Option<Input> {
        let index = self.deferred.iter().position(|(missing, until, _)| {
            *until <= now || missing.iter().all(|node| peers.is_up(*node))
        })?;
        let (.., input) = self.deferred.remove(index);
        self.set_timer(timers);
        Some(input)
    }

    fn set_timer(&self, timers: &mut TimerTable) {
        let deadlines = self.deferred.iter().map(|(_, until, _)| *until);
        timers.set(Timer::NewLayout, deadlines.min());
    }

    /// Holds a request until a computation ends. Only one runs at a time, because it may need a
    /// gigabyte of memory.
    pub(super) fn hold(&mut self, now: Time, job: LayoutJob, input: Input) {
        if self.task.is_empty() {
            self.task.spawn_blocking(|| job.run());
        }
        self.held.push((now, input));
    }

    /// Waits for the computation in progress, if any.
    pub(super) async fn computed(&mut self) -> Option<LayoutJobResult> {
        let ended = self.task.join_next().await?;
        Some(ended.unwrap_or_else(|error| resume_unwind(error.into_panic())))
    }

    pub(super) fn take_held(&mut self) -> Vec<(Time, Input)> {
        std::mem::take(&mut self.held)
    }

    /// Logs the progress of a layout change. Returns whether the event has changed the layouts.
    pub(super) fn log_event(&mut self, env: &Environment<'_>, event: Event, core: &Node) -> bool {
        let node = &env.config.name;
        let version = core.layouts().newest().version();
        let progress = match event {
            Event::LayoutChangeStarted => "layout change started",
            Event::LayoutComplete => "bootstrap complete; reads switched to new layout",
            Event::LayoutSuperseded => "layout change superseded by a newer layout",
            Event::LayoutRetired => "layout change complete; previous layout retired",
            // This event repeats, so its log line is rate-limited.
            Event::LayoutConflictDetected if self.invalid_layouts.should_log("") => {
                tracing::error!(node, version, "ignoring conflicting layouts from peer");
                return false;
            }
            _ => return false,
        };
        tracing::info!(node, version, "{progress}");
        true
    }
}

/// The version and the nodes of the layout that an input contains or proposes.
fn newest_layout(input: &Input) -> Option<(u64, &[NodeSpec])> {
    fn latest(live: &LiveLayouts) -> (u64, &[NodeSpec]) {
        (live.newest().version(), live.newest().nodes())
    }
    match input {
        Input::Request(_, _, Request::Apply(apply))
        | Input::Message(_, Message::Request(_, _, Request::Apply(apply))) => {
            Some((apply.version, &apply.nodes))
        }
        Input::Message(_, Message::Replica(_, _, ReplicaRequest::Layout(request))) => {
            match &**request {
                LayoutRequest::Announce(live) => Some(latest(live)),
                LayoutRequest::Accept(_, proposed) => {
                    Some((proposed.layout.version(), proposed.layout.nodes()))
                }
                LayoutRequest::Prepare(..) | LayoutRequest::Summary(_) => None,
            }
        }
        Input::Message(_, Message::Reply(_, ReplicaReply::Layout(reply))) => match &**reply {
            LayoutReply::State(live) => Some(latest(live)),
            _ => None,
        },
        _ => None,
    }
}
