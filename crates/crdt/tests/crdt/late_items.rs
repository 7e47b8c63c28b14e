//! The TTL of a counter, set or map covers the additions that are made before it ends, also at a
//! replica that does not know it. Later additions start a new value.

use quorate_causal::Record;
use quorate_crdt::{
    Action, ExpiryRule, ExpiryUpdate, Kind, Operation, OperationBatch, Value, VisibleValue, Write,
    deletable_dots,
};

use crate::common::{Replica, START_MS, add, bucket_of, set};

const MINUTE_MS: u64 = 60_000;

/// Two replicas of one key. Times are in minutes since the start.
struct Pair {
    kind: Kind,
    replicas: [Replica; 2],
}

fn time_ms(minute: u64) -> u64 {
    START_MS + minute * MINUTE_MS
}

fn until(minute: u64) -> ExpiryUpdate {
    ExpiryUpdate {
        at_ms: Some(time_ms(minute)),
        rule: ExpiryRule::Set,
    }
}

fn change(operation: Operation, expiry: Option<ExpiryUpdate>) -> Action {
    Action::Change(OperationBatch {
        operations: vec![operation],
        expiry,
        ..OperationBatch::default()
    })
}

fn adding(element: &str) -> Action {
    change(add(element).operation, None)
}

fn counting(by: i64) -> Action {
    change(Operation::Increment(by), None)
}

impl Pair {
    fn new(kind: Kind) -> Self {
        let replicas = [1, 2].map(Replica::new);
        Pair { kind, replicas }
    }

    fn write(&mut self, replica: usize, minute: u64, action: Action) {
        let write = Write {
            action,
            context: None,
        };
        let kind = bucket_of(self.kind);
        let change = self.replicas[replica].change(kind, &write, &Record::new(), time_ms(minute));
        change.unwrap();
    }

    fn cut(&mut self, minute: u64) {
        for replica in &mut self.replicas {
            replica.cut_off(time_ms(minute));
        }
    }

    fn meet(&mut self) {
        let [first, second] = &mut self.replicas;
        first.merge(&second.record);
        second.merge(&first.record);
        assert_eq!(first.record.live(), second.record.live());
    }

    fn prune(&mut self, minute: u64) {
        let rules = bucket_of(self.kind).rules();
        let delta = rules.pruning_delta(&self.replicas[0].record, time_ms(minute));
        self.replicas[0].merge(&delta);
        for Replica { record, .. } in &mut self.replicas {
            record.drop_values(&deletable_dots(record, time_ms(minute)));
        }
        self.meet();
    }

    /// The value at the first replica, which must not depend on whether expired items are hidden.
    fn value(&self, minute: u64) -> Option<Value> {
        let rules = bucket_of(self.kind).rules();
        let record = &self.replicas[0].record;
        assert_eq!(Record::decode(&record.encode()).as_ref(), Ok(record));
        let shown = rules.show(record, time_ms(minute)).unwrap();
        let mut hidden = record.clone();
        rules.hide_expired(&mut hidden, time_ms(minute));
        assert_eq!(rules.show(&hidden, time_ms(minute)).unwrap(), shown);
        shown.map(|view| match view.content {
            VisibleValue::Crdt(value, _) => value,
            VisibleValue::Whole(_) => unreachable!("the value is a CRDT"),
        })
    }
}

#[test]
fn a_first_ttl_covers_a_concurrent_increment() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(5));
    pair.meet();
    pair.write(0, 1, Action::Expire(until(10)));
    pair.write(1, 1, counting(1));
    pair.meet();
    assert_eq!(pair.value(9), Some(Value::Counter(6)));
    assert_eq!(pair.value(10), None);
}

#[test]
fn a_value_that_is_created_with_a_ttl_covers_concurrent_additions() {
    let mut pair = Pair::new(Kind::Set);
    pair.write(0, 0, change(add("a").operation, Some(until(10))));
    pair.write(1, 1, adding("b"));
    pair.meet();
    assert_eq!(pair.value(9), set(&["a", "b"]));
    assert_eq!(pair.value(10), None);
}

