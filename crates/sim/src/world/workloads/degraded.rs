//! The profile `linearizable-degraded`: one node gets hanging syncs, a full disk or a slow link, or
//! its clock is ahead for three seconds.
//!
//! Clients of the other nodes create keys with a condition and an absolute expiry time, in a
//! linearizable bucket and in an eventually consistent one. From ten seconds after the start of the
//! fault, each of these puts must succeed, and its value must not count as expired.

use quorate_protocol::{Action, Condition, Consistency, Lifetime, NewValue, Value};

use super::*;
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The lowest caller id of these requests.
const CALLERS: u64 = 12 << CALLER_BITS;
const BUCKETS: [&str; 2] = ["eventual", "linearizable"];
/// The time between two steps of the script, in microseconds.
const STEP_US: u64 = 100_000;
/// The steps in which the bucket is created, the clients begin, the fault begins, a wrong clock is
/// corrected, requests must begin to succeed, and the clients end.
const CREATE: usize = 10;
const BEGIN: usize = 20;
const FAULT: usize = 40;
const CORRECTION: usize = FAULT + 30;
const RECOVERED: usize = FAULT + 100;
const END: usize = RECOVERED + 40;
/// Nodes tolerate a clock that is this far ahead. The values live half as long.
const CLOCK_ERROR_MS: u64 = 1_200_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Degradation {
    HangingSyncs,
    FullDisk,
    SlowLink,
    FastClock,
}

/// One region of three nodes, or three regions of one or two.
pub(in crate::world) fn draw_cluster(seed: u64, profile: &Profile) -> Profile {
    let shapes = [(1, 3, 3), (3, 1, 3), (3, 1, 6), (3, 2, 6)];
    let (regions, copies, nodes) = shapes[(seed % 4) as usize];
    Profile {
        regions,
        copies,
        nodes: (nodes, nodes),
        ..profile.clone()
    }
}

pub(super) struct RecoveryClients {
    rng: ChaCha12Rng,
    /// Whether each request must succeed.
    log: Log<bool>,
    fault: Degradation,
    victim: usize,
    has_ended: bool,
}

impl RecoveryClients {
    pub(super) fn new(seed: u64, layout: &Layout) -> Self {
        use Degradation::{FastClock, FullDisk, HangingSyncs, SlowLink};
        let mut rng = stream(seed, 55);
        // Most victims are in the first region, which has the owners.
        let home = layout.regions().next();
        let weight = |node: &NodeSpec| if Some(&*node.region) == home { 8 } else { 1 };
        let victim = layout.nodes().choose_weighted(&mut rng, weight);
        RecoveryClients {
            victim: victim.expect("a layout has nodes").id.0 as usize,
            fault: [HangingSyncs, FullDisk, SlowLink, FastClock][(seed / 4 % 4) as usize],
            log: Log::new(CALLERS),
            has_ended: false,
            rng,
        }
    }

    fn create_bucket(&mut self, world: &mut World) {
        let changes = PropertyChanges {
            consistency: Some(Consistency::Linearizable),
            regions: Some(world.first_layout.regions().map(str::to_owned).collect()),
            ..PropertyChanges::default()
        };
        world.send_own_request(0, 0, set_bucket(BUCKETS[1], changes));
    }

    fn begin_fault(&self, world: &mut World) {
        match self.fault {
            Degradation::HangingSyncs => world.faults.hanging_disk = Some(self.victim),
            Degradation::FullDisk => world.fill_disk(self.victim, true),
            Degradation::SlowLink => world.faults.slow_node = Some(self.victim),
            Degradation::FastClock => world.set_jump(self.victim, CLOCK_ERROR_MS as i64),
        }
    }

    fn put(&mut self, world: &mut World, step: usize) {
        let nodes = world.hosts.len();
        let node = (self.victim + self.rng.random_range(1..nodes)) % nodes;
        let (bucket, key) = (BUCKETS[step % 2], format!("key-{step}"));
        let value = NewValue {
            value: Value::new("v"),
            lifetime: (step >= RECOVERED)
                .then(|| Lifetime::Until(world.clock_ms(node) + CLOCK_ERROR_MS / 2)),
        };
        let put = KeyWrite {
            condition: Some(Condition::Absent),
            ..KeyWrite::new(bucket, &key, Action::Put(vec![value]))
        };
        let options = Options {
            return_body: true,
            ..Options::default()
        };
        let (key, request) = (format!("{bucket}/{key}"), write_one(put, options));
        self.log
            .send(world, node, TIMEOUT_MS_MAX, key, step >= RECOVERED, request);
        world.count(REQUESTS_SENT);
    }
}

impl Workload for RecoveryClients {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.faults.region_delay_us = [5_000, 60_000][self.rng.random_range(0..2)];
        world.is_calm = false;
        world.schedule(0, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, step: usize) {
        match step {
            CREATE => self.create_bucket(world),
            FAULT => self.begin_fault(world),
            CORRECTION => world.set_jump(self.victim, 0),
            BEGIN..END => self.put(world, step),
            _ => {}
        }
        self.has_ended = step >= END && self.log.sent.iter().all(|sent| sent.end < world.now);
        if !self.has_ended {
            world.schedule(STEP_US, Event::Begin(CALLERS, step + 1));
        }
    }

    fn on_answer(
        &mut self,
        world: &mut World,
        NodeAnswer {
            node,
            caller,
            answer,
            ..
        }: NodeAnswer,
    ) {
        let sent = self.log.answered(world.now, caller, &answer);
        match answer.of_key() {
            Ok(KeyAnswer::Found(_)) => world.count(REQUESTS_SUCCEEDED),
            other if sent.op => world.violations.push(format!(
                "key {}: ten seconds after {:?} at node {}, a put at node {node} gives {other:?}",
                sent.key, self.fault, self.victim
            )),
            _ => {}
        }
    }

    fn needs(&self, need: Need) -> bool {
        need == Need::TimeToWork && !self.has_ended
    }

    fn keys(&self) -> Vec<(String, String)> {
        let names = self
            .log
            .sent
            .iter()
            .filter_map(|sent| sent.key.split_once('/'));
        names
            .map(|(bucket, key)| (bucket.to_owned(), key.to_owned()))
            .collect()
    }
}
