//! The laws of merging, checked on records that arise from random histories.
//!
//! Each test plays a random history of one key on a few replicas. Each replica generates dots from
//! one counter that the key shares with other keys. Clients put and delete with old and new
//! contexts. Writes arrive late, twice, out of order or never.
//!
//! Next to each record there is the simplest possible model: two sets of dots, *written* and
//! *removed*. The live dots are the difference. The record must always agree with the model, and
//! its tombstone intervals must never contain a dot of this key that no client removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_causal::{
    Actor, Context, DecodeError, Dot, DotCache, DotRange, DotSet, Expiry, Record, Sibling,
};

const REPLICAS: usize = 4;

/// One step of a history. Each number selects one of the items that exist at that moment, modulo
/// their count.
#[derive(Clone, Debug)]
enum Step {
    /// A client puts at a replica, with a context that was read earlier or without one.
    Put { replica: usize, context: usize },
    /// A client replaces all values of a replica. The write is self-contained.
    Overwrite { replica: usize },
    /// A client deletes the values in a context that was read earlier.
    Delete { replica: usize, context: usize },
    /// The replica generates this many dots for other keys.
    OtherKeys { replica: usize, count: u64 },
    /// A client reads at a replica, and keeps the dots whose bit is set (all of them, if the
    /// response shows all).
    Read { replica: usize, shown: u8 },
    /// A client joins two contexts, as a client that reads at two nodes may do.
    JoinContexts { one: usize, other: usize },
    /// A write reaches a replica. It is any of the writes ever sent, so it may be late or a
    /// duplicate.
    Deliver { write: usize, replica: usize },
    /// A replica sends its whole record to another one.
    SendAll { from: usize, to: usize },
    /// A replica sends another one what that one lacks.
    SendMissing { from: usize, to: usize },
    /// A replica reopens its store. It keeps its records, and generates dots with a new actor (rule
    /// R1).
    Reopen { replica: usize },
    /// A replica is dropped and recreated, or loses its disk. It has no records, and a new actor.
    Lose { replica: usize },
    /// A replica's disk silently loses the record. The replica continues to generate dots with the
    /// same actor.
    LoseRecord { replica: usize },
    /// A replica forgets the previous counter of this key, which must be safe at any time.
    Forget { replica: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let replica = || 0..REPLICAS;
    let any = || any::<usize>();
    prop_oneof![
        6 => (replica(), any()).prop_map(|(replica, context)| Step::Put { replica, context }),
        5 => replica().prop_map(|replica| Step::Overwrite { replica }),
        2 => (replica(), any()).prop_map(|(replica, context)| Step::Delete { replica, context }),
        3 => (replica(), 1..4u64).prop_map(|(replica, count)| Step::OtherKeys { replica, count }),
        5 => (replica(), prop_oneof![Just(0xffu8), proptest::num::u8::ANY])
            .prop_map(|(replica, shown)| Step::Read { replica, shown }),
        1 => (any(), any()).prop_map(|(one, other)| Step::JoinContexts { one, other }),
        6 => (any(), replica()).prop_map(|(write, replica)| Step::Deliver { write, replica }),
        2 => (replica(), replica()).prop_map(|(from, to)| Step::SendAll { from, to }),
        2 => (replica(), replica()).prop_map(|(from, to)| Step::SendMissing { from, to }),
        1 => replica().prop_map(|replica| Step::Reopen { replica }),
        1 => replica().prop_map(|replica| Step::Lose { replica }),
        1 => replica().prop_map(|replica| Step::LoseRecord { replica }),
        1 => replica().prop_map(|replica| Step::Forget { replica }),
    ]
}

/// A record with its model.
#[derive(Clone, Default, Debug)]
struct ModeledRecord {
    record: Record,
    written: BTreeSet<Dot>,
    removed: BTreeSet<Dot>,
}

impl ModeledRecord {
    fn live(&self) -> BTreeSet<Dot> {
        &self.written - &self.removed
    }

    /// Merges, and checks the reported change against the model.
    fn merge(&mut self, incoming: &ModeledRecord) {
        self.merge_as(incoming, &incoming.record);
    }

    fn merge_as(&mut self, incoming: &ModeledRecord, record: &Record) {
        let before = self.clone();
        let change = self.record.merge(record);
        self.written.extend(&incoming.written);
        self.removed.extend(&incoming.removed);

        let was = before.live();
        let is = self.live();
        assert_eq!(
            change.added.iter().copied().collect::<BTreeSet<_>>(),
            &is - &was
        );
        assert_eq!(
            change.removed.iter().copied().collect::<BTreeSet<_>>(),
            &was - &is
        );
        assert_eq!(
            change.gained_tombstones,
            before.record.tombstones() != self.record.tombstones()
        );
        assert_eq!(change.is_none(), before.record == self.record);
    }
}

#[derive(Debug)]
struct Replica {
    actor: Actor,
    last_counter: u64,
    /// The counter of the actor's last dot on the key. The replica holds it in memory, so it does
    /// not depend on the disk.
    last: Option<u64>,
    account: ModeledRecord,
}

impl Replica {
    fn new(actor: Actor) -> Self {
        Replica {
            actor,
            last_counter: 0,
            last: None,
            account: ModeledRecord::default(),
        }
    }

