//! This version reads what every earlier release has written: data directories, backups, exports,
//! and what clients keep. `cargo run --example record_release` makes these samples.

use std::fs;
use std::path::Path;

use quorate_tests::release::{
    ARCHIVE, BASE_PORT, HOST, NODES, canonical, exported, has_all, releases, tar,
};
use quorate_tests::{Cluster, http};
use serde_json::Value as Json;

/// Checks that a cluster has everything that the samples contain.
fn has_samples(cluster: &Cluster, samples: &[Json], what: &str) {
    let found = exported(cluster);
    assert_eq!(found.len(), samples.len(), "{what}: {found:#?}");
    for (now, then) in found.iter().zip(samples) {
        assert!(has_all(now, then), "{what}: {then} became {now}");
    }
}

fn read_release(folder: &Path) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    tar(
        &["--extract", "--gzip"],
        &folder.join(ARCHIVE),
        dir.path(),
        &[],
    );
    let export = fs::read(folder.join("export.ndjson")).expect("an export");
    let samples = canonical(&export);
    let kept = fs::read_to_string(folder.join("clients.json")).expect("a file");
    let kept: Json = serde_json::from_str(&kept).expect("valid JSON");
    let text = |name: &str| kept[name].as_str().expect("a text").to_owned();

    // The data directories of all nodes.
    let mut cluster = Cluster::existing(dir, HOST, BASE_PORT, NODES);
    cluster.start_all_with(|_, server| {
        server.env("QUORATE_HTTP_AUTHENTICATION", "token");
    });
    has_samples(&cluster, &samples, "data directory");

    // A client that was away during the update goes on with its token, session and context.
    let url = cluster.url(2, "carts", "siblings");
    let refused = http().get(&url).call().expect("an answer");
    assert_eq!(refused.status(), 401, "nodes ask for a token");
    let token = format!("Bearer {}", text("token"));
    let get = || http().get(&url).header("Authorization", &token);
    let read = get().header("Quorate-Session", text("session")).call();
    assert_eq!(read.expect("an answer").status(), 300, "two values");
    let put = http().put(&url).header("Authorization", &token);
    let put = put.header("Quorate-Context", text("context")).send("both");
    assert_eq!(put.expect("an answer").status(), 204);
    let mut read = get().call().expect("an answer");
    assert_eq!(read.status(), 200, "the context replaces both siblings");
    assert_eq!(read.body_mut().read_to_string().expect("a text"), "both");

    // The backup and the export, in a new cluster.
    let new = Cluster::start(3);
    let backup = cluster.dir().join("backup");
    let path = |name: &str| backup.join(name).display().to_string();
    let (from, key) = (path("files"), path("backup.key"));
    let _ = new
        .cli(&["backup", "restore", "--from", &from, "--key", &key])
        .expect(0);
    has_samples(&new, &samples, "backup");
    let export = folder.join("export.ndjson").display().to_string();
    let import = new.cli(&["import", "-o", "json", &export]).expect(0).json();
    assert_eq!(
        import["stored"], 0,
        "the export has the same values as the backup: {import}"
    );
    assert_ne!(import["unchanged"], 0, "{import}");
}

#[test]
fn every_release_can_be_read() {
    let all = releases();
    assert!(!all.is_empty());
    all.iter().for_each(|folder| read_release(folder));
}
