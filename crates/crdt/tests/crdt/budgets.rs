//! The separate budgets of the visible value, of counter totals and of operation ids.

use std::ops::Range;

use quorate_causal::Record;
use quorate_crdt::datatypes::duplicate_bytes;
use quorate_crdt::{
    Kind, LONG_RETENTION_MS, Operation, REMEMBERED_MS, SyncState, Value, ValueKind, WriteError,
    operation_ids, totals_bytes,
};

use crate::common::{Replica, START_MS, Write, add, at, named, plain, uuid_v7};

const EXPIRED_MS: u64 = START_MS + REMEMBERED_MS + 1_000;

fn increments(fields: Range<usize>, id: u64) -> Write {
    let update = fields
        .map(|field| format!("f{field}_counter").parse().unwrap())
        .map(|field| (field, Operation::Increment(1)))
        .collect();
    let remove = Vec::new();
    // The timestamp is in the future, so that the id is never too old.
    named(
        Operation::Update { update, remove },
        &uuid_v7(2 * START_MS, id),
    )
}

fn order(number: u64) -> Write {
    named(increments(0..1, 0).operation, &format!("order {number}"))
}

fn update(replica: &mut Replica, write: &Write, now_ms: u64) -> Result<Record, WriteError> {
    replica.write(Kind::Map, write, &Record::new(), now_ms)
}

/// Increments the first field once per id.
fn count(replica: &mut Replica, ids: Range<u64>, now_ms: u64) {
    for id in ids {
        update(replica, &increments(0..1, id), now_ms).unwrap();
    }
}

fn first_field(replica: &Replica) -> i128 {
    match replica.value(Kind::Map) {
        Some(Value::Map(fields)) => match fields[&"f0_counter".parse().unwrap()] {
            Value::Counter(value) => value,
            _ => unreachable!("the field is a counter"),
        },
        other => panic!("not a map: {other:?}"),
    }
}

fn stored_ids(replica: &Replica) -> usize {
    let items = replica.record.live();
    items.iter().map(|item| operation_ids(&item.payload)).sum()
}

#[test]
fn totals_and_ids_do_not_count_as_items_or_bytes() {
    let mut replica = Replica::new(0);
    replica.limits.items_max = 11;
    replica.limits.bytes_max = 140;
    for restart in 1..30 {
        replica.restart(restart.into());
        update(&mut replica, &increments(0..10, restart), START_MS).unwrap();
    }
    update(&mut replica, &increments(10..11, 100), START_MS).unwrap();
    assert_eq!(
        update(&mut replica, &increments(11..12, 101), START_MS),
        Err(WriteError::TooMany {
            count: 12,
            limit: 11
        })
    );
}

#[test]
#[ignore = "slow"]
fn a_map_of_200_counters_accepts_new_fields_after_60_restarts_of_three_nodes() {
    let mut replica = Replica::new(0);
    for actor in 1..=180 {
        replica.restart(actor.into());
        update(&mut replica, &increments(0..200, actor), START_MS).unwrap();
    }
    update(&mut replica, &increments(0..10_000, 0), START_MS).unwrap();
    assert_eq!(first_field(&replica), 181);
}

#[test]
fn concurrent_copies_of_an_element_count_once() {
    let mut replicas = [1, 2].map(Replica::new);
    for replica in &mut replicas {
        replica.limits.items_max = 2;
        let added = replica.write(Kind::Set, &add("a"), &Record::new(), START_MS);
        added.unwrap();
    }
    let [mut local, remote] = replicas;
    local.merge(&remote.record);
    let added = local.write(Kind::Set, &add("b"), &Record::new(), START_MS);
    added.unwrap();
}

#[test]
fn too_many_totals_reject_only_increments() {
    let mut replica = Replica::new(0);
    replica.limits.totals_bytes_max = 500;
    for actor in 1..=2 {
        replica.restart(actor.into());
        update(&mut replica, &increments(0..10, actor), START_MS).unwrap();
    }
    let rejected = update(&mut replica, &increments(0..1, 3), START_MS).unwrap_err();
    assert!(matches!(
        rejected,
        WriteError::TooManyTotals { limit: 500, .. }
    ));

    let set_flag = plain(at(&["on_flag"], Operation::Flag(true)));
    update(&mut replica, &set_flag, START_MS).unwrap();
    update(&mut replica, &plain(Operation::Delete), START_MS).unwrap();
    count(&mut replica, 3..4, START_MS);
    assert_eq!(first_field(&replica), 1);
}

