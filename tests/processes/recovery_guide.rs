//! Follows the recovery procedures of `docs/operating/backups.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use quorate_protocol::format_timestamp;
use quorate_tests::changes::{await_done, await_health, complete, stage_joins};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, Process, quorate, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::access::write_certificate;
use crate::common::{assert_says, create_token, run};

const GUIDE: &str = include_str!("../../docs/operating/backups.md");

/// The start of a generated node configuration. The operator's settings precede it.
const GENERATED: &str = "# Quorate configuration";

const HTTPS: &str = "http_certificate = 'https.pem'\nhttp_key = 'https.key'\n";

fn cluster_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("cluster")
}

/// Runs the guide's first command that contains `words`, in the directory that has the archive and
/// the backups. Returns its standard output.
fn follow(offsite: &Path, cluster: &Cluster, words: &str, id: &str) -> String {
    let dir = cluster_dir(cluster).display().to_string();
    let line = GUIDE
        .lines()
        .filter_map(|line| line.trim().strip_prefix("$ "))
        .find(|line| line.contains(words))
        .expect("the guide has this command")
        .replace(" ID ", &format!(" {id} "))
        .replace("quorate ", "\"$0\" ")
        .replace("s3://backups/prod", "backups")
        .replace("/srv/old", "old")
        .replace("/srv/prod", &dir)
        .replace("/srv/new", &dir);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &line])
        .arg(quorate())
        .current_dir(offsite)
        .env("QUORATE_CONFIG", cluster.client_config());
    quorate_tests::run(&mut shell).expect(0).text().to_owned()
}

fn add_settings(cluster: &Cluster, node: u16, settings: &str) {
    let path = cluster.node_config(node);
    let generated = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("{settings}{generated}")).unwrap();
}

fn backups(cluster: &Cluster, location: &str) -> Vec<Value> {
    let list = cluster.cli(&["backup", "list", "--from", location, "-o", "json"]);
    list.expect(0).json()["backups"].as_array().unwrap().clone()
}

/// Waits for a complete scheduled backup that starts after this call.
fn await_backup(cluster: &Cluster, location: &str) {
    let now = format_timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let is_backed_up = wait_until(2 * BOUND, || {
        backups(cluster, location).iter().any(|backup| {
            backup["time"].as_str() > Some(now.as_str()) && backup["partial"] == false
        })
    });
    assert!(is_backed_up, "{}", cluster.cli(&["status"]).text());
}

fn https_status(cluster: &Cluster, token: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--cacert"])
        .arg(cluster_dir(cluster).join("https.pem"))
        .args(["-H", &format!("Authorization: Bearer {token}")])
        .arg(cluster.url(1, "carts", "ada").replace("http:", "https:"));
    quorate_tests::run(&mut curl).text().to_owned()
}

/// Issues a client certificate, and reads a key with it.
fn issue_and_read(cluster: &Cluster, name: &str, flags: &str) {
    let dir = cluster.dir().join(name).display().to_string();
    run(
        cluster,
        0,
        &format!("certificates issue {name} {dir}{flags}"),
    );
    let config = format!("{dir}/client.toml");
    let get = || cluster.cli(&["get", "carts", "ada", "--config", &config]);
    assert!(wait_until(BOUND, || get().code == Some(0)), "{:?}", get());
}

/// Starts a cluster with the settings of the production checklist, and replaces all its founders.
fn production_cluster(location: &str) -> Cluster {
    let mut cluster = Cluster::init_with_defaults(3, 4, &["--partitions", "16"]);
    write_certificate(&cluster_dir(&cluster));
    let key = quorate_backup::Key::generate();
    key.save(&cluster_dir(&cluster).join("backup.key")).unwrap();
    let settings = format!(
        "{HTTPS}http_authentication = 'token'\nauto_create_buckets = false\n\
         backup_location = '{location}'\nbackup_interval = '3s'\nbackup_retention = '1d'\n"
    );
    for node in 1..=3 {
        add_settings(&cluster, node, &settings);
    }
    cluster.start_all();
    for line in [
        "bucket create carts --keyspace shop --r 2 --w 2",
        "bucket create owners --consistency linearizable",
        "put carts ada milk",
        "put owners job ada",
    ] {
        run(&cluster, 0, line);
    }
    await_backup(&cluster, location);
    for node in 4..=6 {
        let _ = cluster.enroll_as(node, &[]);
        add_settings(&cluster, node, HTTPS);
    }
    stage_joins(&mut cluster, &[(4, "local"), (5, "local"), (6, "local")]);
    for node in 1..=3 {
        run(&cluster, 0, &format!("cluster leave node-{node}"));
    }
    complete(&cluster);
    for node in 1..=3 {
        cluster.forget_node(node);
    }
    // A scheduled backup that the removal interrupted would be resumed only after minutes.
    let create = ["backup", "create", "--to", location];
    assert!(wait_until(BOUND, || cluster.cli(&create).code == Some(0)));
    cluster
}

