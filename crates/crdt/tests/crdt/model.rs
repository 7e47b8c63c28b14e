//! Compares random histories of three replicas at every step with a model. The model knows all
//! events, and which replica has heard of which event.
//!
//! The model has no dots, sums or idempotency records. An event may add something at a place, and
//! may permanently remove other events. A replica shows the events that it has heard of, except
//! the events that it knows to be removed. Events of one actor on one counter are heard in order.
//! The replicas exchange trimmed deltas, and their chunks hold one to three ids.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::Index;
use quorate_causal::{DotSet, Record};
use quorate_crdt::datatypes::obsolete;
use quorate_crdt::{
    CausalContext, DEFERRED_RETENTION_MS, Field, Kind, Omission, OpId, Operation, Value,
};

use crate::common::{self, Replica, START_MS, at, plain};

type Event = usize;
type Events = BTreeSet<Event>;
type ItemPath = Vec<&'static str>;

#[derive(Clone, Debug)]
enum AddedItem {
    Nothing,
    /// The amount, the actor with the event that began its total, and the id of the operation.
    Count(i64, (u128, Event), Option<u128>),
    Element(&'static str),
    Flag,
    /// Later events have later timestamps.
    Text(String),
}

#[derive(Clone, Debug)]
struct HistoryEntry {
    place: ItemPath,
    adds: AddedItem,
    removes: Events,
    /// The events in `removes` that a deferred removal names, under the dots in `dots`, because
    /// their own dots do not suffice.
    said: Events,
    dots: DotSet,
}

#[derive(Default)]
struct Model {
    events: Vec<HistoryEntry>,
}

impl Model {
    fn live(&self, heard: &Events) -> Events {
        let removed: Events = heard
            .iter()
            .flat_map(|e| &self.events[*e].removes)
            .copied()
            .collect();
        heard.difference(&removed).copied().collect()
    }

    /// An event of a counter arrives together with all earlier ones of the same total.
    fn heard_with(&self, event: Event) -> Events {
        let AddedItem::Count(_, of, _) = &self.events[event].adds else {
            return [event].into();
        };
        let earlier = (0..=event).filter(|e| match &self.events[*e].adds {
            AddedItem::Count(_, other, _) => {
                of == other && self.events[*e].place == self.events[event].place
            }
            _ => false,
        });
        earlier.collect()
    }

    /// The value that a replica shows after it has heard of these events.
    fn value(&self, kind: Kind, heard: &Events) -> Option<Value> {
        let live = self.live(heard);
        let mut counters: BTreeMap<&ItemPath, i128> = BTreeMap::new();
        let mut operations: BTreeMap<(&ItemPath, u128), Vec<Event>> = BTreeMap::new();
        for event in heard {
            let HistoryEntry { place, adds, .. } = &self.events[*event];
            if let AddedItem::Count(by, _, id) = adds {
                if live.contains(event) {
                    *counters.entry(place).or_default() += i128::from(*by);
                }
                if let Some(id) = id {
                    operations.entry((place, *id)).or_default().push(*event);
                }
            }
        }
        for ((place, _), copies) in operations {
            let shown = copies.iter().filter(|e| live.contains(e)).count();
            // The operation counts once, or not at all if a client that had seen it removed it.
            let right = usize::from(shown == copies.len());
            if let AddedItem::Count(by, ..) = self.events[copies[0]].adds
                && shown > right
            {
                *counters.get_mut(place).unwrap() -= i128::from(by) * (shown - right) as i128;
            }
        }
        let mut root = None;
        for event in &live {
            let HistoryEntry { place, adds, .. } = &self.events[*event];
            let value = match adds {
                AddedItem::Nothing => continue,
                AddedItem::Count(..) => Value::Counter(counters[place]),
                AddedItem::Element(element) => Value::Set([(*element).to_owned()].into()),
                AddedItem::Flag => Value::Flag,
                AddedItem::Text(text) => Value::Register(text.clone()),
            };
            match (find(&mut root, kind, place), value) {
                (Value::Set(all), Value::Set(mut one)) => all.append(&mut one),
                (at, value) => *at = value,
            }
        }
        root
    }
}

fn find<'v>(root: &'v mut Option<Value>, kind: Kind, place: &ItemPath) -> &'v mut Value {
    let empty = |kind: Kind| match kind {
        Kind::Counter => Value::Counter(0),
        Kind::Set => Value::Set(BTreeSet::new()),
        Kind::Map => Value::Map(BTreeMap::new()),
        Kind::Flag => Value::Flag,
        Kind::Register => Value::Register(String::new()),
    };
    let mut at = root.get_or_insert_with(|| empty(kind));
    for word in place {
        let field: Field = word.parse().unwrap();
        let Value::Map(fields) = at else {
            panic!("{word} is in no map")
        };
        at = fields
            .entry(field.clone())
            .or_insert_with(|| empty(field.kind()));
    }
    at
}

