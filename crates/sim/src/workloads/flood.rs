//! An open-loop client that overloads the cluster in the `overload` profile. It checks that:
//!
//! - At five times the capacity, goodput stays up, and served requests stay fast.
//! - During the overload, deferrable background work gets about one percent of the time.
//! - The cluster recovers by itself after the overload, and after a stall of one node. As in
//!   every profile, no background work is left at the end.
//!
//! In `overload-faults`, random faults replace the stall, and end with the overload. Only the rule
//! about recovery applies, because the faults may leave no capacity.

use std::ops::Range;
use std::time::Duration;

use quorate_node::{Caller, WorkClass};
use quorate_protocol::{Action, Header, KeyWrite, Options, Response, Value};
use rand::RngExt;

use crate::profile::Profile;
use crate::requests::write_one;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

const CALLERS: u64 = 9 << CALLER_BITS;
const BUCKET: &str = "flood";
const KEYS: u64 = 300;
/// The puts per second that saturate the CPUs of three nodes in the cost model. Each put costs one
/// request on each node, plus two acknowledgements.
const CAPACITY: u64 = 3_000;
/// The seconds of the run during which the load is five times the capacity. At other times, the
/// load is a quarter of the capacity.
const OVERLOAD: Range<usize> = 2..12;
/// The seconds of the run during which one node stalls.
const STALL: Range<usize> = 16..18;
const SECONDS: usize = 23;
/// A put counts as goodput if it succeeds within this time.
const LATENCY_US_MAX: u64 = 200_000;
/// The expected share of node time spent on deferrable background work, in thousandths.
const DEFERRED_PERMILLE: Range<u64> = 5..15;

#[derive(Default)]
pub(crate) struct OverloadWorkload {
    sent_at: Vec<u64>,
    /// Per second: the number of puts sent, and the number that counted as goodput.
    puts: [(u64, u64); SECONDS],
    /// The cumulative time spent on deferrable work across all nodes, at the start of each second.
    background: Vec<Duration>,
}

/// The time until the faults end, in microseconds.
pub(crate) fn fault_phase_us(profile: &Profile) -> u64 {
    let seconds = if profile.faults {
        OVERLOAD.end
    } else {
        SECONDS
    };
    seconds as u64 * 1_000_000
}

fn whole_seconds(time_us: u64) -> usize {
    (time_us / 1_000_000) as usize
}

impl Workload for OverloadWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, _: usize) {
        let second = whole_seconds(world.now);
        if second == SECONDS {
            return;
        }
        let node = world.rng.random_range(0..world.cluster.hosts.len());
        if second == self.background.len() {
            let mut total = Duration::ZERO;
            for (class, _) in WorkClass::ALL {
                if class.is_deferrable() {
                    for node in world.cluster.running_nodes() {
                        total += node.background_time(class);
                    }
                }
            }
            self.background.push(total);
            if second == STALL.start && !world.profile.faults {
                world.pause(node, STALL.len() as u64 * 1_000_000);
            }
        }
        // Use each key through only one node. Otherwise the writes that queue up during a stall
        // would exceed the sibling limit.
        let key = format!("{node}/{}", world.rng.random_range(0..KEYS));
        let put = KeyWrite::new(BUCKET, key, Action::put(Value::new("v".repeat(100))));
        let caller = Caller(CALLERS + self.sent_at.len() as u64);
        world.send_request(
            0,
            node,
            caller,
            Header::default(),
            write_one(put, Options::default()),
        );
        self.sent_at.push(world.now);
        self.puts[second].0 += 1;
        let rate = if OVERLOAD.contains(&second) {
            5 * CAPACITY
        } else {
            CAPACITY / 4
        };
        let gap_us = world.rng.random_range(0..=2_000_000 / rate);
        world.schedule(gap_us, Event::Begin(CALLERS, 0));
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let sent_at = self.sent_at[(responded.caller - CALLERS) as usize];
        if matches!(responded.response, Response::Keys(_)) && world.now - sent_at <= LATENCY_US_MAX
        {
            self.puts[whole_seconds(sent_at)].1 += 1;
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        (0..3)
            .map(|node| (BUCKET.to_owned(), format!("{node}/0")))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let mut require = |holds: bool, problem: &str| {
            if !holds {
                let puts = self.puts;
                world.violations.push(format!(
                    "{problem}; sent and served in each second: {puts:?}"
                ));
            }
        };
        let before_stall = if world.profile.faults {
            0..0
        } else {
            OVERLOAD.end + 2..STALL.start - 1
        };
        let mut calm = before_stall.chain(STALL.end + 3..SECONDS);
        require(
            calm.all(|second| self.puts[second].0 == self.puts[second].1),
            "the cluster has not recovered",
        );
        if world.profile.faults {
            return;
        }
        // Skip the start of the overload, when all requests are admitted and later ones queue
        // behind them.
        let steady = OVERLOAD.start + 3..OVERLOAD.end;
        let goodput: u64 = self.puts[steady.clone()].iter().map(|puts| puts.1).sum();
        require(
            goodput * 10 >= 6 * CAPACITY * steady.len() as u64,
            "goodput has collapsed",
        );
        let time = self.background[steady.end] - self.background[steady.start];
        let permille = time.as_millis() as u64 / (3 * steady.len() as u64);
        require(
            DEFERRED_PERMILLE.contains(&permille),
            &format!("deferred work has got {permille} thousandths of the time"),
        );
    }
}
