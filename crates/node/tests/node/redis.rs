//! Buckets of kind `redis`: commands are exact within a region, and no region waits for another.

use bytes::Bytes;
use quorate_crdt::redis::Reply;
use quorate_node::{HostStats, Limits};
use quorate_protocol::{Condition, Get, KeyResponse, Options, Rejection, Request, Response};

use crate::harness::*;

#[test]
fn concurrent_increments_return_unique_values() {
    let mut c = Cluster::for_redis(&["here"; 4]);
    for number in 1..=8 {
        let at = number as usize % 4;
        assert_eq!(c.redis(at, "n", "INCR"), Reply::Int(number));
    }
}

/// The clock of the second replica is four seconds ahead. It forwards the read of a script to the
/// first replica, which also makes the write. So both agree that the value has not expired.
#[test]
fn a_script_reads_from_the_write_owner() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let [first, second, _] = c.primaries("limit");
    c.advance_clocks(MS);
    c.redis(first, "limit", "INCR");
    c.redis(first, "limit", "PEXPIRE 3000");
    c.set_clock_to(second, c.now_ms() + 4_000);
    assert_eq!(c.call(second, get("limit")), KeyResponse::Absent.into());

    let before_write = Options {
        before_write: true,
        ..Options::default()
    };
    let read = c.call(second, get("limit").with(before_write)).crdt();
    assert!(read.expires_ms > read.read_ms, "{read:?}");
    let write = run("limit", "INCR").with_context(&read.context);
    let response = c.call(second, write.on_condition(Condition::Unchanged));
    assert_matches!(response, Response::Keys(_));
}

/// A node does not know whether its clock is right before it has heard of others. Its clients can
/// write anyway.
#[test]
fn a_first_replica_with_a_wrong_clock_forwards_writes() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let replicas = c.replicas("n");
    c.set_clock(replicas[0], 365 * 24 * 60 * 60 * 1_000);
    for (at, number) in replicas.into_iter().zip(1..) {
        assert_eq!(c.redis(at, "n", "INCR"), Reply::Int(number));
    }
}

/// The first replica must know at once that a key was deleted. Otherwise a script there could store
/// it again.
#[test]
fn deletes_over_http_go_to_the_first_replica() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let replicas = c.replicas("session");
    let first = replicas[0];
    let third = replicas[2];
    c.redis(first, "session", "SET ada");
    let caller = c.submit(third, delete("session"));
    // Only the request is on its way.
    c.lose(third, replicas[1]);
    c.deliver(third, first);
    c.settle();
    assert!(c.response_to(caller).is_some());
    assert_eq!(c.redis(first, "session", "GETDEL"), Reply::Nil);
    assert_eq!(c.record(first, "session"), c.record(third, "session"));
}

/// The lock is on the first and the third replica. Then the first one is lost. The second one
/// coordinates from now on, and reads the key before it decides.
#[test]
fn a_lock_outlives_the_replica_that_has_granted_it() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let replicas = c.primaries("lock");
    let [first, second, third] = replicas;
    // The first replica takes ownership, and compares its data with the others.
    c.redis(first, "lock", "GETDEL");
    c.run_for(SECOND);
    let before = c.record(second, "lock");
    let caller = c.submit(first, run("lock", "SET ada NX"));
    c.sync(first);
    c.lose(first, second);
    c.replicate(first, third);
    assert_matches!(c.response(caller), Response::Keys(_));
    assert_eq!(c.record(second, "lock"), before);

    c.disconnect(first);
    assert_eq!(c.redis(third, "lock", "SET bob NX"), Reply::Nil);
    let value = Reply::Bulk(Bytes::from_static(b"ada"));
    assert_eq!(c.redis(second, "lock", "GETDEL"), value);
    assert_eq!(c.redis(third, "lock", "SET bob NX"), Reply::ok());
}

