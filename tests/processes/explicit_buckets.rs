//! Stray writes between a drop and a restore, and the setting `auto_create_buckets`.

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, http};

use crate::common::start_redis;

fn run(cluster: &Cluster, line: &str) -> String {
    let done = cluster.ok(&line.split(' ').collect::<Vec<_>>());
    done.text().trim_end().to_owned()
}

/// Makes a backup, and returns the command that restores it.
fn back_up(cluster: &Cluster) -> String {
    let backups = cluster.dir().join("backups");
    std::fs::create_dir(&backups).unwrap();
    run(
        cluster,
        &format!("backup create --to {}", backups.display()),
    );
    format!("backup restore --from {}", backups.display())
}

fn drop_buckets(cluster: &Cluster, buckets: &[&str]) {
    for name in buckets {
        run(cluster, &format!("bucket drop {name} --confirm {name}"));
    }
}

/// Checks that the bucket rejects puts over QUIC and HTTP.
fn assert_not_found(cluster: &Cluster, bucket: &str) {
    let put = cluster.cli(&["put", bucket, "stray", "v"]).expect(3);
    assert!(put.stderr.contains("bucket not found"), "{put:?}");
    let put = http().put(cluster.url(1, bucket, "stray")).send("v");
    assert_eq!(put.unwrap().status(), 404);
}

/// Checks that a `GET` of this path below `/v1/buckets/` fails with `404` and this problem type.
#[track_caller]
fn assert_problem(cluster: &Cluster, path: &str, slug: &str) {
    let url = format!("{}/v1/buckets/{path}", cluster.origin(1));
    let mut response = http().get(url).call().unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    assert_eq!(response.status(), 404, "{body}");
    assert!(body.contains(&format!(":problem:{slug}")), "{body}");
}

fn assert_database_not_found(redis: &mut RedisClient) {
    let reply = redis.call(&["SET", "stray", "v"]);
    assert!(reply.starts_with("-ERR bucket not found"), "{reply}");
}

#[test]
fn a_dropped_bucket_is_not_found_but_a_dropped_database_is_empty() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut redis = RedisClient::connect(&addresses[0]);
    // A write would create this bucket.
    assert_problem(&cluster, "carts", "bucket-not-found");
    assert_problem(&cluster, "carts/keys/ada", "key-not-found");
    assert_eq!(run(&cluster, "list carts"), "");

    run(&cluster, "bucket create carts");
    run(&cluster, "bucket create redis-0 --kind redis");
    assert_problem(&cluster, "carts/keys/ada", "key-not-found");
    let commands: [&[&str]; 4] = [
        &["GET", "k"],
        &["EXISTS", "{a}1", "{a}2"],
        &["KEYS", "*"],
        &["DBSIZE"],
    ];
    let replies = commands.map(|command| redis.call(command));

    drop_buckets(&cluster, &["carts", "redis-0"]);
    for path in ["carts", "carts/keys", "carts/keys/ada", "carts/crdt/ada"] {
        assert_problem(&cluster, path, "bucket-not-found");
    }
    for line in ["get carts ada", "list carts", "bucket show carts"] {
        let done = cluster.cli(&line.split(' ').collect::<Vec<_>>()).expect(3);
        assert!(done.stderr.contains("bucket not found"), "{done:?}");
    }
    assert_eq!(commands.map(|command| redis.call(command)), replies);
}

#[test]
fn a_stray_write_does_not_break_a_restore_after_a_drop() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut redis = RedisClient::connect(&addresses[0]);
    run(
        &cluster,
        "bucket create redis-0 --kind redis --consistency linearizable",
    );
    run(&cluster, "bucket create carts --kind lww");
    run(&cluster, "put carts ada milk");
    assert_eq!(redis.call(&["SET", "k", "v"]), "+OK");
    let restore = back_up(&cluster);

    drop_buckets(&cluster, &["carts", "redis-0"]);
    assert_database_not_found(&mut redis);
    assert_eq!(redis.call(&["FLUSHDB"]), "+OK");
    assert_database_not_found(&mut redis);
    assert_not_found(&cluster, "carts");

    run(&cluster, &restore);
    assert!(run(&cluster, "bucket show redis-0").contains("linearizable"));
    assert_eq!(run(&cluster, "get carts ada"), "milk");
    assert_eq!(redis.call(&["GET", "k"]), "v");
    assert_eq!(redis.call(&["SET", "k", "new"]), "+OK");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn without_auto_creation_automatic_buckets_are_written_backed_up_restored_and_imported() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    run(&cluster, "put carts ada milk");
    let mut redis = RedisClient::connect(&addresses[0]);
    assert_eq!(redis.call(&["SET", "k", "v"]), "+OK");
    cluster.stop_node(1, BOUND);
    cluster.start_node_with(1, |_, command| {
        command.env("QUORATE_AUTO_CREATE_BUCKETS", "false");
        command.env("QUORATE_REDIS_LISTEN", &addresses[0]);
    });
    cluster.await_all();

    let mut redis = RedisClient::connect(&addresses[0]);
    run(&cluster, "put carts eve tea");
    assert_not_found(&cluster, "typo");
    assert_problem(&cluster, "carts/keys/bob", "key-not-found");
    assert_problem(&cluster, "typo/keys/bob", "bucket-not-found");
    assert_eq!(redis.call(&["GET", "k"]), "v");
    assert_eq!(redis.call(&["FLUSHDB"]), "+OK");
    assert_eq!(redis.call(&["SET", "k", "v"]), "+OK");

    let restore = back_up(&cluster);
    let export = cluster.dir().join("export").display().to_string();
    run(&cluster, &format!("export carts --file {export}"));
    drop_buckets(&cluster, &["carts", "redis-0"]);
    run(&cluster, &restore);
    let _ = cluster
        .cli(&["import", &export, "--bucket", "copy"])
        .expect(1);
    run(&cluster, "bucket create copy");
    run(&cluster, &format!("import {export} --bucket copy"));
    for bucket in ["carts", "copy"] {
        assert_eq!(run(&cluster, &format!("get {bucket} ada")), "milk");
    }
    assert_eq!(redis.call(&["GET", "k"]), "v");
    assert_eq!(redis.call(&["SET", "k", "new"]), "+OK");
}
