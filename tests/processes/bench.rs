//! Tests `quorate bench` against real processes: its numbers are correct, and it leaves no siblings
//! behind.

use quorate_tests::{Cluster, CommandOutput, quorate_command, run};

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
    ] {
        let done = run(quorate_command().arg("bench").args(arguments)).expect(2);
        assert!(done.stdout.is_empty(), "{done:?}");
        assert!(done.stderr.contains(expected), "{done:?}");
    }
}
