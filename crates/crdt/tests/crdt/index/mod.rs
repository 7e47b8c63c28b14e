//! Differential tests of collection indexes: each operation runs with and without the index, and
//! must give the same delta and replies.

mod datatypes;
mod redis;
mod redis_limits;

use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
use quorate_crdt::{
    Action, Change, ExpiryRule, ExpiryUpdate, KeyCommand, LazyIndex, Limits, OperationBatch,
    SyncState, ValueKind, Write, WriteContext,
};

use crate::common::{START_MS, inputs};

/// The SplitMix64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % end as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Names repeat often. One is empty, and some are prefixes of others.
    fn name(&mut self) -> String {
        let count = self.pick(&[4, 30]);
        match self.below(count) {
            0 => String::new(),
            number => format!("n{number}"),
        }
    }

    fn expiry(&mut self, now_ms: u64) -> ExpiryUpdate {
        let ttl_ms = self.pick(&[None, Some(300), Some(5_000), Some(900_000), Some(1_000_000)]);
        ExpiryUpdate {
            at_ms: ttl_ms.map(|ttl_ms| now_ms + ttl_ms),
            rule: self.pick(&[ExpiryRule::Set, ExpiryRule::IfNew, ExpiryRule::AtLeast]),
        }
    }
}

struct IndexedReplica {
    kind: ValueKind,
    record: Record,
    index: LazyIndex,
    seen: DotSet,
    last_dot: Dot,
    now_ms: u64,
    limits: Limits,
    is_conditional: bool,
    stores_write_times: bool,
    sync_state: SyncState,
    /// The operations that the index has served, and those that it has declined.
    served: usize,
    declined: usize,
}

impl IndexedReplica {
    fn new(kind: ValueKind, actor: u128) -> Self {
        IndexedReplica {
            kind,
            record: Record::new(),
            index: LazyIndex::default(),
            seen: DotSet::new(),
            last_dot: Dot {
                actor: Actor(actor),
                counter: 0,
            },
            now_ms: START_MS,
            limits: Limits::default(),
            is_conditional: false,
            stores_write_times: true,
            sync_state: SyncState::SYNCED,
            served: 0,
            declined: 0,
        }
    }

    /// Computes a write in both ways, and does not merge it. `None` if it is rejected.
    fn compute(&mut self, write: &Write) -> Option<Change> {
        let inputs = WriteContext {
            clock: &self.seen,
            limits: self.limits,
            is_conditional: self.is_conditional,
            stores_write_times: self.stores_write_times,
            sync_state: self.sync_state,
            actor: Some(self.last_dot.actor),
            random: self.last_dot.actor.0 as u16,
            ..inputs(&self.record, self.now_ms)
        };
        let next = |dot: &mut Dot| {
            dot.counter += 1;
            DotRange::single(*dot)
        };
        let rules = self.kind.rules();
        let before = self.last_dot;
        let mut dot = self.last_dot;
        let expected = rules.change(write, inputs, &mut || next(&mut self.last_dot));
        if let Some(change) = self
            .index
            .change(rules, write, inputs, &mut || next(&mut dot))
        {
            assert_eq!((&Ok(change), dot), (&expected, self.last_dot), "{write:?}");
            self.served += 1;
        } else {
            assert_eq!(dot, before, "{write:?}");
            self.declined += 1;
        }
        expected.ok()
    }

    fn write(&mut self, write: &Write) -> Record {
        let delta = self.compute(write).expect("the write is valid").record;
        self.merge(&delta);
        delta
    }

    fn read(&mut self, commands: &[KeyCommand]) {
        let rules = self.kind.rules();
        let record = &self.record;
        let now_ms = self.now_ms;
        let bytes_max = self.limits.value_bytes_max;
        if let Some(replies) = self
            .index
            .run_reads(rules, record, commands, now_ms, bytes_max)
        {
            let expected = rules.run_reads(record, commands, now_ms, bytes_max);
            assert_eq!(Ok(replies), expected, "{commands:?}");
            self.served += 1;
        } else {
            self.declined += 1;
        }
    }

