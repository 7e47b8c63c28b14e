use std::ops::Range;

use super::*;

fn op(id: u64, kind: Kind, seen: Option<&[u64]>, times: Range<u64>) -> Operation {
    Operation {
        id,
        process: 0,
        session: None,
        key: "k".into(),
        kind,
        seen: seen.map(<[u64]>::to_vec),
        condition: None,
        condition_failed: false,
        ttl_us: None,
        together: None,
        expire: None,
        ends: None,
        quorum: (2, 2),
        fragile: false,
        copy_lost: None,
        region: None,
        strict: (2, 2),
        start: times.start,
        end: times.end,
        outcome: Outcome::Ok,
        node: 0,
    }
}

fn with_condition(condition: Condition, mut op: Operation) -> Operation {
    op.condition = Some(condition);
    op
}

fn rejected(mut op: Operation) -> Operation {
    op.condition_failed = true;
    op.outcome = Outcome::Fail;
    op
}

fn with_unknown_outcome(mut op: Operation) -> Operation {
    op.outcome = Outcome::Unknown;
    op
}

fn find_violations(history: &[Operation], at_rest: &[u64]) -> Vec<String> {
    check_key("k", 3, history, at_rest)
}

#[test]
fn a_lost_put_is_detected() {
    let history = [op(0, Kind::Put, None, 0..1)];
    assert_eq!(find_violations(&history, &[0]), Vec::<String>::new());
    assert!(find_violations(&history, &[])[0].contains("is lost"));
}

#[test]
fn a_put_may_be_replaced_by_one_with_an_unknown_outcome() {
    let second = with_unknown_outcome(op(1, Kind::Put, Some(&[0]), 2..3));
    let history = [op(0, Kind::Put, None, 0..1), second];
    assert_eq!(find_violations(&history, &[1]), Vec::<String>::new());
    assert_eq!(find_violations(&history, &[0]), Vec::<String>::new());
    assert!(find_violations(&history, &[])[0].contains("put 0 was acknowledged and is lost"));
    assert!(find_violations(&history, &[0, 1])[0].contains("beside"));
}

#[test]
fn an_expired_value_must_disappear_within_the_clock_skew() {
    let expiring_put = || Operation {
        ends: Some((10, 20)),
        ..op(0, Kind::Put, None, 0..1)
    };
    let get = |values: &[u64], times| op(9, Kind::Get(values.to_vec()), None, times);
    let check_with_no_values = |history: &[Operation]| find_violations(history, &[]);
    assert_eq!(
        check_with_no_values(&[expiring_put()]),
        Vec::<String>::new()
    );
    assert!(find_violations(&[expiring_put()], &[0])[0].contains("has expired"));
    assert!(
        check_with_no_values(&[expiring_put(), get(&[], 8..9)])[0].contains("acknowledged before")
    );
    assert_eq!(
        check_with_no_values(&[expiring_put(), get(&[], 8..10)]),
        Vec::<String>::new()
    );
    assert_eq!(
        check_with_no_values(&[expiring_put(), get(&[0], 20..21)]),
        Vec::<String>::new()
    );
    assert!(
        check_with_no_values(&[expiring_put(), get(&[0], 21..22)])[0]
            .contains("expired before it began")
    );
    // Values overwritten by the expired value do not reappear.
    let over = Operation {
        seen: Some(vec![1]),
        ..expiring_put()
    };
    let first = || op(1, Kind::Put, None, 0..0);
    assert_eq!(
        check_with_no_values(&[over.clone(), first()]),
        Vec::<String>::new()
    );
    assert!(!find_violations(&[over, first()], &[1]).is_empty());
    // A conditional put may find the key absent, and need not have removed the expired value.
    let create = || with_condition(Condition::Absent, op(2, Kind::Put, None, 11..12));
    assert_eq!(
        find_violations(&[expiring_put(), create()], &[2]),
        Vec::<String>::new()
    );
    let early = with_condition(Condition::Absent, op(2, Kind::Put, None, 8..9));
    assert!(find_violations(&[expiring_put(), early], &[2])[0].contains("is all there is"));
}

