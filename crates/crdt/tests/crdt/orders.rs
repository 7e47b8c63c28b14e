//! Changes may arrive in any order, and more than once. Replicas that have received the same
//! changes show the same value, and store the same bytes. The tests of `quorate-causal` prove that
//! records merge in this way. These tests check that CRDTs need nothing more.

use proptest::prelude::*;
use quorate_causal::Record;
use quorate_crdt::{Kind, Operation};

use crate::common::{Replica, START_MS, Write, add, at, named, plain, remove};

/// Few distinct operations, so that they interact. Two have an id, and one of those may reach
/// several replicas.
fn write() -> impl Strategy<Value = Write> {
    let field = |write: Write, field: &'static str| Write {
        operation: at(&[field], write.operation),
        ..write
    };
    prop_oneof![
        (0..2u8).prop_map(move |id| {
            let increment = Operation::Increment(i64::from(id) + 5);
            field(named(increment, &id.to_string()), "hits_counter")
        }),
        any::<i8>()
            .prop_map(move |by| field(plain(Operation::Increment(by.into())), "hits_counter")),
        prop::sample::select(vec!["a", "b"]).prop_map(move |e| field(add(e), "tags_set")),
        prop::sample::select(vec!["a", "b"]).prop_map(move |e| field(remove(e), "tags_set")),
        "[a-c]".prop_map(move |text| field(plain(Operation::Assign(text)), "name_register")),
        any::<bool>().prop_map(move |is_set| field(plain(Operation::Flag(is_set)), "on_flag")),
        Just(plain(Operation::Delete)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow"]
    fn the_order_of_changes_does_not_matter(
        writes in prop::collection::vec((0..3usize, write(), 0..3usize), 1..20),
        order in prop::collection::vec(any::<prop::sample::Index>(), 60),
    ) {
        let mut replicas = [1, 2, 3].map(Replica::new);
        let mut changes = Vec::new();
        for (i, (by, write, to)) in writes.iter().enumerate() {
            let now_ms = START_MS + i as u64;
            let change = replicas[*by].write(Kind::Map, write, &Record::new(), now_ms).unwrap();
            replicas[*to].merge(&change);
            changes.push(change);
        }
        let mut in_order = Record::new();
        changes.iter().for_each(|change| _ = in_order.merge(change));
        let mut at_random = Record::new();
        order.iter().for_each(|i| _ = at_random.merge(i.get(&changes)));
        changes.iter().rev().for_each(|change| _ = at_random.merge(change));
        let mut by_halves = Record::new();
        let (one, other) = changes.split_at(changes.len() / 2);
        for half in [other, one] {
            let mut half_of_it = Record::new();
            half.iter().for_each(|change| _ = half_of_it.merge(change));
            by_halves.merge(&half_of_it);
        }
        prop_assert_eq!(in_order.encode(), at_random.encode());
        prop_assert_eq!(in_order.encode(), by_halves.encode());
    }
}