    fn merge(&mut self, delta: &Record) {
        let (outcome, diff) = self.record.admit_with_diff(delta, &self.seen, &self.seen);
        self.index.update(&self.record, &diff);
        self.seen.join(&outcome.added.into_iter().collect());
    }

    /// Sometimes chooses limits that are close to the size of the record.
    fn vary_inputs(&mut self, random: &mut Random) {
        self.is_conditional = random.one_in(10);
        self.limits = Limits::default();
        let live = self.record.live();
        let bytes: usize = live.iter().map(|s| s.payload.len()).sum();
        match random.below(16) {
            0 => self.limits.items_max = (live.len() + 2).saturating_sub(random.below(6)),
            1 => self.limits.bytes_max = (bytes + 30).saturating_sub(random.below(40)),
            2 => self.limits.value_bytes_max = random.below(6 * live.len() + 1),
            3 => self.limits.id_bytes_max = random.below(2 * bytes + 1),
            4 => self.limits.totals_bytes_max = random.below(2 * bytes + 1),
            _ => self.limits.chunk_ids_max = 2,
        }
    }
}

fn write_of(batch: OperationBatch) -> Write {
    Write {
        action: Action::Change(batch),
        context: None,
    }
}

/// The client of a random history.
trait Workload {
    fn new(random: &mut Random) -> Self;

    /// May read from the replica, and returns the next write for it.
    fn next(&mut self, replica: &mut IndexedReplica, random: &mut Random) -> Write;
}

/// Runs random histories, and returns the percentage of operations that the indexes have served.
/// `PROPTEST_CASES` scales their number.
fn served_percent<W: Workload>(kind: ValueKind) -> usize {
    let mut served = 0;
    let mut declined = 0;
    for seed in 0..proptest::test_runner::Config::default().cases.div_ceil(16) {
        println!("seed {seed}");
        for replica in run_history::<W>(kind, &mut Random(seed.into())) {
            served += replica.served;
            declined += replica.declined;
        }
    }
    println!("{kind:?}: {served} served, {declined} declined");
    100 * served / (served + declined)
}

/// Replicas with skewed clocks exchange deltas, which are delayed, reordered, duplicated and lost.
fn run_history<W: Workload>(kind: ValueKind, random: &mut Random) -> Vec<IndexedReplica> {
    let count = 2 + random.below(2);
    let mut workload = W::new(random);
    let mut replicas: Vec<_> = (0..count)
        .map(|at| IndexedReplica::new(kind, at as u128))
        .collect();
    let mut in_flight = Vec::new();
    let in_flight_max = random.pick(&[1, 8, 60]);
    let mut now_ms = START_MS;
    for _ in 0..150 {
        now_ms += if random.one_in(100) {
            200_000
        } else {
            random.pick(&[0, 1, 40])
        };
        let from = random.below(count);
        let replica = &mut replicas[from];
        replica.now_ms = now_ms + random.pick(&[0, 0, 150]);
        replica.vary_inputs(random);
        let delta = match random.below(30) {
            0 => replica.record.clone(),
            1 => kind.rules().pruning_delta(&replica.record, now_ms),
            _ => {
                let write = workload.next(replica, random);
                // A replica may reject a write after it has computed the delta.
                match replica.compute(&write) {
                    Some(change) if !random.one_in(10) => change.record,
                    _ => Record::default(),
                }
            }
        };
        replica.merge(&delta);
        for to in (0..count).filter(|to| *to != from) {
            in_flight.extend(vec![
                (to, delta.clone());
                random.pick(&[0, 1, 1, 1, 1, 1, 1, 2])
            ]);
        }
        while in_flight.len() > random.below(in_flight_max) {
            let (to, delta) = in_flight.swap_remove(random.below(in_flight.len()));
            replicas[to].merge(&delta);
        }
    }
    replicas
}
