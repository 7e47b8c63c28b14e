//! Restores and imports never undo the writes of clients.

use std::fs;

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, CommandOutput, Process, RedisClient, http, wait_until};
use serde_json::Value as Json;

use crate::common::start_redis;

fn run(cluster: &Cluster, code: i32, line: &str) -> CommandOutput {
    cluster
        .cli(&line.split(' ').collect::<Vec<_>>())
        .expect(code)
}

#[track_caller]
fn assert_fails(cluster: &Cluster, line: &str, reason: &str) {
    let done = run(cluster, 1, line);
    assert!(done.stderr.contains(reason), "{done:?}");
}

/// Takes a backup, and returns the command that restores it.
fn back_up(cluster: &Cluster) -> String {
    let location = cluster.dir().join("backups").display().to_string();
    fs::create_dir(&location).unwrap();
    run(cluster, 0, &format!("backup create --to {location}"));
    format!("backup restore --from {location}")
}

/// Starts a restore that takes minutes, and kills it once it has begun to write keys.
fn interrupt(cluster: &Cluster, restore: &str) {
    let mut command = cluster.command(&restore.split(' ').collect::<Vec<_>>());
    command.args(["--bytes-per-second", "1"]);
    let logs = tempfile::tempdir().unwrap();
    let mut process = Process::start(&mut command, logs.path(), "restore");
    assert!(wait_until(BOUND, || process.log().contains(" of 3 keys")));
    process.kill();
}

