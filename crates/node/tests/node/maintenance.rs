//! Clusters whose nodes run maintenance. Maintenance starts only when a node is woken, so time has
//! to pass. The limits of each test determine how often each kind of maintenance runs.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_causal::Record;
use quorate_node::Limits;
use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, Message, ReplicaReply, ReplicaRequest, VnodeId,
};

use crate::harness::{BUCKET, Cluster, Envelope};
use crate::ttl::{NOON, clock};

/// The time between two wake-ups.
const STEP: Duration = Duration::from_millis(5);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// Turns off periodic maintenance: no garbage collection, no scrub, and exchanges only when nodes
/// connect.
pub(crate) fn calm() -> Limits {
    Limits {
        anti_entropy_interval: NEVER,
        scrub_interval: NEVER,
        tombstone_gc_interval: NEVER,
        ..Limits::default()
    }
}

/// Like [`calm`], but tombstones are garbage-collected soon.
pub(crate) fn with_gc() -> Limits {
    Limits {
        tombstone_gc_interval: SECOND / 2,
        ..calm()
    }
}

impl Cluster {
    /// A cluster whose nodes have finished their first exchanges.
    pub(crate) fn at_rest(nodes: usize, limits: Limits) -> Self {
        let mut c = Cluster::with_maintenance(nodes, limits);
        c.quietly(|c| c.run_for(2 * SECOND));
        c
    }

    /// Like [`Cluster::at_rest`]. The nodes in `knowing` know the time and have told each other.
    pub(crate) fn at_rest_with_clocks(nodes: usize, limits: Limits, knowing: &[usize]) -> Self {
        let mut c = Cluster::with_maintenance(nodes, limits);
        for at in knowing {
            let now = NOON + (c.now.0 - 1_000_000) / 1_000;
            clock(&mut c, *at, now);
        }
        c.quietly(|c| c.run_for(2 * SECOND));
        c
    }

    /// Lets time pass, and delivers messages and syncs disks meanwhile.
    pub(crate) fn run_for(&mut self, time: Duration) {
        self.run_without(time, |_| false);
    }

    /// Like [`Cluster::run_for`], but some messages stay on the wire.
    pub(crate) fn run_without(&mut self, time: Duration, mut stays: impl FnMut(&Envelope) -> bool) {
        let until = self.now.after(time);
        while self.now < until {
            self.settle_without(&mut stays);
            let logged = self.log.len();
            self.pass(STEP);
            if self.log[logged..].lines().count() == 1 {
                // Only the passing of time was logged.
                self.log.truncate(logged);
            }
        }
        self.settle_without(&mut stays);
    }

    /// Like [`Cluster::run_for`], but some messages take `delay`, as over a slow link.
    pub(crate) fn run_with_delay(
        &mut self,
        time: Duration,
        delay: Duration,
        mut is_slow: impl FnMut(&Envelope) -> bool,
    ) {
        let until = self.now.after(time);
        let mut under_way = VecDeque::new();
        while self.now < until {
            self.run_without(SECOND / 10, &mut is_slow);
            let arrives_at = self.now.after(delay);
            under_way.extend(self.wire.drain(..).map(|envelope| (arrives_at, envelope)));
            while under_way.front().is_some_and(|(at, _)| *at <= self.now) {
                let (_, envelope) = under_way.pop_front().expect("there is one");
                self.arrive(envelope);
            }
        }
    }

    /// Like [`Cluster::settle`], but some messages stay on the wire.
    pub(crate) fn settle_without(&mut self, stays: &mut impl FnMut(&Envelope) -> bool) {
        loop {
            while let Some(at) = self.wire.iter().position(|e| !stays(e)) {
                self.deliver_nth(at);
            }
            let disks = (0..self.disks.len()).filter(|at| {
                let pending = self.disks[*at].pending();
                pending.durable_up_to.synced < pending.last
            });
            let behind: Vec<usize> = disks.collect();
            if behind.is_empty() && !self.warm_all() {
                return;
            }
            for at in behind {
                self.sync(at);
            }
        }
    }

