//! Monitors clock skew against the other nodes. While the skew is too large or unknown, this node
//! refuses writes that store a wall-clock time. `cluster::clocks` has the rules and the reasons.

use quorate_protocol::{Refusal, span_text};
use quorate_ring::NodeId;

use crate::cluster::clocks::ClockState;
use crate::context::NodeContext;

impl NodeContext {
    /// Whether this node's wall clock is right.
    pub(crate) fn clock_state(&self) -> ClockState {
        let has_others = self.nodes_with_clocks() > 1;
        self.clocks
            .state(has_others, self.config.limits.clock_off_max)
    }

    /// The number of nodes that tell each other their time, including this one.
    fn nodes_with_clocks(&self) -> usize {
        match self.config.maintenance {
            true => 1 + self.peers.len(),
            false => 1,
        }
    }

    /// Updates the time of day that the replica uses to the current input.
    pub(crate) fn update_wall_clock(&mut self) {
        let now = self.now;
        let (nodes, skew_max) = (self.nodes_with_clocks(), self.config.limits.ttl_skew_max);
        self.replica.wall_clock = self.clocks.wall_clock(now, nodes, skew_max);
    }

    /// Another node reported the time of its clock.
    pub(crate) fn hear_clock(&mut self, from: NodeId, clock_ms: u64) {
        if self.peers.contains_key(&from) {
            let off_max = self.config.limits.clock_off_max;
            self.clocks.hear(from, self.now, clock_ms, off_max);
        }
    }

    /// Describes what is wrong with this node's clock, as a sentence without its full stop. `None`
    /// if nothing is wrong.
    pub(crate) fn clock_fault(&self) -> Option<String> {
        let name = self.name_of(self.config.me);
        match self.clock_state() {
            ClockState::Unknown | ClockState::Right => None,
            ClockState::Unchecked => Some(format!(
                "{name} has not been able to compare its clock with that of another node since \
                 it started"
            )),
            ClockState::Off(ahead_ms) => {
                let way = if ahead_ms > 0 { "ahead of" } else { "behind" };
                let span = span_text(ahead_ms.unsigned_abs() / 1_000);
                Some(match self.clocks.others.first() {
                    Some((other, _)) if self.clocks.others.len() == 1 => format!(
                        "{name}'s clock is {span} {way} that of {}, the only other that it has \
                         heard of, so that either may be wrong",
                        self.name_of(*other)
                    ),
                    _ => format!("{name}'s clock is {span} {way} the clocks of the other nodes"),
                })
            }
        }
    }

    /// Refuses a write that stores a time of day, unless this node's clock is right.
    pub(crate) fn check_clock(&self) -> Result<(), Refusal> {
        match (self.clock_state(), self.clock_fault()) {
            (ClockState::Unknown, _) => Err(Refusal::Overloaded),
            (_, Some(fault)) => Err(Refusal::ClockOff(fault)),
            (_, None) => Ok(()),
        }
    }
}
