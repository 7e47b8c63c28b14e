//! Buckets of kind `redis`: commands are exact within a region, and no region waits for another.

use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_crdt::redis::{KeyCommand, Reply};
use quorate_node::{HostStats, Input};
use quorate_protocol::{
    Action, Answer, BucketKind, Change, Condition, Get, KeyAnswer, Options, Refusal, Request,
};

use crate::harness::{
    Cluster, With as _, delete, found_typed, get, nothing_happened, refusal, write_key,
};
use crate::maintenance::{SECOND, calm};
use crate::ttl::now_ms;
use crate::typed::{create, set_clock};

/// A command without its key.
pub(crate) fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).unwrap())
}

pub(crate) fn run(key: &str, line: &str) -> Request {
    let change = Change {
        operations: vec![command(line).encode()],
        ..Change::default()
    };
    write_key(key, Action::Change(change))
}

pub(crate) fn cluster(regions: &[&str]) -> Cluster {
    cluster_with(regions, calm())
}

fn cluster_with(regions: &[&str], limits: quorate_node::Limits) -> Cluster {
    let mut c = Cluster::with_spares(regions, regions.len(), limits);
    c.compares_tables = true;
    c.run_for(2 * SECOND);
    create(&mut c, BucketKind::Redis);
    // The nodes compare their clocks.
    c.quietly(|c| c.run_for(2 * SECOND));
    c
}

pub(crate) fn reply(c: &mut Cluster, at: usize, key: &str, line: &str) -> Reply {
    let caller = c.ask(at, run(key, line));
    c.settle();
    let answer = c.answer_to(caller).cloned();
    match answer.map(Answer::of_key) {
        Some(Ok(KeyAnswer::Replies(replies))) => Reply::decode(&replies).unwrap().remove(0),
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn each_number_is_returned_once() {
    let mut c = cluster(&["here"; 4]);
    for number in 1..=8 {
        let at = number as usize % 4;
        assert_eq!(reply(&mut c, at, "n", "INCR"), Reply::Int(number));
    }
}

/// The clock of the second replica is ten minutes ahead. It forwards the read of a script to the
/// first replica, which also makes the write. So both agree that the value has not expired.
#[test]
fn a_script_reads_where_it_writes() {
    let mut c = cluster(&["here"; 3]);
    let replicas = c.replicas("limit");
    let (first, second) = (replicas[0], replicas[1]);
    reply(&mut c, first, "limit", "INCR");
    reply(&mut c, first, "limit", "PEXPIRE 60000");
    set_clock(&mut c, second, 10 * 60 * 1_000);
    let caller = c.ask(second, get("limit"));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&KeyAnswer::Absent.into()));

    let before_write = Options {
        before_write: Some(true),
        ..Options::default()
    };
    let caller = c.ask(second, get("limit").with(before_write));
    c.settle();
    let read = found_typed(c.answer_to(caller).unwrap().clone());
    assert!(read.expires_ms > read.read_ms, "{read:?}");
    let write = run("limit", "INCR").having_seen(&read.context);
    let caller = c.ask(second, write.on_condition(Condition::Unchanged));
    c.settle();
    assert!(matches!(c.answer_to(caller), Some(Answer::Keys(_))));
}

/// A node does not know whether its clock is right before it has heard of others. Its clients can
/// write anyway.
#[test]
fn a_first_replica_with_a_wrong_clock_passes_writes_on() {
    let mut c = cluster(&["here"; 3]);
    let replicas = c.replicas("n");
    set_clock(&mut c, replicas[0], 365 * 24 * 60 * 60 * 1_000);
    for (at, number) in replicas.into_iter().zip(1..) {
        assert_eq!(reply(&mut c, at, "n", "INCR"), Reply::Int(number));
    }
}