#[test]
fn expired_ids_of_other_fields_and_actors_cause_no_rejection() {
    let mut replica = Replica::new(0);
    replica.limits.id_bytes_max = 2_000;
    let rejected =
        (0..100).find_map(|id| update(&mut replica, &increments(1..11, id), START_MS).err());
    assert!(matches!(rejected, Some(WriteError::TooManyIds { .. })));
    replica.restart(1);
    count(&mut replica, 100..200, EXPIRED_MS);
}

#[test]
fn a_cut_off_replica_evicts_the_newest_ids_and_only_at_the_budget() {
    let mut replica = Replica::new(0);
    replica.cut_off(START_MS);
    replica.limits.id_bytes_max = 8_000;
    replica.limits.history_bytes_max = 0;
    for id in 0..1_000 {
        count(&mut replica, id..id + 1, START_MS + id * REMEMBERED_MS);
        assert!(replica.record.encode().len() < 8_200);
        assert!(stored_ids(&replica) as u64 > id.min(300));
    }
    count(&mut replica, 0..300, START_MS + 1_000 * REMEMBERED_MS);
    assert_eq!(first_field(&replica), 1_000);
}

#[test]
fn ids_are_pruned_only_once_all_replicas_have_them() {
    let synced_before_outage = SyncState {
        synced_ms: EXPIRED_MS - 10_000,
        lost_contact_ms: Some(EXPIRED_MS),
    };
    for (sync_state, expected) in [
        (SyncState::unknown(START_MS), 101),
        (synced_before_outage, 1),
        (SyncState::SYNCED, 1),
    ] {
        let mut replica = Replica::new(0);
        replica.sync_state = sync_state;
        count(&mut replica, 0..100, START_MS);
        replica.restart(1);
        count(&mut replica, 100..101, EXPIRED_MS);
        assert_eq!(stored_ids(&replica), expected);
    }
}

/// One replica counts 30 operations and is cut off. The clients retry them at the other one, which
/// stays busy for 50 hours.
#[test]
#[ignore = "slow"]
fn retried_operations_count_once_after_a_weekend() {
    const STEP_MS: u64 = 10_000;
    const STEPS: u64 = 50 * 3_600_000 / STEP_MS;
    for is_marked in [true, false] {
        let [mut lost, mut busy] = [1, 2].map(Replica::new);
        count(&mut lost, 0..30, START_MS);
        busy.cut_off(START_MS + 3_000);
        for id in 0..30 {
            let retry = Write {
                retry: is_marked,
                ..increments(0..1, id)
            };
            update(&mut busy, &retry, START_MS + 5_000).unwrap();
        }
        for step in 1..=STEPS {
            count(&mut busy, 100 + step..101 + step, START_MS + step * STEP_MS);
        }
        assert!(busy.record.encode().len() < 70_000);
        busy.merge(&lost.record);
        assert_eq!(first_field(&busy), i128::from(30 + STEPS));
    }
}

#[test]
fn an_id_that_is_no_uuid_v7_is_remembered_for_a_day() {
    let mut replica = Replica::new(0);
    update(&mut replica, &order(17), START_MS).unwrap();
    count(&mut replica, 0..200, EXPIRED_MS);
    count(&mut replica, 200..400, START_MS + LONG_RETENTION_MS - 1);
    update(&mut replica, &order(17), START_MS + LONG_RETENTION_MS - 1).unwrap();
    assert_eq!(first_field(&replica), 401);

    count(&mut replica, 400..500, START_MS + 2 * LONG_RETENTION_MS);
    assert_eq!(stored_ids(&replica), 100);
}

#[test]
fn ids_that_are_no_uuid_v7_leave_room_for_those_that_are() {
    let mut replica = Replica::new(0);
    replica.limits.id_bytes_max = 4_000;
    let rejected = (0..1_000)
        .find_map(|id| update(&mut replica, &order(id), START_MS + id * REMEMBERED_MS).err())
        .unwrap();
    assert!(matches!(rejected, WriteError::TooManyIds { .. }));
    assert!(rejected.to_string().contains("UUIDv7"));
    let now_ms = START_MS + 500 * REMEMBERED_MS;
    count(&mut replica, 0..50, now_ms);
    update(&mut replica, &plain(Operation::Delete), now_ms).unwrap();
}

