//! The deadlines for which the event loop wakes up.

use std::pin::Pin;
use std::time::Duration;

use quorate_node::Time;
use tokio::time::{Sleep, sleep};

use super::clock::Clock;

#[derive(Clone, Copy)]
pub(super) enum Timer {
    /// The sans-I/O node's timers and background work.
    Node,
    /// The next paced request may start.
    Admission,
    /// Keep-alives are due, or a connection times out.
    FailureDetection,
    /// A new layout stops waiting for the connections to its nodes.
    NewLayout,
    /// Its delay is the event loop lag.
    LagProbe,
    /// Its delay shows that the process was suspended.
    Heartbeat,
    /// The node exits even if requests are pending.
    Drain,
}

/// All timers of the driver. They share one timer of the runtime.
pub(super) struct TimerTable {
    deadlines: [Option<Time>; Timer::Drain as usize + 1],
    clock: Clock,
    sleep: Pin<Box<Sleep>>,
}

impl TimerTable {
    pub(super) fn new(clock: Clock) -> Self {
        TimerTable {
            deadlines: Default::default(),
            clock,
            sleep: Box::pin(sleep(Duration::ZERO)),
        }
    }

    /// Sets a timer, or stops it with `None`.
    pub(super) fn set(&mut self, timer: Timer, at: impl Into<Option<Time>>) {
        self.deadlines[timer as usize] = at.into();
    }

    /// If the timer has expired, returns how long ago.
    pub(super) fn overdue(&self, timer: Timer, now: Time) -> Option<Duration> {
        let at = self.deadlines[timer as usize]?;
        (at <= now).then(|| now.since(at))
    }

    /// Returns a future that ends at the earliest deadline, or before it. A running sleep is never
    /// postponed, because waking early is harmless. Otherwise nearly every request would reset it,
    /// since most finish long before their deadline.
    pub(super) fn sleep(&mut self) -> Pin<&mut Sleep> {
        let next = self.deadlines.iter().flatten().min();
        let next = self
            .clock
            .instant(*next.expect("the heartbeat is set"))
            .into();
        if self.sleep.is_elapsed() || next < self.sleep.deadline() {
            self.sleep.as_mut().reset(next);
        }
        self.sleep.as_mut()
    }
}