/// The first replica must know at once that a key was deleted. Otherwise a script there could store
/// it again.
#[test]
fn deletes_over_http_go_to_the_first_replica() {
    let mut c = cluster(&["here"; 3]);
    let replicas = c.replicas("session");
    let (first, third) = (replicas[0], replicas[2]);
    reply(&mut c, first, "session", "SET ada");
    let caller = c.ask(third, delete("session"));
    // Only the request is on its way.
    c.lose(third, replicas[1]);
    c.deliver(third, first);
    c.settle();
    assert!(c.answer_to(caller).is_some());
    assert_eq!(reply(&mut c, first, "session", "GETDEL"), Reply::Nil);
    assert_eq!(c.record(first, "session"), c.record(third, "session"));
}

/// The lock is on the first and the third replica. Then the first one is lost. The second one
/// coordinates from now on, and reads the key before it decides.
#[test]
fn a_lock_outlives_the_replica_that_has_granted_it() {
    let mut c = cluster(&["here"; 3]);
    let replicas = c.replicas("lock");
    let [first, second, third] = replicas[..] else {
        panic!("{replicas:?}");
    };
    // The first replica takes the lead, and compares its data with the others.
    reply(&mut c, first, "lock", "GETDEL");
    c.run_for(SECOND);
    let before = c.record(second, "lock");
    let caller = c.ask(first, run("lock", "SET ada NX"));
    c.sync(first);
    c.lose(first, second);
    c.deliver(first, third);
    c.sync(third);
    c.deliver(third, first);
    assert!(matches!(c.answer_to(caller), Some(Answer::Keys(_))));
    assert_eq!(c.record(second, "lock"), before);

    c.disconnect(first);
    assert_eq!(reply(&mut c, third, "lock", "SET bob NX"), Reply::Nil);
    let value = Reply::Bulk(Bytes::from_static(b"ada"));
    assert_eq!(reply(&mut c, second, "lock", "GETDEL"), value);
    assert_eq!(reply(&mut c, third, "lock", "SET bob NX"), Reply::ok());
}

/// Two fallbacks keep hints of a hash, and are cut off while the primaries delete it. Like a region
/// that is cut off, they add to the deleted hash. A strict write is refused instead.
#[test]
fn what_fallbacks_add_to_a_deleted_hash_stays_deleted() {
    let mut c = cluster(&["here"; 5]);
    let primaries = c.replicas("session");
    let fallbacks: Vec<usize> = (0..5).filter(|at| !primaries.contains(at)).collect();
    for (primary, fallback) in primaries
        .iter()
        .flat_map(|p| fallbacks.iter().map(|f| (*p, *f)))
    {
        c.down(primary, fallback);
        c.down(fallback, primary);
    }
    reply(&mut c, primaries[0], "session", "HSET user ada");
    reply(&mut c, fallbacks[0], "session", "HSET seen 1");
    c.pass(Duration::from_millis(10));
    assert_eq!(reply(&mut c, primaries[0], "session", "DEL"), Reply::Int(1));
    c.pass(Duration::from_millis(10));
    reply(&mut c, fallbacks[0], "session", "HSET late 1");
    let strict = Options {
        sloppy: Some(false),
        ..Options::default()
    };
    let refused = c.ask(fallbacks[0], run("session", "HSET late 2").with(strict));
    c.run_for(Duration::from_secs(10));
    assert!(c.answer_to(refused).is_some_and(nothing_happened));
    fallbacks.iter().for_each(|at| c.reconnect(*at));
    c.run_for(Duration::from_secs(20));
    assert!(fallbacks.iter().all(|at| c.hints(*at) == 0));
    assert_eq!(
        reply(&mut c, primaries[0], "session", "HLEN"),
        Reply::Int(0)
    );
}

