//! Subscribers that try to harm a node or other tenants. These tests count bytes, requests and
//! messages. `scripts/checks/redis` has the other tests of channels.

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, wait_until};

use crate::common::start_redis;
use crate::redis_hostile::peak_mib;

/// Creates a credential that may read and write a database. Returns its connections.
fn login<const N: usize>(cluster: &Cluster, at: &str, name: &str, db: u16) -> [RedisClient; N] {
    let create = format!("access create {name} --role read --role write --bucket redis-{db}");
    let created = cluster.ok(&create.split(' ').collect::<Vec<_>>());
    [(); N].map(|()| {
        let mut client = RedisClient::connect(at);
        let token = created.text().trim();
        assert!(wait_until(BOUND, || client.call(&["AUTH", token]) == "+OK"));
        client.call(&["SELECT", &db.to_string()]);
        client
    })
}

fn psubscribe_command(count: usize, pattern: impl Fn(usize) -> String) -> Vec<u8> {
    let argv = ["PSUBSCRIBE".to_owned()].into_iter();
    RedisClient::encoded(&argv.chain((0..count).map(pattern)).collect::<Vec<_>>())
}

/// Subscribes to so many patterns with one command.
fn psubscribe(client: &mut RedisClient, count: usize, pattern: impl Fn(usize) -> String) {
    let first = client.send(&psubscribe_command(count, pattern));
    assert!(first.starts_with("*3 psubscribe"), "{first}");
    client.exchange(b"", count - 1);
}

