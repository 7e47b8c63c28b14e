//! Behaviour of the `crdts` crate that Quorate cannot use, and what this crate does instead. If a
//! later version of `crdts` fixes one of these cases, its test fails, and using its type can be
//! reconsidered. Where `crdts` is correct, `reference.rs` compares this crate with it.

use std::collections::BTreeSet;

use crdts::{CmRDT, CvRDT, Dot, MVReg, Map, Orswot, PNCounter, VClock};
use quorate_causal::Record;
use quorate_crdt::{Kind, Operation, Value};

use crate::common::{self, Replica, START_MS, add, plain};

/// Two clients read the same value, and write through the same coordinator, which is the actor.
#[test]
fn a_register_with_the_server_as_actor_loses_a_write() {
    let mut register: MVReg<&str, u8> = MVReg::new();
    let one = register.read_ctx();
    let other = register.read_ctx();
    register.apply(register.write("one", one.derive_add_ctx(1)));
    register.apply(register.write("other", other.derive_add_ctx(1)));
    assert_eq!(register.read().val, ["other"], "one write is lost");
}

/// After a restart from a copy, an actor gives the same dot to another element. In this crate too,
/// only actor epochs (rule R1) prevent that.
#[test]
fn a_dot_that_is_generated_twice_empties_a_set() {
    let of = |element: &'static str| {
        let mut set = Orswot::new();
        set.apply(set.add(element, set.read_ctx().derive_add_ctx(1u8)));
        set
    };
    let mut one = of("one");
    let other = of("other");
    one.merge(other);
    assert!(one.read().val.is_empty(), "both elements are lost");
}

/// The counter is at 100. One client removes it while another adds 5.
#[test]
fn a_removed_counter_in_a_map_returns_with_its_old_total() {
    type Counters = Map<&'static str, PNCounter<u8>, u8>;
    let mut one = Counters::new();
    let count = |map: &mut Counters, by: u64| {
        let context = map.read_ctx().derive_add_ctx(1);
        let op = map.update("hits", context, |counter, _| counter.inc_many(1, by));
        map.apply(op);
    };
    count(&mut one, 100);
    let mut other = one.clone();
    other.apply(other.rm("hits", other.get(&"hits").derive_rm_ctx()));
    count(&mut one, 5);
    one.merge(other);
    let hits = one.get(&"hits").val.unwrap().read();
    assert_eq!(hits, 105.into(), "the correct value is 5");

    let mut one = Replica::new(1);
    let mut other = Replica::new(2);
    let count = |by| plain(common::at(&["hits_counter"], Operation::Increment(by)));
    let write = |by: &mut Replica, write| {
        by.write(Kind::Map, &write, &Record::new(), START_MS)
            .unwrap()
    };
    other.merge(&write(&mut one, count(100)));
    let gone = write(
        &mut other,
        plain(common::at(&["hits_counter"], Operation::Delete)),
    );
    write(&mut one, count(5));
    one.merge(&gone);
    let hits = [("hits_counter".parse().unwrap(), Value::Counter(5))];
    assert_eq!(one.value(Kind::Map), Some(Value::Map(hits.into())));
}

/// One client removes a set from a map while another adds to it, through the coordinator that had
/// added the element that was seen.
#[test]
fn an_element_of_a_removed_set_comes_back() {
    type Sets = Map<&'static str, Orswot<&'static str, u8>, u8>;
    let mut one = Sets::new();
    let add = |map: &mut Sets, element: &'static str| {
        let context = map.read_ctx().derive_add_ctx(1);
        let op = map.update("tags", context, |set, context| set.add(element, context));
        map.apply(op);
    };
    add(&mut one, "seen");
    let mut other = one.clone();
    add(&mut one, "new");
    other.apply(other.rm("tags", other.get(&"tags").derive_rm_ctx()));
    one.merge(other);
    let tags = one.get(&"tags").val.unwrap().read().val;
    assert_eq!(
        tags,
        ["seen", "new"].into(),
        "the correct set has only the new element"
    );
}

/// Equal sets iterate in different orders, and therefore have different encodings.
#[test]
fn equal_sets_differ_in_order() {
    let of = || {
        let mut set: Orswot<u32, u8> = Orswot::new();
        for element in 0..100 {
            set.apply(set.add(element, set.read_ctx().derive_add_ctx(1)));
        }
        set
    };
    let order = |set: &Orswot<u32, u8>| set.iter().map(|element| *element.val).collect::<Vec<_>>();
    let orders: BTreeSet<Vec<u32>> = (0..8).map(|_| order(&of())).collect();
    assert_eq!(of(), of());
    assert!(orders.len() > 1);

    let ours = |first: u32, second: u32| {
        let mut replica = Replica::new(1);
        let changes: Vec<Record> = (0..100)
            .map(|element| {
                let add = add(&element.to_string());
                replica
                    .write(Kind::Set, &add, &Record::new(), START_MS)
                    .unwrap()
            })
            .collect();
        let mut other = Record::new();
        for i in 0..100 {
            other.merge(&changes[(i * first + second) as usize % 100]);
        }
        other.encode()
    };
    assert_eq!(ours(1, 0), ours(37, 11));
}

/// If the context of a removal is ahead of a replica, every replica that received the removal keeps
/// the dots of the removal forever.
#[test]
fn a_removal_ahead_of_a_replica_is_kept_forever() {
    let mut set: Orswot<&str, u8> = Orswot::new();
    let ahead: VClock<u8> = Dot::new(9, 1).into();
    let before = set.clone();
    set.apply(crdts::orswot::Op::Rm {
        clock: ahead,
        members: vec!["milk"],
    });
    assert!(set.read().val.is_empty());
    assert_ne!(set, before);
}
