//! Records the samples of a release, which every later version must be able to read:
//!
//! ```text
//! cargo build && cargo run -p quorate-tests --example record_release -- 0.1.0
//! ```
//!
//! Run it once for each minor version, on the commit of the release. Never change its files later.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};

use quorate_tests::release::{ARCHIVE, BASE_PORT, BUCKETS, HOST, NODES, fill, tar};
use quorate_tests::{Cluster, quorate, run};
use rustix::process::Signal;

fn main() -> ExitCode {
    let Some(version) = std::env::args().nth(1) else {
        eprintln!("usage: record_release VERSION");
        return ExitCode::from(2);
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let samples = root.join("releases").join(&version);
    if samples.join(ARCHIVE).exists() {
        eprintln!("{} exists already, and never changes", samples.display());
        return ExitCode::FAILURE;
    }
    fs::create_dir_all(&samples).expect("a writable folder");

    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut init = Command::new(quorate());
    init.arg("init").arg(dir.path().join("cluster"));
    init.args(["--nodes", &NODES.to_string(), "--host", HOST]);
    let _ = run(init.args(["--base-port", &BASE_PORT.to_string()])).expect(0);
    let mut cluster = Cluster::existing(dir, HOST, BASE_PORT, NODES);
    cluster.start_all();

    let kept = fill(&cluster);
    let kept = serde_json::to_string_pretty(&kept).expect("JSON");
    fs::write(samples.join("clients.json"), kept + "\n").expect("a writable file");
    let export = ["export", "--file"].map(str::to_owned).into_iter();
    let export = export.chain([samples.join("export.ndjson").display().to_string()]);
    let export: Vec<String> = export.chain(BUCKETS.map(str::to_owned)).collect();
    let export: Vec<&str> = export.iter().map(String::as_str).collect();
    cluster.ok(&export);
    // The messages of this version, which a test of `protocol` compares with its code.
    let messages = root.join("../crates/protocol/tests/golden/v1.txt");
    fs::copy(messages, samples.join("messages.txt")).expect("a copy");
    let backup = cluster.dir().join("backup");
    let to = backup.join("files").display().to_string();
    fs::create_dir_all(&to).expect("a writable folder");
    cluster.ok(&["backup", "create", "--to", &to]);
    fs::copy(
        cluster.dir().join("cluster/backup.key"),
        backup.join("backup.key"),
    )
    .expect("a key");

    for number in 1..=NODES {
        cluster.node(number).signal(Signal::TERM);
    }
    for number in 1..=NODES {
        let ended = cluster.node(number).ended(quorate_tests::START_MAX);
        assert!(ended.success(), "node {number}: {ended}");
    }
    let pack = ["--create", "--gzip", "--exclude=LOG*"];
    tar(
        &pack,
        &samples.join(ARCHIVE),
        cluster.dir(),
        &["cluster", "backup"],
    );
    println!("{}", samples.display());
    ExitCode::SUCCESS
}