/// Reissues `cli`, renews a certificate and starts a new node, with only the unpacked archive.
fn administer_from_archive(offsite: &Path) {
    let workstation = tempfile::tempdir().unwrap();
    let dir = workstation.path().join("cluster");
    fs::create_dir(&dir).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(offsite.join("prod-secrets.tar.gz"));
    let _ = quorate_tests::run(tar.current_dir(&dir)).expect(0);
    let mut cluster = Cluster::existing(workstation, "127.0.0.1", 0, 7);
    assert!(!cluster.data_dir(4).exists());
    issue_and_read(&cluster, "cli", "");
    run(&cluster, 0, "certificates renew node-4");
    let node = cluster.enroll(7);
    let config = fs::read_to_string(cluster.node_config(7)).unwrap();
    assert_says(&config, "http_authentication = \"token\"");
    let join = || cluster.cli(&["cluster", "join", node.to_str().unwrap()]);
    assert!(wait_until(BOUND, || join().code == Some(0)), "{:?}", join());
    let apply = || cluster.cli(&["cluster", "apply", "--version", "3"]);
    assert!(
        wait_until(BOUND, || apply().code == Some(0)),
        "{:?}",
        apply()
    );
    await_done(&cluster, 3);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow, and needs curl"]
fn the_archive_and_the_backups_recover_a_cluster_without_founders() {
    let offsite_dir = tempfile::tempdir().unwrap();
    let offsite = offsite_dir.path();
    let location = offsite.join("backups").display().to_string();
    fs::create_dir(&location).unwrap();
    let old = production_cluster(&location);
    let token = create_token(&old, "shop");
    let revoked = create_token(&old, "stolen");
    run(&old, 0, "access revoke stolen");
    issue_and_read(&old, "reader", " --role read");
    run(&old, 0, "put carts bob tea");
    await_backup(&old, &location);
    follow(offsite, &old, "tar czf", "");
    administer_from_archive(offsite);
    drop(old);

    let mut new = Cluster::init_with_defaults(3, 0, &["--partitions", "16"]);
    follow(offsite, &new, "tar xzf", "");
    follow(offsite, &new, "cp /srv/old", "");
    let unpacked = offsite.join("old");
    for file in ["https.pem", "https.key"] {
        fs::copy(unpacked.join(file), cluster_dir(&new).join(file)).unwrap();
    }
    let config = fs::read_to_string(unpacked.join("node-1.toml")).unwrap();
    let (settings, _) = config.split_once(GENERATED).unwrap();
    for node in 1..=3 {
        add_settings(&new, node, settings);
    }
    let old_backups = backups(&new, &location);
    new.start_all();
    await_backup(&new, &location);
    let restore = format!("backup restore --from {location}");
    assert_says(&run(&new, 1, &restore), "multiple clusters");

    let id = &old_backups[0]["cluster"].as_str().unwrap()[..8];
    assert_says(&follow(offsite, &new, "backup list", ""), id);
    assert_says(
        &follow(offsite, &new, "backup restore", id),
        "3 keys restored",
    );
    assert_says(&run(&new, 0, "get carts bob"), "tea");
    assert_says(&run(&new, 0, "get owners job"), "ada");
    assert_says(&run(&new, 0, "bucket show owners"), "linearizable");
    assert!(wait_until(BOUND, || https_status(&new, &token) == "200"));
    assert_eq!(https_status(&new, &revoked), "401");
    issue_and_read(&new, "reader", " --role read");

    await_backup(&new, &location);
    await_health(&new);
    let remaining = backups(&new, &location);
    assert!(old_backups.iter().all(|backup| remaining.contains(backup)));
}

/// Takes a backup, and returns the command that restores it.
fn back_up(cluster: &Cluster) -> String {
    let location = cluster.dir().join("backups").display().to_string();
    fs::create_dir(&location).unwrap();
    run(cluster, 0, &format!("backup create --to {location}"));
    format!("backup restore --from {location}")
}

#[test]
fn a_restore_reports_that_it_found_no_credentials() {
    let cluster = Cluster::start(1);
    let restore = format!("{} --credentials", back_up(&cluster));
    assert_says(&run(&cluster, 1, &restore), "no credentials found");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_interrupted_restore_reports_changed_settings_and_how_to_resume() {
    let mut cluster = Cluster::init_as(2, 0, &["--partitions", "16"]);
    cluster.start_all();
    run(&cluster, 0, "bucket create carts --n 1 --r 1 --w 1");
    run(&cluster, 0, "bucket create copy --n 2 --r 1 --w 1");
    for key in 0..3 {
        run(
            &cluster,
            0,
            &format!("put carts {key} {}", "x".repeat(1_000)),
        );
    }
    let restore = format!("{} --bucket carts --as copy", back_up(&cluster));
    let arguments: Vec<&str> = restore.split(' ').collect();
    let mut command = cluster.command(&arguments);
    command.args(["--bytes-per-second", "1"]);
    let mut process = Process::start(&mut command, cluster.dir(), "restore");
    assert!(wait_until(BOUND, || process.log().contains("of 3 keys")));
    let running = process.log();
    process.signal(Signal::INT);
    let _ = process.ended(BOUND);
    assert_says(&running, "n=2 instead of 1");
    assert_says(&running, "quorums no longer overlap");

    let log = process.log();
    let hint = log
        .lines()
        .find_map(|line| line.split_once("to resume, rerun with: "))
        .expect("a hint")
        .1;
    assert_says(hint, "--bucket carts --as copy --continue");
    let resumed = run(
        &cluster,
        0,
        &format!("{restore} {}", hint.replace('\'', "")),
    );
    assert_says(&resumed, "n=2 instead of 1");
    assert_says(&resumed, "quorums no longer overlap");
}
