//! Clients that try to fill the memory of a node, or to keep it busy. These tests count bytes and
//! requests, not time.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use quorate_client::{Client, ClientConfig};
use quorate_crdt::Operation;
use quorate_crdt::redis::KeyCommand;
use quorate_protocol::{Action, Change, Get, KeyResponse, KeyWrite, Options, Request, Write};
use quorate_tests::{Cluster, RedisClient};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::common::{allow_non_atomic_multi, start_redis};

/// The memory of a frontend for the replies of one address, and what a node needs besides. Each
/// request here once took more than 1,000 MiB.
const GROWTH_MIB_MAX: u64 = 500;

/// The most memory that the first node has had, in MiB.
pub(crate) fn peak_mib(cluster: &mut Cluster) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.node(1).id())).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        >> 10
}

/// A command whose last argument is repeated.
fn repeated<'a>(first: &[&'a str], last: &'a str, times: usize) -> Vec<&'a str> {
    [first, &vec![last; times]].concat()
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn replies_are_counted_before_they_are_built() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    assert_eq!(client.call(&["SET", "k", &"x".repeat(8_000_000)]), "+OK");
    assert_eq!(client.call(&["SET", "s", &"x".repeat(2_000_000)]), "+OK");
    assert_eq!(
        client.call(&["HSET", "h", "f", &"x".repeat(4_000_000)]),
        ":1"
    );
    let before = peak_mib(&mut cluster);

    assert_eq!(client.call(&["MGET", "k", "k"]), "*2 $8000000 $8000000");
    assert!(
        client
            .call(&repeated(&["MGET"], "k", 1_000))
            .starts_with("-OOM ")
    );
    let hmget = RedisClient::encoded(&repeated(&["HMGET", "h"], "f", 1_000));
    let replies = client.exchange(&[&b"HSET h g 1\r\n"[..], &hmget].concat(), 2);
    assert_eq!(replies[0], ":1");
    assert!(replies[1].contains("or reply too large"), "{replies:?}");
    let script = "for i=1,200 do redis.call('GETEX',KEYS[1],'PERSIST') end return 1";
    let reply = client.call(&["EVAL", script, "1", "s"]);
    assert!(
        reply == ":1" || reply.contains("timed out after 1 s"),
        "{reply}"
    );
    assert!(peak_mib(&mut cluster) - before < GROWTH_MIB_MAX);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_transaction_keeps_only_its_arguments_and_has_a_limit() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let before = peak_mib(&mut cluster);
    let padded = format!("PING\r\n{}\r\n", " ".repeat(4_000)).repeat(20_000);
    let replies = client.exchange(format!("MULTI\r\n{padded}EXEC\r\n").as_bytes(), 20_002);
    assert!(replies[20_001].starts_with("*20000 +PONG"));
    assert!(
        peak_mib(&mut cluster) - before < 50,
        "the client has sent 80 MB"
    );

    let commands = format!("MULTI\r\n{}EXEC\r\n", "COMMAND\r\n".repeat(5_000));
    let replies = client.exchange(commands.as_bytes(), 5_002);
    assert!(replies[5_001].ends_with("reduce the pipeline depth"));
    assert!(peak_mib(&mut cluster) - before < GROWTH_MIB_MAX);

    let exists = RedisClient::encoded(&repeated(&["EXISTS"], "k", 100_000));
    let replies = client.exchange(
        &[b"MULTI\r\n", &exists.repeat(3)[..], b"EXEC\r\n"].concat(),
        5,
    );
    assert_eq!(
        replies[3],
        "-ERR transaction too large; use smaller transactions"
    );
    assert!(replies[4].starts_with("-EXECABORT"));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn bytes_created_by_setrange_count_as_request_bytes() {
    let (cluster, addresses) = start_redis(1, &[]);
    allow_non_atomic_multi(&cluster);
    let mut client = RedisClient::connect(&addresses[0]);
    let mut transaction = |keys: [&str; 2]| {
        let lines = keys.map(|key| format!("SETRANGE {key} 5000000 x\r\n"));
        let all = format!("MULTI\r\n{}EXEC\r\n", lines.concat());
        client.exchange(all.as_bytes(), 4).pop().unwrap()
    };
    assert!(transaction(["{t}a", "{t}b"]).starts_with("*2 -ERR"));
    assert_eq!(transaction(["a", "a"]), "*2 :5000001 :5000001");
    assert_eq!(transaction(["b", "c"]), "*2 :5000001 :5000001");
    let script = "for i = 1, 2 do redis.call('SETRANGE', '{t}' .. i, 5e6, 'x') end";
    assert!(client.call(&["EVAL", script, "0"]).starts_with("-ERR"));

    // A pipeline is cut after one large value, so the next command finds that write counted.
    let pipeline = b"SETRANGE d 8000000 x\r\nINFO commandstats\r\n";
    let info = client.exchange(pipeline, 2).pop().unwrap();
    assert!(info.contains("cmdstat_setrange:calls=7,"), "{info}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn keys_rejects_patterns_that_are_too_expensive() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let sets = (0..200).map(|number| format!("SET {}{number:04} v\r\n", "a".repeat(1_000)));
    client.exchange(sets.collect::<String>().as_bytes(), 200);
    assert_eq!(
        client.call(&["KEYS", &format!("*[{}]", "b".repeat(2_040))]),
        "*0"
    );
    let reply = client.call(&["KEYS", &format!("*{}b", "a".repeat(500))]);
    assert!(reply.contains("too expensive"), "{reply}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn scripts_cannot_crash_the_node_or_call_internal_commands() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let before = peak_mib(&mut cluster);
    let large = "local s=('x'):rep(8e6) local t={} for i=1,1000 do";
    for script in [
        "return unpack({},0,2147483647)",
        "return (''):find(('a*'):rep(200000)) + {}",
        "select = function() return true end return ('a'):rep(100):find(('a-'):rep(20) .. 'b')",
        "return ('a'):rep(100):find(('a-'):rep(20) .. 'b')",
        &format!("{large} t[i]={{ok=s}} end return t"),
        &format!("{large} t[i]=s end return redis.call(unpack(t))"),
        "return redis.call('RESTORE', KEYS[1], '\\1text')",
        "return redis.call('FLUSHALL')",
        "return redis.call('SET', 'other', 1)",
        "#!lua flags=no-writes\nreturn redis.call('SET', KEYS[1], 1)",
        "redis.call('SET', KEYS[1], 1) while true do end",
        "for i=1,3 do redis.pcall('SET', KEYS[1], ('x'):rep(4e6)) end",
    ] {
        let reply = client.call(&["EVAL", script, "1", "k"]);
        assert!(reply.starts_with("-ERR "), "{script}: {reply}");
        assert_eq!(
            client.call(&["EVAL", "return 1", "0"]),
            ":1",
            "after {script}"
        );
    }
    assert_eq!(client.call(&["DBSIZE"]), ":0");
    assert!(
        client
            .call(&["SCRIPT", "LOAD", "x x"])
            .starts_with("-ERR Error compiling")
    );
    assert!(peak_mib(&mut cluster) - before < 100);
}

/// Each generated request names one large value many times, or many small parts.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn generated_requests_of_all_three_interfaces_take_bounded_memory() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    let mut redis = RedisClient::connect(&addresses[0]);
    let large = "x".repeat(2_000_000);
    let elements: Vec<String> = (0..9_000).map(|number| number.to_string()).collect();
    let elements: Vec<&str> = elements.iter().map(String::as_str).collect();
    let fill = |redis: &mut RedisClient| {
        redis.call(&["SET", "string", &large]);
        redis.call(&["HSET", "hash", "1", &large]);
        redis.call(&[&["SADD", "set"], &elements[..]].concat());
    };
    fill(&mut redis);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let config = ClientConfig::load(cluster.client_config()).unwrap();
    let before = peak_mib(&mut cluster);

    // Commands, the key for which each is expensive, and its arguments.
    let lines = [
        ("GET", "string", ""),
        ("GETEX", "string", "PERSIST"),
        ("GETRANGE", "string", "0 -1"),
        ("APPEND", "string", "1"),
        ("HGETALL", "hash", ""),
        ("HMGET", "hash", "1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1"),
        ("HSCAN", "hash", "0"),
        ("SMEMBERS", "set", ""),
        ("SSCAN", "set", "0 MATCH *?*?*?*?*z"),
        ("SADD", "set", "1"),
    ];
    let mut rng = ChaCha8Rng::seed_from_u64(60);
    for round in 0..24 {
        let (name, key, arguments) = *lines.choose(&mut rng).unwrap();
        let times = rng.random_range(500..1_000);
        match round % 3 {
            0 => {
                let lines = format!("{name} {key} {arguments}\r\n").repeat(times);
                redis.exchange(format!("MULTI\r\n{lines}EXEC\r\n").as_bytes(), times + 2);
            }
            1 => {
                let command = KeyCommand::parse(format!("{name} {arguments}").trim()).unwrap();
                let is_read = command.only_reads() && rng.random();
                let operations = vec![Operation::Redis(command).encode(); times];
                let request = if is_read {
                    Request::Get(Get {
                        commands: Some(operations),
                        ..Get::new("redis-0", key, Options::default())
                    })
                } else {
                    let change = Action::Change(Change {
                        operations,
                        ..Change::default()
                    });
                    Request::Write(Write::one(KeyWrite::new("redis-0", key, change)))
                };
                let quic = runtime.block_on(Client::connect(config.clone())).unwrap();
                let response = runtime.block_on(quic.call(request, None)).unwrap();
                let Ok(KeyResponse::Replies(replies)) = response.into_key_response() else {
                    panic!("{name} has no replies");
                };
                assert!(replies.len() <= 24 << 20, "{name}: {}", replies.len());
            }
            _ => {
                // Each client reads only the beginning of its response.
                let get = format!(
                    "GET /v1/buckets/redis-0/crdt/{key} HTTP/1.1\r\nHost: localhost\r\n\r\n"
                );
                let clients = (0..times / 2).map(|_| {
                    let mut client = TcpStream::connect(cluster.address(1)).unwrap();
                    client.write_all(get.as_bytes()).unwrap();
                    client
                });
                for mut client in &clients.collect::<Vec<_>>() {
                    let mut status = [0; 12];
                    client.read_exact(&mut status).unwrap();
                    assert!(matches!(&status[9..], b"200" | b"503"), "{status:?}");
                }
            }
        }
        let growth = peak_mib(&mut cluster) - before;
        assert!(
            growth < GROWTH_MIB_MAX,
            "round {round}: {name} took {growth} MiB"
        );
    }
    assert_eq!(redis.call(&["SCARD", "set"]), ":9000");
}
