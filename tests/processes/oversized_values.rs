//! Restores of values beyond the limits, with real frame sizes and credentials.

use std::fs;

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, quorate_command, run, wait_until};
use serde_json::{Value as Json, json};

const BUCKETS: [(&str, &str); 3] = [("plain", "multi-value"), ("hash", "redis"), ("map", "map")];

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

fn start(value_bytes_max: &str) -> Cluster {
    let cluster = Cluster::start_with(1, |_, node| {
        node.args(["--value-bytes-max", value_bytes_max]);
    });
    for (bucket, kind) in BUCKETS {
        cluster.ok(&["bucket", "create", bucket, "--kind", kind]);
    }
    cluster
}

/// The only key of a bucket, with sorted siblings.
fn exported(cluster: &Cluster, bucket: &str) -> Json {
    let export = cluster.ok(&["export", bucket]);
    let mut key: Json = serde_json::from_str(export.text().lines().last().unwrap()).unwrap();
    if let Some(Json::Array(siblings)) = key.get_mut("siblings") {
        siblings.sort_by(|a, b| a["value"].as_str().cmp(&b["value"].as_str()));
    }
    key
}

#[test]
#[ignore = "slow"]
fn oversized_restores_require_the_role_and_can_be_resumed() {
    let old = start("8000000");
    let [a, b, c] = [700_000, 700_001, 1_500_000].map(|bytes| "x".repeat(bytes));
    let siblings = json!([{"value": a}, {"value": b}, {"value": c}]);
    let hash = json!({"hash": {"a": a, "b": b, "c": c}});
    let map = json!({"a_counter": 1, "b_register": a, "c_register": b, "d_counter": 2});
    let lines = [
        json!({"bucket": "plain", "key": "k", "siblings": siblings}),
        json!({"bucket": "hash", "key": "k", "type": "redis", "value": hash}),
        json!({"bucket": "map", "key": "k", "type": "map", "value": map}),
    ];
    fs::write(
        path(&old, "lines"),
        lines.map(|line| line.to_string()).join("\n"),
    )
    .unwrap();
    old.ok(&["import", &path(&old, "lines")]);
    let backups = path(&old, "backups");
    fs::create_dir(&backups).unwrap();
    old.ok(&["backup", "create", "--to", &backups]);
    let key = path(&old, "cluster/backup.key");
    let restore = ["backup", "restore", "--from", &backups, "--key", &key];

    let mut new = start("10000");
    new.ok(&[
        "certificates",
        "issue",
        "app",
        &path(&new, "app"),
        "--role",
        "write",
    ]);
    let config = path(&new, "app/client.toml");
    let as_app = |arguments: &[&str]| {
        run(quorate_command()
            .args(arguments)
            .args(["--config", &config]))
    };
    assert!(wait_until(BOUND, || as_app(&["list", "plain"]).code == Some(0)));
    let denied = as_app(&restore).expect(1);
    assert_eq!(
        denied.stderr.matches("role 'buckets'").count(),
        3,
        "{denied:?}"
    );

    // The last sibling and the last field do not fit into any request.
    let partial = new.cli(&restore).expect(1);
    assert_eq!(
        partial.stderr.matches("raise value_bytes_max").count(),
        2,
        "{partial:?}"
    );
    assert_eq!(
        partial.stderr.matches("stays closed").count(),
        2,
        "{partial:?}"
    );

    new.stop_node(1, BOUND);
    new.start_all();
    new.ok(&[&restore[..], &["--continue"]].concat());
    for (bucket, _) in BUCKETS {
        assert!(
            exported(&new, bucket) == exported(&old, bucket),
            "{bucket} differs"
        );
    }
}
