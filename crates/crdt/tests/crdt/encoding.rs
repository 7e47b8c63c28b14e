//! The encodings: they are the same in every version, each state has exactly one, and no input
//! causes a panic.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, Record, Sibling};
use quorate_crdt::datatypes::{self, obsolete, value_of};
use quorate_crdt::{Bound, CausalContext, Kind, NAMED_MAX, OpId, Operation, Value, lww};

use crate::common::{Replica, START_MS, Write, at, inputs, named, plain};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Examples of every kind of value.
fn operations() -> Vec<Operation> {
    let texts = |all: &[&str]| all.iter().map(|t| (*t).to_owned()).collect();
    let change = Operation::Change {
        add: texts(&["a", "é"]),
        remove: texts(&["b"]),
    };
    let remove = Operation::Update {
        update: [].into(),
        remove: vec!["hits_counter".parse().unwrap()],
    };
    vec![
        at(&["hits_counter"], Operation::Increment(-300)),
        at(&["in_map", "tags_set"], change),
        at(&["name_register"], Operation::Assign("Ada".to_owned())),
        at(&["on_flag"], Operation::Flag(true)),
        remove,
        at(&["on_flag"], Operation::Flag(false)),
        at(&["in_map"], Operation::Delete),
    ]
}

/// If this test fails, this version cannot read bytes that are on disks. Give the new encoding a
/// format number of its own.
#[test]
fn golden_bytes() {
    let mut a = Replica::new(7);
    a.stores_write_times = false;
    let mut lines = Vec::new();
    for operation in operations() {
        let bytes = operation.encode();
        assert_eq!(Operation::decode(&bytes), Ok(operation.clone()));
        lines.push(format!("operation {}", hex(&bytes)));
        let write = plain(operation);
        let change = a
            .write(Kind::Map, &write, &Record::new(), START_MS)
            .unwrap();
        lines.extend(
            change
                .live()
                .iter()
                .map(|s| format!("item {}", hex(&s.payload))),
        );
        lines.push(format!("seen {}", hex(&a.shown().encode())));
        let shown = a.value(Kind::Map).map(|value| value.encode());
        lines.extend(shown.map(|bytes| format!("value {}", hex(&bytes))));
    }
    for (by, bound) in [(-1, Bound::Min(300)), (1, Bound::Max(300))] {
        let bounded = Operation::BoundedIncrement { by, bound };
        assert_eq!(Operation::decode(&bounded.encode()), Ok(bounded.clone()));
        lines.push(format!("operation {}", hex(&bounded.encode())));
    }
    let range = DotRange::single(Dot {
        actor: Actor(7),
        counter: 1,
    });
    for value in [Some(&b"whole"[..]), None] {
        let change = lww::change(
            value.map(|value| (value, Expiry::default())),
            &Record::new(),
            None,
            START_MS,
            || range,
        )
        .unwrap();
        lines.push(format!("item {}", hex(&change.live()[0].payload)));
    }
    let mut counter = Replica::new(7);
    let write = named(Operation::Increment(5), "order 17");
    let change = counter
        .write(Kind::Counter, &write, &Record::new(), START_MS)
        .unwrap();
    lines.extend(
        change
            .live()
            .iter()
            .map(|s| format!("item {}", hex(&s.payload))),
    );
    let golden = include_str!("../golden.txt");
    assert_eq!(lines.join("\n"), golden.trim_end());
}

/// Calls everything that reads a record, with arbitrary payloads.
fn read_all(record: &Record) {
    for kind in [
        Kind::Counter,
        Kind::Set,
        Kind::Map,
        Kind::Flag,
        Kind::Register,
    ] {
        if let Ok(Some(value)) = value_of(kind, record) {
            assert_eq!(value.kind(), Some(kind));
            assert_eq!(Value::decode(&value.encode()), Ok(value));
        }
    }
    if let Ok(seen) = datatypes::context(record) {
        assert_eq!(CausalContext::decode(&seen.encode()), Ok(seen));
    }
    // Unlike a read, pruning decodes each id chunk completely.
    let has_valid_chunks = obsolete(record, true, START_MS).is_ok();
    let _ = lww::cleanup(record, true, START_MS);
    let mut counter = 1 << 40;
    for (kind, operation) in [
        (Kind::Counter, Operation::Increment(1)),
        (Kind::Map, Operation::Delete),
    ] {
        let write = Write {
            id: Some(OpId::parse("1").unwrap()),
            ..plain(operation)
        };
        let next_dot = || {
            counter += 1;
            DotRange::single(Dot {
                actor: Actor(1),
                counter,
            })
        };
        if let Ok(change) = write.change(kind, inputs(record, START_MS), next_dot) {
            let mut after = record.clone();
            after.merge(&change);
            let was_valid = has_valid_chunks && value_of(kind, record).is_ok();
            assert!(value_of(kind, &after).is_ok() || !was_valid);
        }
    }
}