/// Returns the command that restores the bucket `carts` with three keys, which it has dropped.
fn back_up_carts(cluster: &Cluster) -> String {
    run(cluster, 0, "bucket create carts");
    for key in ["ada", "bob", "eve"] {
        run(
            cluster,
            0,
            &format!("put carts {key} {}", "x".repeat(1_000)),
        );
    }
    let restore = back_up(cluster);
    run(cluster, 0, "bucket drop carts --confirm carts");
    restore
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn no_interface_serves_a_bucket_until_its_restore_is_complete() {
    let (cluster, addresses) = start_redis(3, &[]);
    let mut redis = RedisClient::connect(&addresses[0]);
    run(&cluster, 0, "bucket create carts");
    for key in ["ada", "bob"] {
        run(
            &cluster,
            0,
            &format!("put carts {key} {}", "x".repeat(1_000)),
        );
    }
    assert_eq!(redis.call(&["INCRBY", "hits", "41"]), ":41");
    let restore = back_up(&cluster);
    // The restore replaces an empty bucket, and creates a dropped one.
    assert_eq!(redis.call(&["FLUSHDB"]), "+OK");
    run(&cluster, 0, "bucket drop carts --confirm carts");
    interrupt(&cluster, &restore);

    let commands: [&[&str]; 4] = [
        &["INCR", "hits"],
        &["GET", "hits"],
        &["DBSIZE"],
        &["FLUSHDB"],
    ];
    for command in commands {
        let reply = redis.call(command);
        assert!(reply.starts_with("-LOADING bucket closed"), "{reply}");
    }
    let key = cluster.url(2, "carts", "bob");
    let keys = format!("{}/v1/buckets/carts/keys", cluster.origin(3));
    for response in [
        http().delete(&key).call(),
        http().get(&key).call(),
        http().put(&key).send("client"),
        http().get(&keys).call(),
        http()
            .get(&key)
            .header("accept", "text/event-stream")
            .call(),
    ] {
        let mut response = response.unwrap();
        assert_eq!(response.status(), 503);
        let body = response.body_mut().read_to_string().unwrap();
        assert!(body.contains(":problem:bucket-closed"), "{body}");
    }
    for line in [
        "delete carts bob",
        "get carts ada",
        "list carts",
        "export carts",
        "watch carts ada",
    ] {
        assert_fails(&cluster, line, "bucket closed");
    }
    let shown = run(&cluster, 0, "bucket show carts -o json").json();
    assert_eq!(shown["closed"], true);
    let listed = run(&cluster, 0, "bucket list");
    assert!(
        listed.stderr.contains("--bucket carts --continue"),
        "{listed:?}"
    );

    run(&cluster, 0, &format!("{restore} --continue"));
    assert_eq!(redis.call(&["INCR", "hits"]), ":42");
    assert_eq!(run(&cluster, 0, "list carts").text(), "ada\nbob\n");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_abandoned_restore_is_dropped_or_opened_for_good() {
    let cluster = Cluster::start(1);
    let restore = back_up_carts(&cluster);
    interrupt(&cluster, &restore);
    run(&cluster, 0, "bucket drop carts --confirm carts");
    assert_fails(
        &cluster,
        &format!("{restore} --continue"),
        "nothing to resume",
    );

    interrupt(&cluster, &restore);
    run(&cluster, 0, "bucket open carts");
    let keys = run(&cluster, 0, "list carts");
    assert_fails(&cluster, &format!("{restore} --continue"), "cannot resume");
    assert_eq!(run(&cluster, 0, "list carts").text(), keys.text());
}

#[test]
fn a_mistaken_delete_is_undone_without_changing_other_keys() {
    let cluster = Cluster::start(1);
    run(&cluster, 0, "bucket create p");
    for key in ["ada", "bob", "eve"] {
        run(&cluster, 0, &format!("put p {key} old"));
    }
    let restore = format!("{} --bucket p", back_up(&cluster));
    for line in ["put p ada new", "delete p eve", "delete p bob"] {
        run(&cluster, 0, line);
    }
    assert_fails(&cluster, &format!("{restore} --continue"), "--missing-only");
    run(&cluster, 2, &format!("{restore} --missing-only"));
    run(&cluster, 2, &format!("{restore} --only-key bob"));
    let missing_only = format!("{restore} --missing-only");
    assert_fails(
        &cluster,
        &format!("{missing_only} --only-key bbo"),
        "'bbo' not found",
    );

    let restored = run(
        &cluster,
        0,
        &format!("{missing_only} --only-key bob --prefix a"),
    );
    assert!(restored.stderr.contains("key 'ada' exists"), "{restored:?}");
    assert_eq!(
        run(&cluster, 0, "list p --values").text(),
        "ada\tnew\nbob\told\n"
    );
}

#[test]
fn a_restore_requires_the_second_feature_level() {
    let mut cluster = Cluster::init(1);
    for file in ["cluster/layout.json", "cluster/node-1/layout.json"] {
        let path = cluster.dir().join(file);
        let mut layout: Json = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        layout["level"] = 1.into();
        fs::write(path, layout.to_string()).unwrap();
    }
    cluster.start_all();
    let restore = back_up_carts(&cluster);
    assert_fails(&cluster, &restore, "run `quorate cluster upgrade`");
    run(&cluster, 3, "bucket show carts");
}

#[test]
fn an_import_into_a_bucket_with_data_requires_overwrite() {
    let cluster = Cluster::start(1);
    run(&cluster, 0, "bucket create p");
    run(&cluster, 0, "put p ada old");
    let file = cluster.dir().join("p.ndjson").display().to_string();
    run(&cluster, 0, &format!("export p --file {file}"));
    let tree = cluster.dir().join("tree");
    fs::create_dir(&tree).unwrap();
    fs::write(tree.join("ada"), "old").unwrap();
    for import in [
        format!("import {file} --skip-invalid"),
        format!("import p --dir {}", tree.display()),
    ] {
        run(&cluster, 0, "put p ada new");
        assert_fails(&cluster, &import, "use --overwrite");
        assert_eq!(run(&cluster, 0, "get p ada").text(), "new");
        run(&cluster, 0, &format!("{import} --overwrite"));
        assert_eq!(run(&cluster, 0, "get p ada").text(), "old");
    }
}