#[test]
fn a_listing_must_show_exactly_the_acknowledged_keys() {
    let listing = |keys: &[&str], r| {
        let keys = keys.iter().map(|k| (*k).to_owned()).collect();
        let mut list = op(9, Kind::List(keys), None, 6..7);
        list.key.clear();
        list.strict.1 = r;
        list
    };
    let violations = |history: &[Operation]| check_listings("k", 3, history);
    let put = || op(0, Kind::Put, None, 0..1);
    assert_eq!(
        violations(&[put(), listing(&["k"], 2)]),
        Vec::<String>::new()
    );
    assert!(violations(&[put(), listing(&[], 2)])[0].contains("lacks it"));
    assert_eq!(violations(&[put(), listing(&[], 1)]), Vec::<String>::new());
    assert!(violations(&[listing(&["k"], 1)])[0].contains("nothing was there"));
    let late = op(0, Kind::Put, None, 8..9);
    assert!(violations(&[late, listing(&["k"], 1)])[0].contains("nothing was there"));

    // Either the value or its replacement is live, so the key must be listed.
    let next = with_unknown_outcome(op(1, Kind::Put, Some(&[0]), 2..3));
    assert!(violations(&[put(), next, listing(&[], 2)])[0].contains("lacks it"));
    let delete = || op(2, Kind::Delete, Some(&[0]), 4..5);
    assert_eq!(
        violations(&[put(), delete(), listing(&[], 2)]),
        Vec::<String>::new()
    );
    assert!(violations(&[put(), delete(), listing(&["k"], 2)])[0].contains("nothing was there"));
    assert_eq!(
        violations(&[put(), delete(), listing(&["k"], 1)]),
        Vec::<String>::new()
    );
    assert!(violations(&[listing(&["x", "k"], 1)])[0].contains("out of order"));
}

#[test]
fn a_value_that_a_get_has_returned_must_not_be_lost() {
    let history = |returned: &[u64]| {
        [
            op(0, Kind::Put, None, 0..1),
            with_unknown_outcome(op(1, Kind::Put, Some(&[0]), 2..3)),
            op(2, Kind::Get(returned.to_vec()), None, 4..5),
            op(3, Kind::Delete, Some(&[1]), 6..7),
        ]
    };
    assert_eq!(find_violations(&history(&[1]), &[]), Vec::<String>::new());
    assert!(find_violations(&history(&[1]), &[0])[0].contains("operation 1 removed it"));
}

#[test]
fn a_removed_value_must_not_come_back() {
    let history = [
        op(0, Kind::Put, None, 0..1),
        op(1, Kind::Delete, Some(&[0]), 2..3),
    ];
    assert_eq!(find_violations(&history, &[]), Vec::<String>::new());
    assert!(find_violations(&history, &[0])[0].contains("removed it"));
}

#[test]
fn a_strict_get_must_show_acknowledged_values() {
    let history = |returned: &[u64], r| {
        let mut get = op(1, Kind::Get(returned.to_vec()), None, 2..3);
        get.strict.1 = r;
        [op(0, Kind::Put, None, 0..1), get]
    };
    assert_eq!(
        find_violations(&history(&[0], 2), &[0]),
        Vec::<String>::new()
    );
    assert!(find_violations(&history(&[], 2), &[0])[0].contains("strict get 1"));
    assert_eq!(
        find_violations(&history(&[], 1), &[0]),
        Vec::<String>::new()
    );
}

#[test]
fn a_strict_get_must_not_show_removed_values() {
    let history = |r| {
        let mut get = op(2, Kind::Get(vec![0]), None, 4..5);
        get.strict.1 = r;
        [
            op(0, Kind::Put, None, 0..1),
            op(1, Kind::Delete, Some(&[0]), 2..3),
            get,
        ]
    };
    assert!(find_violations(&history(2), &[])[0].contains("had removed it before"));
    assert_eq!(find_violations(&history(1), &[]), Vec::<String>::new());
}

