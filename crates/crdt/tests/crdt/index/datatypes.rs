//! The index of sets and maps.

use quorate_crdt::{
    Action, Bound, CausalContext, ExpiryRule, ExpiryUpdate, OpId, Operation, OperationBatch,
    ValueKind, Write,
};

use super::{IndexedReplica, Random, Workload, served_percent, write_of};
use crate::common::{START_MS, add, at, remove};

/// Applies an operation to a random field of this kind, at a random depth.
fn in_field(kind: &str, operation: Operation, random: &mut Random) -> Operation {
    let field = format!("{}_{kind}", random.pick(&["a", "ab", "b"]));
    let path = ["a_map", "b_map", &field];
    at(&path[random.pick(&[0, 1, 2, 2])..], operation)
}

fn addition(kind: ValueKind, random: &mut Random) -> Operation {
    let element = add(&random.name()).operation;
    match random.below(5) {
        _ if kind == ValueKind::Set => element,
        0 => in_field("set", element, random),
        1 => in_field("flag", Operation::Flag(true), random),
        2 => in_field("register", Operation::Assign(random.name()), random),
        _ => in_field(
            "counter",
            Operation::Increment(random.pick(&[-1, 2])),
            random,
        ),
    }
}

/// An operation that removes items, or may be rejected.
fn other_operation(kind: ValueKind, random: &mut Random) -> Operation {
    let element = remove(&random.name()).operation;
    let bound = Bound::Max(2);
    match random.below(7) {
        _ if kind == ValueKind::Set => element,
        0 => in_field("set", element, random),
        1 => in_field("flag", Operation::Flag(false), random),
        2 => in_field(
            "counter",
            Operation::BoundedIncrement { by: 1, bound },
            random,
        ),
        3 => in_field("counter", Operation::Increment(i64::MAX), random),
        _ => remove(random.pick(&["a_counter", "b_counter", "a_register", "b_map"])).operation,
    }
}

struct DataTypeWorkload {
    /// The client's last read. Another replica may lack its items, and then defers their removal.
    context: Option<CausalContext>,
    /// One write in so many sets an expiry time.
    expiry_interval: usize,
    previous: OperationBatch,
}

impl Workload for DataTypeWorkload {
    fn new(random: &mut Random) -> Self {
        DataTypeWorkload {
            context: None,
            expiry_interval: random.pick(&[1, 8, 40, usize::MAX]),
            previous: OperationBatch::default(),
        }
    }

    fn next(&mut self, replica: &mut IndexedReplica, random: &mut Random) -> Write {
        if random.one_in(3) {
            self.context = replica.kind.rules().context(&replica.record).ok();
        }
        let operations: Vec<_> = (0..random.pick(&[0, 1, 1, 1, 1, 2, 4]))
            .map(|_| {
                let generate = if random.one_in(7) {
                    other_operation
                } else {
                    addition
                };
                generate(replica.kind, random)
            })
            .collect();
        let mut id = OpId::parse(&random.0.to_string()).ok();
        if id.is_some() && !random.one_in(2) {
            id = None;
        }
        let expiry = random
            .one_in(self.expiry_interval)
            .then(|| random.expiry(replica.now_ms));
        let action = match (random.below(60), expiry) {
            (0, _) => Action::Delete,
            (1..4, Some(expiry)) => Action::Expire(expiry),
            (4..10, _) => Action::Change(OperationBatch {
                retry: true,
                ..self.previous.clone()
            }),
            _ => {
                self.previous = OperationBatch {
                    operations,
                    id,
                    retry: false,
                    expiry,
                };
                Action::Change(self.previous.clone())
            }
        };
        let mut context = self.context.clone();
        if context.is_some() && random.one_in(3) {
            context = None;
        }
        Write { action, context }
    }
}

#[test]
fn random_set_histories_have_the_same_results_with_an_index() {
    assert!(served_percent::<DataTypeWorkload>(ValueKind::Set) >= 35);
}

#[test]
fn random_map_histories_have_the_same_results_with_an_index() {
    assert!(served_percent::<DataTypeWorkload>(ValueKind::Map) >= 35);
}

#[test]
fn the_index_serves_all_additions() {
    let random = &mut Random(1);
    for (kind, removed) in [(ValueKind::Set, "n1"), (ValueKind::Map, "b_map")] {
        for rule in [None, Some(ExpiryRule::Set), Some(ExpiryRule::IfNew)] {
            let mut replicas = [1, 2].map(|actor| IndexedReplica::new(kind, actor));
            for step in 0..80 {
                // The replicas create the value concurrently, and first meet after 20 steps.
                replicas.swap(0, 1);
                let [replica, other] = &mut replicas;
                if step >= 20 {
                    replica.merge(&other.record);
                }
                if step % 25 == 24 {
                    replica.write(&write_of(OperationBatch {
                        operations: vec![remove(removed).operation],
                        ..OperationBatch::default()
                    }));
                }
                let declined = replica.declined;
                let at_ms = Some(START_MS + 60_000 + step);
                replica.write(&write_of(OperationBatch {
                    operations: vec![addition(kind, random)],
                    id: OpId::parse(&step.to_string()).ok(),
                    retry: false,
                    expiry: rule.map(|rule| ExpiryUpdate { at_ms, rule }),
                }));
                assert!(
                    step < 6 || replica.declined == declined,
                    "{kind:?} {rule:?} {step}"
                );
            }
        }
    }
}

#[test]
fn the_index_serves_increments_until_duplicates_fill_the_totals_budget() {
    let increment = |number: usize| {
        let field = format!("f{}_counter", number % 3);
        write_of(OperationBatch {
            operations: vec![at(&[&field], Operation::Increment(1))],
            id: OpId::parse(&number.to_string()).ok(),
            ..OperationBatch::default()
        })
    };
    let [mut local, mut remote] = [1, 2].map(|actor| IndexedReplica::new(ValueKind::Map, actor));
    local.limits.id_bytes_max = 500;
    local.limits.totals_bytes_max = 2_000;
    let mut number = 0;
    for _ in 0..2 {
        let first = number;
        let mut declined = local.declined;
        while let Some(change) = local.compute(&increment(number)) {
            assert!(number < 6 || local.declined == declined, "{number}");
            declined = local.declined;
            local.merge(&change.record);
            local.merge(&remote.write(&increment(number)));
            number += 1;
            assert!(number < 200, "no increment was rejected");
        }
        assert!(number > first + 30, "{number}");
        remote.merge(&local.write(&Write {
            action: Action::Delete,
            context: None,
        }));
    }
}