/// Removes the counter `f{field}` without a context.
fn removal(field: usize) -> Write {
    plain(Operation::Update {
        update: [].into(),
        remove: vec![format!("f{field}_counter").parse().unwrap()],
    })
}

#[test]
fn a_removal_is_kept_for_a_replica_that_is_cut_off() {
    let [mut local, mut lost] = [1, 2].map(Replica::new);
    count(&mut lost, 0..100, START_MS);
    local.merge(&lost.record);
    local.cut_off(START_MS + 1_000);
    update(&mut local, &removal(0), START_MS + 2_000).unwrap();
    for field in 1..1_500 {
        let now_ms = START_MS + 60_000 * field as u64;
        let increment = plain(increments(field..field + 1, 0).operation);
        update(&mut local, &increment, now_ms).unwrap();
        update(&mut local, &removal(field), now_ms).unwrap();
    }
    // The lost replica cannot know the later totals, so their removals are not all kept.
    assert!(local.record.live().len() < 1_010);
    count(&mut lost, 100..101, START_MS + 3_000);
    local.merge(&lost.record);
    assert_eq!(first_field(&local), 1);
}

#[test]
fn retried_and_duplicated_ids_outlive_their_chunks() {
    let [mut local, mut remote] = [1, 2].map(Replica::new);
    let retry = Write {
        retry: true,
        ..increments(0..1, 0)
    };
    update(&mut local, &retry, START_MS).unwrap();
    count(&mut local, 1..200, START_MS);
    count(&mut remote, 100..101, START_MS);
    local.merge(&remote.record);

    count(&mut local, 200..201, EXPIRED_MS);
    assert_eq!(stored_ids(&local), 4);
    count(&mut local, 0..1, EXPIRED_MS);
    assert_eq!(first_field(&local), 201);
}

/// Counts 25 updates of two fields on both replicas, as after a brief partition.
fn count_twice(replicas: &mut [Replica; 2], round: u64, now_ms: u64) -> Result<(), WriteError> {
    let [first, second] = replicas;
    let result = (25 * round..25 * (round + 1)).try_for_each(|id| {
        let write = increments(0..2, id);
        update(first, &write, now_ms)?;
        let retry = Write {
            retry: true,
            ..write
        };
        update(second, &retry, now_ms).map(drop)
    });
    first.merge(&second.record);
    second.merge(&first.record);
    result
}

#[test]
fn ids_of_duplicates_use_the_totals_budget_until_their_counter_is_removed() {
    const ROUND_MS: u64 = 2 * LONG_RETENTION_MS;
    let mut replicas = [1, 2].map(Replica::new);
    for replica in &mut replicas {
        replica.limits.id_bytes_max /= 1_000;
        replica.limits.totals_bytes_max /= 1_000;
    }
    let mut round = 0;
    let rejected = loop {
        match count_twice(&mut replicas, round, START_MS + round * ROUND_MS) {
            Ok(()) => round += 1,
            Err(rejected) => break rejected,
        }
    };
    let [local, mut remote] = replicas;
    let size = totals_bytes(local.record.live()) + duplicate_bytes(&local.record).unwrap();
    let limit = local.limits.totals_bytes_max;
    assert_eq!(rejected, WriteError::TooManyTotals { size, limit });
    assert_eq!(first_field(&local), i128::from(25 * round));

    // The delete carries all ids, and later increments keep them, even in sync with all replicas.
    let ids = stored_ids(&remote);
    let now_ms = START_MS + (round + 1) * ROUND_MS;
    let delete = update(&mut remote, &plain(Operation::Delete), now_ms).unwrap();
    let sent = delete.live().iter().map(|s| operation_ids(&s.payload));
    assert_eq!(sent.sum::<usize>(), ids);
    assert_eq!(duplicate_bytes(&remote.record), Ok(0));
    count(&mut remote, 1_000..1_100, now_ms);
    assert_eq!(first_field(&remote), 100);
    assert_eq!(stored_ids(&remote), ids + 100);

    remote.merge(&ValueKind::Map.rules().pruning_delta(&remote.record, now_ms));
    assert_eq!(stored_ids(&remote), 100);
}

#[test]
fn ids_of_duplicates_do_not_make_a_replica_that_is_behind_drop_other_ids() {
    let mut replicas = [1, 2].map(Replica::new);
    for round in 0..3 {
        count_twice(&mut replicas, round, START_MS).unwrap();
    }
    let [mut local, _] = replicas;
    local.cut_off(START_MS);
    local.limits.id_bytes_max = 4_000;
    let ids = stored_ids(&local);
    for id in 100..300 {
        count(&mut local, id..id + 1, START_MS + id * REMEMBERED_MS);
    }
    assert_eq!(stored_ids(&local), ids + 200);
}