    /// Disconnects a node from all others. Messages from and to it are lost.
    pub(crate) fn disconnect(&mut self, node: usize) {
        self.disconnected.insert(node);
        self.wire.retain(|e| e.from != node && e.to != node);
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.down(other, node);
            self.down(node, other);
        }
    }

    /// Connects a node with all others that are not disconnected themselves.
    pub(crate) fn reconnect(&mut self, node: usize) {
        self.disconnected.remove(&node);
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            if !self.disconnected.contains(&other) {
                self.up(other, node);
                self.up(node, other);
            }
        }
    }

    /// `at` connects to `who` again, and starts exchanges with it. `who` starts none.
    pub(crate) fn start_exchanges(&mut self, at: usize, who: usize) {
        self.down(at, who);
        self.up(at, who);
    }

    /// A node loses power, restarts and connects again. All its written commits survive.
    pub(crate) fn reboot(&mut self, at: usize) {
        self.disconnect(at);
        self.restart(at, usize::MAX);
        self.reconnect(at);
    }

    /// How often a node has counted an event.
    pub(crate) fn counted(&self, at: usize, event: &str) -> usize {
        let line = format!("    n{at} counts {event}");
        self.log.lines().filter(|l| **l == line).count()
    }

    /// The values of a key on a replica.
    pub(crate) fn live(&self, at: usize, key: &str) -> Vec<String> {
        let record = self.record(at, key);
        let values = record.live().iter().map(|s| {
            let value = quorate_protocol::decode_value(&s.payload).expect("a sound value");
            String::from_utf8_lossy(&value.data).into_owned()
        });
        values.collect()
    }

    /// Whether a replica has no record of a key: no value and no tombstone.
    pub(crate) fn has_nothing(&self, at: usize, key: &str) -> bool {
        self.nodes[at].stored(BUCKET, key).is_none()
    }

    /// Whether all these replicas have this record of a key.
    pub(crate) fn all_have(&self, nodes: &[usize], key: &str, record: &Record) -> bool {
        nodes.iter().all(|at| self.record(*at, key) == *record)
    }
}

/// Whether a message is part of an exchange.
pub(crate) fn is_exchange(e: &Envelope) -> bool {
    match &e.message {
        Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => matches!(
            **asked,
            MaintenanceRequest::Roots(_)
                | MaintenanceRequest::Root(_)
                | MaintenanceRequest::Parts(_)
                | MaintenanceRequest::Tombstones(_)
                | MaintenanceRequest::Reconcile(_)
                | MaintenanceRequest::Stream(_)
        ),
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => matches!(
            **reply,
            MaintenanceReply::Roots(_)
                | MaintenanceReply::Root(..)
                | MaintenanceReply::Parts(_)
                | MaintenanceReply::Tombstones(..)
                | MaintenanceReply::Records(_)
                | MaintenanceReply::Stream(_)
        ),
        _ => false,
    }
}

/// Whether a message asks another replica for its tombstones.
pub(crate) fn asks_for_tombstones(e: &Envelope) -> bool {
    match &e.message {
        Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => {
            matches!(**asked, MaintenanceRequest::Tombstones(_))
        }
        _ => false,
    }
}

/// Whether a message asks for the hashes of ranges of this vnode's Merkle tree.
pub(crate) fn asks_for_parts(e: &Envelope, vnode: VnodeId) -> bool {
    match &e.message {
        Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => match &**asked {
            MaintenanceRequest::Parts(asked) => asked.vnode == vnode,
            _ => false,
        },
        _ => false,
    }
}

/// Whether a message contains votes for a missing-value check.
pub(crate) fn has_dot_statuses(e: &Envelope) -> bool {
    match &e.message {
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => {
            matches!(**reply, MaintenanceReply::DotStatuses(_))
        }
        _ => false,
    }
}
