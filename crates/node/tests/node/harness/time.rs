//! Advances time and sets the nodes' wall clocks. Maintenance starts only when a node is woken, so
//! it requires time to advance.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::{HostStats, Input};

use super::*;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
/// The time at the start of a test, in milliseconds since the Unix epoch.
pub(crate) const NOON: u64 = 1_900_000_000_000;
/// The maximum clock skew in these tests.
pub(crate) const SKEW: Duration = Duration::from_secs(10);
pub(crate) const TTL: Duration = Duration::from_secs(60);
/// The time between two wake-ups.
const STEP: Duration = Duration::from_millis(5);

pub(crate) fn ms(time: Duration) -> u64 {
    time.as_millis() as u64
}

impl Cluster {
    /// Advances the monotonic clock, and wakes all nodes whose timers are due.
    pub(crate) fn pass(&mut self, time: Duration) {
        self.note(format!("{} ms pass", time.as_millis()));
        self.now = self.now.after(time);
        for at in 0..self.nodes.len() {
            if self.nodes[at].wake_at().is_some_and(|t| t <= self.now) {
                self.input(at, Input::Wake);
            }
        }
    }

    /// Wakes a node until the scheduler allows no further step, without advancing time.
    pub(crate) fn run_due_steps(&mut self, at: usize) {
        while self.nodes[at].wake_at().is_some_and(|t| t <= self.now) {
            self.input(at, Input::Wake);
            self.nodes[at].record_wake_duration(Duration::ZERO);
        }
    }

    /// Advances time while delivering messages and syncing disks.
    pub(crate) fn run_for(&mut self, time: Duration) {
        self.run_without(time, |_| false);
    }

    /// Like [`Cluster::run_for`], but leaves messages that match `is_held` in flight.
    pub(crate) fn run_without(
        &mut self,
        time: Duration,
        mut is_held: impl FnMut(&Envelope) -> bool,
    ) {
        let until = self.now.after(time);
        while self.now < until {
            self.settle_without(&mut is_held);
            let logged = self.log.len();
            self.pass(STEP);
            if self.log[logged..].lines().count() == 1 {
                // Only the passing of time was logged.
                self.log.truncate(logged);
            }
        }
        self.settle_without(&mut is_held);
    }

    /// Like [`Cluster::run_for`], but does not sync the disk of node `slow`.
    pub(crate) fn run_without_disk(&mut self, time: Duration, slow: usize) {
        let until = self.now.after(time);
        while self.now < until {
            self.settle_without_disk(slow);
            self.pass(STEP);
        }
    }

    /// Like [`Cluster::run_for`], but some messages take `delay`, as over a slow link.
    pub(crate) fn run_with_delay(
        &mut self,
        time: Duration,
        delay: Duration,
        mut is_slow: impl FnMut(&Envelope) -> bool,
    ) {
        let until = self.now.after(time);
        let mut in_flight = VecDeque::new();
        while self.now < until {
            self.run_without(SECOND / 10, &mut is_slow);
            let arrives_at = self.now.after(delay);
            in_flight.extend(self.wire.drain(..).map(|envelope| (arrives_at, envelope)));
            while in_flight.front().is_some_and(|(at, _)| *at <= self.now) {
                let (_, envelope) = in_flight.pop_front().expect("there is one");
                self.arrive(envelope);
            }
        }
    }

    /// Advances time in increments of `step`, settling the cluster after each.
    pub(crate) fn run_in_steps(&mut self, time: Duration, step: Duration) {
        let until = self.now.after(time);
        while self.now < until {
            self.pass(step);
            self.settle();
        }
    }

    /// Runs for six seconds, which is long enough for a hinted handoff.
    pub(crate) fn run_for_handoff(&mut self) {
        self.settle();
        self.run_in_steps(6 * SECOND, 100 * MS);
    }

    // ---- Wall clocks ----

    /// The true wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        NOON + (self.now.0 - 1_000_000) / 1_000
    }

    /// Sets a node's clock, in milliseconds since the Unix epoch.
    pub(crate) fn set_clock_to(&mut self, at: usize, clock_ms: u64) {
        let host_stats = HostStats {
            clock_ms,
            ..HostStats::default()
        };
        self.report(at, host_stats);
    }

    /// Sets a node's clock, in milliseconds after [`NOON`].
    pub(crate) fn set_clock(&mut self, at: usize, after_noon_ms: i64) {
        self.set_clock_to(at, NOON.saturating_add_signed(after_noon_ms));
    }

    pub(crate) fn set_clocks(&mut self, after_noon_ms: i64) {
        for at in 0..self.nodes.len() {
            self.set_clock(at, after_noon_ms);
        }
    }

    /// Like [`Cluster::pass`], and then sets all wall clocks to the true time.
    pub(crate) fn advance_clocks(&mut self, time: Duration) {
        self.pass(time);
        for at in 0..self.nodes.len() {
            self.set_clock_to(at, self.now_ms());
        }
    }
}
