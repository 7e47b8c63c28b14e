//! The limits of Redis collections that many actors have incremented.

use quorate_crdt::{Operation, Reply};

use super::*;

/// Runs the commands in one write, and returns their replies.
fn run(replica: &mut IndexedReplica, lines: &[&str]) -> Vec<Reply> {
    let operations = lines
        .iter()
        .map(|line| Operation::Redis(KeyCommand::parse(line).unwrap()))
        .collect();
    let write = Write {
        action: Action::Change(OperationBatch {
            operations,
            ..OperationBatch::default()
        }),
        context: None,
    };
    let change = replica.compute(&write).unwrap();
    replica.merge(&change.record);
    change.replies
}

#[track_caller]
fn assert_accepted(replica: &mut IndexedReplica, lines: &[&str]) {
    assert_eq!(run(replica, lines).iter().find_map(Reply::error), None);
}

/// Replaces `#` by a name so long that 16 totals reach their limit.
fn with_long_name(line: &str) -> String {
    line.replace('#', &"n".repeat(512 << 10))
}

/// Returns a replica that has run the increment after each of 16 restarts. The limits of its value
/// leave room for three items, of which one may have a long name.
fn aged_replica(insert: &str, increment: &str) -> IndexedReplica {
    let mut replica = IndexedReplica::new(ValueKind::Redis, 1);
    replica.limits.items_max = 3;
    assert_accepted(&mut replica, &[&insert.replace('#', "first")]);
    let increment = with_long_name(increment);
    for _ in 0..16 {
        replica.last_dot.actor.0 += 1;
        assert_accepted(&mut replica, &[&increment]);
    }
    replica
}

#[test]
fn the_limit_of_totals_rejects_only_increments() {
    for (insert, increment, remove) in [
        ("HSET # 1", "HINCRBY # 1", "HDEL #"),
        ("HSET # 1", "HINCRBYFLOAT # 0.5", "HDEL #"),
        ("ZADD 1 #", "ZINCRBY 1 #", "ZREM #"),
    ] {
        for remedy in [insert, remove, "DEL"] {
            let mut replica = aged_replica(insert, increment);
            let increment = increment.replace('#', "first");
            let declined = replica.declined;
            let replies = run(&mut replica, &[&increment, &insert.replace('#', "new")]);
            let error = replies[0]
                .error()
                .expect("the limit is reached")
                .to_string();
            assert!(error.contains("totals (limit 8388608)"), "{error}");
            assert_eq!(replies[1], Reply::Int(1));
            assert_eq!(replica.declined, declined, "rejections use the index");

            assert_accepted(&mut replica, &[&with_long_name(remedy)]);
            assert_accepted(&mut replica, &[&increment]);
        }
    }
}

#[test]
fn totals_of_a_deleted_or_expired_value_do_not_count() {
    let mut deleted = aged_replica("HSET # 1", "HINCRBY # 1");
    assert_accepted(&mut deleted, &["DEL", "HINCRBY new 1"]);

    let mut expired = aged_replica("HSET # 1", "HINCRBY # 1");
    assert_accepted(&mut expired, &["PEXPIRE 10"]);
    expired.now_ms += 10;
    assert_accepted(&mut expired, &["HINCRBY new 1"]);
}
