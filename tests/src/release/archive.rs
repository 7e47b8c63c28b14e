//! The archive with the sample cluster and its backups. It reveals nothing about the machine that
//! recorded it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value as Json, json};

use crate::binary::run;
use crate::cluster::Cluster;
use crate::release::{BASE_PORT, HOST, NODES};

/// The file with the sample cluster, and with its backups.
pub const ARCHIVE: &str = "cluster.tar.gz";

/// The folders in the archive.
const FOLDERS: [&str; 2] = ["cluster", "backup"];
/// The prefix of RocksDB's info logs, which contain paths and are left out.
const INFO_LOG: &str = "LOG";
const HOST_NAME: &str = "sample-host";

/// Loads a library into a node that replaces the host name, which RocksDB stores in each table.
pub(super) fn hide_host_name(server: &mut Command, dir: &Path) {
    let library = dir.join("host_name.so");
    if !library.exists() {
        let source = dir.join("host_name.c");
        let code = format!(
            r#"
            #include <string.h>
            int gethostname(char *name, size_t size) {{
                strncpy(name, "{HOST_NAME}", size);
                return 0;
            }}"#
        );
        fs::write(&source, code).expect("a writable directory");
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-o"]);
        let _ = run(compile.args([&library, &source])).expect(0);
    }
    server.env("LD_PRELOAD", library);
}

/// Packs a stopped cluster into a folder of samples.
pub(super) fn pack(cluster: &Cluster, samples: &Path) {
    // Every reader then sees a machine that has rebooted, even right after the recording.
    for number in 1..=NODES {
        let mut last_open = last_open(cluster, number);
        last_open["boot_id"] = json!("00000000-0000-0000-0000-000000000000");
        let file = cluster.data_dir(number).join("LAST_OPEN");
        fs::write(file, last_open.to_string()).expect("a writable file");
    }
    assert_anonymous(cluster.dir());

    let mut tar = tar(samples, cluster.dir());
    tar.args(["--create", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.arg(format!("--exclude={INFO_LOG}*"));
    let _ = run(tar.args(FOLDERS)).expect(0);
}

/// Checks that no file has the path of the directory, and that tables have the replaced host name.
fn assert_anonymous(dir: &Path) {
    let dir_name = dir.file_name().expect("a name").to_string_lossy();
    for folder in FOLDERS {
        for (path, bytes) in contents(&dir.join(folder)) {
            let name = path.file_name().expect("a name").to_string_lossy();
            if !name.starts_with(INFO_LOG) {
                assert!(!contains(&bytes, &dir_name), "{path:?} contains a path");
            }
            if name.ends_with(".sst") {
                assert!(contains(&bytes, HOST_NAME), "{path:?} names this host");
            }
        }
    }
}

/// The stopped cluster of a folder of samples, with its backups.
///
/// # Panics
/// If `tar` fails.
#[must_use]
pub fn unpack(samples: &Path) -> Cluster {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let _ = run(tar(samples, dir.path()).arg("--extract")).expect(0);
    Cluster::existing(dir, HOST, BASE_PORT, NODES)
}

fn tar(samples: &Path, dir: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--gzip", "--file"]).arg(samples.join(ARCHIVE));
    tar.arg("--directory").arg(dir);
    tar
}

/// A node's record of its last run.
pub(super) fn last_open(cluster: &Cluster, number: u16) -> Json {
    let bytes = fs::read(cluster.data_dir(number).join("LAST_OPEN")).expect("a readable file");
    serde_json::from_slice(&bytes).expect("valid JSON")
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}

/// All files below a directory, with their contents.
///
/// # Panics
/// If they cannot be read.
#[must_use]
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in paths(dir) {
        let bytes = fs::read(&path).expect("a readable file");
        found.insert(path, bytes);
    }
    found
}

/// The paths of all files below a directory.
pub(super) fn paths(dir: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(paths(&path));
        } else {
            found.insert(path);
        }
    }
    found
}
