//! A cluster whose links and disks take time, and whose processes can be paused.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::{HostStats, Input, Time};
use quorate_protocol::Request;
use quorate_storage::{CommitEvent, CommitSeq};

use super::*;

/// The speed of one node.
#[derive(Clone, Default)]
pub(crate) struct Host {
    pub(crate) sync_time: Duration,
    /// The additional latency of all messages to the node.
    pub(crate) delay: Duration,
    /// If set, the process runs only in the first tenth of each such period.
    pub(crate) pause_period: Option<Duration>,
    pub(crate) is_saturated: bool,
    /// The end of the sync in progress, and its last commit.
    sync: Option<(Time, CommitSeq)>,
}

impl Host {
    fn is_running(&self, now: Time) -> bool {
        self.pause_period
            .is_none_or(|period| now.0 / 1_000 % ms(period) < ms(period) / 10)
    }
}

/// A cluster that advances in steps of a millisecond, which is also the latency of a message.
pub(crate) struct TimedCluster {
    pub(crate) c: Cluster,
    pub(crate) hosts: Vec<Host>,
    /// The additional latency from one node to another.
    pub(crate) link_delays: BTreeMap<(usize, usize), Duration>,
    /// The messages in flight with their arrival times, in the order in which they were sent.
    in_flight: Vec<(Time, Envelope)>,
}

impl TimedCluster {
    /// Takes over a cluster. Its syncs take 2 ms.
    pub(crate) fn new(c: Cluster) -> Self {
        let host = Host {
            sync_time: 2 * MS,
            ..Host::default()
        };
        TimedCluster {
            hosts: vec![host; c.nodes.len()],
            link_delays: BTreeMap::new(),
            in_flight: Vec::new(),
            c,
        }
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        for _ in 0..ms(time) {
            self.step();
        }
    }

    /// Runs a request until its response, and returns its latency.
    #[track_caller]
    pub(crate) fn time(&mut self, at: usize, request: Request) -> Duration {
        let began = self.c.now;
        let is_write = request.is_write();
        let caller = self.c.submit(at, request);
        while self.c.response_to(caller).is_none() {
            assert!(self.c.now.since(began) < 10 * SECOND, "no response");
            self.step();
        }
        assert!(!is_write || self.c.is_written(caller));
        self.c.now.since(began)
    }

    fn step(&mut self) {
        for envelope in std::mem::take(&mut self.c.wire) {
            let Envelope { from, to, .. } = envelope;
            let link_delay = self.link_delays.get(&(from, to)).copied();
            let delay = self.hosts[to].delay + link_delay.unwrap_or_default();
            self.in_flight.push((self.c.now.after(delay), envelope));
        }
        for (at, host) in self.hosts.iter_mut().enumerate() {
            if host.sync.is_none() && self.c.is_unsynced(at) {
                let last = self.c.disks[at].pending().last;
                // Like RocksDB, skip the disk if there is nothing to write.
                let is_empty = self.c.nodes[at].disk_backlog_bytes() == 0;
                let took = if is_empty {
                    Duration::ZERO
                } else {
                    host.sync_time
                };
                host.sync = Some((self.c.now.after(took), last));
            }
        }
        let now = self.c.now.after(MS);
        self.c.now = now;
        let arrived: Vec<_> = self
            .in_flight
            .extract_if(.., |(at, e)| *at <= now && self.hosts[e.to].is_running(now))
            .collect();
        for (_, envelope) in arrived {
            self.c.arrive(envelope);
        }
        for at in 0..self.hosts.len() {
            if self.hosts[at].is_running(now) {
                self.step_node(at);
            }
        }
    }

    fn step_node(&mut self, at: usize) {
        let now = self.c.now;
        let host = &mut self.hosts[at];
        if let Some((_, last)) = host.sync.take_if(|(end, _)| *end <= now)
            && let CommitEvent::Durable(durable_up_to) = self.c.disks[at].sync_up_to(last)
        {
            self.c.input(at, Input::Durable(durable_up_to));
        }
        // A saturated node has an input at all times.
        if host.is_saturated {
            let host_stats = HostStats {
                is_saturated: true,
                clock_ms: self.c.now_ms(),
                ..HostStats::default()
            };
            self.c.report(at, host_stats);
        }
        if self.c.nodes[at].wake_at().is_some_and(|due| due <= now) {
            self.c.input(at, Input::Wake);
        }
    }
}