#[test]
fn a_drop_removes_earlier_values_and_no_later_ones() {
    let mut drop = op(1, Kind::Drop, None, 2..3);
    drop.key = String::new();
    let get = |returned: &[u64], r| {
        let mut get = op(3, Kind::Get(returned.to_vec()), None, 6..7);
        get.strict.1 = r;
        get
    };
    let put = |id, times| op(id, Kind::Put, None, times);
    let history =
        |returned: &[u64], r| [put(0, 0..1), drop.clone(), put(2, 4..5), get(returned, r)];
    assert_eq!(
        find_violations(&history(&[2], 2), &[2]),
        Vec::<String>::new()
    );
    assert!(find_violations(&history(&[2], 2), &[0, 2])[0].contains("operation 1 removed it"));
    assert!(
        find_violations(&history(&[2], 2), &[])[0].contains("put 2 was acknowledged and is lost")
    );
    assert!(find_violations(&history(&[0, 2], 2), &[2])[0].contains("had removed it before"));
    // One replica may be unaware of the drop.
    assert_eq!(
        find_violations(&history(&[0, 2], 1), &[2]),
        Vec::<String>::new()
    );
    // A replica unaware of the drop also misses a delete that finds nothing in the next generation,
    // regardless of the delete's quorum.
    let mut delete = op(2, Kind::Delete, None, 4..5);
    delete.strict = (3, 2);
    let history = [put(0, 0..1), drop.clone(), delete, get(&[0], 1)];
    assert_eq!(find_violations(&history, &[]), Vec::<String>::new());
    let [first, _, delete, get] = history;
    assert!(find_violations(&[first, delete, get], &[])[0].contains("had removed it before"));
    // If most nodes that knew of the drop are permanently lost, the drop can take effect again
    // until the survivors learn of it.
    let mut fragile = drop.clone();
    fragile.fragile = true;
    assert_eq!(
        find_violations(&[fragile, put(2, 4..5)], &[]),
        Vec::<String>::new()
    );
    // A put that overlaps in time with the drop may have come before or after it.
    let history = [put(0, 0..3), drop.clone()];
    assert_eq!(find_violations(&history, &[0]), Vec::<String>::new());
    assert_eq!(find_violations(&history, &[]), Vec::<String>::new());
}

#[test]
fn a_delete_without_context_removes_every_value_in_its_read_quorum() {
    let delete = op(1, Kind::Delete, None, 2..3);
    let history = [op(0, Kind::Put, None, 0..1), delete];
    assert_eq!(find_violations(&history, &[]), Vec::<String>::new());
    assert!(find_violations(&history, &[0])[0].contains("removed it"));
}

#[test]
fn an_if_absent_put_must_fail_if_the_key_has_a_value() {
    let create = |times| with_condition(Condition::Absent, op(1, Kind::Put, None, times));
    let first = || op(0, Kind::Put, None, 0..1);
    // Two concurrent puts may both find the key absent.
    assert_eq!(
        find_violations(&[first(), create(0..3)], &[0, 1]),
        Vec::<String>::new()
    );
    assert!(find_violations(&[first(), create(2..3)], &[1])[0].contains("is lost"));
    let both = find_violations(&[first(), create(2..3)], &[0, 1]);
    assert!(
        both.iter().any(|v| v.contains("is all there is")),
        "{both:?}"
    );
    // The value may be gone if it was deleted earlier, but must not then appear beside the new one.
    let removed = || with_unknown_outcome(op(2, Kind::Delete, Some(&[0]), 1..2));
    let history = [first(), create(4..5), removed()];
    assert_eq!(find_violations(&history, &[1]), Vec::<String>::new());
    assert!(find_violations(&history, &[0, 1])[0].contains("removed it"));
    // A later put that has seen only the new value does not explain the loss of the first.
    let later = op(2, Kind::Put, Some(&[1]), 6..7);
    assert!(!find_violations(&[first(), create(2..3), later], &[2]).is_empty());
    // A read quorum that need not overlap with the put's replicas proves nothing.
    let mut alone = create(2..3);
    alone.strict = (2, 1);
    assert_eq!(
        find_violations(&[first(), alone], &[0, 1]),
        Vec::<String>::new()
    );
}

