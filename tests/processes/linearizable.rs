//! Linearizable buckets through each interface, in one cluster.

use quorate_client::RejectionKind;
use quorate_tests::{Cluster, RedisClient, http};
use serde_json::{Value as Json, json};

use crate::common::start_redis;
use crate::followers::{Follower, connect};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn each_interface_serves_linearizable_buckets() {
    let (mut cluster, redis) = start_redis(3, &[]);
    create_buckets(&cluster);
    compare_and_set(&cluster);
    write_each_kind(&cluster);
    write_a_batch(&cluster);
    run_redis_commands(&redis);
    watch_and_explain(&cluster);
    back_up_and_restore(&cluster);
    lose_the_majority(&mut cluster, &redis[0]);
}

/// Runs a command, and returns its result.
#[track_caller]
fn cli(cluster: &Cluster, line: &str) -> Json {
    let words: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    cluster.ok(&words).json()
}

/// The parts of an HTTP response that the test looks at.
#[derive(Debug)]
struct Reply {
    status: u16,
    etag: Option<String>,
    token: Option<u64>,
    body: String,
}

fn send(method: &str, url: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    let mut request = ureq::http::Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = if body.is_empty() {
        http().run(request.body(()).unwrap())
    } else {
        http().run(request.body(body.to_owned()).unwrap())
    };
    let mut response = response.unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    let header = |name: &str| Some(response.headers().get(name)?.to_str().unwrap().to_owned());
    Reply {
        status: response.status().as_u16(),
        etag: header("etag"),
        token: header("quorate-fencing-token").map(|token| token.parse().unwrap()),
        body,
    }
}

fn create_buckets(cluster: &Cluster) {
    for bucket in [
        "names --group-by /",
        "latest --kind lww",
        "stock --kind counter",
        "tags --kind set",
        "users --kind map",
        "redis-0 --kind redis",
    ] {
        let line = format!("bucket create {bucket} --consistency linearizable");
        let created = cli(cluster, &line);
        assert_eq!(created["consistency"], "linearizable", "{created}");
        assert!(created["regions"].is_array(), "{created}");
    }
    for command in [&["bucket", "list"][..], &["bucket", "show", "names"]] {
        assert!(cluster.ok(command).text().contains("linearizable"));
    }
    for weaker in [
        ["--w", "1"],
        ["--sloppy", "true"],
        ["--consistency", "eventual"],
    ] {
        let rejected = cluster.cli(&["bucket", "update", "names", weaker[0], weaker[1]]);
        assert_ne!(rejected.code, Some(0), "{rejected:?}");
    }
}