    fn next_dot(&mut self) -> DotRange {
        self.last_counter += 1;
        let counter = self.last_counter;
        DotRange {
            dot: Dot {
                actor: self.actor,
                counter,
            },
            after: self.last.replace(counter).unwrap_or(counter - 1),
        }
    }
}

#[derive(Debug)]
struct World {
    replicas: Vec<Replica>,
    /// Every context that a client ever had, with the dots in it. The first one is empty.
    contexts: Vec<(Context, BTreeSet<Dot>)>,
    /// Every write, as it was sent to the other replicas.
    writes: Vec<ModeledRecord>,
    /// Every dot ever written on the key.
    dots: BTreeSet<Dot>,
    actors: u128,
}

impl World {
    fn new() -> Self {
        let mut world = World {
            replicas: Vec::new(),
            contexts: vec![(Context::default(), BTreeSet::new())],
            writes: Vec::new(),
            dots: BTreeSet::new(),
            actors: 0,
        };
        for _ in 0..REPLICAS {
            let actor = world.actor();
            world.replicas.push(Replica::new(actor));
        }
        world
    }

    /// An actor that was never used before. The values are spread out, so that actors do not sort
    /// in the order of their creation.
    fn actor(&mut self) -> Actor {
        self.actors += 1;
        Actor(
            self.actors
                .wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835),
        )
    }

    fn write(&mut self, replica: usize, context: usize, puts: bool) {
        let (context, removed) = self.contexts[context % self.contexts.len()].clone();
        let replica = &mut self.replicas[replica];
        let put = puts.then(|| {
            let range = replica.next_dot();
            let payload = value_of(range.dot);
            let expiry = Expiry::first(expiry_of(range.dot));
            Sibling {
                range,
                payload,
                expiry,
            }
        });
        let written: BTreeSet<Dot> = put.iter().map(|s| s.range.dot).collect();
        let delta = ModeledRecord {
            record: Record::from_write(&context, put),
            written: written.clone(),
            removed,
        };
        replica.account.merge(&delta);
        for dot in &written {
            // The response to a put has a context that contains only this write (rule R8).
            self.contexts
                .push((delta.record.context(), BTreeSet::from([*dot])));
        }
        self.dots.extend(&written);
        self.writes.push(delta);
    }

    /// The write carries all tombstones of the replica.
    fn overwrite(&mut self, replica: usize) {
        let own = &self.replicas[replica].account;
        let mut after = own.clone();
        self.contexts.push((own.record.context(), own.live()));
        self.write(replica, self.contexts.len() - 1, true);
        let write = self.writes.last_mut().expect("it was just added");
        after.merge(write);
        write.record = after.record.into_self_contained();
        write.removed = after.removed;
        self.replicas[replica].account.merge(write);
    }

    fn play(&mut self, step: &Step) {
        match *step {
            Step::Put { replica, context } => self.write(replica, context, true),
            Step::Overwrite { replica } => self.overwrite(replica),
            Step::Delete { replica, context } => self.write(replica, context, false),
            Step::OtherKeys { replica, count } => self.replicas[replica].last_counter += count,
            Step::Read { replica, shown } => {
                let ranges: Vec<DotRange> = self.replicas[replica]
                    .account
                    .record
                    .live()
                    .iter()
                    .enumerate()
                    .filter(|(i, _)| shown & (1 << (i % 8)) != 0)
                    .map(|(_, s)| s.range)
                    .collect();
                let dots = ranges.iter().map(|s| s.dot).collect();
                self.contexts.push((Context::new(ranges), dots));
            }
            Step::JoinContexts { one, other } => {
                let (one, dots) = self.contexts[one % self.contexts.len()].clone();
                let (other, more) = &self.contexts[other % self.contexts.len()];
                let ranges = one.ranges().iter().chain(other.ranges()).copied();
                self.contexts.push((Context::new(ranges), &dots | more));
            }
            Step::Deliver { write, replica } => {
                if !self.writes.is_empty() {
                    let delta = self.writes[write % self.writes.len()].clone();
                    self.replicas[replica].account.merge(&delta);
                }
            }
            Step::SendAll { from, to } => {
                let all = self.replicas[from].account.clone();
                self.replicas[to].account.merge(&all);
            }
            Step::SendMissing { from, to } => {
                let all = self.replicas[from].account.clone();
                let to = &mut self.replicas[to].account;
                let missing = all.record.missing_in(&to.record);
                to.merge_as(&all, &missing);
            }
            Step::Reopen { replica } => {
                let account = std::mem::take(&mut self.replicas[replica].account);
                let actor = self.actor();
                self.replicas[replica] = Replica {
                    account,
                    ..Replica::new(actor)
                };
            }
            Step::Lose { replica } => {
                let actor = self.actor();
                self.replicas[replica] = Replica::new(actor);
            }
            Step::LoseRecord { replica } => {
                self.replicas[replica].account = ModeledRecord::default()
            }
            Step::Forget { replica } => self.replicas[replica].last = None,
        }
    }

