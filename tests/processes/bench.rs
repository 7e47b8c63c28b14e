//! Tests `quorate bench` against real processes: its numbers are correct, and it leaves no siblings
//! behind.

use std::fs;
use std::time::Duration;

use quorate_tests::{Cluster, CommandOutput, Process, RedisClient};
use quorate_tests::{free_address, quorate_command, run, wait_until};

use crate::access::write_certificate;

const BOUND: Duration = Duration::from_secs(60);

fn bench(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    let short = [
        "bench",
        "--seconds",
        "1",
        "--warmup",
        "0.2",
        "--keys",
        "300",
    ];
    cluster.cli(&[&short[..], arguments].concat())
}

#[test]
#[ignore = "slow"]
fn bench_reports_latency_and_failures_per_load() {
    let cluster = Cluster::start(3);
    let own = std::process::id().to_string();
    let loads = ["--in-flight", "1,8", "--rate", "100", "--pids", &own];

    let table = bench(&cluster, &loads).expect(0);
    let rows: Vec<&str> = table.text().lines().collect();
    assert_eq!(rows.len(), 1 + 3 * 3, "{table:?}");
    assert!(rows[1].starts_with("1 in flight"), "{table:?}");

    let report = bench(&cluster, &[&loads[..], &["-o", "json"]].concat())
        .expect(0)
        .json();
    let runs = report["runs"].as_array().expect("runs");
    assert_eq!(runs.len(), 3);
    for run in runs {
        for kind in ["put", "get"] {
            let of = &run["operations"][kind];
            assert!(of["count"].as_u64() > Some(0), "{run}");
            assert_eq!(of["failed"], 0, "{run}");
            let p50 = of["latency_ms"]["p50"].as_f64();
            assert!(p50 > Some(0.0) && p50 <= of["latency_ms"]["max"].as_f64());
        }
        assert!(run["cpu"]["client_us_per_request"].as_f64() > Some(0.0));
        assert!(run["cpu"]["servers_us_per_request"].as_f64() >= Some(0.0));
    }
    // The open loop sends the requests that are due, however many the cluster could respond.
    let count = runs[2]["total"]["count"].as_u64().expect("a count");
    assert!((50..160).contains(&count), "{count}");

    let failing = "bench --seconds 1 --warmup 0.2 --mix put --w 9 -o json";
    let failing = cluster
        .cli(&failing.split(' ').collect::<Vec<_>>())
        .expect(1);
    let total = &failing.json()["runs"][0]["total"];
    assert!(total["count"] == 0 && total["failed"].as_u64() > Some(0));
    for expected in ["w=9", "no request succeeded"] {
        assert!(failing.stderr.contains(expected), "{failing:?}");
    }
}

/// The keys that have siblings now, and the nodes' explanation of each.
fn explain_siblings(cluster: &Cluster, bucket: &str) -> String {
    let exported = cluster.ok(&["export", bucket]);
    let keys = exported.text().lines().filter_map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let has_siblings = line["siblings"].is_array();
        has_siblings.then(|| line["key"].as_str().expect("a key").to_owned())
    });
    let explained = keys.map(|key| cluster.cli(&["get", bucket, &key, "--explain", "-o", "json"]));
    explained.map(|done| format!("{done:?}\n")).collect()
}

#[test]
#[ignore = "slow"]
fn overwrites_leave_no_siblings() {
    let cluster = Cluster::start(3);
    let overwrite = ["--overwrite", "--bucket", "b", "--max-errors", "0"];
    let _ = bench(&cluster, &overwrite).expect(0);
    assert_eq!(explain_siblings(&cluster, "b"), "");
    let listed = cluster.ok(&["list", "b"]);
    assert_eq!(listed.text().lines().count(), 300);
}

#[test]
#[ignore = "slow"]
fn ycsb_workloads_stay_in_the_key_space_and_print_intervals() {
    let cluster = Cluster::start(3);
    let common = ["--in-flight", "4", "--interval", "0.25", "-o", "json"];
    for (workload, write) in [("a", "put"), ("F", "read-modify-write")] {
        let done = bench(&cluster, &[&common[..], &["--workload", workload]].concat()).expect(0);
        let run = &done.json()["runs"][0];
        let kinds = run["operations"].as_object().expect("operations");
        assert_eq!(kinds.keys().collect::<Vec<_>>(), ["get", write]);
        assert_eq!(run["total"]["failed"], 0, "{run}");
        assert_eq!(done.stderr.matches("p99.9").count(), 4, "{done:?}");
    }
    assert_eq!(cluster.ok(&["list", "bench"]).text().lines().count(), 300);
}

/// Runs `quorate bench` in the cluster's directory. Spaces separate the arguments.
fn bench_line(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = cluster.command(&["bench"]);
    run(command.args(line.split(' ')).current_dir(cluster.dir()))
}