#[test]
fn regions_with_local_conditions_increment_independently_and_then_converge() {
    let mut c = Cluster::for_redis(&["eu", "us"]);
    let local = properties(|p| p.local_conditions = Some(true));
    c.manage(0, quorate_protocol::BucketAction::Update(local));
    assert_eq!(c.redis(0, "n", "INCR"), Reply::Int(1));
    c.unlink(0, 1);
    assert_eq!(c.redis(0, "n", "INCRBY 10"), Reply::Int(11));
    assert_eq!(c.redis(1, "n", "INCRBY 100"), Reply::Int(101));
    c.link(0, 1);
    c.run_for(20 * SECOND);
    for at in 0..2 {
        assert_eq!(c.redis(at, "n", "INCRBY 0"), Reply::Int(111));
    }
}

/// A get with these commands.
fn read(key: &str, lines: &[&str]) -> Request {
    let Request::Get(get) = get(key) else {
        unreachable!()
    };
    let commands = Some(lines.iter().map(|line| command(line).encode()).collect());
    Request::Get(Get { commands, ..get })
}

fn replies(replies: &[Reply]) -> Response {
    KeyResponse::Replies(Reply::encode(replies)).into()
}

#[test]
fn a_get_with_commands_returns_only_their_replies() {
    let mut c = Cluster::for_redis(&["here"; 4]);
    c.redis(0, "tags", "SADD a b c");
    for at in 0..4 {
        let found = c.call(at, read("tags", &["SISMEMBER z", "TTL"]));
        assert_eq!(found, replies(&[Reply::Int(0), Reply::Int(-1)]));
    }
    let rejected = c.rejected(0, read("tags", &["SREM a"]));
    assert_matches!(rejected, Rejection::Malformed(_));
}

#[test]
fn a_request_is_rejected_if_its_client_has_no_room_for_the_response() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let text = "x".repeat(1_000);
    c.redis(0, "k", &format!("SET {text}"));
    let room = |bytes| Options {
        response_bytes_max: Some(bytes),
        ..Options::default()
    };
    for request in [get("k"), read("k", &["GET"]), run("k", "GETDEL")] {
        let rejected = c.call(0, request.clone().with(room(500)));
        let Rejection::TooLarge { size, limit: 500 } = rejected.rejection() else {
            panic!("{rejected:?}");
        };
        assert_eq!(c.redis(0, "k", "STRLEN"), Reply::Int(1_000));
        assert_matches!(
            c.call(0, request.with(room(size as u32))),
            Response::Keys(_)
        );
    }
}

/// Over QUIC, a client need not say how much room it has.
#[test]
fn replies_that_wait_for_a_quorum_count_as_memory_of_their_request() {
    let limits = Limits {
        requests_bytes_max: 1_000_000,
        ..no_maintenance()
    };
    let mut c = Cluster::for_redis_with(&["here"; 3], limits);
    let first = c.replicas("h")[0];
    let line = format!("HSET f {}", "x".repeat(10_000));
    c.redis(first, "h", &line);
    let write = run_all("h", &["HSET g 1", &format!("HMGET{}", " f".repeat(60))]);
    let callers = [(); 3].map(|()| c.submit(first, write.clone()));
    c.settle();
    assert_eq!(c.rejection(callers[2]), Rejection::Overloaded);
    assert_matches!(c.response(callers[1]), Response::Keys(_));
}

/// A script has seen the replies. A thousand copies of a large value once filled a node's memory.
#[test]
fn the_commands_of_a_script_run_atomically_and_have_one_reply() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    c.redis(0, "k", &format!("SET {}", "x".repeat(100_000)));
    let mut script = |lines: &[&str]| {
        let write = run_all("k", lines).with_context(&c.call(0, get("k")).crdt().context);
        c.call(0, write.on_condition(Condition::Unchanged))
    };
    assert_eq!(script(&["GETEX PERSIST"; 1_000]), replies(&[Reply::ok()]));
    assert_ne!(script(&["APPEND y", "SADD a"]), replies(&[Reply::ok()]));
    assert_eq!(c.redis(0, "k", "STRLEN"), Reply::Int(100_000));
}