#[derive(Clone, Debug)]
enum Step {
    Write {
        by: usize,
        what: Edit,
        place: Index,
        /// Another replica that is read first.
        read: Option<usize>,
        /// An earlier read, whose context is sent.
        context: Option<Index>,
        id: OpIdChoice,
        to: [bool; 3],
    },
    /// Two replicas exchange everything they have.
    Exchange(usize, usize),
    /// A change arrives late, or again.
    Late(Index, usize),
    Read(usize),
    Restart(usize),
    /// All replicas get everything, and drop what is no longer needed, after this many days.
    Settle(u64),
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Count(i8),
    Add(u8),
    Remove(u8),
    Put,
    Clear,
    /// Removes the first fields of the place, this many from the outermost. With 0, the whole key.
    Drop(u8),
}

#[derive(Clone, Debug)]
enum OpIdChoice {
    None,
    New,
    Again(Index),
}

const ELEMENTS: [&str; 3] = ["a", "b", "ab"];

fn step() -> impl Strategy<Value = Step> {
    let what = prop_oneof![
        4 => any::<i8>().prop_map(Edit::Count),
        3 => (0..3u8).prop_map(Edit::Add),
        2 => (0..3u8).prop_map(Edit::Remove),
        2 => Just(Edit::Put),
        1 => Just(Edit::Clear),
        2 => (0..3u8).prop_map(Edit::Drop),
    ];
    let id = prop_oneof![
        2 => Just(OpIdChoice::None),
        2 => Just(OpIdChoice::New),
        2 => any::<Index>().prop_map(OpIdChoice::Again),
    ];
    let read = prop::option::weighted(0.3, 0..3usize);
    let context = prop::option::weighted(0.3, any::<Index>());
    let write = (
        0..3usize,
        what,
        any::<Index>(),
        read,
        context,
        id,
        any::<[bool; 3]>(),
    );
    prop_oneof![
        12 => write.prop_map(|(by, what, place, read, context, id, to)| {
            Step::Write { by, what, place, read, context, id, to }
        }),

        3 => (0..3usize, 0..3usize).prop_map(|(a, b)| Step::Exchange(a, b)),
        3 => (any::<Index>(), 0..3usize).prop_map(|(i, to)| Step::Late(i, to)),
        2 => (0..3usize).prop_map(Step::Read),
        1 => (0..3usize).prop_map(Step::Restart),
        1 => (0..3u64).prop_map(Step::Settle),
    ]
}

struct World {
    kind: Kind,
    places: Vec<ItemPath>,
    model: Model,
    replicas: Vec<Replica>,
    heard: Vec<Events>,
    sent: Vec<(Record, Omission, Events)>,
    read: Vec<(CausalContext, Events)>,
    ids: Vec<(u128, Index, i8)>,
    now_ms: u64,
    actors: u128,
}

