//! Transactions, scripts and `WATCH` on the keys of one hash tag, with clients at three nodes.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_tests::RedisClient;
use quorate_tests::checker::StopOnDrop;

use crate::common::{allow_non_atomic_multi, start_redis};

/// Sends commands together, and returns the last reply. Spaces divide their arguments.
pub(crate) fn pipeline(client: &mut RedisClient, lines: &[&str]) -> String {
    let mut replies = client.exchange((lines.join("\r\n") + "\r\n").as_bytes(), lines.len());
    replies.pop().unwrap()
}

pub(crate) fn call(client: &mut RedisClient, line: &str) -> String {
    pipeline(client, &[line])
}

/// The sum of the numbers in a list.
fn sum(reply: &str) -> i64 {
    let number = |word: &str| word.parse::<i64>().unwrap_or_else(|_| panic!("{reply}"));
    reply.split(' ').skip(1).map(number).sum()
}

/// Moves 1 from one account to the other, in one of three ways. Returns whether it was done.
fn transfer(client: &mut RedisClient, way: usize) -> bool {
    // The script does not name the second key.
    let script = "redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) - 1) \
                  redis.call('SET', '{t}b', redis.call('GET', '{t}b') + 1)";
    let (reply, done) = match way {
        0 => (client.call(&["EVAL", script, "1", "{t}a"]), "$-1"),
        1 => {
            let lines = ["MULTI", "DECR {t}a", "INCR {t}b", "EXEC"];
            (pipeline(client, &lines), "*2 :")
        }
        _ => {
            assert_eq!(call(client, "WATCH {t}a {t}b"), "+OK");
            let [a, b] = ["GET {t}a", "GET {t}b"].map(|get| call(client, get));
            let [a, b] = [a, b].map(|text| text.parse::<i64>().unwrap());
            let set = format!("MSET {{t}}a {} {{t}}b {}", a - 1, b + 1);
            (pipeline(client, &["MULTI", &set, "EXEC"]), "*1 +OK")
        }
    };
    assert!(reply.starts_with(done) || reply == "*-1", "{reply}");
    reply != "*-1"
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn transfers_within_a_hash_tag_are_atomic_and_never_lost() {
    let (_cluster, addresses) = start_redis(3, &[]);
    let connect = |number: usize| RedisClient::connect(&addresses[number % 3]);
    assert_eq!(call(&mut connect(0), "MSET {t}a 0 {t}b 0"), "+OK");
    let script = "EVAL_RO \"return {redis.call('GET', '{t}a'), redis.call('GET', '{t}b')}\" 0";
    let readers: [&[&str]; 3] = [
        &["MGET {t}a {t}b"],
        &["MULTI", "GET {t}a", "GET {t}b", "EXEC"],
        &[script],
    ];
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        let is_over = &is_over;
        for (number, lines) in readers.into_iter().enumerate() {
            let mut client = connect(number);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    assert_eq!(sum(&pipeline(&mut client, lines)), 0, "{lines:?}");
                }
            });
        }
        let writers: Vec<_> = (0..9)
            .map(|number| {
                let mut client = connect(number);
                let attempts = std::iter::repeat_with(move || transfer(&mut client, number / 3));
                scope.spawn(|| attempts.filter(|is_done| *is_done).take(30).count())
            })
            .collect();
        for writer in writers {
            writer.join().unwrap();
        }
    });
    assert_eq!(call(&mut connect(1), "MGET {t}a {t}b"), "*2 -270 270");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn exec_writes_to_no_hash_tag_if_a_watched_key_changed() {
    let (cluster, addresses) = start_redis(3, &[]);
    allow_non_atomic_multi(&cluster);
    let [mut client, mut other] = [0, 1].map(|at| RedisClient::connect(&addresses[at]));
    let elsewhere = ["MULTI", "INCR elsewhere", "EXEC"];
    for change in ["SET w 1", "SET w 1", "EXPIRE w 100", "DEL w"] {
        assert_eq!(call(&mut client, "WATCH w {w}:more"), "+OK");
        call(&mut other, change);
        assert_eq!(pipeline(&mut client, &elsewhere), "*-1", "{change}");
    }
    assert_eq!(call(&mut client, "WATCH w {w}:more"), "+OK");
    call(&mut other, "SET {w}:unwatched 1");
    assert_eq!(pipeline(&mut client, &elsewhere), "*1 :1");

    // The set has its old value again, but the client has seen another one.
    call(&mut other, "SADD s a");
    call(&mut client, "WATCH s");
    call(&mut other, "SADD s b");
    assert_eq!(call(&mut client, "SMEMBERS s"), "*2 a b");
    call(&mut other, "SREM s b");
    assert_eq!(pipeline(&mut client, &elsewhere), "*-1");

    let rejected = call(&mut client, "WATCH a b");
    assert!(rejected.contains("use a common hash tag"), "{rejected}");
    assert!(pipeline(&mut client, &elsewhere).starts_with("-EXECABORT"));
    let lines = ["WATCH w", "MULTI", "INCR elsewhere", "FLUSHDB", "EXEC"];
    assert!(pipeline(&mut client, &lines).starts_with("-EXECABORT"));
    assert_eq!(call(&mut client, "GET elsewhere"), "1");
}