    /// Checks one record against its model.
    fn check(&self, account: &ModeledRecord) {
        let record = &account.record;
        assert!(
            !record.is_self_contained() || self.writes.iter().any(|write| write.record == *record),
            "a self-contained record is the record of one write"
        );
        let live: Vec<Dot> = record.live().iter().map(|s| s.range.dot).collect();
        assert_eq!(
            live,
            account.live().into_iter().collect::<Vec<_>>(),
            "the live dots are the written dots without the removed ones"
        );
        for sibling in record.live() {
            assert_eq!(sibling.payload, value_of(sibling.range.dot));
            let DotRange { dot, after } = sibling.range;
            let between = self
                .dots
                .range(
                    Dot {
                        counter: after + 1,
                        ..dot
                    }..dot,
                )
                .next();
            assert_eq!(
                between, None,
                "{:?} claims a dot of its own key",
                sibling.range
            );
        }
        // Of the dots of this key, the tombstones contain exactly the removed ones. Their other
        // counters do not belong to this key.
        let named: BTreeSet<Dot> = self
            .dots
            .iter()
            .copied()
            .filter(|dot| record.tombstones().contains(*dot))
            .collect();
        assert_eq!(
            named,
            account.removed,
            "tombstones {:?}",
            record.tombstones()
        );
    }

    fn check_all(&self) {
        for account in self.replicas.iter().map(|s| &s.account).chain(&self.writes) {
            self.check(account);
        }
    }
}

fn value_of(dot: Dot) -> Bytes {
    Bytes::from(format!("value of {:x}:{}", dot.actor.0, dot.counter))
}

/// Every third value has an expiry time. The dot identifies the expiry time together with the
/// value.
fn expiry_of(dot: Dot) -> Option<u64> {
    dot.counter.is_multiple_of(3).then_some(1_000 + dot.counter)
}

fn join(a: &Record, b: &Record) -> Record {
    let mut joined = a.clone();
    joined.merge(b);
    joined
}

/// A copy that is not self-contained.
fn plain(record: &Record) -> Record {
    Record::from_parts(record.live().to_vec(), record.tombstones().clone())
}