impl World {
    fn new(kind: Kind, places: &[&[&'static str]]) -> Self {
        let mut replicas: Vec<Replica> = (1..=3).map(Replica::new).collect();
        for (replica, ids) in replicas.iter_mut().zip(1..) {
            replica.limits.chunk_ids_max = ids;
        }
        World {
            kind,
            places: places.iter().map(|p| p.to_vec()).collect(),
            model: Model::default(),
            replicas,
            heard: vec![Events::new(); 3],
            sent: Vec::new(),
            read: Vec::new(),
            ids: Vec::new(),
            now_ms: START_MS,
            actors: 3,
        }
    }

    fn run(&mut self, step: &Step) {
        self.now_ms += 1;
        match step.clone() {
            Step::Write {
                by,
                what,
                place,
                read,
                context,
                id,
                to,
            } => self.write(by, what, place, read, context, id, to),
            Step::Exchange(a, b) => {
                let one = self.replicas[a].record.clone();
                let other = self.replicas[b].record.clone();
                self.replicas[a].merge(&other);
                self.replicas[b].merge(&one);
                let both: Events = self.heard[a].union(&self.heard[b]).copied().collect();
                self.heard[a].clone_from(&both);
                self.heard[b] = both;
            }
            Step::Late(which, to) if !self.sent.is_empty() => {
                let (change, omission, events) = which.get(&self.sent).clone();
                self.replicas[to].merge_trimmed(&change, &omission);
                self.heard[to].extend(events);
            }
            Step::Late(..) => {}
            Step::Read(by) => {
                let shown = self.replicas[by].shown();
                assert_eq!(CausalContext::decode(&shown.encode()).as_ref(), Ok(&shown));
                let mut live = self.model.live(&self.heard[by]);
                // The context of a counter contains sums, which include all earlier events.
                for event in live.clone() {
                    live.extend(self.model.heard_with(event));
                }
                self.read.push((shown, live));
            }
            Step::Restart(who) => {
                self.actors += 1;
                self.replicas[who].restart(self.actors);
            }
            Step::Settle(days) => self.settle(days),
        }
    }

    #[allow(clippy::too_many_arguments, reason = "they are a step's")]
    fn write(
        &mut self,
        by: usize,
        what: Edit,
        place: Index,
        read: Option<usize>,
        context: Option<Index>,
        id: OpIdChoice,
        to: [bool; 3],
    ) {
        let mut place = place;
        let mut what = what;
        let mut named = None;
        if let Edit::Count(change) = what {
            match id {
                OpIdChoice::None => {}
                OpIdChoice::New => {
                    // The clock moves with each step, so this id is unique.
                    let id = u128::from(self.now_ms);
                    named = Some(id);
                    self.ids.push((id, place, change));
                }
                OpIdChoice::Again(which) if !self.ids.is_empty() => {
                    let (id, first, change) = *which.get(&self.ids);
                    (named, place, what) = (Some(id), first, Edit::Count(change));
                }
                OpIdChoice::Again(_) => {}
            }
        }
        let place = place.get(&self.places).clone();
        let of_kind = |kind: Kind| match place.last() {
            Some(word) => word.parse::<Field>().unwrap().kind() == kind,
            None => self.kind == kind,
        };
        let (inner, adds) = match what {
            Edit::Count(by) if of_kind(Kind::Counter) => {
                let by = i64::from(by);
                (
                    Operation::Increment(by),
                    AddedItem::Count(by, (0, 0), named),
                )
            }
            Edit::Add(which) if of_kind(Kind::Set) => {
                let element = ELEMENTS[usize::from(which)];
                let add = vec![element.to_owned()];
                (
                    Operation::Change {
                        add,
                        remove: vec![],
                    },
                    AddedItem::Element(element),
                )
            }
            Edit::Remove(which) if of_kind(Kind::Set) => {
                let remove = vec![ELEMENTS[usize::from(which)].to_owned()];
                (
                    Operation::Change {
                        add: vec![],
                        remove,
                    },
                    AddedItem::Nothing,
                )
            }
            Edit::Put if of_kind(Kind::Flag) => (Operation::Flag(true), AddedItem::Flag),
            Edit::Clear if of_kind(Kind::Flag) => (Operation::Flag(false), AddedItem::Nothing),
            Edit::Put if of_kind(Kind::Register) => {
                let text = self.now_ms.to_string();
                (Operation::Assign(text.clone()), AddedItem::Text(text))
            }
            Edit::Drop(_) => (Operation::Delete, AddedItem::Nothing),
            _ => return,
        };
        let reached = match what {
            Edit::Drop(depth) => place[..usize::from(depth).min(place.len())].to_vec(),
            _ => place.clone(),
        };
        let operation = match (what, reached.split_last()) {
            // There are two ways to express this.
            (Edit::Drop(_), Some((field, outer))) if self.now_ms.is_multiple_of(2) => {
                let remove = vec![field.parse().unwrap()];
                at(
                    outer,
                    Operation::Update {
                        update: BTreeMap::new(),
                        remove,
                    },
                )
            }
            _ => at(&reached, inner),
        };
        let context = if self.read.is_empty() { None } else { context };
        let (context, was_read) = context.map(|i| i.get(&self.read).clone()).unzip();
        let write = common::Write {
            id: named.map(|id| OpId::parse(&id.to_string()).unwrap()),
            context,
            ..plain(operation)
        };
        let other = read
            .map(|r| self.replicas[r].record.clone())
            .unwrap_or_default();
        // A removal can remove every item that at least one of both replicas shows. An addition can
        // supersede the items that both together show.
        let mut both = self.replicas[by].record.clone();
        let mut there: DotSet = both.live().iter().map(|s| s.range.dot).collect();
        there.join(&other.live().iter().map(|s| s.range.dot).collect());
        if !matches!(adds, AddedItem::Nothing) {
            both.merge(&other);
            there = both.live().iter().map(|s| s.range.dot).collect();
        }
        let mut known = self.heard[by].clone();
        known.extend(read.iter().flat_map(|r| self.heard[*r].iter().copied()));
        let was_known = named.is_some_and(|id| {
            let mut counted = known.iter().map(|e| &self.model.events[*e].adds);
            counted.any(|adds| matches!(adds, AddedItem::Count(_, _, Some(other)) if *other == id))
        });
        let before = self.replicas[by].record.clone();
        let mut change = self.replicas[by]
            .write(self.kind, &write, &other, self.now_ms)
            .unwrap();
        let events = if was_known {
            known
        } else {
            let event = self.happen(
                by,
                read,
                reached,
                what,
                adds,
                was_read.as_ref(),
                &there,
                &change,
            );
            let mut events = self.model.heard_with(event);
            // A deferred removal is sent with the counted operations that it covers.
            let told = &self.model.events[event];
            if matches!(told.adds, AddedItem::Nothing) && !told.dots.is_empty() {
                let live = self.model.live(&known);
                let counted = known.iter().copied().filter(|e| {
                    let other = &self.model.events[*e];
                    let is_there = live.contains(e) || told.removes.contains(e);
                    matches!(other.adds, AddedItem::Count(..))
                        && is_there
                        && other.place.starts_with(&told.place)
                });
                events.extend(counted);
            }
            events
        };
        self.heard[by].extend(&events);
        let omission = common::bucket_of(self.kind)
            .rules()
            .trim(&mut change, &before);
        for (i, _) in to.iter().enumerate().filter(|(_, to)| **to) {
            self.replicas[i].merge_trimmed(&change, &omission);
            self.heard[i].extend(&events);
        }
        self.sent.push((change, omission, events));
    }

    #[allow(clippy::too_many_arguments, reason = "they are a step's")]
    fn happen(
        &mut self,
        by: usize,
        other: Option<usize>,
        place: ItemPath,
        what: Edit,
        mut adds: AddedItem,
        was_read: Option<&Events>,
        there: &DotSet,
        change: &Record,
    ) -> Event {
        let event = self.model.events.len();
        let mut known = self.heard[by].clone();
        known.extend(other.iter().flat_map(|r| self.heard[*r].iter().copied()));
        let live = self.model.live(&known);
        let actor = self.replicas[by].actor.0;
        if let AddedItem::Count(_, since, _) = &mut adds {
            // An actor continues its total, unless all of it is removed.
            let mut own = live
                .iter()
                .rev()
                .filter(|e| self.heard[by].contains(e))
                .filter(|e| self.model.events[**e].place == place);
            let last = own.find_map(|e| match self.model.events[*e].adds {
                AddedItem::Count(_, since, _) if since.0 == actor => Some(since),
                _ => None,
            });
            *since = last.unwrap_or((actor, event));
        }
        let same = |e: &Event| {
            let other = &self.model.events[*e];
            match (&adds, what, &other.adds) {
                (_, Edit::Drop(_), _) => other.place.starts_with(&place),
                (AddedItem::Count(..), ..) => false,
                (_, Edit::Add(i) | Edit::Remove(i), AddedItem::Element(element)) => {
                    other.place == place && *element == ELEMENTS[usize::from(i)]
                }
                (_, Edit::Put | Edit::Clear, AddedItem::Flag | AddedItem::Text(_)) => {
                    other.place == place
                }
                _ => false,
            }
        };
        let is_removal = matches!(adds, AddedItem::Nothing);
        let dots = |e: &Event| &self.model.events[*e].dots;
        let shown: Events = known
            .iter()
            .copied()
            .filter(|e| !dots(e).intersection(there).is_empty())
            .collect();
        let mut removes: Events = match was_read {
            Some(read) if is_removal => read.iter().copied().filter(same).collect(),
            _ => shown.iter().copied().filter(same).collect(),
        };
        for event in removes.clone() {
            removes.extend(self.model.heard_with(event));
        }
        let mut said = Events::new();
        if is_removal {
            let is_said = |e: &Event| {
                matches!(self.model.events[*e].adds, AddedItem::Count(..)) || !shown.contains(e)
            };
            said = removes.iter().copied().filter(is_said).collect();
            // A removal that supersedes an earlier one also includes it.
            for earlier in &self.model.events {
                if !earlier.dots.intersection(change.tombstones()).is_empty() {
                    said.extend(&earlier.said);
                }
            }
            removes.extend(&said);
        }
        // A counter stores a total, which includes what the actor counted before. Its idempotency
        // records stay.
        let is_count = matches!(adds, AddedItem::Count(..));
        let new_dots = change
            .live()
            .iter()
            .map(|s| s.range.dot)
            .filter(|dot| !there.contains(*dot));
        let dots = new_dots.take(if is_count { 1 } else { usize::MAX });
        self.model.events.push(HistoryEntry {
            place,
            adds,
            removes,
            said,
            dots: dots.collect(),
        });
        event
    }

    fn settle(&mut self, days: u64) {
        let mut all = Record::new();
        for replica in &self.replicas {
            all.merge(&replica.record);
        }
        let heard: Events = self.heard.iter().flatten().copied().collect();
        let mut seen = self.replicas[0].seen.clone();
        self.replicas.iter().for_each(|r| _ = seen.join(&r.seen));
        for (replica, known) in self.replicas.iter_mut().zip(&mut self.heard) {
            replica.merge(&all);
            replica.seen.join(&seen);
            known.clone_from(&heard);
        }
        self.check();
        let records = self.replicas.iter().map(|r| r.record.encode());
        assert_eq!(
            records.collect::<BTreeSet<_>>().len(),
            1,
            "equal states, equal bytes"
        );
        if days > 0 {
            // Ids from before are not recognised any more.
            self.now_ms += days * DEFERRED_RETENTION_MS;
            self.ids.clear();
        }
        let over = obsolete(&self.replicas[0].record, true, self.now_ms).unwrap();
        let over = Record::from_parts(Vec::new(), over);
        for replica in &mut self.replicas {
            replica.merge(&over);
            let tombstones = replica.record.tombstones().clone();
            replica.record.purge(&tombstones);
        }
    }

    fn check(&self) {
        for (i, replica) in self.replicas.iter().enumerate() {
            let right = self.model.value(self.kind, &self.heard[i]);
            assert_eq!(
                replica.value(self.kind),
                right,
                "replica {i}: {:#?}",
                self.model.events
            );
        }
    }
}

fn compare(kind: Kind, places: &[&[&'static str]], steps: &[Step]) {
    let mut world = World::new(kind, places);
    for step in steps {
        world.run(step);
        world.check();
    }
    world.settle(0);
    world.check();
    // Removed items leave nothing behind.
    world.settle(2);
    world.check();
    if world.replicas[0].value(kind).is_none() {
        assert!(
            world.replicas[0].record.is_empty(),
            "{:?}",
            world.replicas[0].record
        );
    }
}

fn cases() -> ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|n| n.parse().ok());
    ProptestConfig {
        cases: cases.unwrap_or(2_000),
        failure_persistence: None,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    #[ignore = "slow"]
    fn counters(steps in prop::collection::vec(step(), 1..40)) {
        compare(Kind::Counter, &[&[]], &steps);
    }

    #[test]
    #[ignore = "slow"]
    fn sets(steps in prop::collection::vec(step(), 1..40)) {
        compare(Kind::Set, &[&[]], &steps);
    }

    #[test]
    #[ignore = "slow"]
    fn maps(steps in prop::collection::vec(step(), 1..60)) {
        let places: [&[&str]; 7] = [
            &["hits_counter"],
            &["hits_set"],
            &["on_flag"],
            &["name_register"],
            &["in_map", "hits_counter"],
            &["in_map", "tags_set"],
            &["in_map", "name_register"],
        ];
        compare(Kind::Map, &places, &steps);
    }
}