fn listings(cluster: &Cluster) -> i64 {
    let name = r#"quorate_requests_total{operation="list",outcome="ok"}"#;
    cluster.metric(1, name).unwrap_or(0)
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn nested_prefixes_stay_within_the_memory_of_their_client() {
    let (mut cluster, addresses) = start_redis(1, &["--http-response-bytes-max", "64MiB"]);
    let [mut subscriber, mut writer] = [(); 2].map(|()| RedisClient::connect(&addresses[0]));
    assert_eq!(writer.call(&["SET", "other", "v"]), "+OK");
    let before = peak_mib(&mut cluster);
    psubscribe(&mut subscriber, 500, |n| {
        format!("__keyspace@0__:{}*", "a".repeat(n))
    });
    let sets = (0..1_000).map(|n| format!("SET {}{n} v\r\n", "a".repeat(1_000)));
    writer.exchange(sets.collect::<String>().as_bytes(), 1_000);
    subscriber.wait_for_close();
    let growth = peak_mib(&mut cluster) - before;
    assert!(growth < 200, "{growth} MiB");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn expensive_patterns_delay_only_their_own_credential() {
    let (cluster, addresses) = start_redis(2, &[]);
    let [mut greedy] = login(&cluster, &addresses[0], "greedy", 0);
    let [mut other] = login(&cluster, &addresses[0], "other", 1);
    psubscribe(&mut greedy, 200, |n| format!("*b{n}"));
    other.call(&["SUBSCRIBE", "news"]);
    let channel = "a".repeat(1_000) + "b0";
    let mut commands = RedisClient::encoded(&["PUBLISH", &channel, ""]).repeat(15_000);
    commands.extend(b"SELECT 1\r\nPUBLISH news hello\r\n");
    // The publisher at the other node does not wait for the patterns.
    let mut publisher = RedisClient::connect(&addresses[1]);
    std::thread::spawn(move || greedy.wait_for_close());
    publisher.exchange(&commands, 15_002);
    assert_eq!(other.reply(), "*3 message news hello");
    let sent = cluster.metric(1, "quorate_redis_sent_bytes_total").unwrap();
    assert!(sent < 15_000_000, "the message has waited for {sent} bytes");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn credentials_behind_one_proxy_have_their_own_budgets() {
    let (cluster, addresses) = start_redis(1, &[]);
    let [mut greedy, mut publisher] = login(&cluster, &addresses[0], "greedy", 0);
    let [mut other] = login(&cluster, &addresses[0], "other", 0);
    psubscribe(&mut greedy, 33_000, |n| format!("a{n}"));
    other.call(&["PSUBSCRIBE", "n*"]);
    assert_eq!(publisher.call(&["PUBLISH", "news", "hello"]), ":1");
    assert_eq!(other.reply(), "*4 pmessage n* news hello");
    greedy.wait_for_close();
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn patterns_with_the_same_prefix_share_their_listings() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    psubscribe(&mut client, 1_000, |n| {
        format!("__keyspace@0__:*{}", n % 200)
    });
    assert!(
        (1..30).contains(&listings(&cluster)),
        "{}",
        listings(&cluster)
    );
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_subscription_stops_reading_if_its_client_leaves_or_loses_its_token() {
    // At this rate, the command would take several minutes.
    let (cluster, addresses) = start_redis(1, &["--http-requests-per-second-max", "20"]);
    for name in ["leaves", "revoked"] {
        let [mut client] = login(&cluster, &addresses[0], name, 0);
        let before = listings(&cluster);
        client.exchange(
            &psubscribe_command(5_000, |n| format!("__keyspace@0__:{n}*")),
            0,
        );
        assert!(wait_until(BOUND, || listings(&cluster) > before));
        match name {
            "leaves" => drop(client),
            _ => drop(cluster.ok(&["access", "revoke", name])),
        }
        for gauge in ["quorate_redis_connections", "quorate_notify_long_polls"] {
            assert!(
                wait_until(BOUND, || cluster.metric(1, gauge) == Some(0)),
                "{name}: {gauge}"
            );
        }
    }
}

/// The first token pays for the reads of the watch. Without it, no notification would come.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_subscriber_is_closed_if_the_token_of_its_subscription_is_revoked() {
    let (cluster, addresses) = start_redis(1, &[]);
    let [mut client] = login(&cluster, &addresses[0], "first", 0);
    let created = cluster.ok(&["access", "create", "second", "--role", "read"]);
    let mut other = RedisClient::connect(&addresses[0]);
    let token = created.text().trim();
    assert!(wait_until(BOUND, || other.call(&["AUTH", token]) == "+OK"));
    let commands = format!("HELLO 3\r\nSUBSCRIBE __keyspace@0__:a\r\nAUTH {token}\r\n");
    client.exchange(commands.as_bytes(), 0);
    while client.reply() != "+OK" {}
    cluster.ok(&["access", "revoke", "first"]);
    client.wait_for_close();
}

#[test]
fn names_and_events_stay_within_their_database() {
    let (cluster, addresses) = start_redis(1, &[]);
    let [mut stranger] = login(&cluster, &addresses[0], "stranger", 0);
    let [mut owner, mut admin] = [(); 2].map(|()| RedisClient::connect(&addresses[0]));
    let secret = "__keyspace@1__:session:SECRET";
    owner.call(&["SELECT", "1"]);
    owner.call(&["SUBSCRIBE", secret]);
    owner.call(&["SUBSCRIBE", "room"]);
    owner.call(&["PSUBSCRIBE", "room*"]);
    let count = |count| format!("*2 {secret} :{count}");
    for (argv, hidden, shown) in [
        (
            &["PUBSUB", "CHANNELS"][..],
            "*0".into(),
            format!("*2 {secret} room"),
        ),
        (&["PUBSUB", "NUMPAT"], ":0".into(), ":1".into()),
        (&["PUBSUB", "NUMSUB", secret], count(0), count(1)),
    ] {
        assert_eq!(stranger.call(argv), hidden);
        assert!(wait_until(BOUND, || admin.call(argv) == shown), "{argv:?}");
    }
    assert!(
        stranger
            .call(&["PUBLISH", secret, "del"])
            .starts_with("-NOPERM")
    );
    assert_eq!(admin.call(&["PUBLISH", secret, "own"]), ":1");
    assert_eq!(owner.reply(), format!("*3 message {secret} own"));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_keyspace_notification_pattern_delivers_events_or_is_rejected() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut writer = RedisClient::connect(&addresses[0]);
    let call = |argv: [&str; 2]| RedisClient::connect(&addresses[0]).call(&argv);
    for pattern in [
        "__keyspace@16__:*",
        "__keyspace@0_:a*",
        "__keye*",
        "*keyevent@0*",
    ] {
        assert!(
            call(["PSUBSCRIBE", pattern]).starts_with("-ERR"),
            "{pattern}"
        );
    }
    assert!(call(["SUBSCRIBE", "__keyspace@*__:a"]).starts_with("-ERR"));
    assert!(call(["PSUBSCRIBE", "__keyboard*"]).ends_with(":1"));
    for pattern in [
        "__keyspace*:app*",
        "__keyspace@*:a*",
        "__key*app/?",
        "*keyspace@0__:app/a",
    ] {
        let mut subscriber = RedisClient::connect(&addresses[0]);
        psubscribe(&mut subscriber, 1, |_| pattern.to_owned());
        assert_eq!(writer.call(&["SET", "app/a", pattern]), "+OK");
        let message = format!("*4 pmessage {pattern} __keyspace@0__:app/a set");
        assert_eq!(subscriber.reply(), message);
    }
}