/// Beside clients that `INCR` a key, a script hardly ever finished.
#[test]
fn other_clients_wait_between_the_read_and_the_write_of_a_reservation() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    c.redis(0, "n", "INCR");
    let read = c.call(0, get("n").with(reserving(7))).crdt();
    let next_reservation = c.submit(2, get("n").with(reserving(8)));
    c.settle();
    // It does not wait for the next reservation, too. Such queues made writes time out.
    let increment = c.submit(1, run("n", "INCR"));
    c.settle();
    assert_eq!(
        (c.response_to(increment), c.response_to(next_reservation)),
        (None, None)
    );
    assert_eq!(c.redis(1, "other", "INCR"), Reply::Int(1));
    assert_matches!(c.call(1, get("n")), Response::Keys(_));

    let write = run("n", "INCRBY 10")
        .with_context(&read.context)
        .on_condition(Condition::Unchanged)
        .with(reserving(7));
    assert_eq!(c.call(0, write), replies(&[Reply::ok()]));
    assert_eq!(c.response_to(increment), Some(&replies(&[Reply::Int(12)])));
    assert_matches!(c.response(next_reservation), Response::Keys(_));
}

#[test]
fn a_request_that_waits_for_a_reservation_is_validated_once() {
    let mut limits = no_maintenance();
    limits.requests_max = 2;
    let mut c = Cluster::for_redis_with(&["here"; 3], limits);
    let [owner, ..] = c.primaries("n");
    c.redis(owner, "n", "INCR");
    c.call(owner, get("n").with(reserving(7)));
    let waiting = [2, 3].map(|count| (c.submit(owner, run("n", "INCR")), count));
    assert_eq!(
        c.rejected_immediately(owner, get("other")),
        Rejection::Overloaded
    );
    c.run_for(300 * MS);
    for (caller, count) in waiting {
        assert_eq!(c.response_to(caller), Some(&replies(&[Reply::Int(count)])));
    }
}

#[test]
fn a_draining_node_grants_no_further_reservation() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let [owner, other, _] = c.primaries("n");
    c.call(other, get("n").with(reserving(7)));
    let waiting = [8, 9, 10].map(|number| c.submit(other, get("n").with(reserving(number))));
    c.settle();
    c.input(owner, quorate_node::Input::Drain);
    c.run_for(300 * MS);
    for caller in waiting {
        assert_matches!(c.response(caller), Response::Keys(_));
    }
}

#[test]
fn a_reservation_times_out_and_the_condition_is_still_checked() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    c.redis(0, "n", "INCR");
    let read = c.call(0, get("n").with(reserving(7))).crdt();
    let increment = c.submit(1, run("n", "INCR"));
    c.run_for(300 * MS);
    assert_eq!(c.response_to(increment), Some(&replies(&[Reply::Int(2)])));
    let write = run("n", "INCR")
        .with_context(&read.context)
        .on_condition(Condition::Unchanged)
        .with(reserving(7));
    assert_matches!(c.rejected(0, write), Rejection::ConditionFailed(_));
}

#[test]
fn a_delete_of_an_absent_key_is_stored_only_for_other_regions() {
    let mut c = Cluster::for_redis(&["eu", "us"]);
    c.disconnect(0);
    for key in ["by a client", "over HTTP"] {
        c.redis(0, key, "SET stale");
    }
    c.pass(10 * MS);
    assert_eq!(c.redis(1, "by a client", "DEL"), Reply::Int(0));
    c.change(1, delete("over HTTP"));
    c.reconnect(0);
    c.run_for(20 * SECOND);
    for key in ["by a client", "over HTTP"] {
        assert_eq!(c.redis(0, key, "GET"), Reply::Nil);
    }

    let mut c = Cluster::for_redis(&["here"; 3]);
    assert_eq!(c.redis(0, "absent", "DEL"), Reply::Int(0));
    assert!(c.is_gone("absent"));
}

#[test]
fn deletes_of_absent_keys_take_no_room_on_a_full_disk() {
    let mut c = Cluster::for_redis(&["eu", "us"]);
    c.redis(0, "present", "SET v");
    let host_stats = HostStats {
        disk_free_bytes: Some(0),
        disk_reserve_bytes: 1,
        clock_ms: c.now_ms(),
        ..HostStats::default()
    };
    c.report(0, host_stats);
    assert_eq!(c.redis(0, "present", "DEL"), Reply::Int(1));
    assert_eq!(c.redis(0, "absent", "DEL"), Reply::Int(0));
    assert!(c.has_no_record(0, "absent"));
}