#[test]
fn a_condition_on_one_value_permits_only_its_removal() {
    let history = |named: &[u64]| {
        [
            op(0, Kind::Put, None, 0..1),
            op(1, Kind::Put, None, 0..1),
            with_condition(Condition::One(named.to_vec()), op(2, Kind::Put, None, 0..3)),
        ]
    };
    assert_eq!(
        find_violations(&history(&[0]), &[1, 2]),
        Vec::<String>::new()
    );
    assert!(
        find_violations(&history(&[0]), &[2])[0].contains("put 1 was acknowledged and is lost")
    );
    assert!(find_violations(&history(&[0]), &[0, 1, 2])[0].contains("removed it"));
    // If the condition names both values, the put may have found either.
    assert_eq!(
        find_violations(&history(&[0, 1]), &[0, 2]),
        Vec::<String>::new()
    );
    assert_eq!(
        find_violations(&history(&[0, 1]), &[1, 2]),
        Vec::<String>::new()
    );
}

#[test]
fn an_if_present_put_removes_the_values_it_found() {
    let replace = |times| with_condition(Condition::Present, op(1, Kind::Put, None, times));
    let first = || op(0, Kind::Put, None, 0..1);
    assert_eq!(
        find_violations(&[first(), replace(2..3)], &[1]),
        Vec::<String>::new()
    );
    assert!(!find_violations(&[first(), replace(2..3)], &[0, 1]).is_empty());
    assert_eq!(
        find_violations(&[first(), replace(0..3)], &[0, 1]),
        Vec::<String>::new()
    );
    assert!(find_violations(&[replace(0..3)], &[1])[0].contains("nobody had put any"));
    // A write of unknown outcome may take effect after its client has given up.
    let late = [
        op(0, Kind::Put, None, 4..5),
        with_unknown_outcome(replace(2..3)),
    ];
    assert_eq!(find_violations(&late, &[1]), Vec::<String>::new());
}

#[test]
fn a_failed_condition_must_really_be_false() {
    let put = |id, condition| rejected(with_condition(condition, op(id, Kind::Put, None, 2..3)));
    let first = || op(0, Kind::Put, None, 0..1);
    let absent = find_violations(&[first(), put(1, Condition::Present)], &[0]);
    assert!(absent[0].contains("[] is all there is"), "{absent:?}");
    assert!(find_violations(&[put(1, Condition::Absent)], &[])[0].contains("nobody had put any"));
    assert_eq!(
        find_violations(&[first(), put(1, Condition::Absent)], &[0]),
        Vec::<String>::new()
    );
    assert_eq!(
        find_violations(&[put(1, Condition::Present)], &[]),
        Vec::<String>::new()
    );
}

#[test]
fn a_listing_page_observes_batches_atomically() {
    let on_key = |key: &str, op: Operation| Operation {
        key: key.into(),
        ..op
    };
    let batch_put = |id: u64, seen: &[u64]| Operation {
        together: Some(3),
        ..op(id, Kind::Put, Some(seen), 20..30)
    };
    let page_get = |value: u64| Operation {
        together: Some(5),
        ..op(5, Kind::Get(vec![value]), None, 25..35)
    };
    for (shown, is_whole) in [((1, 2), true), ((3, 4), true), ((1, 4), false)] {
        let history = [
            on_key("a", op(1, Kind::Put, None, 0..10)),
            on_key("b", op(2, Kind::Put, None, 0..10)),
            on_key("a", batch_put(3, &[1])),
            on_key("b", batch_put(4, &[2])),
            on_key("a", page_get(shown.0)),
            on_key("b", page_get(shown.1)),
        ];
        let violations = check_listings("a", 3, &history);
        assert_eq!(violations.is_empty(), is_whole, "{shown:?}: {violations:?}");
    }
}
