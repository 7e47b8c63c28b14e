//! Regions that join and retire, and the backups and exports from before and after.

use std::fs;

use quorate_tests::changes::{apply, is_done};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, free_address, http, wait_until};

use crate::common::{assert_says, call_redis, run};

const KEYS: usize = 20;

fn fill(cluster: &Cluster, bucket: &str, value: &str) {
    for key in 0..KEYS {
        let url = cluster.url(1, bucket, &format!("{key}?w=all"));
        assert_eq!(http().put(&url).send(value).unwrap().status(), 204);
    }
}

/// Reads all keys through this node, from the replicas of its own region.
#[track_caller]
fn assert_has(cluster: &Cluster, node: u16, bucket: &str, value: &str) {
    for key in 0..KEYS {
        let url = cluster.url(node, bucket, &key.to_string());
        let mut response = http().get(&url).call().unwrap();
        assert_eq!(
            response.body_mut().read_to_string().unwrap(),
            value,
            "{url}"
        );
    }
}

fn drop_buckets(cluster: &Cluster, buckets: &[&str]) {
    for name in buckets {
        run(cluster, 0, &format!("bucket drop {name} --confirm {name}"));
    }
}

fn regions_of(cluster: &Cluster, bucket: &str) -> String {
    let shown = cluster.ok(&["bucket", "show", bucket, "-o", "json"]);
    shown.json()["regions"].to_string()
}

fn await_change(cluster: &Cluster, version: u64) {
    assert!(wait_until(BOUND, || is_done(cluster, version)));
}

/// A new directory for backups.
fn place(cluster: &Cluster, name: &str) -> String {
    let place = cluster.dir().join(name);
    fs::create_dir(&place).unwrap();
    place.display().to_string()
}

