//! Watches and mirrors with real processes. `faults/watches.rs` tests them under random faults.

use std::fs;
use std::time::Duration;

use quorate_client::WatchEvent;
use quorate_protocol::{Rejection, Response};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, Process, RedisClient, wait_until};
use serde_json::{Value as Json, json};

use crate::common::{start_gateway, start_redis};
use crate::followers::{Follower, SOON, connect, mirror, mirrored, poll, prefix_url};

/// The status and the detail of a problem document.
fn problem(text: &str) -> (u64, String) {
    let problem: Json = serde_json::from_str(text).unwrap_or_else(|_| panic!("{text}"));
    (
        problem["status"].as_u64().unwrap(),
        problem["detail"].to_string(),
    )
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_mirror_serves_reads_while_the_cluster_is_down() {
    let mut cluster = Cluster::start(3);
    cluster.ok(&["put", "flags", "shop/a", "on", "--w", "all"]);
    let (runtime, client) = connect(cluster.client_config());
    let flags = mirror(&runtime, &client, "flags", "shop/");
    assert_eq!(json!(mirrored(&flags)), json!({"shop/a": ["on"]}));

    let stream = Follower::over_http(cluster.url(1, "flags", "shop%2Fa"), None);
    stream.expect(&json!({"shop/a": ["on"]}));
    cluster.kill_nodes(&[1, 2, 3]);
    assert_eq!(stream.end(SOON), "broken");
    // A mirror is up to two seconds old while all nodes respond.
    let old = Duration::from_secs(4);
    assert!(wait_until(BOUND, || flags.age() > old));
    let flag = flags
        .get("shop/a")
        .unwrap()
        .expect("the value is still there");
    assert_eq!(flag.one().unwrap().data, "on");

    cluster.start_all();
    cluster.ok(&["put", "flags", "shop/b", "off"]);
    cluster.ok(&["delete", "flags", "shop/a"]);
    let is_current = || json!(mirrored(&flags)) == json!({"shop/b": ["off"]}) && flags.age() < old;
    assert!(wait_until(BOUND, is_current), "{flags:?}");
    stream.expect(&json!({}));
}

#[test]
fn the_command_prints_each_change() {
    let cluster = Cluster::start(1);
    cluster.ok(&["put", "flags", "shop/a", "on"]);
    let start = |name, line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        Process::start(&mut cluster.command(&arguments), cluster.dir(), name)
    };
    let table = start("table", "watch flags --prefix shop/");
    let json = start("json", "watch flags shop/a -o json");
    let printed = |process: &Process, lines: &[&str]| {
        let has_all = || process.stdout().lines().eq(lines.iter().copied());
        assert!(wait_until(SOON, has_all), "{}", process.stdout());
    };
    let rows = ["shop/a\ton", "shop/b\toff", "shop/a\t(absent)"];
    let lines = [
        r#"{"bucket":"flags","key":"shop/a","value":"on"}"#,
        r#"{"ready":true}"#,
        r#"{"absent":true,"bucket":"flags","key":"shop/a"}"#,
    ];
    printed(&table, &rows[..1]);
    printed(&json, &lines[..2]);
    cluster.ok(&["put", "flags", "other", "on"]);
    cluster.ok(&["put", "flags", "shop/b", "off"]);
    printed(&table, &rows[..2]);
    cluster.ok(&["delete", "flags", "shop/a"]);
    printed(&table, &rows);
    printed(&json, &lines);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_prefix_with_too_many_keys_ends_its_watch() {
    let cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_DURABILITY", "os");
    });
    let line = |number| json!({"bucket": "many", "key": format!("k{number}"), "value": ""});
    let lines: Vec<String> = (0..=10_000)
        .map(|number| line(number).to_string())
        .collect();
    let file = cluster.dir().join("lines");
    fs::write(&file, lines.join("\n")).unwrap();
    cluster.ok(&["import", file.to_str().unwrap(), "--timeout", "30s"]);

    let advice = "(limit 10000); use a longer prefix";
    let follower = Follower::over_http(prefix_url(&cluster.address(1), "many", "k"), None);
    let (status, detail) = problem(&follower.end(3 * BOUND));
    assert!(
        status == 422 && detail.contains(advice),
        "{status} {detail}"
    );
    drop(follower);
    let mut watch = Process::start(
        &mut cluster.command(&["watch", "many"]),
        cluster.dir(),
        "watch",
    );
    assert_eq!(watch.ended(3 * BOUND).code(), Some(1));
    assert!(watch.log().contains(advice), "{}", watch.log());
    assert_eq!(watch.stdout(), "");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_stream_needs_a_token_that_may_read_its_bucket() {
    let cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_HTTP_AUTHENTICATION", "token");
    });
    let created = cluster.ok(&[
        "access", "create", "shop", "--role", "read", "--bucket", "carts",
    ]);
    let token = Some(created.text().trim());
    let with_tokens = ["--http-authentication", "token"];
    let (_gateway, gateway) = start_gateway(&cluster, &["read", "metrics"], &with_tokens);
    cluster.ok(&["put", "carts", "ada", "milk"]);
    let followers = [cluster.address(1), gateway].map(|address| {
        let follow = |bucket, token| Follower::over_http(prefix_url(&address, bucket, ""), token);
        // The frontend has learned of the token when a stream has begun.
        let follower = follow("carts", token);
        follower.expect(&json!({"ada": ["milk"]}));
        assert_eq!(problem(&follow("users", token).end(SOON)).0, 403);
        assert_eq!(problem(&follow("carts", None).end(SOON)).0, 401);
        let follower = follow("carts", token);
        follower.expect(&json!({"ada": ["milk"]}));
        follower
    });
    cluster.ok(&["access", "revoke", "shop"]);
    for follower in followers {
        let (_, detail) = problem(&follower.end(SOON));
        assert!(detail.contains("'shop' was revoked"), "{detail}");
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_client_gets_notifications_only_of_buckets_that_it_may_read() {
    let cluster = Cluster::start(1);
    let dir = cluster.dir().join("reader");
    let issue = ["certificates", "issue", "reader", dir.to_str().unwrap()];
    cluster.ok(&[&issue[..], &["--role", "read", "--bucket", "carts"]].concat());
    let config = dir.join("client.toml");
    let list = ["list", "carts", "--config", config.to_str().unwrap()];
    assert!(wait_until(SOON, || cluster.cli(&list).code == Some(0)));
    let (runtime, reader) = connect(&config);
    let rejected = runtime.block_on(poll(&reader, 1, &["users"], None));
    assert!(
        matches!(rejected, Response::Rejected(Rejection::PermissionDenied(_))),
        "{rejected:?}"
    );
    let denied = Follower::of_watch(&runtime, || reader.bucket("users").watch("ada"));
    assert!(denied.end(SOON).contains("'read'"), "{denied:?}");

    // The node records the changes of both buckets, because other clients watch them.
    let followers = ["users", "carts"].map(|bucket| {
        let follower = Follower::over_http(prefix_url(&cluster.address(1), bucket, ""), None);
        follower.expect(&json!({}));
        (bucket, follower)
    });
    let mut position = None;
    let mut items = Vec::new();
    // The node keeps a change for a few seconds. A busy machine may need another attempt.
    assert!(wait_until(BOUND, || {
        for (bucket, _) in &followers {
            cluster.ok(&["put", bucket, "ada", "milk"]);
        }
        match runtime.block_on(poll(&reader, 1, &["users", "carts"], position)) {
            Response::Notifications(notifications) => {
                (position, items) = (Some(notifications.position), notifications.items)
            }
            other => panic!("{other:?}"),
        }
        !items.is_empty()
    }));
    assert!(
        items.iter().all(|(bucket, _)| bucket == "carts"),
        "{items:?}"
    );
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_stream_reports_a_drop_and_is_closed_when_its_frontend_stops() {
    let mut cluster = Cluster::start(1);
    let (mut gateway, address) = start_gateway(&cluster, &["read"], &[]);
    cluster.ok(&["put", "carts", "ada", "milk"]);
    let urls = [
        prefix_url(&address, "carts", ""),
        cluster.url(1, "carts", "ada"),
    ];
    let followers = urls.map(|url| Follower::over_http(url, None));
    let expect = |values: Json| followers.iter().for_each(|one| one.expect(&values));
    expect(json!({"ada": ["milk"]}));
    cluster.ok(&["bucket", "drop", "carts", "--confirm", "carts"]);
    expect(json!({}));
    cluster.ok(&["put", "carts", "ada", "bread"]);
    expect(json!({"ada": ["bread"]}));

    // If a process waited for its streams, it would give up later and break their connections.
    cluster.stop_node(1, SOON);
    gateway.stop(SOON);
    for follower in &followers {
        assert_eq!(follower.end(SOON), "closed");
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_watch_ends_with_503_if_its_node_is_cut_off() {
    let (mut cluster, addresses) = start_redis(3, &[]);
    cluster.ok(&["put", "carts", "ada", "milk"]);
    let stream = Follower::over_http(cluster.url(1, "carts", "ada"), None);
    stream.expect(&json!({"ada": ["milk"]}));
    let mut subscriber = RedisClient::connect(&addresses[0]);
    let mut subscribe = || subscriber.call(&["SUBSCRIBE", "__keyspace@0__:k"]);
    assert!(wait_until(SOON, || subscribe().ends_with(":1")));
    cluster.kill_nodes(&[2, 3]);

    // The first stream ends, and the next one does not begin.
    assert!(
        wait_until(SOON, || stream.got().ends.len() > 1),
        "{stream:?}"
    );
    assert!(stream.got().ends.iter().all(|end| problem(end).0 == 503));
    subscriber.wait_for_close();
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_watch_does_not_report_keys_as_absent_while_all_primaries_are_down() {
    let mut cluster = Cluster::start(5);
    let (runtime, client) = connect(cluster.client_config());
    let bucket = client.bucket("b");
    let keys = (0..100).map(|n| format!("k{n}"));
    for key in keys.clone() {
        let put = || runtime.block_on(bucket.put(&key, "v").w(3).pw(3).into_future());
        assert!(wait_until(BOUND, || put().is_ok()));
    }
    let all = mirror(&runtime, &client, "b", "k");
    cluster.kill_nodes(&[3, 4, 5]);
    runtime.block_on(async {
        let mut watches = tokio::task::JoinSet::new();
        let of_keys = keys.map(|key| bucket.watch(key));
        for mut watch in of_keys.chain([bucket.watch_prefix("")]) {
            let first = async move { watch.try_next().await.unwrap().unwrap() };
            watches.spawn(tokio::time::timeout(Duration::from_secs(5), first));
        }
        for event in watches.join_all().await.into_iter().flatten() {
            assert!(matches!(event, WatchEvent::Value { .. }), "{event:?}");
        }
    });
    assert_eq!(mirrored(&all).len(), 100);
}
