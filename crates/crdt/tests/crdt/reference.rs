//! Compares this crate with the `crdts` crate where that one is correct: sets, counters without
//! deferred removals, and last-writer-wins registers. In these histories, replicas exchange
//! everything that they have.

use crdts::{CmRDT, CvRDT, LWWReg, Orswot, PNCounter};
use proptest::prelude::*;
use quorate_causal::{Dot, DotRange, Expiry, Record};
use quorate_crdt::{DRIFT_MAX_MS, Kind, Operation, Timestamp, Value, lww};

use crate::common::{self, Replica, START_MS, add, plain, remove};

const ELEMENTS: [&str; 4] = ["a", "b", "c", "d"];

type Register = LWWReg<Option<String>, (Timestamp, Option<Dot>)>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Add(usize, usize),
    Remove(usize, usize),
    Count(usize, i8),
    Merge(usize, usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0..3usize, 0..4usize).prop_map(|(r, e)| Step::Add(r, e)),
        2 => (0..3usize, 0..4usize).prop_map(|(r, e)| Step::Remove(r, e)),
        2 => (0..3usize, any::<i8>()).prop_map(|(r, by)| Step::Count(r, by)),
        3 => (0..3usize, 0..3usize).prop_map(|(a, b)| Step::Merge(a, b)),
    ];
    prop::collection::vec(step, 1..60)
}

fn write(by: &mut Replica, kind: Kind, operation: Operation) {
    by.write(kind, &plain(operation), &Record::new(), START_MS)
        .unwrap();
}

fn merge(replicas: &mut [Replica], into: usize, from: usize) {
    let record = replicas[from].record.clone();
    replicas[into].merge(&record);
}

fn cases() -> ProptestConfig {
    ProptestConfig {
        cases: 1_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    #[ignore = "slow"]
    fn sets_behave_like_orswot(steps in steps()) {
        let mut ours = [1, 2, 3].map(Replica::new);
        let mut theirs: [Orswot<&str, usize>; 3] = Default::default();
        for step in steps {
            match step {
                Step::Add(r, e) => {
                    write(&mut ours[r], Kind::Set, add(ELEMENTS[e]).operation);
                    let op = theirs[r].add(ELEMENTS[e], theirs[r].read_ctx().derive_add_ctx(r));
                    theirs[r].apply(op);
                }
                Step::Remove(r, e) => {
                    write(&mut ours[r], Kind::Set, remove(ELEMENTS[e]).operation);
                    let op = theirs[r]
                        .rm(ELEMENTS[e], theirs[r].contains(&ELEMENTS[e]).derive_rm_ctx());
                    theirs[r].apply(op);
                }
                Step::Merge(into, from) => {
                    merge(&mut ours, into, from);
                    let other = theirs[from].clone();
                    theirs[into].merge(other);
                }
                Step::Count(..) => {}
            }
            for (ours, theirs) in ours.iter().zip(&theirs) {
                let theirs: Vec<&str> = theirs.read().val.into_iter().collect();
                let theirs = Some(theirs).filter(|all| !all.is_empty());
                prop_assert_eq!(ours.value(Kind::Set), theirs.and_then(|all| common::set(&all)));
            }
        }
    }

    #[test]
    fn counters_without_removals_behave_like_pncounter(steps in steps()) {
        let mut ours = [1, 2, 3].map(Replica::new);
        let mut theirs: [PNCounter<usize>; 3] = Default::default();
        for step in steps {
            match step {
                Step::Count(r, by) => {
                    write(&mut ours[r], Kind::Counter, Operation::Increment(by.into()));
                    let steps = by.unsigned_abs().into();
                    let op = if by < 0 {
                        theirs[r].dec_many(r, steps)
                    } else {
                        theirs[r].inc_many(r, steps)
                    };
                    theirs[r].apply(op);
                }
                Step::Merge(into, from) => {
                    merge(&mut ours, into, from);
                    let other = theirs[from].clone();
                    theirs[into].merge(other);
                }
                _ => {}
            }
            for (ours, theirs) in ours.iter().zip(&theirs) {
                let ours = match ours.value(Kind::Counter) {
                    Some(Value::Counter(total)) => total,
                    _ => 0,
                };
                prop_assert_eq!(ours.to_string(), theirs.read().to_string());
            }
        }
    }

    /// Whole values, written with clocks that differ by less than the tolerated drift.
    #[test]
    fn registers_behave_like_lwwreg(
        steps in prop::collection::vec((0..3usize, 0..3usize, any::<bool>()), 1..40),
    ) {
        let mut ours = [Record::new(), Record::new(), Record::new()];
        let mut theirs: [Register; 3] = Default::default();
        for (counter, (r, from, is_merge)) in steps.into_iter().enumerate() {
            if is_merge {
                let record = ours[from].clone();
                let register = theirs[from].clone();
                ours[r].merge(&record);
                theirs[r].merge(register);
            } else {
                let value = (counter % 4 > 0).then(|| counter.to_string());
                let now_ms = START_MS + r as u64 * (DRIFT_MAX_MS / 3) + counter as u64;
                let dot = Dot {
                    actor: quorate_causal::Actor(r as u128),
                    counter: counter as u64 + 1,
                };
                let bytes = value.as_ref().map(String::as_bytes);
                let put = bytes.map(|bytes| (bytes, Expiry::default()));
                let change = lww::change(put, &ours[r], None, now_ms, || DotRange::single(dot))
                    .unwrap();

                ours[r].merge(&change);
                let timestamp = Timestamp::after(theirs[r].marker.0, now_ms);
                theirs[r].update(value, (timestamp, Some(dot)));
            }
            let latest = lww::latest(&ours[r]).unwrap();
            let value = latest.and_then(|latest| latest.value);
            prop_assert_eq!(value.as_deref(), theirs[r].val.as_ref().map(String::as_bytes));
            // Values that are not shown can be removed, and that changes nothing.
            let settled = lww::cleanup(&ours[r], false, START_MS).unwrap();
            ours[r].merge(&settled);
            prop_assert!(ours[r].live().len() <= 1);
        }
    }
}
