//! A replica that stores the record of a single key. Like a node, it uses the dots that it has seen
//! to reject late copies.

#![allow(dead_code, unreachable_pub, reason = "each test uses some of it")]

use std::sync::LazyLock;

use quorate_causal::{Actor, Dot, DotCache, DotRange, DotSet, Record};
use quorate_crdt::datatypes::{self, value_of};
use quorate_crdt::{
    Action, CausalContext, Change, Kind, Limits, Omission, OpId, Operation, OperationBatch,
    SyncState, Value, ValueKind, WriteContext, WriteError,
};

pub const START_MS: u64 = 1_800_000_000_000;

pub struct Replica {
    pub record: Record,
    /// Every dot that this replica has seen.
    pub seen: DotSet,
    pub actor: Actor,
    last_counter: u64,
    dot_cache: DotCache,
    pub limits: Limits,
    pub sync_state: SyncState,
    /// False at feature level 1.
    pub stores_write_times: bool,
}

impl Replica {
    pub fn new(actor: u128) -> Self {
        Replica {
            record: Record::new(),
            seen: DotSet::new(),
            actor: Actor(actor),
            last_counter: 0,
            dot_cache: DotCache::new(1 << 20),
            limits: Limits::default(),
            sync_state: SyncState::SYNCED,
            stores_write_times: true,
        }
    }

    /// The replica loses contact with the others.
    pub fn cut_off(&mut self, at_ms: u64) {
        self.sync_state = SyncState::unknown(at_ms);
    }

    /// After every open, the vnode creates dots under another actor.
    pub fn restart(&mut self, actor: u128) {
        self.actor = Actor(actor);
        self.last_counter = 0;
    }

    /// The vnode creates a dot for each of so many other keys.
    pub fn write_other_keys(&mut self, count: u32) {
        for key in 0..count {
            self.last_counter += 1;
            let actor = self.actor;
            let counter = self.last_counter;
            self.dot_cache
                .insert(&key.to_le_bytes(), Dot { actor, counter });
        }
    }

    /// Executes an operation on this vnode, and returns the change for the other replicas.
    pub fn write(
        &mut self,
        kind: Kind,
        write: &Write,
        read: &Record,
        now_ms: u64,
    ) -> Result<Record, WriteError> {
        let change = self.change(bucket_of(kind), &write.write(), read, now_ms)?;
        Ok(change.record)
    }

    /// Like [`Replica::write`], for all kinds.
    pub fn change(
        &mut self,
        kind: ValueKind,
        write: &quorate_crdt::Write,
        read: &Record,
        now_ms: u64,
    ) -> Result<Change, WriteError> {
        let actor = self.actor;
        let last_counter = &mut self.last_counter;
        let mut next_dot = || {
            // Other keys of the vnode use some counters in between.
            *last_counter += 1 + *last_counter % 3;
            let counter = *last_counter;
            let range: DotRange = self.dot_cache.range(b"key", Dot { actor, counter });
            self.dot_cache.insert(b"key", range.dot);
            range
        };
        let inputs = WriteContext {
            read,
            clock: &self.seen,
            limits: self.limits,
            sync_state: self.sync_state,
            stores_write_times: self.stores_write_times,
            actor: Some(actor),
            random: self.actor.0 as u16,
            ..inputs(&self.record, now_ms)
        };
        let change = kind.rules().change(write, inputs, &mut next_dot)?;
        self.merge(&change.record);
        Ok(change)
    }

    /// As in a node: a dot that was seen and is not live any more was removed.
    pub fn merge(&mut self, incoming: &Record) {
        let change = self.record.admit(incoming, &DotSet::new(), &self.seen);
        let live = incoming.live().iter().map(|s| s.range.dot);
        for dot in live.filter(|dot| !change.already_seen.contains(dot)) {
            self.seen.insert(dot);
        }
    }

    /// Merges a trimmed delta, or the full one if a dependency is missing.
    pub fn merge_trimmed(&mut self, delta: &Record, omission: &Omission) {
        let live: DotSet = self.record.live().iter().map(|s| s.range.dot).collect();
        let mut delta = delta.clone();
        if !live.covers(&omission.dependencies) {
            omission.restore(&mut delta, &live);
        }
        self.merge(&delta);
    }

    pub fn value(&self, kind: Kind) -> Option<Value> {
        value_of(kind, &self.record).unwrap()
    }

    pub fn shown(&self) -> CausalContext {
        datatypes::context(&self.record).unwrap()
    }
}

pub fn bucket_of(kind: Kind) -> ValueKind {
    match kind {
        Kind::Counter => ValueKind::Counter,
        Kind::Set => ValueKind::Set,
        _ => ValueKind::Map,
    }
}

/// One operation on a CRDT, as a client sends it.
#[derive(Clone, Debug)]
pub struct Write {
    pub operation: Operation,
    pub id: Option<OpId>,
    pub retry: bool,
    pub context: Option<CausalContext>,
}

impl Write {
    /// The change that this makes to a value.
    pub fn change(
        &self,
        kind: Kind,
        inputs: WriteContext<'_>,
        mut next_dot: impl FnMut() -> DotRange,
    ) -> Result<Record, WriteError> {
        let change = bucket_of(kind)
            .rules()
            .change(&self.write(), inputs, &mut next_dot)?;
        Ok(change.record)
    }

    fn write(&self) -> quorate_crdt::Write {
        quorate_crdt::Write {
            action: Action::Change(OperationBatch {
                operations: vec![self.operation.clone()],
                id: self.id,
                retry: self.retry,
                expiry: None,
            }),
            context: self.context.clone(),
        }
    }
}

/// The view of a vnode that has only this record.
pub fn inputs(own: &Record, now_ms: u64) -> WriteContext<'_> {
    static NOTHING: LazyLock<(Record, DotSet)> = LazyLock::new(Default::default);
    WriteContext {
        own,
        read: &NOTHING.0,
        must_carry_read: false,
        is_conditional: false,
        random: 0,
        clock: &NOTHING.1,
        marks_absent: true,
        sync_state: SyncState::SYNCED,
        stores_write_times: true,
        actor: None,
        now_ms,
        not_before_ms: 0,
        limits: Limits::default(),
    }
}

pub fn plain(operation: Operation) -> Write {
    Write {
        operation,
        id: None,
        retry: false,
        context: None,
    }
}

pub fn named(operation: Operation, id: &str) -> Write {
    Write {
        id: Some(OpId::parse(id).unwrap()),
        ..plain(operation)
    }
}

/// A UUIDv7 with this creation time.
pub fn uuid_v7(made_ms: u64, number: u64) -> String {
    let high = made_ms >> 16;
    let low = made_ms & 0xffff;
    format!("{high:08x}-{low:04x}-7000-8000-{number:012x}")
}

pub fn add(element: &str) -> Write {
    plain(Operation::Change {
        add: vec![element.to_owned()],
        remove: vec![],
    })
}

pub fn remove(element: &str) -> Write {
    plain(Operation::Change {
        add: vec![],
        remove: vec![element.to_owned()],
    })
}

pub fn set(elements: &[&str]) -> Option<Value> {
    let elements = elements.iter().map(|e| (*e).to_owned());
    Some(Value::Set(elements.collect()))
}

/// An operation on one field, given as a path from the outermost.
pub fn at(fields: &[&str], operation: Operation) -> Operation {
    fields
        .iter()
        .rev()
        .fold(operation, |inner, field| Operation::Update {
            update: [(field.parse().unwrap(), inner)].into(),
            remove: vec![],
        })
}
