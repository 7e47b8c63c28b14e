//! New layouts: before the sans-I/O node uses a layout, the driver first connects to its new nodes,
//! and then computes it on another thread.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_node::{Input, LayoutJob};
use quorate_protocol::{
    LayoutReply, LayoutRequest, LiveLayouts, Message, Rejection, ReplicaReply, ReplicaRequest,
    Request, Response,
};
use quorate_ring::{NodeId, NodeSpec};

use super::Driver;
use super::requests::try_deduct_queue_time;
use super::roster::EXTRA_PEER_TIME;
use super::warnings::PeerWarning;

/// How long a new layout is held back until its new nodes are connected.
const DEFER_TIME_MAX: Duration = Duration::from_millis(500);

impl Driver {
    /// Passes an input to the sans-I/O node. If the input contains a newer layout with nodes that
    /// are not connected yet, it is held back until they are. Once the layout is in use, writes
    /// must reach these nodes, and pending writes would fail without a connection.
    pub(super) fn handle_input_when_connected(&mut self, input: Input) {
        if self.is_from_copied_cluster(&input) {
            if self.warnings.should_log(PeerWarning::InvalidLayouts, "") {
                tracing::error!(
                    node = self.config.name,
                    "ignoring a layout that moves all nodes; if this cluster has moved, repeat \
                     `quorate cluster move`"
                );
            }
            return;
        }
        let now = Instant::now();
        let mut missing = BTreeSet::new();
        if let Some((version, nodes)) = newest_layout(&input)
            && version > self.layout_version()
            && self.node.accepts_layouts_of(&input)
        {
            // Do not wait for disconnected nodes that were in the roster before this layout,
            // because they are down.
            let is_awaited = |id: &NodeId| self.deferred.iter().any(|(all, ..)| all.contains(id));
            let is_unconnected = |spec: &&NodeSpec| {
                spec.id != self.config.id
                    && !self.connections.is_dialled(spec.id)
                    && (!self.peers.contains_key(&spec.id) || is_awaited(&spec.id))
            };
            for spec in nodes.iter().filter(is_unconnected) {
                missing.insert(spec.id);
                let until = now + EXTRA_PEER_TIME;
                self.extra_peers.insert(spec.id, (spec.clone(), until));
                self.is_roster_stale = true;
            }
        }
        if missing.is_empty() {
            self.handle_input_after_layout_job(input);
        } else {
            self.deferred.push((missing, now + DEFER_TIME_MAX, input));
        }
    }

    /// Whether a peer has sent the layout of a copy of this cluster.
    fn is_from_copied_cluster(&self, input: &Input) -> bool {
        let Input::Message(_, Message::Replica(..) | Message::Reply(..)) = input else {
            return false;
        };
        newest_layout(input).is_some_and(|(version, nodes)| {
            let book = self.config.address_book.borrow();
            book.is_layout_of_copy(version, nodes)
        })
    }

    /// Releases the deferred inputs whose nodes are now connected, or whose deadline has passed.
    pub(super) fn release_deferred(&mut self) {
        let now = Instant::now();
        while let Some(index) = self.deferred.iter().position(|(missing, until, _)| {
            *until <= now
                || missing
                    .iter()
                    .all(|node| self.connections.is_dialled(*node))
        }) {
            let (.., input) = self.deferred.remove(index);
            self.handle_input_after_layout_job(input);
        }
    }

    /// Passes an input to the sans-I/O node. An input that applies a layout is held back until that
    /// layout is computed. Only one computation runs at a time, because it may need a gigabyte of
    /// memory.
    fn handle_input_after_layout_job(&mut self, input: Input) {
        let Some(job) = self.layout_job(&input) else {
            return self.handle_input(input);
        };
        if self.layout_task.is_empty() {
            self.layout_task.spawn_blocking(|| job.run());
        }
        self.held_applies.push((Instant::now(), input));
    }

    /// Returns the layout computation that this input requires, if any. A draining node needs none,
    /// because it rejects the request.
    pub(super) fn layout_job(&self, input: &Input) -> Option<LayoutJob> {
        if self.stop_deadline.is_some() {
            return None;
        }
        self.node.layout_job(input)
    }

    /// Resubmits the held requests, unless their clients have disconnected or they have timed out.
    pub(super) fn release_held_applies(&mut self) {
        for (since, mut input) in std::mem::take(&mut self.held_applies) {
            let Input::Request(caller, header, _) = &mut input else {
                unreachable!("only requests need a layout job");
            };
            if self.pending.contains(*caller) && try_deduct_queue_time(header, since.elapsed()) {
                self.handle_input_after_layout_job(input);
            } else {
                self.respond(*caller, Response::Rejected(Rejection::Overloaded));
            }
        }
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