#[test]
fn watch_detects_a_key_that_was_created_and_deleted() {
    let (_cluster, addresses) = start_redis(3, &[]);
    let [mut client, mut other] = [0, 1].map(|at| RedisClient::connect(&addresses[at]));
    let cases = [
        // The first case has no bucket yet.
        ["PING", "SET k 1", "DEL k"],
        ["DEL k", "SADD k a", "SREM k a"],
        ["RPUSH k a", "RPUSH k b", "RPOP k"],
    ];
    for is_one_write in [false, true] {
        for [before, comes, goes] in cases {
            call(&mut other, before);
            for command in ["INCR {k}:claims", "PING"] {
                assert_eq!(call(&mut client, "WATCH k"), "+OK");
                if is_one_write {
                    _ = pipeline(&mut other, &["MULTI", comes, goes, "EXEC"]);
                } else {
                    _ = [comes, goes].map(|line| call(&mut other, line));
                }
                let lines = ["WATCH k", "MULTI", command, "EXEC"];
                assert_eq!(pipeline(&mut client, &lines[1..]), "*-1", "{comes}");
                assert!(pipeline(&mut client, &lines).starts_with("*1 "), "{comes}");
            }
        }
        call(&mut other, "DEL k");
    }
    assert_eq!(call(&mut client, "GET {k}:claims"), "6");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn watch_notices_a_new_key_that_a_flush_removes() {
    let (_cluster, addresses) = start_redis(3, &[]);
    let [mut client, mut other] = [0, 1].map(|at| RedisClient::connect(&addresses[at]));
    // The first round has no bucket yet.
    for flush in ["FLUSHDB", "FLUSHDB", "FLUSHALL"] {
        for command in ["INCR {k}:claims", "PING"] {
            assert_eq!(call(&mut client, "WATCH k"), "+OK");
            assert_eq!(call(&mut other, "SET k 1"), "+OK");
            assert_eq!(call(&mut other, flush), "+OK");
            // A further `WATCH` does not forget the flush.
            let lines = ["WATCH {k}:more", "MULTI", command, "EXEC"];
            assert_eq!(pipeline(&mut client, &lines), "*-1", "{flush}, {command}");
            assert!(pipeline(&mut other, &lines).starts_with("*1 "), "{command}");
        }
    }
    // Neither the creation of the bucket nor the flush of another database is a change.
    assert_eq!(pipeline(&mut client, &["SELECT 1", "WATCH k"]), "+OK");
    assert_eq!(call(&mut other, "FLUSHDB"), "+OK");
    let lines = ["MULTI", "INCR k", "EXEC"];
    assert_eq!(pipeline(&mut client, &lines), "*1 :1");
}

/// Symfony's cache does this, because it expects Redis Cluster.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_script_can_catch_the_error_for_a_second_hash_tag() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    call(&mut client, "SET b kept");
    for (middle, count) in [
        ("assert(not pcall(redis.call, 'DEL', 'b'))", "2"),
        ("assert(redis.pcall('DEL', 'a', 'b').err)", "2"),
        ("redis.pcall('DEL', 'b') redis.call('LPOP', 'a')", "1"),
        ("redis.call('DEL', 'b\\n')", "$-1"),
        ("assert(pcall(redis.call, 'DEL', 'b'))", "$-1"),
        ("redis.call('XADD', 'a', '*', 'f', 1)", "$-1"),
    ] {
        let script = format!("redis.call('INCR', 'a') {middle} redis.call('INCR', 'a')");
        client.call(&["EVAL", &script, "1", "a"]);
        assert_eq!(call(&mut client, "GETDEL a"), count, "{middle}");
    }
    assert_eq!(call(&mut client, "GET b"), "kept");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn accessing_a_second_hash_tag_stores_nothing() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let script = "EVAL \"redis.call('SET', 'a', 1) redis.call('GET', 'b') return 1\" 0";
    for line in [script, "MSETNX a 1 b 2", "SUNIONSTORE a b"] {
        let rejected = call(&mut client, line);
        assert!(
            rejected.contains("use a common hash tag"),
            "{line}: {rejected}"
        );
        assert_eq!(call(&mut client, "EXISTS a b"), ":0");
    }
    let lines = ["SADD a 1 2", "SADD b 2 3", "SINTER a b"];
    assert_eq!(pipeline(&mut client, &lines), "*1 2");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_connection_keeps_its_order_within_a_hash_tag() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let lines = [
        "SADD {t}a 1 2",
        "EXPIRE {t}a 1000",
        "RENAME {t}a {t}b",
        "EVAL \"redis.call('SADD', '{t}c', redis.call('SCARD', '{t}b'), 9)\" 1 t",
        "SUNIONSTORE {t}d {t}a {t}b {t}c",
        "EVAL \"redis.call('SREM', '{t}d', 1)\" 0",
        "MULTI",
        "MSETNX {t}a x {t}e y",
        "MSETNX {t}f x {t}e y",
        "SMEMBERS {t}d",
        "PERSIST {t}b",
        "EXISTS {t}a {t}e {t}f",
        "EXEC",
    ];
    assert_eq!(pipeline(&mut client, &lines), "*5 :1 :0 *2 2 9 :1 :2");
}

