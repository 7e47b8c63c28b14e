//! Reverts a machine to a snapshot of its memory and disks, and exchanges the hellos by which its
//! nodes detect that (rule R20).

use std::collections::BTreeSet;

use quorate_node::{DataLossCause, Input};
use quorate_protocol::Hello;
use quorate_ring::NodeId;

use super::World;
use super::actors::Observation;
use super::events::Event;
use crate::profile::Mutant;

/// How long a node takes to reopen its store after it has detected a revert.
const REOPEN_US: u64 = 200_000;

/// The effects of a revert that have not ended yet.
#[derive(Default)]
pub(crate) struct RevertedNodes {
    /// The nodes that run on reverted memory.
    running: BTreeSet<usize>,
    /// The ordered pairs of nodes whose connections died in the revert, until their next hello.
    severed: BTreeSet<(usize, usize)>,
}

impl RevertedNodes {
    /// Whether any node runs on reverted memory.
    pub(crate) fn is_any_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Whether this node runs on reverted memory.
    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.running.contains(&node)
    }

    pub(super) fn is_severed(&self, from: usize, to: usize) -> bool {
        self.severed.contains(&(from, to))
    }

    /// Records that a node has started with new memory and new connections.
    pub(super) fn on_start(&mut self, node: usize) {
        self.running.remove(&node);
        let running = &self.running;
        self.severed
            .retain(|(from, to)| running.contains(from) || running.contains(to));
    }

    fn sever(&mut self, node: usize, nodes: usize) {
        for other in 0..nodes {
            self.severed.extend([(node, other), (other, node)]);
        }
    }
}

impl World {
    /// Replaces a node with the same node of `past`, an earlier state of this world. Its monotonic
    /// clock continues from the snapshot, and it believes that its connections are still open.
    pub(crate) fn revert(&mut self, i: usize, past: &mut World) {
        self.crash(i, true);
        self.publish(Observation::Starting(i));
        let snapshot = &mut past.cluster.hosts[i];
        let host = &mut self.cluster.hosts[i];
        std::mem::swap(host, snapshot);
        host.epoch = snapshot.epoch + 1;
        host.suspended_us += self.now - past.now;
        host.syncing = false;
        host.wakes.clear();
        self.network.revert_connections(i, &past.network);
        self.reverted.running.insert(i);
        self.reverted.sever(i, self.cluster.hosts.len());
        self.fault_log.record_loss(self.now, i);
        self.record_trace_event(b"revert", i, past.now);
        self.schedule_follow_up_events(i);
    }

    /// Whether a node runs on reverted memory, and no node of another machine has accepted it. One
    /// may, if the node has since repeated the only request that this peer remembers.
    pub(super) fn is_isolated_by_revert(&self, i: usize) -> bool {
        let reverted = &self.reverted;
        let mut others = 0..self.cluster.hosts.len();
        reverted.is_running(i)
            && others.all(|other| reverted.is_running(other) || reverted.is_severed(i, other))
    }

    /// Exchanges the hellos of a new connection. Returns whether both nodes keep it open.
    pub(super) fn exchange_hellos(&mut self, dialler: usize, acceptor: usize) -> bool {
        let is_open = self.greet(dialler, acceptor) && self.greet(acceptor, dialler);
        if is_open {
            self.reverted.severed.remove(&(dialler, acceptor));
            self.reverted.severed.remove(&(acceptor, dialler));
        }
        is_open
    }

    /// Delivers one node's hello to another. Returns whether neither has detected a revert.
    fn greet(&mut self, from: usize, to: usize) -> bool {
        let hosts = &self.cluster.hosts;
        let (Some(sender), Some(receiver)) = (&hosts[from].node, &hosts[to].node) else {
            return false;
        };
        if sender.has_reverted() || receiver.has_reverted() {
            return false;
        }
        let mut hello = sender.hello_for(NodeId(to as u64));
        match self.profile.mutant {
            Some(Mutant::ForgetRequests) => hello.last_request = None,
            Some(Mutant::GreetWithoutCommits) => {
                hello = Hello {
                    last_request: hello.last_request,
                    ..Hello::default()
                }
            }
            _ => {}
        }
        let keeps_writes = self.profile.mutant == Some(Mutant::KeepRevertedWrites);
        let disk_before = keeps_writes.then(|| hosts[to].disk.copy());
        self.handle_input(to, Input::Hello(NodeId(from as u64), hello));
        let receiver = self.cluster.hosts[to].node.as_ref();
        if !receiver.is_some_and(|node| node.has_reverted()) {
            return true;
        }
        // After a loss of state, a delayed commit report can reveal more of what was lost.
        if !self.fault_log.lost_disks.contains(&to) {
            let violation = format!("node {to} took {hello:?} from node {from} for a revert");
            self.violations.push(violation);
        }
        self.count("revert detected");
        self.fault_log.record_loss(self.now, to);
        if let Some(disk) = disk_before {
            self.crash(to, true);
            self.cluster.hosts[to].disk = disk;
            self.cluster.hosts[to].loss = Some(DataLossCause::Unsynced);
            self.schedule(REOPEN_US, Event::Start(to));
        } else {
            self.restart_after_revert(to);
        }
        false
    }

    /// Does what a server does with a node that has detected a revert.
    fn restart_after_revert(&mut self, i: usize) {
        let nodes = self.cluster.hosts.len();
        self.reverted.sever(i, nodes);
        for other in 0..nodes {
            if self.network.reset(i, other) {
                self.handle_input(i, Input::Down(NodeId(other as u64)));
            }
        }
        self.request_shutdown(i, REOPEN_US);
    }
}
