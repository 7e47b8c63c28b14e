//! This version reads what every earlier release has written: data directories, backups, exports,
//! and what clients keep. `cargo run --example record_release` makes these samples.

use std::fs;
use std::path::Path;

use quorate_tests::release::{
    ARCHIVE, BASE_PORT, HOST, NEXT_LEVEL, NODES, canonical, exported, has_all, record, releases,
    tar,
};
use quorate_tests::{Cluster, http};
use serde_json::Value as Json;

/// Checks that a cluster has everything that the samples contain.
fn has_samples(cluster: &Cluster, samples: &[Json], what: &str) {
    let found = exported(cluster, samples);
    assert_eq!(found.len(), samples.len(), "{what}: {found:#?}");
    for (now, then) in found.iter().zip(samples) {
        assert!(has_all(now, then), "{what}: {then} became {now}");
    }
}

/// The stopped cluster of these samples, with its backup.
fn unpack(folder: &Path) -> Cluster {
    let dir = tempfile::tempdir().expect("a temporary directory");
    tar(
        &["--extract", "--gzip"],
        &folder.join(ARCHIVE),
        dir.path(),
        &[],
    );
    Cluster::existing(dir, HOST, BASE_PORT, NODES)
}

/// The lines of a sample export.
fn samples_in(folder: &Path) -> Vec<Json> {
    canonical(&fs::read(folder.join("export.ndjson")).expect("an export"))
}

fn read_release(folder: &Path) {
    let samples = samples_in(folder);
    let kept = fs::read_to_string(folder.join("clients.json")).expect("a file");
    let kept: Json = serde_json::from_str(&kept).expect("valid JSON");
    let text = |name: &str| kept[name].as_str().expect("a text").to_owned();

    // The data directories of all nodes, with a version that knows a next level.
    let mut cluster = unpack(folder);
    cluster.start_all_with(|_, server| {
        server.env("QUORATE_HTTP_AUTHENTICATION", "token");
        server.env(NEXT_LEVEL, "1");
    });
    has_samples(&cluster, &samples, "data directory");

    // A client that was away during the update continues with its token, session and context.
    let url = cluster.url(2, "carts", "siblings");
    let rejected = http().get(&url).call().expect("a response");
    assert_eq!(rejected.status(), 401, "nodes ask for a token");
    let token = format!("Bearer {}", text("token"));
    let get = || http().get(&url).header("Authorization", &token);
    let read = get().header("Quorate-Session", text("session")).call();
    assert_eq!(read.expect("a response").status(), 300, "two values");
    let put = http()
        .put(&url)
        .header("Authorization", &token)
        .header("Quorate-Context", text("context"))
        .send("both");
    assert_eq!(put.expect("a response").status(), 204);
    let mut read = get().call().expect("a response");
    assert_eq!(read.status(), 200, "the context replaces both siblings");
    assert_eq!(read.body_mut().read_to_string().expect("a text"), "both");

    restore_and_import(folder, &cluster);
}

/// Reads the backup of an unpacked cluster, and its export, into a new cluster.
fn restore_and_import(folder: &Path, old: &Cluster) {
    let samples = samples_in(folder);
    let new = Cluster::start(3);
    let backup = old.dir().join("backup");
    let path = |name: &str| backup.join(name).display().to_string();
    let from = path("files");
    let key = path("backup.key");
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

/// The samples of this build stand for the next release. All sample clusters have the same
/// addresses, so one test reads them in turn.
#[test]
#[ignore = "slow"]
fn every_release_can_be_read() {
    let own = tempfile::tempdir().expect("a temporary directory");
    record(own.path());
    read_release(own.path());
    // The samples have fixed addresses, so concurrent test runs take turns.
    let mut port_lock = None;
    assert!(quorate_tests::wait_until(
        quorate_tests::START_MAX * 5,
        || {
            port_lock = std::net::UdpSocket::bind((HOST, BASE_PORT)).ok();
            port_lock.is_some()
        }
    ));
    releases().iter().for_each(|folder| read_release(folder));
}
