//! Operations and values as JSON for the HTTP interface.

#![cfg(feature = "json")]

use proptest::prelude::*;
use quorate_causal::Record;
use quorate_crdt::json::Request;
use quorate_crdt::{DEPTH_MAX, Field, Kind, OpId, Operation, Value};

use crate::common::{Replica, START_MS, Write, at, plain};

fn read(body: &str) -> Result<Request, String> {
    Request::from_json(&serde_json::from_str(body).unwrap()).map_err(|e| e.to_string())
}

/// The value after these operations, all executed by the same replica.
fn shown(kind: Kind, bodies: &[&str]) -> String {
    let mut replica = Replica::new(1);
    for body in bodies {
        let Request {
            operation, op_id, ..
        } = read(body).unwrap();
        let write = Write {
            id: op_id.map(|text| OpId::parse(&text).unwrap()),
            ..plain(operation)
        };
        replica
            .write(kind, &write, &Record::new(), START_MS)
            .unwrap();
    }
    replica
        .value(kind)
        .map_or("nothing".to_owned(), |value| value.to_json().to_string())
}

#[test]
fn documented_request_bodies_are_accepted() {
    assert_eq!(
        shown(
            Kind::Counter,
            &[r#"{"increment": 5}"#, r#"{"increment": -7}"#]
        ),
        "-2"
    );
    let limited = r#"{"increment": -5, "min": 0}"#;
    assert_eq!(shown(Kind::Counter, &[r#"{"increment": 5}"#, limited]), "0");
    assert_eq!(
        shown(Kind::Counter, &[r#"{"increment": 5, "max": 5}"#]),
        "5"
    );
    let twice = r#"{"increment": 5, "op_id": "order 17"}"#;
    assert_eq!(shown(Kind::Counter, &[twice, twice]), "5");
    let set = [
        r#"{"add": ["b", "a", "c"]}"#,
        r#"{"add": ["d"], "remove": ["b"]}"#,
        r#"{"remove": ["c"]}"#,
    ];
    assert_eq!(shown(Kind::Set, &set), r#"["a","d"]"#);
    let map = [
        r#"{"update": {"old_set": {"add": ["a"]}, "on_flag": "enable"}}"#,
        r#"{"update": {"name_register": "x", "hits_counter": {"increment": 1}, "off_flag": true},
            "remove": ["old_set"]}"#,
        r#"{"update": {"in_map": {"update": {"tags_set": {"add": ["t"]}}}, "off_flag": false}}"#,
    ];
    let right =
        r#"{"hits_counter":1,"in_map":{"tags_set":["t"]},"name_register":"x","on_flag":true}"#;
    assert_eq!(shown(Kind::Map, &map), right);
    let gone = r#"{"remove": ["hits_counter", "in_map", "name_register", "on_flag"]}"#;
    assert_eq!(shown(Kind::Map, &[&map[..], &[gone]].concat()), "nothing");
}

#[test]
fn the_context_and_the_op_id_are_read() {
    let body = r#"{"update": {"n_counter": {"increment": 1}}, "context": "AbC", "op_id": "17",
                   "retry": true}"#;
    let right = Request {
        operation: at(&["n_counter"], Operation::Increment(1)),
        context: Some("AbC".to_owned()),
        op_id: Some("17".to_owned()),
        retry: true,
    };
    assert_eq!(read(body), Ok(right));
}

#[test]
fn errors_name_the_wrong_field() {
    let deep = format!(
        "{}{{}}{}",
        r#"{"update": {"m_map": "#.repeat(10),
        "}}".repeat(10)
    );
    let wrong = [
        (
            "[1]",
            r#"body: expected an object such as {"increment": 1}, found [1]"#,
        ),
        (
            "{}",
            "body: missing operation; use increment, add, remove or update",
        ),
        (
            r#"{"increment": "5"}"#,
            r#"increment: expected a signed 64-bit integer, found "5""#,
        ),
        (
            r#"{"increment": 1.5}"#,
            "increment: expected a signed 64-bit integer, found 1.5",
        ),
        (
            r#"{"increment": 1, "min": null}"#,
            "min: expected a signed 64-bit integer, found null",
        ),
        (
            r#"{"add": ["a"], "min": 0}"#,
            r#"min: requires an increment, such as {"increment": -1, "min": 0}"#,
        ),
        (
            r#"{"increment": 1, "min": 0, "max": 5}"#,
            "max: min and max are mutually exclusive",
        ),
        (
            r#"{"incremnt": 5}"#,
            "incremnt: unknown operation; use increment, add, remove or update",
        ),
        (
            r#"{"increment": 5, "add": ["a"]}"#,
            "body: mixed operation kinds: increment applies to counters, add to sets, update to \
             maps",
        ),
        (
            r#"{"add": "a"}"#,
            r#"add: expected an array of strings, found "a""#,
        ),
        (r#"{"add": ["a", 1]}"#, "add[1]: expected a string, found 1"),
        (
            r#"{"update": {"hits": 1}}"#,
            "update.hits: invalid field name 'hits': expected a name followed by _counter, _set, \
             _map, _flag or _register",
        ),
        (
            r#"{"update": {"hits_counter": 1}}"#,
            r#"update.hits_counter: expected an object such as {"increment": 1}, found 1"#,
        ),
        (
            r#"{"update": {"in_map": {"update": {"on_flag": 1}}}}"#,
            "update.in_map.update.on_flag: expected true or false, found 1",
        ),
        (
            r#"{"increment": 1, "op_id": 17}"#,
            "op_id: expected a string, found 17",
        ),
        (
            r#"{"increment": 1, "op_id": ""}"#,
            "op_id: invalid op_id length: 0 bytes (must be 1 to 128)",
        ),
    ];
    for (body, right) in wrong {
        assert_eq!(read(body), Err(right.to_owned()), "{body}");
    }
    assert!(
        read(&deep)
            .unwrap_err()
            .ends_with("map nesting too deep (limit 8)")
    );
}

#[test]
fn maps_have_the_same_depth_limit_for_reads_and_writes() {
    let deep = |depth: usize| {
        let fields: Vec<&str> = (0..depth).map(|_| "m_map").chain(["on_flag"]).collect();
        at(&fields, Operation::Flag(true))
    };
    for (depth, may) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false)] {
        let mut replica = Replica::new(1);
        let done = replica.write(Kind::Map, &plain(deep(depth)), &Record::new(), START_MS);
        assert_eq!(done.is_ok(), may, "{depth}");
        let json = (0..depth).fold("{\"on_flag\":true}".to_owned(), |inner, _| {
            format!("{{\"m_map\":{inner}}}")
        });
        let read = Value::from_json(Kind::Map, &serde_json::from_str(&json).unwrap());
        assert_eq!(read.is_ok(), may, "{depth}");
        assert_eq!(read.ok(), replica.value(Kind::Map), "{depth}");
    }
}

fn value(depth: u32) -> impl Strategy<Value = Value> {
    let text = || prop::sample::select(vec!["a", "b", "c"]).prop_map(str::to_owned);
    let leaf = prop_oneof![
        (-3..3_i128).prop_map(Value::Counter),
        prop::collection::btree_set(text(), 1..3).prop_map(Value::Set),
        text().prop_map(Value::Register),
        Just(Value::Flag),
    ];
    leaf.prop_recursive(depth, 12, 4, move |inner| {
        prop::collection::vec((text(), inner), 1..4).prop_map(|fields| {
            let field = |(name, value): (String, Value)| {
                (Field::new(&name, value.kind().unwrap()).unwrap(), value)
            };
            Value::Map(fields.into_iter().map(field).collect())
        })
    })
}

#[test]
fn lists_and_sorted_sets_round_trip() {
    for text in [
        r#"{"list":["b","\\xff","b","\\x"]}"#,
        r#"{"zset":{"\\xff":"-inf","a":"0.30000000000000004","b":"1e+300"}}"#,
    ] {
        let value = Value::redis_from_json(&serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(value.to_json().to_string(), text);
    }
    for text in [r#"{"list":[]}"#, r#"{"zset":{"a":"nan"}}"#] {
        assert!(Value::redis_from_json(&serde_json::from_str(text).unwrap()).is_err());
    }
}

proptest! {
    /// The operation from `change_from` turns one value into the other, and a value written as JSON
    /// is read back unchanged.
    #[test]
    fn change_from_turns_any_value_into_any_other(before in value(3), after in value(3)) {
        for value in [&before, &after] {
            let read = Value::from_json(value.kind().unwrap(), &value.to_json());
            prop_assert_eq!(read.as_ref(), Ok(value));
        }
        // Every kind of value can be in a map.
        let map = |value: &Value| {
            Value::Map([(Field::new("f", value.kind().unwrap()).unwrap(), value.clone())].into())
        };
        let mut replica = Replica::new(1);
        for wanted in [map(&before), map(&after)] {
            let shown = replica.value(Kind::Map);
            let Some(operation) = wanted.change_from(shown.as_ref()).unwrap() else {
                prop_assert_eq!(shown, Some(wanted));
                continue;
            };
            let write = Write { context: Some(replica.shown()), ..plain(operation) };
            replica.write(Kind::Map, &write, &Record::new(), START_MS).unwrap();
            prop_assert_eq!(replica.value(Kind::Map), Some(wanted));
        }
    }
}