/// A prefix in braces gives all keys of an application one hash tag.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn commands_that_exceed_the_batch_limits_are_split() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let keys: Vec<String> = (0..2_500).map(|n| format!("{{app}}:{n}")).collect();
    let with_keys = |name: &str| [&[name.to_owned()], &keys[..]].concat();
    assert_eq!(
        client.call(&with_keys("EXISTS")),
        ":0",
        "there is no bucket"
    );
    let pairs = keys.iter().flat_map(|key| [key.as_str(), "1"]);
    let mset: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
    assert_eq!(client.call(&mset), "+OK");
    assert_eq!(sum(&client.call(&with_keys("MGET"))), 2_500);

    // Each of these is small, and together they make more than one write can carry.
    let grow: Vec<String> = keys[..12]
        .iter()
        .map(|k| format!("SETRANGE {k} 3999999 x"))
        .collect();
    let replies = client.exchange((grow.join("\r\n") + "\r\n").as_bytes(), 12);
    assert_eq!(replies, [":4000000"; 12]);
    // A small transaction does not lose its promise because its keys have grown.
    let sizes = keys[..12].iter().map(|key| format!("STRLEN {key}\r\n"));
    let all = format!(
        "MULTI\r\nSET {{app}}:new 1\r\n{}EXEC\r\n",
        String::from_iter(sizes)
    );
    let rejected = client.exchange(all.as_bytes(), 15).pop().unwrap();
    assert!(
        rejected.starts_with("*13 -ERR transaction not applied"),
        "{rejected}"
    );
    assert_eq!(client.call(&with_keys("DEL")), ":2500");

    let script = "EVAL \"for i = 1, 1001 do redis.call('SET', '{app}:' .. i, 1) end\" 0";
    let rejected = call(&mut client, script);
    assert!(rejected.starts_with("-ERR"), "{rejected}");
    assert_eq!(call(&mut client, "DBSIZE"), ":0");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn multi_key_commands_keep_their_guarantees_with_large_values() {
    let (cluster, addresses) = start_redis(1, &[]);
    allow_non_atomic_multi(&cluster);
    let mut client = RedisClient::connect(&addresses[0]);
    let mut fits = |len: &usize| call(&mut client, &format!("SETRANGE a {len} x")).starts_with(':');
    // The largest value is too large for the request that would copy it.
    ((8 << 20) - 64..=8 << 20)
        .rev()
        .step_by(16)
        .find(|len| fits(len))
        .unwrap();
    let lines = ["EXPIRE a 1000", "SET b kept", "RENAME a b"];
    assert!(pipeline(&mut client, &lines).starts_with("-ERR"));
    assert_eq!(call(&mut client, "TTL b"), ":-1");

    let many = "local t = {} for i = 1, 7000 do t[i] = 'a' end redis.call('MGET', unpack(t))";
    let rejected = client.call(&["EVAL_RO", many, "0"]);
    assert!(rejected.contains("reply too large"), "{rejected}");

    let long = format!("MSET {{t}}a 1 {{t}}{} 2", "x".repeat(1_100));
    assert_eq!(pipeline(&mut client, &[&long, "EXISTS {t}a"]), ":0");
}
