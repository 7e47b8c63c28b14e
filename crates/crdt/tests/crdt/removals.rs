//! A record has little room for deferred removals, but keeps those whose items may still arrive.

use quorate_causal::Record;
use quorate_crdt::{Kind, Operation};

use crate::common::{Replica, START_MS, plain};

#[test]
fn removed_elements_do_not_return_at_a_replica_that_lacked_them() {
    let mut first = Replica::new(1);
    let mut behind = Replica::new(2);
    let names = |group: u8| {
        (0..1_000)
            .map(|n| format!("{group}{n:200}"))
            .collect::<Vec<_>>()
    };
    let change = |add, remove| plain(Operation::Change { add, remove });
    for group in 0..3 {
        let add = change(names(group), Vec::new());
        first
            .write(Kind::Set, &add, &Record::new(), START_MS)
            .unwrap();
    }
    for group in 0..3 {
        let mut remove = change(Vec::new(), names(group));
        remove.context = Some(first.shown());
        behind
            .write(Kind::Set, &remove, &Record::new(), START_MS)
            .unwrap();
    }
    behind.merge(&first.record);
    assert!(behind.value(Kind::Set).is_none());
}