#[test]
fn regions_that_are_cut_off_count_alone_and_then_together() {
    let mut c = cluster(&["eu", "us"]);
    assert_eq!(reply(&mut c, 0, "n", "INCR"), Reply::Int(1));
    c.down(0, 1);
    c.down(1, 0);
    assert_eq!(reply(&mut c, 0, "n", "INCRBY 10"), Reply::Int(11));
    assert_eq!(reply(&mut c, 1, "n", "INCRBY 100"), Reply::Int(101));
    c.up(0, 1);
    c.up(1, 0);
    c.run_for(Duration::from_secs(20));
    for at in 0..2 {
        assert_eq!(reply(&mut c, at, "n", "INCRBY 0"), Reply::Int(111));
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

fn answer(c: &mut Cluster, at: usize, request: Request) -> Answer {
    let caller = c.ask(at, request);
    c.settle();
    c.answer_to(caller).expect("an answer").clone()
}

fn replies(replies: &[Reply]) -> Answer {
    KeyAnswer::Replies(Reply::encode(replies)).into()
}

#[test]
fn a_get_with_commands_returns_only_their_replies() {
    let mut c = cluster(&["here"; 4]);
    reply(&mut c, 0, "tags", "SADD a b c");
    for at in 0..4 {
        let found = answer(&mut c, at, read("tags", &["SISMEMBER z", "TTL"]));
        assert_eq!(found, replies(&[Reply::Int(0), Reply::Int(-1)]));
    }
    let writes = answer(&mut c, 0, read("tags", &["SREM a"]));
    assert!(matches!(refusal(Some(&writes)), Refusal::Malformed(_)));
}

#[test]
fn a_request_is_refused_if_its_client_has_no_room_for_the_answer() {
    let mut c = cluster(&["here"; 3]);
    let text = "x".repeat(1_000);
    reply(&mut c, 0, "k", &format!("SET {text}"));
    let room = |bytes| Options {
        answer_bytes_max: Some(bytes),
        ..Options::default()
    };
    for request in [get("k"), read("k", &["GET"]), run("k", "GETDEL")] {
        let refused = answer(&mut c, 0, request.clone().with(room(500)));
        let Refusal::TooLarge { size, limit: 500 } = *refusal(Some(&refused)) else {
            panic!("{refused:?}");
        };
        assert_eq!(reply(&mut c, 0, "k", "STRLEN"), Reply::Int(1_000));
        let answered = answer(&mut c, 0, request.with(room(size as u32)));
        assert!(matches!(answered, Answer::Keys(_)), "{answered:?}");
    }
}

/// Over QUIC, a client need not say how much room it has.
#[test]
fn replies_that_wait_for_a_quorum_count_as_memory_of_their_request() {
    let limits = quorate_node::Limits {
        requests_bytes_max: 1_000_000,
        ..calm()
    };
    let mut c = cluster_with(&["here"; 3], limits);
    let first = c.replicas("h")[0];
    reply(
        &mut c,
        first,
        "h",
        &format!("HSET f {}", "x".repeat(10_000)),
    );
    let operations = ["HSET g 1".to_owned(), format!("HMGET{}", " f".repeat(60))];
    let change = Change {
        operations: operations.map(|line| command(&line).encode()).into(),
        ..Change::default()
    };
    let callers = [(); 3].map(|()| c.ask(first, write_key("h", Action::Change(change.clone()))));
    c.settle();
    assert_eq!(refusal(c.answer_to(callers[2])), &Refusal::Overloaded);
    assert!(matches!(c.answer_to(callers[1]), Some(Answer::Keys(_))));
}

/// A script has seen the replies. A thousand copies of a large value once filled a node's memory.
#[test]
fn the_commands_of_a_script_run_as_a_whole_and_have_one_reply() {
    let mut c = cluster(&["here"; 3]);
    reply(&mut c, 0, "k", &format!("SET {}", "x".repeat(100_000)));
    let mut script = |lines: &[&str]| {
        let context = found_typed(answer(&mut c, 0, get("k"))).context;
        let change = Change {
            operations: lines.iter().map(|line| command(line).encode()).collect(),
            ..Change::default()
        };
        let write = write_key("k", Action::Change(change)).having_seen(&context);
        answer(&mut c, 0, write.on_condition(Condition::Unchanged))
    };
    assert_eq!(script(&["GETEX PERSIST"; 1_000]), replies(&[Reply::ok()]));
    assert_ne!(script(&["APPEND y", "SADD a"]), replies(&[Reply::ok()]));
    assert_eq!(reply(&mut c, 0, "k", "STRLEN"), Reply::Int(100_000));
}

pub(crate) fn in_turn(number: u32) -> Options {
    Options {
        before_write: Some(true),
        turn: Some(number),
        ..Options::default()
    }
}

/// Beside clients that `INCR` a key, a script hardly ever finished.
#[test]
fn other_clients_wait_between_the_read_and_the_write_of_a_turn() {
    let mut c = cluster(&["here"; 3]);
    reply(&mut c, 0, "n", "INCR");
    let read = found_typed(answer(&mut c, 0, get("n").with(in_turn(7))));
    let next_turn = c.ask(2, get("n").with(in_turn(8)));
    c.settle();
    // It does not wait for the next turn, too. Such queues made writes time out.
    let increment = c.ask(1, run("n", "INCR"));
    c.settle();
    assert_eq!(
        (c.answer_to(increment), c.answer_to(next_turn)),
        (None, None)
    );
    assert_eq!(reply(&mut c, 1, "other", "INCR"), Reply::Int(1));
    assert!(matches!(answer(&mut c, 1, get("n")), Answer::Keys(_)));

    let write = run("n", "INCRBY 10").having_seen(&read.context);
    let write = write.on_condition(Condition::Unchanged).with(in_turn(7));
    assert_eq!(answer(&mut c, 0, write), replies(&[Reply::ok()]));
    assert_eq!(c.answer_to(increment), Some(&replies(&[Reply::Int(12)])));
    assert!(matches!(c.answer_to(next_turn), Some(Answer::Keys(_))));
}

#[test]
fn a_turn_ends_by_itself_and_the_condition_is_still_checked() {
    let mut c = cluster(&["here"; 3]);
    reply(&mut c, 0, "n", "INCR");
    let read = found_typed(answer(&mut c, 0, get("n").with(in_turn(7))));
    let increment = c.ask(1, run("n", "INCR"));
    c.run_for(Duration::from_millis(300));
    assert_eq!(c.answer_to(increment), Some(&replies(&[Reply::Int(2)])));
    let write = run("n", "INCR").having_seen(&read.context);
    let write = write.on_condition(Condition::Unchanged).with(in_turn(7));
    let late = answer(&mut c, 0, write);
    assert!(matches!(refusal(Some(&late)), Refusal::ConditionFailed(_)));
}

#[test]
fn a_delete_of_an_absent_key_is_stored_only_for_other_regions() {
    let mut c = cluster(&["eu", "us"]);
    c.disconnect(0);
    for key in ["by a client", "over HTTP"] {
        reply(&mut c, 0, key, "SET stale");
    }
    c.pass(Duration::from_millis(10));
    assert_eq!(reply(&mut c, 1, "by a client", "DEL"), Reply::Int(0));
    crate::typed::done(&mut c, 1, delete("over HTTP"));
    c.reconnect(0);
    c.run_for(Duration::from_secs(20));
    for key in ["by a client", "over HTTP"] {
        assert_eq!(reply(&mut c, 0, key, "GET"), Reply::Nil);
    }

    let mut c = cluster(&["here"; 3]);
    assert_eq!(reply(&mut c, 0, "absent", "DEL"), Reply::Int(0));
    assert!((0..3).all(|at| c.has_nothing(at, "absent")));
}

#[test]
fn deletes_of_absent_keys_take_no_room_on_a_full_disk() {
    let mut c = cluster(&["eu", "us"]);
    reply(&mut c, 0, "present", "SET v");
    let host_stats = HostStats {
        disk_free_bytes: Some(0),
        disk_reserve_bytes: 1,
        clock_ms: now_ms(&c),
        ..HostStats::default()
    };
    c.input(0, Input::HostStats(Box::new(host_stats)));
    assert_eq!(reply(&mut c, 0, "present", "DEL"), Reply::Int(1));
    assert_eq!(reply(&mut c, 0, "absent", "DEL"), Reply::Int(0));
    assert!(c.has_nothing(0, "absent"));
}