#[test]
fn a_covered_addition_follows_changes_of_the_ttl() {
    let never = ExpiryUpdate::default();
    let at_least = ExpiryUpdate {
        rule: ExpiryRule::AtLeast,
        ..until(30)
    };
    for (update, at_end) in [(until(30), None), (at_least, None), (never, set(&["b"]))] {
        let mut pair = Pair::new(Kind::Set);
        pair.write(0, 0, change(add("a").operation, Some(until(10))));
        pair.write(1, 1, adding("b"));
        pair.meet();
        pair.write(0, 2, change(crate::common::remove("a").operation, None));
        pair.write(0, 3, Action::Expire(update));
        assert_eq!(pair.value(29), set(&["b"]));
        assert_eq!(pair.value(30), at_end);
    }
}

#[test]
fn the_ttl_of_a_deleted_value_does_not_cover_the_next_one() {
    let mut pair = Pair::new(Kind::Set);
    pair.write(0, 0, change(add("a").operation, Some(until(10))));
    pair.write(0, 1, Action::Delete);
    pair.write(0, 2, adding("b"));
    assert_eq!(pair.value(99), set(&["b"]));
}

#[test]
fn an_addition_after_the_deadline_starts_a_new_value() {
    for first_end in [None, Some(until(100))] {
        let mut pair = Pair::new(Kind::Set);
        pair.write(0, 0, change(add("old").operation, first_end));
        pair.meet();
        pair.cut(1);
        pair.write(0, 2, Action::Expire(until(10)));
        pair.write(1, 9, adding("early"));
        pair.write(1, 11, adding("late"));
        pair.meet();
        assert_eq!(pair.value(12), set(&["late"]));
        // A TTL for the new value does not bring the old one back.
        pair.write(0, 12, Action::Expire(until(200)));
        pair.meet();
        assert_eq!(pair.value(199), set(&["late"]));
        assert_eq!(pair.value(200), None);
    }
}

#[test]
fn a_late_total_counts_without_the_expired_increments() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.meet();
    pair.cut(1);
    pair.write(0, 2, Action::Expire(until(10)));
    pair.write(1, 11, counting(1));
    pair.write(1, 12, counting(2));
    pair.meet();
    assert_eq!(pair.value(13), Some(Value::Counter(3)));
    pair.prune(999);
    assert_eq!(pair.value(999), Some(Value::Counter(3)));

    pair.write(1, 1_000, counting(4));
    pair.meet();
    pair.prune(9_999);
    assert_eq!(pair.replicas[0].record.expired(u64::MAX).count(), 0);
    assert_eq!(pair.value(9_999), Some(Value::Counter(7)));
}

#[test]
fn an_unused_baseline_is_pruned() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.cut(1);
    for minute in 2..10 {
        pair.write(1, minute, counting(1));
    }
    pair.meet();
    assert_eq!(pair.replicas[0].record.live().len(), 9);
    pair.prune(10);
    assert_eq!(pair.replicas[0].record.live().len(), 1);
    assert_eq!(pair.value(10), Some(Value::Counter(108)));
}

#[test]
fn a_deadline_covers_the_known_items_of_a_fast_clock() {
    let mut pair = Pair::new(Kind::Set);
    pair.write(1, 30, adding("a"));
    pair.meet();
    pair.write(0, 1, Action::Expire(until(2)));
    assert_eq!(pair.value(2), None);
    pair.write(0, 3, adding("b"));
    assert_eq!(pair.value(99), set(&["b"]));
}

#[test]
fn an_extension_in_an_isolated_region_outlasts_many_newer_values() {
    let mut pair = Pair::new(Kind::Set);
    pair.write(0, 0, change(add("old").operation, Some(until(5))));
    pair.meet();
    pair.cut(1);
    pair.write(1, 2, Action::Expire(until(9_000)));
    for minute in (10..1_000).step_by(2) {
        pair.write(
            0,
            minute,
            change(add("new").operation, Some(until(minute + 1))),
        );
    }
    assert!(pair.replicas[0].record.live().len() < 10);
    pair.meet();
    assert_eq!(pair.value(2_000), set(&["old"]));
}

#[test]
fn a_total_is_not_continued_from_a_baseline_that_has_received_a_ttl() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.meet();
    pair.cut(1);
    pair.write(1, 2, counting(50));
    pair.write(0, 3, Action::Expire(until(10)));
    pair.meet();
    pair.write(1, 4, counting(1));
    pair.meet();
    assert_eq!(pair.value(5), Some(Value::Counter(151)));
    assert_eq!(pair.value(10), None);
}

