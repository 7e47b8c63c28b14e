//! This version reads what every earlier release has written: data directories, backups, exports,
//! and what clients keep. `cargo run --example record_release` makes these samples.
//!
//! Of previews, it reads the backups and the exports, and rejects the data directories.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_tests::release::{
    ARCHIVE, BASE_PORT, HOST, NEXT_LEVEL, NODES, canonical, contents, exported, has_all, record,
    releases, tar,
};
use quorate_tests::{Cluster, http, run};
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

/// The lines of a sample export, with the property names that this version writes.
fn samples_in(folder: &Path) -> Vec<Json> {
    let mut lines = canonical(&fs::read(folder.join("export.ndjson")).expect("an export"));
    for line in &mut lines {
        let Some(Json::Object(properties)) = line.get_mut("properties") else {
            continue;
        };
        if let Some(keyspace) = properties.remove("replica_set") {
            properties.insert("keyspace".to_owned(), keyspace);
        }
        if properties["kind"] == "register" {
            properties["kind"] = "multi-value".into();
        }
    }
    lines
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
    let put = http().put(&url).header("Authorization", &token);
    let put = put.header("Quorate-Context", text("context")).send("both");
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

fn preview_folder(preview: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("../../tests/releases/previews").join(preview)
}

fn reject_and_move(preview: &str) {
    let folder = preview_folder(preview);
    let old = unpack(&folder);
    let before = contents(old.dir());
    let rejected = run(&mut old.server(1)).expect(1);
    for words in [
        "incompatible data directory",
        "quorate backup create",
        "quorate import",
    ] {
        assert!(rejected.stderr.contains(words), "{rejected:?}");
    }
    assert!(contents(old.dir()) == before, "the files have changed");
    restore_and_import(&folder, &old);
}

#[test]
#[ignore = "slow"]
fn version_0_1_0_is_rejected_and_its_data_can_be_moved() {
    reject_and_move("0.1.0");
}

/// Its directory names version 0.2.0 and a level, but no format.
#[test]
#[ignore = "slow"]
fn a_preview_of_0_2_0_is_rejected_and_its_data_can_be_moved() {
    reject_and_move("b2741255");
}

/// Its backup and export contain the bucket properties `replica_set` and `kind=register`. A key, a
/// value and a keyspace use the same words, and must not change.
#[test]
#[ignore = "slow"]
fn former_property_names_are_translated_in_backups_and_exports() {
    reject_and_move("format-13");

    // In an empty cluster, the import creates the buckets itself.
    let folder = preview_folder("format-13");
    let new = Cluster::start(3);
    new.ok(&["import", &folder.join("export.ndjson").to_string_lossy()]);
    has_samples(&new, &samples_in(&folder), "export");

    // The new cluster can keep using the old backup location.
    let old = unpack(&folder);
    let path = |name: &str| old.dir().join(name).display().to_string();
    let (location, key) = (path("backup/files"), path("backup/backup.key"));
    new.ok(&["backup", "create", "--to", &location, "--key", &key]);
}
