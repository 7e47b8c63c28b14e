//! A cluster and a copy of its data directory that make backups in the same location.
//!
//! The two take turns at one address, so they never reach each other.

use std::fs;
use std::process::Command;

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, CommandOutput, run, wait_until};

struct Copies {
    cluster: Cluster,
    location: String,
}

impl Copies {
    /// Backs up a cluster, copies its data directory, and leaves the node stopped.
    fn new() -> Copies {
        let cluster = Cluster::start(1);
        let location = cluster.dir().join("backups");
        fs::create_dir(&location).expect("a new directory");
        let location = location.display().to_string();
        let mut copies = Copies { cluster, location };
        copies.cluster.ok(&["bucket", "create", "carts"]);
        copies.cluster.ok(&["put", "carts", "ada", "shared"]);
        copies.create();
        copies.cluster.stop_node(1, BOUND);
        let data = copies.cluster.data_dir(1);
        let staging = data.with_file_name("staging");
        let _ = run(Command::new("cp").arg("-a").args([&data, &staging])).expect(0);
        fs::rename(&data, data.with_file_name("production")).expect("renamed");
        copies
    }

    /// Runs `work` while the node has the data directory `name`.
    fn with_node(&mut self, name: &str, interval: Option<&str>, work: impl FnOnce(&Copies)) {
        let data = self.cluster.data_dir(1);
        fs::rename(data.with_file_name(name), &data).expect("renamed");
        self.cluster.start_all_with(|_, server| {
            if let Some(interval) = interval {
                server
                    .env("QUORATE_BACKUP_LOCATION", &self.location)
                    .env("QUORATE_BACKUP_INTERVAL", interval)
                    .env("QUORATE_BACKUP_RETENTION", "1d");
            }
        });
        work(self);
        self.cluster.stop_node(1, BOUND);
        fs::rename(&data, data.with_file_name(name)).expect("renamed");
    }

    fn create(&self) -> CommandOutput {
        self.cluster
            .ok(&["backup", "create", "--to", &self.location])
    }

    fn backup(&self, line: &str) -> CommandOutput {
        let mut command = self.cluster.command(&["backup"]);
        let done = run(command
            .args(line.split(' '))
            .args(["--from", &self.location]));
        println!("$ quorate backup {line}\n{}{}", done.stderr, done.text());
        done
    }

    fn backups(&self) -> Vec<serde_json::Value> {
        let listed = self.backup("list -o json").expect(0).json();
        listed["backups"].as_array().expect("a list").clone()
    }

    fn restored_value(&self, name: &str, flags: &str) -> String {
        let line = format!("restore --bucket carts --as {name} {flags}");
        let _ = self.backup(line.trim()).expect(0);
        let found = self.cluster.ok(&["get", name, "ada"]);
        found.text().trim().to_owned()
    }
}

#[test]
#[ignore = "slow"]
fn a_copy_never_takes_over_the_backups() {
    let mut copies = Copies::new();
    let shared = copies.backups().remove(0);
    copies.with_node("production", None, |copies| {
        copies.cluster.ok(&["put", "carts", "ada", "production"]);
    });
    copies.with_node("staging", None, |copies| {
        copies.cluster.ok(&["put", "carts", "ada", "staging"]);
    });
    copies.with_node("staging", Some("1s"), |copies| {
        let has_new_backup = || copies.backups().iter().any(|backup| *backup != shared);
        assert!(wait_until(BOUND, has_new_backup));
    });
    // The copy's backup is recent, but the original must not wait for the next interval.
    copies.with_node("production", Some("1h"), |copies| {
        let has_both = || {
            let backups = copies.backups();
            backups.contains(&shared) && backups.iter().any(|backup| backup["history"] == 2)
        };
        assert!(wait_until(BOUND, has_both));
        let _ = copies.backup("list").expect(0);
        let _ = copies.backup("verify").expect(0);

        let cluster = shared["cluster"].as_str().expect("an id");
        for line in [
            "restore --bucket carts --as any",
            &format!("restore --bucket carts --as any --cluster {cluster}"),
            "prune --keep 1d",
        ] {
            let error = copies.backup(line).expect(1).stderr;
            for history in ["--history 1: 1 keys", "--history 2: 1 keys"] {
                assert!(error.contains(history), "{error}");
            }
        }
        assert_eq!(copies.restored_value("one", "--history 1"), "staging");
        assert_eq!(copies.restored_value("two", "--history 2"), "production");
        let at = format!(
            "--history 2 --at {}",
            shared["time"].as_str().expect("a time")
        );
        assert_eq!(copies.restored_value("past", &at), "shared");

        let _ = copies.backup("prune --history 1 --drop").expect(0);
        assert_eq!(copies.restored_value("only", ""), "production");
        assert!(copies.backups().contains(&shared));
    });
}