/// A history that was played, and checked against the model after each step.
fn played(steps: &[Step]) -> World {
    let mut world = World::new();
    for step in steps {
        world.play(step);
        world
            .replicas
            .iter()
            .for_each(|replica| world.check(&replica.account));
    }
    world.check_all();
    world
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..60)
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn a_record_matches_a_model_of_two_plain_sets(steps in history()) {
        played(&steps);
    }

    #[test]
    fn merge_commutes_associates_and_is_idempotent(steps in history(), from in any::<usize>()) {
        let world = played(&steps);
        let mut accounts: Vec<&ModeledRecord> = world.replicas.iter().map(|s| &s.account).collect();
        // Writes in transit are records too. Check three of them, from a random position on.
        accounts.extend(world.writes.iter().cycle().skip(from % 64).take(3));
        for a in &accounts {
            let a = &a.record;
            prop_assert_eq!(&join(a, a), a);
            for b in &accounts {
                let b = &b.record;
                let ab = join(a, b);
                let ba = join(b, a);
                prop_assert_eq!(&ab, &ba);
                prop_assert_eq!(ab.encode(), ba.encode(), "equal records have equal bytes");
                prop_assert_eq!(&join(&ab, b), &ab);
                for c in &accounts {
                    let c = &c.record;
                    prop_assert_eq!(join(&ab, c), join(a, &join(b, c)));
                }
            }
        }
    }

    #[test]
    fn merging_the_missing_part_equals_merging_the_whole_record(steps in history()) {
        let world = played(&steps);
        for a in &world.replicas {
            let a = &a.account.record;
            prop_assert!(a.missing_in(a).is_empty());
            for b in &world.replicas {
                let b = &b.account.record;
                let missing = a.missing_in(b);
                prop_assert_eq!(plain(&join(b, &missing)), plain(&join(b, a)));
                prop_assert!(missing.missing_in(&join(a, b)).is_empty());
            }
        }
    }

    /// The target may lose its record before the repair arrives.
    #[test]
    fn a_repair_brings_a_self_contained_value_with_all_its_tombstones(steps in history()) {
        let world = played(&steps);
        let records: Vec<&Record> = world.replicas.iter().map(|s| &s.account.record).collect();
        for replies in records.windows(2).chain(records.windows(3)) {
            let merged = replies.iter().fold(Record::new(), |all, one| join(&all, one));
            for stale in replies {
                let repair = merged.read_repair_for(stale, replies.iter().copied());
                prop_assert_eq!(plain(&join(stale, &repair)), plain(&merged));
                prop_assert_eq!(repair.is_empty(), merged.missing_in(stale).is_empty());
                for reply in replies.iter().filter(|reply| reply.is_self_contained()) {
                    if repair.find(reply.live()[0].range.dot).is_some() {
                        prop_assert!(repair.tombstones().covers(reply.tombstones()));
                    }
                }
            }
        }
    }

    #[test]
    fn digests_are_equal_if_and_only_if_live_dots_are(steps in history()) {
        let world = played(&steps);
        let accounts: Vec<&ModeledRecord> =
            world.replicas.iter().map(|s| &s.account).chain(&world.writes).collect();
        let mut dots_of = BTreeMap::new();
        for account in accounts {
            let live = account.live();
            let dots = dots_of.entry(account.record.digest()).or_insert_with(|| live.clone());
            prop_assert_eq!(&*dots, &live, "two sets of dots have the same digest");
        }
        let digests = dots_of.len();
        prop_assert_eq!(digests, dots_of.into_values().collect::<BTreeSet<_>>().len());
    }

    #[test]
    fn records_of_any_history_round_trip(steps in history()) {
        let world = played(&steps);
        for account in world.replicas.iter().map(|s| &s.account).chain(&world.writes) {
            let record = &account.record;
            let bytes = record.encode();
            prop_assert_eq!(&Record::decode(&bytes).unwrap(), record);
            prop_assert_eq!(Record::decode_digest(&bytes, 0).unwrap(), record.digest());
        }
    }

    /// Once every write has arrived everywhere, all replicas have the same bytes. Once every value
    /// is removed, each actor's tombstones are one interval, even if its dots alternated with those
    /// of other keys (rule R15). Each time the actor forgot the key adds one interval.
    #[test]
    fn replicas_converge_to_one_tombstone_interval_per_actor(steps in history()) {
        let forgot = steps.iter().filter(|s| matches!(s, Step::Forget { .. })).count();
        let mut world = played(&steps);
        for write in world.writes.clone() {
            world.replicas.iter_mut().for_each(|replica| replica.account.merge(&write));
        }
        let first = world.replicas[0].account.record.encode();
        for replica in &world.replicas {
            prop_assert_eq!(&replica.account.record.encode(), &first);
        }
        let all = world.replicas[0].account.record.context();
        let dots = all.ranges().iter().map(|s| s.dot).collect();
        world.contexts.push((all, dots));
        world.write(0, world.contexts.len() - 1, false);
        world.check_all();

        let record = &world.replicas[0].account.record;
        prop_assert!(record.live().is_empty());
        for (actor, intervals) in record.tombstones().iter() {
            prop_assert!(intervals.len() <= 1 + forgot, "{} has {:?}", actor, intervals);
        }
    }
}

fn sibling(range: DotRange) -> Sibling {
    Sibling {
        range,
        payload: Bytes::from_static(b"v"),
        expiry: Expiry::default(),
    }
}

#[test]
fn the_flag_is_rejected_without_values_or_without_tombstones() {
    let range = Replica::new(Actor(1)).next_dot();
    let value = Record::from_parts(vec![sibling(range)], DotSet::new());
    let tombstone = Record::from_write(&value.context(), None);
    for record in [value, tombstone] {
        let mut bytes = record.encode().to_vec();
        assert!(!record.into_self_contained().is_self_contained());
        bytes[0] |= 0x80;
        let decoded = Record::decode(&bytes.into());
        assert!(matches!(decoded, Err(DecodeError::NotCanonical(_))));
    }
}

/// Nothing is purged, as when a replica is down. Other keys use the counters in between, and each
/// restart brings a new actor and an empty dot cache.
#[test]
#[ignore = "slow"]
fn a_million_overwrites_leave_one_tombstone_interval_for_each_restart() {
    let mut record = Record::new();
    for actor in (1..=10).map(Actor) {
        let mut cache = DotCache::new(1 << 10);
        for counter in (1..=100_000).map(|i| 3 * i) {
            let dot = Dot { actor, counter };
            let value = sibling(cache.range(b"key", dot));
            cache.insert(b"key", dot);
            record.merge(&Record::from_write(&record.context(), Some(value)));
        }
    }
    assert_eq!(record.live().len(), 1);
    assert_eq!(record.tombstones().interval_count(), 10);
    assert!(record.encode().len() < 300);
}