/// Asserts that a run of exactly this number of requests succeeds.
fn send(cluster: &Cluster, requests: u64, line: &str) {
    let done = bench_line(cluster, &format!("-o json --requests {requests} {line}")).expect(0);
    assert_eq!(
        done.json()["runs"][0]["total"]["count"],
        requests,
        "{done:?}"
    );
}

fn assert_fails(cluster: &Cluster, line: &str, expected: &str) {
    let done = bench_line(cluster, &format!("--requests 1 {line}")).expect(1);
    assert!(done.stderr.contains(expected), "{done:?}");
}

fn count_keys(cluster: &Cluster, bucket: &str) -> usize {
    cluster.ok(&["list", bucket]).text().lines().count()
}

fn http_urls(cluster: &Cluster) -> String {
    format!(
        "--url {}",
        [1, 2, 3].map(|node| cluster.origin(node)).join(",")
    )
}

#[test]
#[ignore = "slow"]
fn http_mode_shares_the_working_set_of_the_native_mode() {
    let cluster = Cluster::start(3);
    let http = http_urls(&cluster);
    send(
        &cluster,
        200,
        &format!("{http} --keys 50 --in-flight 8 --overwrite --w all"),
    );
    assert_eq!(explain_siblings(&cluster, "bench"), "");
    send(&cluster, 50, "--keys 50 --mix get --preload 0");
    send(
        &cluster,
        10,
        &format!("{http} --mix put --rate 200 --bind 127.0.0.1"),
    );
    send(&cluster, 10, &format!("{http} --mix put --write if-absent"));
    assert_eq!(count_keys(&cluster, "bench"), 70);
    // A value of this size takes several reads.
    let large = "--bucket large --keys 2 --size 500000 --mix get --in-flight 1";
    send(&cluster, 4, &format!("{http} {large}"));

    assert_fails(&cluster, &format!("{http} --mix put --w 9"), "w=9");
    let missing = "--bucket empty --mix get --preload 0";
    assert_fails(&cluster, &format!("{http} {missing}"), "key not found");
    let closed = format!("--url http://{}", free_address());
    assert_fails(&cluster, &closed, "failed to connect");
}