fn record_of(payloads: Vec<Vec<u8>>) -> Record {
    let siblings = payloads
        .into_iter()
        .enumerate()
        .map(|(i, payload)| Sibling {
            range: DotRange::single(Dot {
                actor: Actor(i as u128 % 2),
                counter: i as u64 + 1,
            }),
            payload: Bytes::from(payload),
            expiry: Expiry::default(),
        });
    Record::from_parts(siblings.collect(), DotSet::new())
}

/// Valid bytes, with some changed, cut off or added.
fn nearly(right: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3);
    (
        prop::sample::select(right),
        changes,
        any::<prop::sample::Index>(),
        any::<bool>(),
    )
        .prop_map(|(mut bytes, changes, end, is_cut)| {
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            if is_cut {
                bytes.truncate(end.index(bytes.len() + 1));
            }
            bytes
        })
}

/// The entries of one type in the golden file.
fn golden(sort: &str) -> Vec<Vec<u8>> {
    let of = include_str!("../golden.txt")
        .lines()
        .filter_map(|line| line.strip_prefix(sort)?.strip_prefix(' '));
    let byte =
        |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    of.map(|hex| hex.as_bytes().chunks(2).map(byte).collect())
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_altered_payload_panics(payloads in prop::collection::vec(nearly(golden("item")), 1..5)) {
        read_all(&record_of(payloads));
    }

    #[test]
    fn no_random_payload_panics(
        mut payloads in prop::collection::vec(prop::collection::vec(0..30u8, 0..40), 1..4),
    ) {
        for payload in &mut payloads {
            payload.insert(0, 1);
        }
        read_all(&record_of(payloads));
    }

    /// Decoding and encoding again gives the same bytes, so each value has only one encoding.
    #[test]
    fn each_value_has_only_one_encoding(
        operation in nearly(golden("operation")),
        seen in nearly(golden("seen")),
        value in nearly(golden("value")),
    ) {
        if let Ok(read) = Value::decode(&value) {
            prop_assert_eq!(read.encode(), value);
        }
        if let Ok(read) = Operation::decode(&operation) {
            prop_assert_eq!(read.encode(), operation);
        }
        if let Ok(read) = CausalContext::decode(&seen) {
            prop_assert_eq!(read.encode(), seen);
        }
    }
}

/// The decoder trusts an announced length only as far as the bytes go.
#[test]
fn announced_lengths_are_not_allocated() {
    for code in 0..=30u8 {
        let huge = [&[1, code][..], &[0xff; 8], &[0x7f]].concat();
        let _ = Operation::decode(&huge);
        let _ = CausalContext::decode(&huge);
        let _ = Value::decode(&huge);
        read_all(&record_of(vec![huge]));
    }
    // Maps nested without end.
    let deep: Vec<u8> = [1]
        .into_iter()
        .chain([3, 1, b'm'].repeat(100_000))
        .chain([17])
        .collect();
    read_all(&record_of(vec![deep]));
    let deep: Vec<u8> = [1]
        .into_iter()
        .chain([3, 1, 3, 1, b'm'].repeat(100_000))
        .collect();
    assert!(Operation::decode(&deep).is_err());
    let deep: Vec<u8> = [1, 3]
        .into_iter()
        .chain([1, 3, 1, b'm'].repeat(100_000))
        .collect();
    assert!(Value::decode(&deep).is_err());
}

/// An operation may name as many elements and fields as the limit, over all its lists.
#[test]
fn an_operation_with_too_many_names_is_rejected() {
    let of = |add: usize, remove: usize| {
        let operation = Operation::Change {
            add: vec![String::new(); add],
            remove: vec![String::new(); remove],
        };
        let field = at(&["tags_set"], operation.clone());
        [operation, field]
    };
    for operation in of(NAMED_MAX / 2, NAMED_MAX / 2 - 1) {
        assert_eq!(Operation::decode(&operation.encode()), Ok(operation));
    }
    for operation in of(NAMED_MAX / 2, NAMED_MAX / 2 + 1) {
        let rejected = Operation::decode(&operation.encode()).unwrap_err();
        let words = rejected.to_string();
        assert!(words.contains(&NAMED_MAX.to_string()), "{words}");
    }
}

/// The codes of CRDTs must not take the one that marks a Redis value.
#[test]
fn a_redis_value_keeps_its_code() {
    let value = Value::Redis(quorate_redis::RedisValue::String("text".into()));
    assert_eq!(value.encode()[..2], [1, 6]);
    assert_eq!(Value::decode(&value.encode()), Ok(value));
}
