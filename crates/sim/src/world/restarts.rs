//! Rolling restarts with graceful shutdown. In the profile `restarts`, an operator restarts one
//! node after the other. No command of a Redis client at another node may fail meanwhile.

use super::*;

/// How long a node waits for the confirmations of the others before it stops, as in the server.
const DRAIN_US_MAX: u64 = 5_000_000;
/// The longest pause between two looks of the operator at the cluster.
const RESTART_GAP_US_MAX: u64 = 2_000_000;
/// The longest time from the request to stop until the next start.
const RESTART_US_MAX: u64 = 1_500_000;
/// The longest time until all nodes know a layout that was applied.
const APPLY_US_MAX: u64 = 1_000_000;

/// A node that was asked to stop.
pub(super) struct Stop {
    pub(super) node: usize,
    epoch: u64,
    since: u64,
    restart_at: u64,
}

impl World {
    /// Asks a node to stop, if it runs. It starts again after this time, or when it has stopped.
    pub(super) fn ask_to_stop(&mut self, node: usize, restart_us: u64) {
        if let Some(epoch) = self.running_epoch(node)
            && !self.hosts[node].paused
        {
            self.hosts[node].backlogs.set_closed(true);
            self.input(node, Input::Drain);
            let stop = Stop {
                node,
                epoch,
                since: self.now,
                restart_at: self.now + restart_us,
            };
            self.schedule(0, Event::Drained(stop));
        }
    }

    /// Ends the process of a node that was asked to stop, once no request depends on it. Before, it
    /// writes and syncs everything, and closes its connections.
    pub(super) fn stop_if_drained(&mut self, stop: Stop) {
        let i = stop.node;
        let host = &self.hosts[i];
        let Some(node) = host.node.as_ref().filter(|_| host.epoch == stop.epoch) else {
            return;
        };
        let is_overdue = self.now >= stop.since + DRAIN_US_MAX && node.in_flight() == 0;
        if !node.is_drained() && !is_overdue {
            return self.schedule(CONNECTION_CHECK_US, Event::Drained(stop));
        }
        self.check_all_answered(Some(i));
        // The node stores the sums of its Merkle trees.
        drop(self.hosts[i].node.take().map(Node::into_storage));
        let disk = &self.hosts[i].disk;
        disk.sync_up_to(disk.pending().last);
        self.crash(i, !self.faults.os_durability);
        for other in 0..self.hosts.len() {
            let hears = !self.hosts[other].paused && self.network.carries(i, other);
            if hears && self.network.reset(other, i) {
                self.input(other, Input::Down(NodeId(i as u64)));
            }
        }
        // Once the faults have ended, it starts again at once.
        let delay = if self.healing {
            0
        } else {
            stop.restart_at.saturating_sub(self.now)
        };
        self.schedule(delay, Event::Start(i));
    }

    /// The operator restarts a node, unless the last step is still under way.
    pub(super) fn restart_next(&mut self) {
        if self.healing {
            return;
        }
        let gap = self.rng.random_range(0..RESTART_GAP_US_MAX);
        self.schedule(gap, Event::Restart);
        if self.is_operator_free() {
            let node = self.rng.random_range(0..self.hosts.len());
            let restart_us = self.rng.random_range(0..RESTART_US_MAX);
            self.restarted = Some(node);
            *self.counts.entry("restart").or_default() += 1;
            self.ask_to_stop(node, restart_us);
        }
    }

    /// Whether all nodes are connected and ready, and the last layout was applied a while ago. The
    /// operator restarts nodes during a change of the layout, but does one thing after the other.
    pub(super) fn is_operator_free(&self) -> bool {
        let is_ready = |host: &Host| host.node.as_ref().is_some_and(|n| n.ready().is_ok());
        self.now >= self.applied_at + APPLY_US_MAX
            && self.network.is_whole()
            && self.hosts.iter().all(is_ready)
    }

    /// Whether the commands of a Redis client at this node must succeed now.
    pub(super) fn must_serve(&self, node: usize) -> bool {
        self.restarted.is_some_and(|restarted| restarted != node)
    }
}

/// Whether a request has failed because nodes stop or start, and not because its bucket is new.
pub(super) fn is_failure_of_restart(answer: &Answer) -> bool {
    match answer {
        Answer::QuorumTimeout(_) => true,
        Answer::Refused(Refusal::BucketChanged(_)) => false,
        answer => answer.may_succeed_elsewhere(),
    }
}