#[test]
fn scattered_retries_do_not_fill_the_budget_of_a_replica_that_is_behind() {
    let mut replica = Replica::new(0);
    replica.cut_off(START_MS);
    replica.limits.id_bytes_max = 4_000;
    for id in 0..2_000 {
        let write = Write {
            retry: id % 50 == 0,
            ..increments(0..1, id)
        };
        update(&mut replica, &write, START_MS + id * 10_000).unwrap();
    }
    assert!(replica.record.encode().len() < 6_000);
}

#[test]
fn repeated_resets_of_busy_counters_leave_a_bounded_record() {
    let mut replica = Replica::new(0);
    let increment = plain(increments(0..1_000, 0).operation);
    for round in 0..40 {
        let reset = Write {
            context: Some(replica.shown()),
            ..plain(Operation::Delete)
        };
        update(&mut replica, &increment, START_MS + round).unwrap();
        update(&mut replica, &reset, START_MS + round).unwrap();
        assert_eq!(first_field(&replica), 1);
    }
    assert!(replica.record.encode().len() < 170_000);
}

#[test]
fn a_small_request_cannot_store_a_huge_removal() {
    let outer = format!("{}_map", "x".repeat(1_000));
    let removal = Operation::Change {
        add: Vec::new(),
        remove: (0..10_000).map(|n| format!("f{n}_counter")).collect(),
    };
    let write = plain(at(&[outer.as_str(); 7], removal));
    let result = update(&mut Replica::new(0), &write, START_MS);
    assert!(matches!(result, Err(WriteError::RemovalTooLarge { .. })));
}

/// The size of the field names in the path of [`deeply_nested`].
const NESTED_PATH_BYTES: usize = 7_000;

fn deeply_nested(operation: Operation) -> Write {
    let outer = format!("{}_map", "x".repeat(1_000));
    plain(at(&[outer.as_str(); 7], operation))
}

fn add_to_set(elements: impl Iterator<Item = usize>) -> Operation {
    let addition = Operation::Change {
        add: elements.map(|element| element.to_string()).collect(),
        remove: Vec::new(),
    };
    at(&["s_set"], addition)
}

/// The item limit is checked on the copies, so it would report `TooMany` for these writes.
#[test]
fn additions_with_huge_field_paths_are_rejected_before_the_paths_are_copied() {
    const COUNT: usize = 19_900;
    let fields = |kind: &str, operation: Operation| Operation::Update {
        update: (0..COUNT)
            .map(|n| (format!("{n:05}_{kind}").parse().unwrap(), operation.clone()))
            .collect(),
        remove: Vec::new(),
    };
    for (operation, name_bytes) in [
        (add_to_set(0..COUNT), 1),
        (fields("counter", Operation::Increment(1)), 5),
        (fields("register", Operation::Assign("v".to_owned())), 5),
        (fields("flag", Operation::Flag(true)), 5),
    ] {
        assert_eq!(
            update(&mut Replica::new(0), &deeply_nested(operation), START_MS),
            Err(WriteError::TooLarge {
                size: COUNT * (NESTED_PATH_BYTES + name_bytes),
                limit: 1 << 20,
            })
        );
    }
}

#[test]
fn a_repeated_element_counts_once_toward_the_field_path_limit() {
    let write = deeply_nested(add_to_set(std::iter::repeat_n(7, 19_900)));
    let delta = update(&mut Replica::new(0), &write, START_MS).unwrap();
    assert_eq!(delta.live().len(), 1);
}

#[test]
fn a_value_with_huge_field_paths_can_be_restored_and_rewritten() {
    let write = deeply_nested(add_to_set(0..700));
    let mut replica = Replica::new(0);
    let ordinary = replica.limits;
    let rejected = update(&mut replica, &write, START_MS);
    assert!(matches!(rejected, Err(WriteError::TooLarge { .. })));

    replica.limits = ordinary.for_oversized_restore();
    update(&mut replica, &write, START_MS).unwrap();
    replica.limits = ordinary;
    update(&mut replica, &write, START_MS).unwrap();
    assert_eq!(replica.record.live().len(), 700);
}
