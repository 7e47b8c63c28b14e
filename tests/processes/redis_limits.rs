//! A limit of Quorate rejects a whole script, or all that a transaction does to one hash tag.

use quorate_tests::{Cluster, RedisClient};

use crate::common::{allow_non_atomic_multi, start_redis};
use crate::redis_hash_tags::{call, pipeline};

/// A node on which the list `{q}todo` has one element, and the list `{q}done` is full.
fn start() -> (Cluster, RedisClient) {
    let (cluster, addresses) = start_redis(1, &[]);
    allow_non_atomic_multi(&cluster);
    let mut client = RedisClient::connect(&addresses[0]);
    let fill = format!("RPUSH {{q}}done{}", " x".repeat(10_000));
    assert_eq!(
        pipeline(&mut client, &["RPUSH {q}todo job", &fill]),
        ":10000"
    );
    (cluster, client)
}

/// Sends a transaction, and returns the reply to `EXEC`.
fn multi(client: &mut RedisClient, lines: &[&str]) -> String {
    pipeline(client, &[&["MULTI"], lines, &["EXEC"]].concat())
}

#[test]
#[ignore = "slow"]
fn a_limit_rejects_a_whole_script_also_inside_pcall() {
    let (_cluster, mut client) = start();
    call(&mut client, "SADD {q}set a");
    for excess in [
        "redis.call('RPUSH', '{q}done', 'job')",
        "redis.pcall('RPUSH', '{q}done', 'job')",
        "redis.pcall('RPUSH', '{q}done', 'job') redis.pcall('RENAME', '{q}done', '{q}new')",
        "redis.pcall('RPUSH', '{q}new', ('x'):rep(2e6))",
        "redis.pcall('SETRANGE', '{q}new', 9e6, 'x')",
        "redis.pcall('INCRBYFLOAT', '{q}new', '1e30')",
        "redis.pcall('SRANDMEMBER', '{q}set', -1e8)",
        "redis.pcall('SSCAN', '{q}set', 0, 'MATCH', ('x'):rep(3000))",
        "redis.pcall('GET', ('{q}'):rep(400))",
        "pcall(string.rep, 'x', 1e9)",
        "xpcall(function() return ('x'):rep(1e9) end, tostring)",
    ] {
        let script = format!("redis.call('LPOP', KEYS[1]) {excess} return 1");
        let reply = client.call(&["EVAL", &script, "1", "{q}todo"]);
        assert!(reply.starts_with("-ERR"), "{excess}: {reply}");
        assert_eq!(call(&mut client, "LLEN {q}todo"), ":1", "{excess}");
    }
}

#[test]
#[ignore = "slow"]
fn exceeding_a_limit_rejects_all_transaction_writes_to_the_hash_tag() {
    let (_cluster, mut client) = start();
    let long = "{q}".repeat(400);
    let many = String::from_iter((0..1_000).map(|number| format!(" {{q}}{number}")));
    let wide = format!("EXISTS{}", " q".repeat(15_000));
    let excesses: [&[&str]; 9] = [
        &["RPUSH {q}done job"],
        &["SETRANGE {q}todo 9000000 x"],
        &["INCRBYFLOAT {q}new 1e30"],
        &[&format!("SET {long} 1")],
        &[&format!("EVAL return 1 {long}")],
        &[&format!("DEL{many}")],
        &[&wide, &wide, &wide],
        &["MSETNX {q}new 1 other 1"],
        &["EVAL \"return ('x'):rep(1e9)\" 1 q"],
    ];
    for (number, excess) in (1..).zip(excesses) {
        let lines = [&["INCR elsewhere", "LREM {q}todo 1 job"], excess].concat();
        let reply = multi(&mut client, &lines);
        assert!(reply.contains(&format!(" :{number} -ERR")), "{reply}");
        assert_eq!(call(&mut client, "LLEN {q}todo"), ":1", "case {number}");
    }
    call(&mut client, "WATCH {q}todo");
    let reply = multi(&mut client, &["LPOP {q}todo", "RPUSH {q}done job"]);
    assert!(reply.starts_with("-ERR"), "{reply}");

    // The neighbours of a rejected transaction run.
    let lines = [
        "INCR q",
        "MULTI",
        "INCR q",
        "RPUSH {q}done job",
        "EXEC",
        "INCR q",
    ];
    assert_eq!(pipeline(&mut client, &lines), ":2");
    // An error that Redis also returns affects only its command.
    let reply = multi(&mut client, &["LPOP {q}todo", "INCR {q}done"]);
    assert!(reply.starts_with("*2 job -WRONGTYPE"), "{reply}");
}

#[test]
#[ignore = "slow"]
fn a_heavy_transaction_on_one_key_is_rejected_and_not_split() {
    let (_cluster, mut client) = start();
    let members = String::from_iter((0..9_000).map(|number| format!(" 0 {number}")));
    let add = format!("ZADD z{members}");
    assert_eq!(client.call(&add.split(' ').collect::<Vec<_>>()), ":9000");
    let reads = ["ZRANGE z 0 9"; 100];
    let lines = [&["ZADD z 1 flag"], &reads[..], &["ZADD z 0 flag"]].concat();
    assert!(multi(&mut client, &lines).starts_with("*102 -ERR"));
    assert!(multi(&mut client, &reads).starts_with("*100 -ERR"));
    assert_eq!(call(&mut client, "ZSCORE z flag"), "$-1");
    // A pipeline may be split.
    assert_eq!(pipeline(&mut client, &lines), ":0");
}

/// The moving window of the library `limits` does this.
#[test]
#[ignore = "slow"]
fn a_full_list_accepts_a_push_if_a_trim_follows() {
    let (_cluster, mut client) = start();
    let script = "redis.call('LPUSH', KEYS[1], 'a') return redis.call('LTRIM', KEYS[1], 0, 9999)";
    assert_eq!(client.call(&["EVAL", script, "1", "{q}done"]), "+OK");
    let lines = ["LPUSH {q}done b", "LTRIM {q}done 0 9999"];
    assert_eq!(multi(&mut client, &lines), "*2 :10001 +OK");
    assert_eq!(call(&mut client, "LRANGE {q}done 0 2"), "*3 b a x");
}