#[test]
#[ignore = "slow"]
fn increments_count_once_and_conflicts_are_retried() {
    let cluster = Cluster::start(3);
    let http = http_urls(&cluster);
    cluster.ok(&["bucket", "create", "c", "--kind", "counter"]);
    cluster.ok(&["bucket", "create", "l", "--consistency", "linearizable"]);
    let native = format!("--endpoint {}", cluster.address(1));
    for client in [&http, &native] {
        let common = format!("{client} --mix put --keys 1 --in-flight 3");
        send(
            &cluster,
            10,
            &format!("{common} --bucket c --write increment"),
        );
        send(
            &cluster,
            10,
            &format!("{common} --bucket l --write read-modify-write"),
        );
    }
    let request = r#"POST /v1/buckets/c/crdt/counter-__number__ {"increment":5}"#;
    send(&cluster, 2, &format!("{http} --keys 1 -- {request}"));
    let url = format!("{}/v1/buckets/c/crdt/counter-0", cluster.origin(1));
    let mut response = quorate_tests::http().get(url).call().expect("a counter");
    let counter = response.body_mut().read_to_string().expect("text");
    assert!(counter.contains(r#""value":30"#), "{counter}");
}

#[test]
#[ignore = "slow"]
fn redis_mode_selects_a_database_and_sends_commands() {
    let (cluster, addresses) = Cluster::start_for_redis(3, |_| {});
    let urls: Vec<String> = addresses
        .iter()
        .map(|address| format!("redis://{address}/2"))
        .collect();
    let redis = format!("--url {} --in-flight 4", urls.join(","));
    send(&cluster, 100, &format!("{redis} --keys 30 --write blind"));
    send(
        &cluster,
        10,
        &format!("{redis} --mix put --write if-absent --wait 1"),
    );
    assert_eq!(count_keys(&cluster, "redis-2"), 40);

    send(
        &cluster,
        10,
        &format!("{redis} --mix put --keys 1 --write increment"),
    );
    send(
        &cluster,
        100,
        &format!("{redis} --keys 3 -- SADD set __key__ __key__"),
    );
    let mut client = RedisClient::connect(&addresses[0]);
    assert_eq!(client.call(&["SELECT", "2"]), "+OK");
    assert_eq!(client.call(&["GET", "counter-0"]), "10");
    assert_eq!(client.call(&["SCARD", "set"]), ":3");
    assert_fails(&cluster, &format!("{redis} -- INCR set"), "WRONGTYPE");
}

#[test]
#[ignore = "slow"]
fn batches_cover_distinct_keys_in_every_protocol() {
    let (cluster, addresses) = Cluster::start_for_redis(1, |_| {});
    for (client, bucket) in [
        ("--bucket native".to_owned(), "native"),
        (format!("--url {} --bucket http", cluster.origin(1)), "http"),
        (format!("--url redis://{}", addresses[0]), "redis-0"),
    ] {
        let batches = format!("{client} --batch 5 --in-flight 1");
        let working_set = format!("{batches} --preload 0 --keys 5");
        send(&cluster, 2, &format!("{batches} --mix put"));
        assert_eq!(count_keys(&cluster, bucket), 10);
        assert_fails(
            &cluster,
            &format!("{working_set} --mix get"),
            "key not found",
        );
        send(
            &cluster,
            1,
            &format!("{working_set} --mix put --write blind"),
        );
        assert_eq!(count_keys(&cluster, bucket), 15);
        send(&cluster, 2, &format!("{working_set} --mix get"));
    }
}

#[test]
#[ignore = "slow"]
fn http_and_redis_modes_send_tokens_and_verify_certificates() {
    let mut cluster = Cluster::init_with_defaults(1, 0, &[]);
    let dir = cluster.dir().to_owned();
    let redis = free_address();
    write_certificate(&dir);
    cluster.start_all_with(|_, server| {
        server.args(["--redis-listen", &redis]);
        server.arg("--http-certificate").arg(dir.join("https.pem"));
        server.arg("--http-key").arg(dir.join("https.key"));
    });
    cluster.ok(&["bucket", "create", "bench"]);
    cluster.ok(&["bucket", "create", "redis-0", "--kind", "redis"]);
    let created = cluster.ok(&["access", "create", "bench", "--role", "write"]);
    fs::write(dir.join("token"), created.text()).expect("a writable directory");

    let https = format!("--keys 5 --url https://{}", cluster.address(1));
    let trusted = format!("{https} --ca-file https.pem");
    let header = "--token-file cluster/client/token.header";
    send(&cluster, 10, &format!("{trusted} --token-file token"));
    send(&cluster, 10, &format!("{trusted} {header}"));
    assert_fails(&cluster, &trusted, "HTTP 401");
    assert_fails(&cluster, &format!("{https} {header}"), "certificate");
    let no_bucket = format!("{trusted} {header} --bucket missing");
    assert_fails(&cluster, &no_bucket, "bucket not found");

    // On loopback, the Redis port has no TLS.
    let redis = format!("--keys 5 --url redis://{redis}");
    send(&cluster, 10, &format!("{redis} --token-file token"));
    assert_fails(&cluster, &redis, "NOAUTH");
}

#[test]
#[ignore = "slow"]
fn a_signal_ends_the_run_with_a_report_and_a_complete_request_log() {
    let cluster = Cluster::start(1);
    let log = cluster.dir().join("requests.csv");
    for load in ["--in-flight=4,8", "--rate=100,200"] {
        let mut command = cluster.command(&["bench", "--mix=put", "-o", "json", load]);
        command.args([
            "--warmup=0",
            "--seconds=1h",
            "--interval=0.1",
            "--request-log",
        ]);
        let mut process = Process::start(command.arg(&log), cluster.dir(), load);
        let has_latency = |line: &str| line.contains("p99.9 ") && !line.contains("p50 -");
        assert!(wait_until(BOUND, || process.log().lines().any(has_latency)));
        process.stop(BOUND);

        let report: serde_json::Value = serde_json::from_str(&process.stdout()).expect("JSON");
        assert_eq!(report["runs"].as_array().map(Vec::len), Some(1), "{report}");
        let total = &report["runs"][0]["total"];
        let requests = fs::read_to_string(&log).expect("a request log");
        assert_eq!(total["count"], requests.matches(",put,ok\n").count());
        // The rate refers to the time until the signal, and not to the hour.
        let seconds = total["count"].as_f64().unwrap() / total["per_second"].as_f64().unwrap();
        assert!(seconds < 1800.0, "{report}");
    }
}

#[test]
#[ignore = "slow"]
fn invalid_loads_are_usage_errors() {
    for (arguments, expected) in [
        (["--mix", "0:0"], "PUT:GET"),
        (["--size", "9000000"], "8388608"),
        (["--in-flight", "0"], "1..=65536"),
        (["--rate", "0"], "requests per second"),
        (["--interval", "0"], "greater than 0"),
        (["--workload=a", "--mix=put"], "cannot be used with"),
        (["--pids", "0"], "no such process"),
        (
            ["--url", "http://127.0.0.1:1,redis://127.0.0.1:1"],
            "same scheme",
        ),
        (["--url=http://127.0.0.1:1", "--wait=1"], "redis://"),
        (["--url=http://127.0.0.1:1", "--ca-file=f"], "https://"),
        (["--overwrite", "--preload=0"], "--write blind"),
        (["--write", "increment"], "--mix put"),
        (["--batch=2", "--overwrite"], "--write blind"),
        (["--batch=2", "--keys=1"], "exceed --keys"),
        (["--", "PING"], "--url"),
    ] {
        let done = run(quorate_command().arg("bench").args(arguments)).expect(2);
        assert!(done.stdout.is_empty(), "{done:?}");
        assert!(done.stderr.contains(expected), "{done:?}");
    }
}
