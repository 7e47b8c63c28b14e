//! An overwrite makes the same change to the header of a record as to the record.

use quorate_causal::{Actor, Dot, DotRange, Record};
use quorate_crdt::{
    Action, CausalContext, ExpiryRule, ExpiryUpdate, KeyCommand, NewValue, Operation,
    OperationBatch, ValueKind, Write, encode_record_header, record_header,
};

use crate::common::{Replica, START_MS, inputs};

const LATER_MS: u64 = START_MS + 60_000;

fn put(at_ms: Option<u64>, rule: ExpiryRule) -> Action {
    Action::Put(vec![NewValue {
        payload: vec![b'v'; 1_000].into(),
        expiry: ExpiryUpdate { at_ms, rule },
    }])
}

fn command(line: &str) -> Action {
    Action::Change(OperationBatch {
        operations: vec![Operation::Redis(KeyCommand::parse(line).unwrap())],
        ..OperationBatch::default()
    })
}

fn overwrites(kind: ValueKind) -> Vec<Action> {
    if kind == ValueKind::Redis {
        let set = |options| command(&format!("SET {}{options}", "v".repeat(1_000)));
        return ["", " EX 60", " KEEPTTL"].map(set).into();
    }
    vec![
        put(None, ExpiryRule::Set),
        put(Some(LATER_MS), ExpiryRule::Set),
        put(Some(LATER_MS + 1), ExpiryRule::IfNew),
        put(Some(LATER_MS - 1), ExpiryRule::AtLeast),
    ]
}

fn write(action: &Action) -> Write {
    Write {
        action: action.clone(),
        context: None,
    }
}

fn record_after(kind: ValueKind, writes: &[Write]) -> Record {
    let mut replica = Replica::new(1);
    for write in writes {
        let change = replica.change(kind, write, &Record::new(), START_MS);
        change.unwrap();
    }
    replica.record
}

#[test]
fn a_header_gives_the_same_change_as_its_record() {
    let actor = Actor(2);
    let counter = 1;
    for kind in [ValueKind::MultiValue, ValueKind::Lww, ValueKind::Redis] {
        for old in &overwrites(kind) {
            let record = record_after(kind, &[write(old), write(old)]);
            let header = record_header(&record).unwrap();
            assert!(header.encode().len() < 150, "{kind:?}");
            assert_eq!(
                encode_record_header(b"digest", &record).unwrap(),
                [&b"digest"[..], &header.encode()].concat()
            );
            // The clock is behind the old timestamp, after it, and after the expiry time.
            for now_ms in [START_MS - 100, START_MS + 100, LATER_MS + 100] {
                for new in &overwrites(kind) {
                    let [of_record, of_header] = [&record, &header].map(|own| {
                        let mut dot = Dot { actor, counter };
                        let mut next_dot = || {
                            dot.counter += 1;
                            DotRange::single(dot)
                        };
                        let inputs = inputs(own, now_ms);
                        kind.rules().change(&write(new), inputs, &mut next_dot)
                    });
                    assert_eq!(of_record, of_header, "{kind:?} at {now_ms}");
                    assert!(of_header.unwrap().record.replaces(&header));
                }
            }
        }
    }
}

#[test]
fn only_a_record_with_one_whole_value_has_a_header() {
    let value = put(None, ExpiryRule::Set);
    let sibling = Write {
        context: Some(CausalContext::default()),
        ..write(&value)
    };
    for (kind, writes) in [
        (ValueKind::MultiValue, vec![write(&value), sibling]),
        (ValueKind::Lww, vec![write(&value), write(&Action::Delete)]),
        (ValueKind::Redis, vec![write(&command("HSET field v"))]),
        (ValueKind::Redis, vec![write(&command("SADD member"))]),
    ] {
        assert_eq!(
            record_header(&record_after(kind, &writes)),
            None,
            "{kind:?}"
        );
    }
}
