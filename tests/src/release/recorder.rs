//! Takes a cluster through every state that the samples contain, and checks each of them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::binary::{CommandOutput, quorate_command, run};
use crate::changes::{apply, complete, stage};
use crate::checker::BOUND;
use crate::cluster::Cluster;
use crate::process::{Process, wait_until};
use crate::release::archive::{hide_host_name, last_open, pack, paths};
use crate::release::values::{self, EXPORTED_BUCKETS, bulk_value, late_value};
use crate::release::{
    ABSENT, BASE_PORT, HOST, JOINING, KILLED, MEMBERS, NODES, RECOVERING, REMOTE, REMOVED,
    lock_addresses,
};

/// The lifetime of certificates and tokens: 99 years.
const LIFETIME: &str = "36135d";

/// Records the samples of this build in a folder.
///
/// # Panics
/// If a command fails, a file cannot be written, or the cluster misses one of the states.
pub fn record(samples: &Path) {
    let _addresses = lock_addresses();
    let mut cluster = create_cluster();
    values::fill(&cluster);
    complete_first_change(&mut cluster);
    restart(&mut cluster);
    let (token, revoked_token) = create_credentials(&cluster);
    create_single_replica_buckets(&cluster);

    create_full_backup(&cluster);
    values::change(&cluster);
    let (context, session) = values::store_siblings(&cluster);
    let fencing_token = values::hold_lock(&cluster);
    create_later_backups(&cluster);
    let mut export = vec!["export"];
    export.extend(EXPORTED_BUCKETS);
    let export = cluster.ok(&export).stdout;

    let layout_version = begin_second_change(&mut cluster);
    stop_with_unfinished_work(&mut cluster, layout_version);
    assert_all_files_exist(&cluster);

    fs::create_dir_all(samples).expect("a writable folder");
    let clients = json!({
        "context": context,
        "session": session,
        "token": token,
        "revoked_token": revoked_token,
        "fencing_token": fencing_token,
        "layout_version": layout_version,
    });
    fs::write(samples.join("clients.json"), format!("{clients:#}\n")).expect("a writable file");
    fs::write(samples.join("export.ndjson"), export).expect("a writable file");
    // Tests of these crates compare the golden files with their code.
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates");
    for (package, name) in [("protocol", "messages.txt"), ("node", "rows.txt")] {
        let golden = crates.join(package).join("tests/golden").join(name);
        fs::copy(golden, samples.join(name)).expect("a copy");
    }
    pack(&cluster, samples);
}

/// A command whose paths are relative to the cluster's temporary directory.
fn command(cluster: &Cluster, line: &str) -> Command {
    let arguments: Vec<&str> = line.split(' ').collect();
    let mut command = cluster.command(&arguments);
    command.current_dir(cluster.dir());
    command
}

#[track_caller]
fn quorate(cluster: &Cluster, line: &str) -> CommandOutput {
    run(&mut command(cluster, line)).expect(0)
}

fn start(cluster: &mut Cluster, nodes: &[u16]) {
    for &number in nodes {
        let mut server = cluster.server(number);
        hide_host_name(&mut server, cluster.dir());
        cluster.start_node_as(number, &mut server);
    }
    cluster.await_all();
}

/// Waits until a metric is positive on any member.
#[track_caller]
fn await_any_metric(cluster: &Cluster, name: &str) {
    let is_positive = wait_until(BOUND, || {
        MEMBERS
            .into_iter()
            .any(|number| cluster.metric(number, name) > Some(0))
    });
    assert!(is_positive, "{name} is 0 on all nodes");
}

/// Starts four nodes in the region `east`. Their CA is from OpenSSL, because that of `quorate init`
/// expires after ten years.
fn create_cluster() -> Cluster {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ca = dir.path().join("ca");
    fs::create_dir(&ca).expect("a writable directory");
    let mut openssl = Command::new("openssl");
    openssl
        .current_dir(&ca)
        .args(["req", "-x509", "-days", "36500", "-subj", "/CN=samples"])
        .args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"])
        .args(["-nodes", "-keyout", "ca.key", "-out", "ca.pem"]);
    let _ = run(&mut openssl).expect(0);

    let mut init = quorate_command();
    init.current_dir(dir.path())
        .args(["init", "cluster", "--ca", "ca", "--validity", LIFETIME])
        .args(["--nodes", "4", "--regions", "east", "--partitions", "8"])
        .args(["--host", HOST, "--base-port", &BASE_PORT.to_string()]);
    let _ = run(&mut init).expect(0);
    let mut cluster = Cluster::existing(dir, HOST, BASE_PORT, NODES);
    let founders = [KILLED, RECOVERING, ABSENT, REMOVED];
    start(&mut cluster, &founders);
    for number in founders {
        cluster.await_metric(number, "quorate_peers_up", |peers| peers == 3);
    }
    cluster
}

