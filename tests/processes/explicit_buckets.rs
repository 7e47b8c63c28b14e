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
    let put = cluster.cli(&["put", bucket, "stray", "v"]).expect(1);
    assert!(put.stderr.contains("bucket not found"), "{put:?}");
    let put = http().put(cluster.url(1, bucket, "stray")).send("v");
    assert_eq!(put.unwrap().status(), 404);
}

fn assert_database_not_found(redis: &mut RedisClient) {
    let reply = redis.call(&["SET", "stray", "v"]);
    assert!(reply.starts_with("-ERR bucket not found"), "{reply}");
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

#[test]
#[ignore = "slow"]
fn without_auto_creation_automatic_buckets_are_backed_up_restored_and_imported() {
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
    assert_not_found(&cluster, "carts");
    assert_not_found(&cluster, "typo");
    assert_database_not_found(&mut redis);
    assert!(redis.call(&["FLUSHDB"]).starts_with('-'));
    assert_eq!(redis.call(&["GET", "k"]), "v");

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