fn compare_and_set(cluster: &Cluster) {
    let url = |node| cluster.url(node, "names", "ada");
    let absent = [("if-none-match", "*")];
    let first = send("PUT", &url(1), &absent, "1");
    assert_eq!(send("PUT", &url(2), &absent, "2").status, 412);
    let read = send("GET", &url(3), &[], "");
    assert_eq!((read.body.as_str(), read.token), ("1", None));

    let etag = read.etag.unwrap();
    let unchanged = [("if-match", etag.as_str())];
    let second = send("PUT", &url(2), &unchanged, "2");
    assert_eq!(send("PUT", &url(3), &unchanged, "3").status, 412);
    let deleted = send("DELETE", &url(3), &[], "");
    let again = send("PUT", &url(1), &absent, "4");
    let tokens = [None, first.token, second.token, deleted.token, again.token];
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

fn write_each_kind(cluster: &Cluster) {
    for line in [
        "put latest k v",
        "expire latest k 1h",
        "counter add stock k 1",
        "set add tags k a",
        r#"map update users k {"name_register":"ada"}"#,
        "delete latest k",
    ] {
        let [first, second] = [(); 2].map(|()| cli(cluster, line)["fencing_token"].as_u64());
        assert!(first.is_some() && first < second, "{line}");
    }
    assert_eq!(cli(cluster, "counter get stock k")["value"], 2);
    assert_eq!(cli(cluster, "set get tags k")["value"], json!(["a"]));
    let user = cli(cluster, "map get users k");
    assert_eq!(user["value"], json!({"name_register": "ada"}));

    let (runtime, client) = connect(cluster.client_config());
    let stock = client.bucket("stock").counter("k");
    runtime.block_on(async {
        assert_eq!(stock.add(-1).min(1).await.unwrap(), 1);
        let sold_out = stock.add(-1).min(1).await.unwrap_err();
        assert_eq!(sold_out.rejection(), Some(RejectionKind::ConditionFailed));
    });
}

fn write_a_batch(cluster: &Cluster) {
    let put = |key: &str| {
        let mut put = json!({"op": "put", "bucket": "names", "key": key, "value": "v"});
        put["if_none_match"] = "*".into();
        put
    };
    let batch = |keys: [&str; 2]| {
        let batch = json!({"atomic": true, "ops": keys.map(put)}).to_string();
        let url = format!("{}/v1/batch", cluster.origin(2));
        let headers = [("content-type", "application/json")];
        send("POST", &url, &headers, &batch)
    };
    let stored = batch(["g/1", "g/2"]);
    assert!(stored.status == 200 && stored.token.is_some(), "{stored:?}");
    assert_eq!(batch(["g/2", "g/3"]).status, 412);
    let third = send("GET", &cluster.url(1, "names", "g%2F3"), &[], "");
    assert_eq!(third.status, 404);
}

fn run_redis_commands(addresses: &[String]) {
    let [mut one, mut other] = [0, 1].map(|node| RedisClient::connect(&addresses[node]));
    assert_eq!(one.call(&["INCR", "n"]), ":1");
    assert_eq!(other.call(&["INCR", "n"]), ":2");
    assert_eq!(one.call(&["WATCH", "n"]), "+OK");
    assert_eq!(one.call(&["MULTI"]), "+OK");
    assert_eq!(one.call(&["INCR", "n"]), "+QUEUED");
    assert_eq!(one.call(&["EXEC"]), "*1 :3");
    let script = "return redis.call('INCRBY', KEYS[1], redis.call('GET', KEYS[1]))";
    assert_eq!(other.call(&["EVAL", script, "1", "n"]), ":6");
    assert_eq!(one.call(&["GET", "n"]), "6");
    assert_eq!(one.call(&["FLUSHDB"]), "+OK");
    assert_eq!(one.call(&["INCR", "n"]), ":1");
}

fn watch_and_explain(cluster: &Cluster) {
    let stream = Follower::over_http(cluster.url(3, "names", "ada"), None);
    stream.expect(&json!({"ada": ["4"]}));
    let put = cli(cluster, "put names ada 5 --explain");
    assert!(put["fencing_token"].is_u64(), "{put}");
    assert!(put["explain"]["replicas"].is_array(), "{put}");
    stream.expect(&json!({"ada": ["5"]}));
}

fn back_up_and_restore(cluster: &Cluster) {
    let place = cluster.dir().join("backups");
    std::fs::create_dir(&place).unwrap();
    let place = place.to_str().unwrap();
    let before = cli(cluster, "put names bob 1")["fencing_token"].as_u64();
    cluster.ok(&["backup", "create", "--to", place]);
    for (bucket, copy) in [
        ("names", "names-copy"),
        ("stock", "stock-copy"),
        ("redis-0", "redis-1"),
    ] {
        let restore = ["backup", "restore", "--from", place, "--bucket", bucket];
        cluster.ok(&[&restore[..], &["--as", copy]].concat());
        let shown = cli(cluster, &format!("bucket show {copy}"));
        assert_eq!(shown["consistency"], "linearizable", "{shown}");
    }
    let restored = send("GET", &cluster.url(1, "names-copy", "ada"), &[], "");
    assert_eq!(restored.body, "5");
    assert_eq!(cli(cluster, "counter get stock-copy k")["value"], 1);
    let after = cli(cluster, "put names-copy bob 2")["fencing_token"].as_u64();
    assert!(before < after, "{before:?} {after:?}");
}

fn lose_the_majority(cluster: &mut Cluster, redis: &str) {
    cluster.kill_nodes(&[2, 3]);
    let url = cluster.url(1, "names", "ada");
    for (method, options, body) in [
        ("GET", "r=1", ""),
        ("GET", "degraded=one", ""),
        ("PUT", "w=1", "6"),
    ] {
        let reply = send(method, &format!("{url}?{options}&timeout=1s"), &[], body);
        assert!(matches!(reply.status, 503 | 504), "{options}: {reply:?}");
    }
    let reply = RedisClient::connect(redis).call(&["GET", "n"]);
    assert!(reply.starts_with('-'), "{reply}");
}