/// Starts a new node, and stages its join.
fn stage_join(cluster: &mut Cluster, number: u16, region: &str) {
    let _ = cluster.enroll_as(number, &["--region", region, "--host", HOST]);
    start(cluster, &[number]);
    let join = format!("cluster join cluster/node-{number}/node.json");
    quorate(cluster, &join);
}

/// Removes a dead node, adds the region `west`, and moves the home of a keyspace there.
fn complete_first_change(cluster: &mut Cluster) {
    stage_join(cluster, REMOTE, "west");
    quorate(
        cluster,
        "keyspace alter moved --n 1 --regions east,west --home west",
    );
    quorate(cluster, &format!("cluster leave node-{REMOVED} --dead"));
    cluster.kill_node(REMOVED);
    complete(cluster);
    let keyspace = quorate(cluster, "keyspace describe moved -o json").json();
    assert_eq!(keyspace["replicas"], json!({"east": 1, "west": 1}));
}

/// Restarts the members, which moves their rows into tables and blob files.
fn restart(cluster: &mut Cluster) {
    let members = [KILLED, RECOVERING, ABSENT, REMOTE];
    for number in members {
        cluster.stop_node(number, BOUND);
    }
    start(cluster, &members);
    for number in members {
        cluster.await_metric(number, "quorate_peers_up", |peers| peers == 3);
        cluster.await_metric(number, "quorate_verified", |verified| verified == 1);
    }
    // Only a collection with a snapshot counts as a cache miss.
    quorate(cluster, "set add sets many restarted");
    await_any_metric(cluster, "quorate_record_cache_misses_total");
}

/// Creates two tokens and two client certificates, and revokes one of each. Returns the valid token
/// and the revoked one.
fn create_credentials(cluster: &Cluster) -> (String, String) {
    let create_token = |name: &str| {
        let line = format!("access create {name} --role write,metrics --expires {LIFETIME}");
        quorate(cluster, &line).text().trim().to_owned()
    };
    let tokens = (create_token("sample"), create_token("revoked-token"));
    for name in ["app", "revoked-app"] {
        let line = format!("certificates issue {name} cluster/{name} --role read --bucket cart*");
        quorate(cluster, &line);
    }
    quorate(cluster, "access revoke revoked-token");
    quorate(cluster, "access revoke revoked-app");
    tokens
}

/// No other replica can repair these buckets, so a reader notices every row that it loses.
fn create_single_replica_buckets(cluster: &Cluster) {
    // Only a multi-value bucket accepts hints while its one replica is down.
    for (name, kind) in [("single", "multi-value"), ("bulk", "lww")] {
        let line =
            format!("bucket create {name} --kind {kind} --keyspace {name} --n 1 --regions east");
        quorate(cluster, &line);
    }
    values::put(cluster, "bulk", "page", &bulk_value());
}

/// Also restores a bucket from the backup, which leaves a marker in the system bucket.
fn create_full_backup(cluster: &Cluster) {
    let backup = cluster.dir().join("backup");
    fs::create_dir_all(backup.join("files")).expect("a writable folder");
    quorate(cluster, "backup create --to backup/files");
    let key = cluster.dir().join("cluster/backup.key");
    fs::copy(key, backup.join("backup.key")).expect("a key");
    quorate(
        cluster,
        "backup restore --from backup/files --bucket counts --as restored",
    );
}

/// Creates an incremental backup, and interrupts the next one.
fn create_later_backups(cluster: &Cluster) {
    let backup = quorate(cluster, "backup create --to backup/files -o json").json();
    let uploaded = backup["uploaded"].as_u64().expect("a size");
    let bytes = backup["bytes"].as_u64().expect("a size");
    assert!(
        0 < uploaded && uploaded < bytes,
        "not incremental: {backup}"
    );

    let files = cluster.dir().join("backup/files");
    let slow = "backup create --to backup/files --full --bytes-per-second 1";
    let mut process = Process::start(&mut command(cluster, slow), cluster.dir(), "backup");
    let has_begun = wait_until(BOUND, || has_unfinished_manifest(&files));
    assert!(has_begun, "{}", process.log());
    process.kill();
}

fn has_unfinished_manifest(files: &Path) -> bool {
    // The name ends with the start time, and has a suffix while the file is being written.
    paths(files).iter().any(|path| {
        let path = path.to_string_lossy();
        path.contains("/unfinished/") && path.ends_with('Z')
    })
}

