//! Measures the cost of CRDTs by their size:
//! `cargo bench -p quorate-benches --bench crdt_costs`.
//!
//! A node reads a whole value, changes it and writes it whole, but sends only the change to the
//! other replicas. The times are those of this crate and `quorate-causal`, without disk and
//! network. Each is the median of many runs, in microseconds of processor time.

use std::hint::black_box;

use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
use quorate_crdt::{
    Action, Limits, OpId, Operation, OperationBatch, ValueKind, Write, WriteContext,
};
use rustix::time::{ClockId, clock_gettime};

const NOW_MS: u64 = 1_800_000_000_000;

struct Vnode {
    record: Record,
    last_counter: u64,
    turn: u128,
}

impl Vnode {
    fn change(&mut self, kind: ValueKind, write: &Write) -> Record {
        // Three replicas coordinate in turn. Each also uses counters for other keys.
        self.turn += 1;
        let actor = Actor(0x1234_5678_9abc_def0_1234_5678_9abc_def0 + self.turn % 3);
        let last_counter = &mut self.last_counter;
        let mut next_dot = || {
            *last_counter += 7;
            DotRange::single(Dot {
                actor,
                counter: *last_counter,
            })
        };
        let inputs = WriteContext {
            own: &self.record,
            read: &Record::new(),
            must_carry_read: false,
            is_conditional: false,
            random: 0,
            clock: &DotSet::new(),
            is_fallback: false,
            marks_absent: false,
            sync_state: quorate_crdt::SyncState::All,
            now_ms: NOW_MS,
            not_before_ms: 0,
            limits: Limits {
                items_max: usize::MAX,
                bytes_max: usize::MAX,
                ..Limits::default()
            },
        };
        let change = kind.rules().change(write, inputs, &mut next_dot);
        change.expect("nothing is rejected").record
    }
}

fn write(operation: Operation, id: Option<OpId>) -> Write {
    let change = OperationBatch {
        operations: vec![operation],
        id,
        ..OperationBatch::default()
    };
    Write {
        action: Action::Change(change),
        context: None,
    }
}

/// Processor time of this thread. Other threads may be busy at the same time.
fn cpu_us() -> f64 {
    let used = clock_gettime(ClockId::ThreadCPUTime);
    used.tv_sec as f64 * 1e6 + used.tv_nsec as f64 / 1e3
}

/// The median time of a run, in microseconds.
fn time<T>(mut run: impl FnMut() -> T) -> f64 {
    let mut times: Vec<f64> = (0..101)
        .map(|_| {
            let began = cpu_us();
            black_box(run());
            cpu_us() - began
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn line(what: &str, kind: ValueKind, vnode: &mut Vnode, next: &Write) {
    let stored = vnode.record.encode();
    let change = vnode.change(kind, next);
    let sent = change.encode();
    let coordinate = time(|| {
        vnode.record = Record::decode(&stored).unwrap();
        let change = vnode.change(kind, next);
        vnode.record.merge(&change);
        (change.encode(), vnode.record.encode())
    });
    let merge = time(|| {
        let mut record = Record::decode(&stored).unwrap();
        record.merge(&Record::decode(&sent).unwrap());
        record.encode()
    });
    let digest = time(|| Record::decode_digest(&stored, 0));
    let show = time(|| {
        let record = Record::decode(&stored).unwrap();
        let shown = kind.rules().show(&record, 0).unwrap();
        shown.map(|shown| (shown.content, shown.context.encode()))
    });
    println!(
        "| {what} | {} | {} | {coordinate:.0} | {merge:.0} | {digest:.0} | {show:.0} |",
        stored.len(),
        sent.len()
    );
}

fn main() {
    println!("| | stored, bytes | sent, bytes | coordinate | merge | digest | show |");
    println!("|---|---|---|---|---|---|---|");
    let add = |element: String| {
        write(
            Operation::Change {
                add: vec![element],
                remove: vec![],
            },
            None,
        )
    };
    for size in [10, 1_000, 10_000] {
        let mut vnode = Vnode {
            record: Record::new(),
            last_counter: 0,
            turn: 0,
        };
        for i in 0..size {
            let change = vnode.change(ValueKind::Set, &add(format!("element {i:05}")));
            vnode.record.merge(&change);
        }
        // All replicas have confirmed the removals by now.
        let tombstones = vnode.record.tombstones().clone();
        vnode.record.purge(&tombstones);
        line(
            &format!("add to a set of {size}"),
            ValueKind::Set,
            &mut vnode,
            &add("another one".to_owned()),
        );
    }
    for (size, sort) in [
        (0, "ids"),
        (1_000, "random ids"),
        (10_000, "random ids"),
        (10_000, "ids counted up"),
    ] {
        let mut vnode = Vnode {
            record: Record::new(),
            last_counter: 0,
            turn: 0,
        };
        let id = |i: u64| match sort {
            "random ids" => OpId::parse(&i.to_string()),
            _ => OpId::parse(&format!("1c5c4b12-7b1c-4def-8123-{i:012x}")),
        };
        let increment = |i| write(Operation::Increment(1), Some(id(i).unwrap()));
        for i in 0..size {
            let change = vnode.change(ValueKind::Counter, &increment(i));
            vnode.record.merge(&change);
        }
        let tombstones = vnode.record.tombstones().clone();
        vnode.record.purge(&tombstones);
        let what = format!("increment that remembers {size} {sort}");
        line(&what, ValueKind::Counter, &mut vnode, &increment(size));
    }
}