#[test]
#[ignore = "slow"]
fn a_region_joins_and_retires_and_backups_from_before_and_after_are_restored() {
    let mut cluster = Cluster::init_as(2, 1, &["--regions", "eu,us", "--partitions", "16"]);
    cluster.start_all_with(|_, server| {
        server.env("QUORATE_ANTI_ENTROPY_BYTES_PER_SECOND", "100000");
    });
    run(&cluster, 0, "bucket create both --regions eu,us");
    run(
        &cluster,
        0,
        "bucket create american --regions us --kind lww",
    );
    for bucket in ["both", "american", "other"] {
        fill(&cluster, bucket, "before");
    }

    // Region `ap` joins. The plan uses the setting of the nodes, or else the throttle.
    let file = cluster.enroll_as(3, &["--region", "ap"]);
    cluster.start_node(3);
    run(&cluster, 0, &format!("cluster join {}", file.display()));
    let assert_rate = |cluster: &Cluster, rate: u64| {
        let has_rate = wait_until(BOUND, || {
            let plan = cluster.ok(&["cluster", "plan", "-o", "json"]).json();
            let bytes = plan["bytes_moved"].as_u64().unwrap();
            let is_ready = bytes > 0 && plan["blockers"] == serde_json::json!([]);
            is_ready && plan["seconds"] == bytes.div_ceil(rate)
        });
        assert!(has_rate, "{}", run(cluster, 0, "cluster plan -o json"));
    };
    assert_rate(&cluster, 100_000);
    run(&cluster, 0, "cluster resume --bytes-per-second 50000000");
    assert_rate(&cluster, 50_000_000);
    await_change(&cluster, apply(&cluster));
    assert_has(&cluster, 3, "other", "before");
    let before = place(&cluster, "before");
    run(&cluster, 0, &format!("backup create --to {before}"));
    let export = cluster.dir().join("export").display().to_string();
    run(
        &cluster,
        0,
        &format!("export both american --file {export}"),
    );

    // Region `us` retires, but not with the only copies of a bucket.
    run(&cluster, 0, "cluster leave node-2");
    for (code, line) in [(0, "cluster plan"), (1, "cluster apply --version 3")] {
        assert_says(&run(&cluster, code, line), "regions of 'american'");
    }
    drop_buckets(&cluster, &["american"]);
    await_change(&cluster, apply(&cluster));
    cluster.stop_node(2, BOUND);
    assert_has(&cluster, 3, "both", "before");
    run(&cluster, 0, "bucket update both --ttl 7d");
    fill(&cluster, "both", "after");
    fill(&cluster, "other", "after");
    let after = place(&cluster, "after");
    run(&cluster, 0, &format!("backup create --to {after}"));

    drop_buckets(&cluster, &["both", "other"]);
    run(&cluster, 0, &format!("backup restore --from {after}"));
    assert_has(&cluster, 1, "both", "after");
    assert_has(&cluster, 3, "other", "after");
    assert_eq!(regions_of(&cluster, "both"), r#"["eu","us"]"#);

    // The older backup has a bucket that no remaining region may store.
    drop_buckets(&cluster, &["both", "other"]);
    let restore = format!("backup restore --from {before}");
    let said = run(&cluster, 1, &restore);
    assert_says(&said, "skipped bucket 'american'");
    assert_says(&said, "create american --regions REGIONS --kind lww");
    assert_has(&cluster, 1, "both", "before");
    assert_has(&cluster, 3, "other", "before");
    assert!(!run(&cluster, 0, "bucket list").contains("american"));

    // An import follows the same rules, also if it may skip lines.
    drop_buckets(&cluster, &["both"]);
    let import = format!("import {export} --skip-invalid");
    assert_says(&run(&cluster, 1, &import), "create american --regions");
    assert_has(&cluster, 1, "both", "before");
    assert_eq!(regions_of(&cluster, "both"), r#"["eu","us"]"#);
    run(&cluster, 0, "put implicit k v");
    let rejected = run(
        &cluster,
        1,
        &format!("{import} --overwrite --bucket implicit"),
    );
    assert_says(&rejected, "line 1, bucket 'implicit'");

    run(
        &cluster,
        0,
        "bucket create american --regions ap --kind lww",
    );
    let said = run(&cluster, 0, &format!("{restore} --bucket american"));
    assert_says(&said, "regions=ap instead of us");
    assert_has(&cluster, 3, "american", "before");
}

#[test]
#[ignore = "slow"]
fn a_bucket_of_a_lost_region_fails_until_the_region_returns() {
    let mut cluster = Cluster::init_as(2, 1, &["--regions", "eu,us", "--partitions", "16"]);
    let redis = free_address();
    cluster.start_all_with(|number, server| {
        if number == 1 {
            server.env("QUORATE_REDIS_LISTEN", &redis);
        }
    });
    run(&cluster, 0, "bucket create american --regions us");
    run(
        &cluster,
        0,
        "bucket create redis-0 --regions us --kind redis",
    );
    fill(&cluster, "american", "v");
    fill(&cluster, "other", "v");
    let backups = place(&cluster, "backups");
    let backup = format!("backup create --to {backups}");
    run(&cluster, 0, &backup);

    cluster.kill_node(2);
    let is_alone = || cluster.metric(1, "quorate_peers_up") == Some(0);
    assert!(wait_until(BOUND, is_alone));
    let plan = run(&cluster, 0, "cluster plan --dead node-2");
    assert_says(&plan, "[bucket_data_loss]: Bucket 'american'");
    let apply_loss = "cluster apply --version 2 --dead node-2";
    assert_says(&run(&cluster, 1, apply_loss), "--accept-loss");
    run(&cluster, 0, &format!("{apply_loss} --accept-loss"));
    await_change(&cluster, 2);

    let reason = "bucket 'american' has no replicas";
    for line in [
        "get american 1",
        "put american 1 v",
        "delete american 1",
        "list american",
        "export american",
        "watch american 1",
    ] {
        assert_says(&run(&cluster, 1, line), reason);
    }
    let keys = format!("{}/v1/buckets/american/keys", cluster.origin(1));
    for url in [format!("{keys}/1"), keys] {
        let mut response = http().get(&url).call().unwrap();
        assert_eq!(response.status(), 503, "{url}");
        let text = response.body_mut().read_to_string().unwrap();
        assert_says(&text.to_lowercase(), reason);
    }
    for command in ["GET k", "SET k v", "DBSIZE", "SCAN 0", "FLUSHDB"] {
        let reply = call_redis(&redis, &format!("{command}\r\n"));
        assert_says(&reply, "bucket 'redis-0' has no replicas");
    }
    let status = cluster.cli(&["status"]);
    assert_says(
        status.text(),
        "[bucket_without_replicas]: Bucket 'american'",
    );

    // A new backup lacks the lost bucket. A restore names the backup that has it.
    assert_says(&run(&cluster, 1, &backup), "skipped bucket 'american'");
    drop_buckets(&cluster, &["other", "redis-0"]);
    let restore = format!("backup restore --from {backups}");
    let said = run(&cluster, 1, &restore);
    assert_says(&said, "is missing bucket 'american'");
    let (_, hint) = said.split_once("--at ").unwrap();
    let (time, _) = hint.split_once(' ').unwrap();
    let restore = format!("{restore} --at {time}");
    assert_has(&cluster, 1, "other", "v");

    let file = cluster.enroll_as(3, &["--region", "us"]);
    cluster.start_node(3);
    run(&cluster, 0, &format!("cluster join {}", file.display()));
    run(&cluster, 0, "cluster apply --version 3 --force");
    await_change(&cluster, 3);
    run(&cluster, 0, &format!("{restore} --bucket american"));
    assert_has(&cluster, 3, "american", "v");
}