/// Pauses a layout change in the middle of a stream, and stages another change. Returns the version
/// of the new layout.
fn begin_second_change(cluster: &mut Cluster) -> u64 {
    stage_join(cluster, JOINING, "east");
    quorate(cluster, "keyspace alter bulk --regions east,west");
    // At this rate, the second page of `bulk` follows minutes after the first one.
    quorate(cluster, "cluster resume --bytes-per-second 2000");
    let version = apply(cluster);
    cluster.await_metric(REMOTE, "quorate_stream_pages_total", |pages| pages > 0);
    quorate(cluster, "cluster pause");

    quorate(cluster, "cluster weight node-1 2");
    quorate(
        cluster,
        &format!("enroll cluster --nodes 2 --machine machine-1 --host {HOST}"),
    );
    version
}

/// Stops the nodes one by one, so that they leave hints, an unfinished recovery, an unfinished
/// vote, and writes that are only in a write-ahead log.
fn stop_with_unfinished_work(cluster: &mut Cluster, layout_version: u64) {
    let tables = table_files(cluster, KILLED);
    values::store_late_keys(cluster, "logged");
    cluster.stop_node(ABSENT, BOUND);
    quorate(cluster, "bucket drop dropped --confirm dropped");
    values::store_late_keys(cluster, "hinted");

    // A linearizable vnode cannot recover while another of its replicas is down.
    cluster.stop_node(RECOVERING, BOUND);
    mark_as_restored(cluster, RECOVERING);
    start(cluster, &[RECOVERING]);
    cluster.await_metric(RECOVERING, "quorate_partitions_recovering", |count| {
        count > 0
    });

    let hints = format!("quorate_hints_pending{{peer=\"node-{ABSENT}\"}}");
    await_any_metric(cluster, &hints);
    let pages = cluster.metric(REMOTE, "quorate_stream_pages_total");
    assert_eq!(pages, Some(1), "the stream has ended");
    let bootstrapping = (layout_version, "bootstrapping".to_owned());
    assert_eq!(stage(cluster), Some(bootstrapping));

    cluster.kill_node(KILLED);
    cluster.stop_node(JOINING, BOUND);
    mark_as_restored(cluster, JOINING);
    leave_promise(cluster, layout_version + 1);
    cluster.stop_node(RECOVERING, BOUND);
    cluster.stop_node(REMOTE, BOUND);

    assert_eq!(last_open(cluster, KILLED)["closed"], false);
    assert_eq!(last_open(cluster, ABSENT)["closed"], true);
    assert_eq!(table_files(cluster, KILLED), tables, "the log was flushed");
    let late_writes = count_in_log(cluster, KILLED, &late_value("logged"));
    assert!(late_writes > 0, "no late write is in the log");
}

/// Proposes a layout without a majority, so that the vote ends after its first phase.
fn leave_promise(cluster: &Cluster, version: u64) {
    let promises = || count_in_log(cluster, REMOTE, "promise");
    let before = promises();
    let proposer = cluster.address(REMOTE);
    let change = "--join cluster/machine-1.json --force";
    let line = format!("cluster apply --version {version} {change} --endpoint {proposer}");
    let failure = run(&mut command(cluster, &line)).expect(1);
    assert!(wait_until(BOUND, || promises() > before), "{failure:?}");
}

/// How often a text occurs in a node's write-ahead log.
fn count_in_log(cluster: &Cluster, number: u16, text: &str) -> usize {
    paths(&cluster.data_dir(number))
        .iter()
        .filter(|path| has_extension(path, "log"))
        .map(|path| fs::read(path).expect("a readable log"))
        .map(|bytes| String::from_utf8_lossy(&bytes).matches(text).count())
        .sum()
}

fn mark_as_restored(cluster: &Cluster, number: u16) {
    fs::write(cluster.data_dir(number).join("RESTORED"), "").expect("a writable directory");
}

/// Checks that the cluster directory has every kind of file.
fn assert_all_files_exist(cluster: &Cluster) {
    let paths = paths(&cluster.dir().join("cluster"));
    let endings = [
        "/ACCESS",
        "/FORMAT",
        "/FOUNDED",
        "/LAST_OPEN",
        "/LAST_RUN",
        "/NODES_ON_MACHINE",
        "/RESTORED",
        "/REVOKED",
        "/machine-1.json",
        "/members.json",
        ".blob",
        ".log",
        ".sst",
    ];
    for ending in endings {
        let exists = paths
            .iter()
            .any(|path| path.to_string_lossy().ends_with(ending));
        assert!(exists, "no file ends with {ending}: {paths:#?}");
    }
}

fn table_files(cluster: &Cluster, number: u16) -> BTreeSet<PathBuf> {
    let mut files = paths(&cluster.data_dir(number));
    files.retain(|path| has_extension(path, "sst"));
    files
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}
