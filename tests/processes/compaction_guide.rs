//! Follows the procedure in `docs/operating/maintenance.md` that compacts counter totals.

use std::fs;
use std::process::Command;

use quorate_tests::changes::await_health;
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, free_address, http, quorate, wait_until};
use serde_json::{Map, Value, json};

use crate::common::{assert_says, run};

const GUIDE: &str = include_str!("../../docs/operating/maintenance.md");

/// With these, the totals of a key exceed the threshold of the note, but not the limit.
const FIELDS: usize = 500;
const NAME_BYTES: usize = 1_000;
const RESTARTS: usize = 14;
const REPEATS_MAX: usize = 3;

fn field_name(number: usize) -> String {
    format!("{number:0NAME_BYTES$}")
}

/// Increments all fields of a map and of a Redis hash, and checks the result.
fn increment_all(cluster: &Cluster, redis_address: &str, expected: usize) {
    let update: Map<String, Value> = (0..FIELDS)
        .map(|number| (field_name(number) + "_counter", json!({ "increment": 1 })))
        .collect();
    let origin = cluster.origin(1);
    let mut response = http()
        .post(format!(
            "{origin}/v1/buckets/stats/crdt/views?return_body=true"
        ))
        .content_type("application/json")
        .send(json!({ "update": update }).to_string())
        .unwrap();
    let body: Value = serde_json::from_reader(response.body_mut().as_reader()).unwrap();
    assert_eq!(response.status(), 200, "{body}");
    for field in update.keys() {
        assert_eq!(body["value"][field], expected);
    }

    let commands: String = (0..FIELDS)
        .map(|number| format!("HINCRBY views {} 1\r\n", field_name(number)))
        .collect();
    for reply in RedisClient::connect(redis_address).exchange(commands.as_bytes(), FIELDS) {
        assert_eq!(reply, format!(":{expected}"));
    }
}

fn follow_guide(cluster: &Cluster, bucket: &str) {
    let dir = cluster.dir().join(bucket);
    fs::create_dir(&dir).unwrap();
    let commands = GUIDE
        .lines()
        .skip_while(|line| *line != "### Compact a key")
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| line.trim().strip_prefix("$ "));
    for command in commands {
        let command = command.replace("stats", bucket);
        let mut shell = Command::new("sh");
        shell
            .arg("-c")
            .arg(command.replace("quorate ", "\"$0\" "))
            .arg(quorate())
            .current_dir(&dir)
            .env("QUORATE_CONFIG", cluster.client_config());
        // The guide says to repeat a write whose outcome is unknown, as on a busy machine.
        let mut output = quorate_tests::run(&mut shell);
        for _ in 0..REPEATS_MAX {
            if output.stderr.contains("outcome unknown") {
                output = quorate_tests::run(&mut shell);
            }
        }
        let _ = output.expect(0);
    }
}

/// Returns the status as a new client certificate sees it.
fn status_over_quic(cluster: &Cluster, grant: &str) -> String {
    let dir = cluster.dir().join("monitor").display().to_string();
    run(
        cluster,
        0,
        &format!("certificates issue monitor {dir} {grant}"),
    );
    let config = format!("{dir}/client.toml");
    let status = || cluster.cli(&["status", "-o", "json", "--config", &config]);
    assert!(wait_until(BOUND, || status().code == Some(0)));
    status().text().to_owned()
}

/// Returns the status as a new token sees it.
fn status_over_http(cluster: &Cluster, grant: &str) -> String {
    let line = format!("access create dashboard {grant}");
    let created = cluster.ok(&line.split(' ').collect::<Vec<_>>());
    let status = || {
        http()
            .get(format!("{}/v1/cluster", cluster.origin(1)))
            .header("authorization", format!("Bearer {}", created.text().trim()))
            .call()
            .unwrap()
    };
    assert!(wait_until(BOUND, || status().status() == 200));
    status().body_mut().read_to_string().unwrap()
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn compaction_preserves_values_and_clears_the_size_limit_notice() {
    let mut cluster = Cluster::init_as(1, 0, &["--partitions", "16"]);
    let redis_address = free_address();
    cluster.start_all();
    run(&cluster, 0, "bucket create stats --kind map");
    for restart in 1..=RESTARTS {
        cluster.stop_node(1, BOUND);
        cluster.start_all_with(|_, server| {
            server.args(["--redis-listen", &redis_address]);
        });
        increment_all(&cluster, &redis_address, restart);
    }
    await_health(&cluster);

    let grant = "--role metrics --role read --bucket stats";
    let note = "has keys near the size limit for counter totals";
    for status in [
        status_over_quic(&cluster, grant),
        status_over_http(&cluster, grant),
    ] {
        assert_says(&status, &format!("'stats' {note} (including 'views')"));
        assert_says(&status, &format!("'redis-0' {note} (key names require"));
    }

    for bucket in ["stats", "redis-0"] {
        assert_says(&run(&cluster, 0, "status"), "info[large_counters]");
        follow_guide(&cluster, bucket);
    }
    increment_all(&cluster, &redis_address, RESTARTS + 1);
    let status = run(&cluster, 0, "status");
    assert!(!status.contains("large_counters"), "{status}");
}

#[test]
fn compaction_preserves_a_counter_with_a_ttl() {
    let mut cluster = Cluster::init_as(1, 0, &["--partitions", "16"]);
    cluster.start_all();
    run(&cluster, 0, "bucket create stats --kind counter");
    run(&cluster, 0, "counter add stats views 5 --ttl 1h");
    follow_guide(&cluster, "stats");
    let exported = run(&cluster, 0, "export stats");
    assert_says(&exported, r#""value":5,"expires":"#);
}