#[test]
fn a_second_outage_gets_its_own_baseline() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.cut(1);
    pair.write(1, 2, counting(50));
    pair.meet();
    pair.cut(20);
    pair.replicas[1].sync_state.synced_ms = time_ms(10);
    pair.write(0, 21, Action::Expire(until(30)));
    pair.write(1, 31, counting(1));
    pair.meet();
    assert_eq!(pair.value(32), Some(Value::Counter(1)));
}

#[test]
fn increments_that_the_deadline_had_not_seen_expire_with_it() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.meet();
    pair.cut(1);
    pair.write(0, 2, Action::Expire(until(30)));
    for minute in 5..35 {
        pair.write(1, minute, counting(1));
    }
    pair.meet();
    assert_eq!(pair.value(40), Some(Value::Counter(5)));
    pair.prune(999);
    assert_eq!(pair.value(999), Some(Value::Counter(5)));
}

#[test]
fn a_long_history_is_thinned_evenly() {
    for deadline in [100, 1_234, 2_900] {
        let mut pair = Pair::new(Kind::Counter);
        pair.write(1, 0, counting(100));
        pair.meet();
        pair.cut(1);
        pair.write(0, 2, Action::Expire(until(deadline)));
        for minute in 2..3_000 {
            pair.write(1, minute, counting(1));
        }
        assert_eq!(pair.replicas[1].record.live().len(), 33);
        pair.meet();
        let Some(Value::Counter(count)) = pair.value(3_000) else {
            panic!("the late increments are lost");
        };
        let late = i128::from(3_000 - deadline);
        assert!((late..=late + 3_000 / 15).contains(&count), "{count}");
    }
}

#[test]
fn a_key_with_large_totals_keeps_one_baseline() {
    let mut pair = Pair::new(Kind::Counter);
    pair.replicas[1].limits.history_bytes_max = 0;
    pair.write(1, 0, counting(100));
    pair.meet();
    pair.cut(1);
    pair.write(0, 2, Action::Expire(until(20)));
    for minute in 20..30 {
        pair.write(1, minute, counting(1));
    }
    assert_eq!(pair.replicas[1].record.live().len(), 2);
    pair.meet();
    assert_eq!(pair.value(30), Some(Value::Counter(10)));
}

#[test]
fn a_total_expires_although_its_actor_has_not_noticed_the_outage() {
    for first_end in [None, Some(until(100))] {
        for expire in [
            Action::Expire(until(3)),
            change(Operation::Increment(7), Some(until(3))),
        ] {
            let mut pair = Pair::new(Kind::Counter);
            pair.write(1, 0, change(Operation::Increment(100), first_end));
            pair.meet();
            pair.write(0, 2, expire);
            pair.write(1, 4, counting(1));
            pair.meet();
            assert_eq!(pair.value(5), Some(Value::Counter(1)));
            pair.prune(70);
            assert_eq!(pair.value(70), Some(Value::Counter(1)));
            pair.write(1, 71, counting(2));
            pair.meet();
            assert_eq!(pair.value(72), Some(Value::Counter(3)));
        }
    }
}

#[test]
fn a_snapshot_follows_an_extension_and_is_pruned() {
    let mut pair = Pair::new(Kind::Counter);
    pair.write(1, 0, counting(100));
    pair.meet();
    for _ in 0..10 {
        pair.write(0, 2, Action::Expire(until(3)));
        pair.write(0, 2, Action::Expire(until(50)));
    }
    assert_eq!(pair.replicas[0].record.live().len(), 3);
    pair.meet();
    pair.write(1, 4, counting(1));
    pair.meet();
    pair.prune(5);
    assert_eq!(pair.replicas[0].record.live().len(), 2);
    assert_eq!(pair.value(49), Some(Value::Counter(101)));
    assert_eq!(pair.value(50), None);
}

#[test]
fn a_history_keeps_moving_once_its_key_has_no_room() {
    let mut pair = Pair::new(Kind::Counter);
    pair.replicas[1].limits.history_bytes_max = 400;
    pair.write(1, 0, counting(100));
    pair.meet();
    pair.cut(1);
    pair.write(0, 2, Action::Expire(until(900)));
    for minute in 2..1_000 {
        pair.write(1, minute, counting(1));
    }
    assert!(pair.replicas[1].record.live().len() < 15);
    pair.meet();
    let count = pair.value(1_000);
    assert!(matches!(count, Some(Value::Counter(100..300))), "{count:?}");
}
