//! This version reads what every earlier release has written: data directories, backups, exports,
//! and what clients keep. `cargo run --example record_release` makes these samples.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_tests::changes::{apply, await_done, await_health};
use quorate_tests::checker::BOUND;
use quorate_tests::release::{
    ABSENT, JOINING, LATE_KEYS, MEMBERS, NEXT_LEVEL, RECOVERING, REMOTE, REMOVED, bulk_value,
    canonical, exported, has_all, header, late_value, lock_addresses, record, releases, send,
    unexpired, unpack,
};
use quorate_tests::{Cluster, CommandOutput, http, run, wait_until};
use serde_json::{Value as Json, json};
use ureq::http::Response;

/// The samples of this build stand for the next release. All sample clusters have the same
/// addresses, so one test reads them in turn.
#[test]
#[ignore = "slow"]
fn every_release_can_be_read() {
    let own = tempfile::tempdir().expect("a temporary directory");
    record(own.path());
    read_release(own.path());
    for folder in releases() {
        read_release(&folder);
    }
}

fn read_release(folder: &Path) {
    eprintln!("reading {}", folder.display());
    let _addresses = lock_addresses();
    let mut sample = Sample::start(folder);
    sample.check_recovery();
    sample.check_layout_change();
    sample.assert_has_export(&sample.cluster, "data directory");
    sample.check_late_writes();
    sample.check_dropped_bucket();
    sample.check_keyspaces();
    sample.check_credentials();
    sample.check_context_and_session();
    sample.check_linearizable_value();
    sample.check_lock();
    sample.check_snapshot();
    sample.check_cluster_directory();
    sample.check_no_further_loss();
    sample.check_removed_node();
    sample.check_restore();
    sample.check_backup_series();
}

fn require_tokens(_number: u16, server: &mut Command) {
    server.env("QUORATE_HTTP_AUTHENTICATION", "token");
}

/// The running cluster of a release, and what its clients have kept.
struct Sample<'a> {
    folder: &'a Path,
    cluster: Cluster,
    clients: Json,
}

impl<'a> Sample<'a> {
    /// Starts the members with a version that knows a next level.
    fn start(folder: &'a Path) -> Self {
        let clients = fs::read(folder.join("clients.json")).expect("a file");
        let mut cluster = unpack(folder);
        for number in MEMBERS {
            let mut server = cluster.server(number);
            require_tokens(number, &mut server);
            cluster.start_node_as(number, server.env(NEXT_LEVEL, "1"));
        }
        cluster.await_all();
        Sample {
            folder,
            cluster,
            clients: serde_json::from_slice(&clients).expect("valid JSON"),
        }
    }

    fn kept(&self, name: &str) -> &str {
        self.clients[name].as_str().expect("a text")
    }

    /// Runs a command whose paths are relative to the unpacked archive.
    fn cli(&self, line: &str) -> CommandOutput {
        let arguments: Vec<&str> = line.split(' ').collect();
        let mut command = self.cluster.command(&arguments);
        run(command.current_dir(self.cluster.dir()))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Json {
        self.cli(&format!("{line} -o json")).expect(0).json()
    }

    /// Sends a request with the valid token. `path` begins with the bucket.
    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response<String> {
        let url = format!("{}/v1/buckets/{path}", self.cluster.origin(ABSENT));
        let token = format!("Bearer {}", self.kept("token"));
        let headers = [headers, &[("Authorization", &token)]].concat();
        send(method, &url, &headers, body)
    }

    #[track_caller]
    fn assert_value(&self, path: &str, value: &str) {
        let read = self.request("GET", path, &[], "");
        assert_eq!(read.status(), 200, "{path}: {read:?}");
        assert_eq!(read.body(), value, "{path}");
    }

    fn metric(&self, number: u16, name: &str) -> Option<i64> {
        self.cluster
            .metric_as(Some(self.kept("token")), number, name)
    }

    #[track_caller]
    fn await_metric(&self, number: u16, name: &str, expected: impl Fn(i64) -> bool) {
        self.cluster
            .await_metric_as(Some(self.kept("token")), number, name, expected);
    }

    /// Checks that a cluster has everything that the sample export contains.
    fn assert_has_export(&self, cluster: &Cluster, what: &str) {
        let export = fs::read(self.folder.join("export.ndjson")).expect("an export");
        let mut expected = canonical(&export);
        if what == "backup" {
            // Before 0.4, every Redis database had this property. A restore does not keep it.
            let lists = expected
                .iter_mut()
                .filter_map(|it| it.get_mut("properties"));
            for properties in lists.filter(|it| it["kind"] == "redis") {
                let properties = properties.as_object_mut().expect("an object");
                properties.remove("local_conditions");
            }
        }
        let mut found = unexpired(exported(cluster, &expected));
        // A restore creates each bucket explicitly, which adds its properties to an export.
        let is_properties = |line: &Json| line.get("properties").is_some();
        found.retain(|line| {
            let was_exported = |old: &Json| is_properties(old) && old["bucket"] == line["bucket"];
            !is_properties(line) || expected.iter().any(was_exported)
        });
        let expected = unexpired(expected);
        assert_eq!(found.len(), expected.len(), "{what}: {found:#?}");
        for (now, then) in found.iter().zip(&expected) {
            assert!(has_all(now, then), "{what}: {then} became {now}");
        }
    }

    /// The restored node records its loss, the interrupted recovery continues, and all hints are
    /// delivered.
    fn check_recovery(&self) {
        let marker = self.cluster.data_dir(JOINING).join("RESTORED");
        assert!(wait_until(BOUND, || !marker.exists()));
        self.await_metric(RECOVERING, "quorate_partitions_recovered_total", |count| {
            count > 0
        });
        let has_delivered = wait_until(BOUND, || {
            MEMBERS
                .into_iter()
                .any(|number| self.metric(number, "quorate_hints_handed_off_total") > Some(0))
        });
        assert!(has_delivered, "no hint was delivered");
        let pending = format!("quorate_hints_pending{{peer=\"node-{ABSENT}\"}}");
        for number in MEMBERS {
            self.await_metric(number, "quorate_partitions_recovering", |count| count == 0);
            if number != ABSENT {
                self.await_metric(number, &pending, |hints| hints == 0);
            }
        }
    }

    /// The change is still paused, and then completes. The staged one follows, although a vote
    /// on its version had failed.
    fn check_layout_change(&self) {
        let version = self.clients["layout_version"].as_u64().expect("a version");
        let progress = self.json("cluster progress");
        let paused = json!({"version": version, "stage": "bootstrapping", "paused": true});
        assert!(has_all(&progress, &paused), "{progress}");
        let _ = self.cli("cluster resume").expect(0);
        await_done(&self.cluster, version);

        let history = self.cli("cluster history").expect(0);
        let removal = format!("node-{REMOVED} was declared dead");
        assert!(history.text().contains(&removal), "{}", history.text());
        let plan = self.json("cluster plan");
        assert!(plan["changes"].get("node-1").is_some(), "{plan}");
        assert_eq!(apply(&self.cluster), version + 1);
        await_done(&self.cluster, version + 1);
    }

    /// These keys have one replica. The only copy of some was in a write-ahead log, or in a hint.
    fn check_late_writes(&self) {
        for prefix in ["logged", "hinted"] {
            for number in 0..LATE_KEYS {
                let key = format!("{prefix}-{number}");
                self.assert_value(&format!("single/keys/{key}?pr=1"), &late_value(&key));
            }
        }
    }

    /// The node that gets these requests had missed the drop.
    fn check_dropped_bucket(&self) {
        let read = self.request("GET", "dropped/keys/old?r=1", &[], "");
        assert_eq!(read.status(), 404, "{read:?}");
        let buckets = self.cli("bucket list").expect(0);
        assert!(buckets.text().contains("recreated"), "{}", buckets.text());
        assert!(!buckets.text().contains("dropped"), "{}", buckets.text());
    }

    /// `moved` was altered before the recording ended, and `bulk` was being copied to `west`.
    fn check_keyspaces(&self) {
        for (name, home) in [("moved", "west"), ("bulk", "east")] {
            let keyspace = self.json(&format!("keyspace describe {name}"));
            let expected = json!({"n": 1, "regions": ["east", "west"], "home": home});
            assert!(has_all(&keyspace, &expected), "{keyspace}");
        }
        let west = self.cluster.address(REMOTE);
        let read = self
            .cli(&format!("get bulk page --r 1 --endpoint {west}"))
            .expect(0);
        assert!(
            read.text().trim_end() == bulk_value(),
            "the streamed value differs"
        );
    }

    fn check_credentials(&self) {
        for number in MEMBERS {
            self.assert_tokens(&self.cluster, number);
        }
        let get_as = |name: &str, bucket: &str| {
            self.cli(&format!(
                "get {bucket} empty --config cluster/{name}/client.toml"
            ))
        };
        let _ = get_as("app", "carts").expect(0);
        // The certificate is restricted to other buckets.
        let _ = get_as("app", "orders").expect(1);
        let revoked = get_as("revoked-app", "carts").expect(1);
        assert!(revoked.stderr.contains("was revoked"), "{revoked:?}");
    }

    /// Checks that a node accepts the valid token, and rejects the revoked one.
    fn assert_tokens(&self, cluster: &Cluster, number: u16) {
        let url = cluster.url(number, "carts", "empty");
        let status = |name: &str| {
            let token = format!("Bearer {}", self.kept(name));
            send("GET", &url, &[("Authorization", &token)], "").status()
        };
        assert!(
            wait_until(BOUND, || status("token") == 200),
            "node {number}"
        );
        assert_eq!(status("revoked_token"), 401, "node {number}");
    }

    /// A client that was away during the upgrade continues with its session and context.
    fn check_context_and_session(&self) {
        let path = "carts/keys/siblings";
        let read = self.request(
            "GET",
            path,
            &[("Quorate-Session", self.kept("session"))],
            "",
        );
        assert_eq!(read.status(), 300, "two values: {read:?}");
        let put = self.request(
            "PUT",
            path,
            &[("Quorate-Context", self.kept("context"))],
            "both",
        );
        assert_eq!(put.status(), 204, "{put:?}");
        self.assert_value(path, "both");
    }

    fn check_linearizable_value(&self) {
        let path = "ledger/keys/balance";
        self.assert_value(path, "20");
        let put = self.request("PUT", path, &[], "30");
        assert_eq!(put.status(), 204, "{put:?}");
        self.assert_value(path, "30");
    }

    /// The lock keeps its waiter and its holder, and its fencing tokens continue.
    fn check_lock(&self) {
        let lock = |method: &str, query: &str, status: u16| {
            let response = self.request(method, &format!("locks/locks/held?{query}"), &[], "");
            assert_eq!(response.status(), status, "{method} {query}: {response:?}");
            response
        };
        lock("DELETE", "id=bob", 204);
        lock("POST", "id=eve", 423);
        lock("PUT", "id=ada", 204);
        lock("DELETE", "id=ada", 204);
        let acquired = lock("POST", "id=eve", 204);
        let token = header(&acquired, "Quorate-Fencing-Token");
        let token: u64 = token.parse().expect("a number");
        assert!(token > self.clients["fencing_token"].as_u64().expect("a token"));
    }

    /// A set with a snapshot and a delta takes another delta.
    fn check_snapshot(&self) {
        let _ = self.cli("set remove sets many 001").expect(0);
        let set = self.cli("set get sets many").expect(0);
        let has = |element: &str| set.text().lines().any(|line| line == element);
        assert!(has("002") && has("last"), "{}", set.text());
        assert!(!has("000") && !has("001"), "{}", set.text());
    }

    /// The files that no running node reads are still usable.
    fn check_cluster_directory(&self) {
        // Follow the upgrade step for the changed defaults.
        for entry in std::fs::read_dir(self.cluster.dir().join("cluster")).unwrap() {
            let path = entry.unwrap().path();
            let is_config = path.extension().is_some_and(|suffix| suffix == "toml");
            if !is_config || path.ends_with("client.toml") {
                continue;
            }
            let mut text = std::fs::read_to_string(&path).unwrap();
            for (key, value) in [
                ("http_authentication", "none"),
                ("auto_create_buckets", "true"),
            ] {
                if !text.lines().any(|line| line.starts_with(key)) {
                    text.insert_str(0, &format!("{key} = \"{value}\"\n"));
                }
            }
            std::fs::write(path, text).unwrap();
        }
        for line in [
            "server --config cluster/machine-1.toml --check-config",
            "cluster plan --join cluster/machine-1.json",
            "enroll cluster --name new --host 127.0.0.1",
            "certificates renew --offline cluster/app",
        ] {
            let _ = self.cli(line).expect(0);
        }
    }

    /// A node that cannot read its rows gets them from its peers, which would hide the failure.
    fn check_no_further_loss(&self) {
        for number in MEMBERS {
            let losses = self.metric(number, "quorate_data_loss_detected_total");
            assert_eq!(losses, Some(0), "node {number}");
            let corrupt = self.metric(number, "quorate_corrupt_records_found_total");
            assert_eq!(corrupt, Some(0), "node {number}");
        }
    }

    fn check_removed_node(&mut self) {
        self.cluster.start_node(REMOVED);
        let url = format!("{}/readyz", self.cluster.origin(REMOVED));
        let readiness = || {
            let response = http().get(&url).call();
            let text = response.and_then(|mut response| response.body_mut().read_to_string());
            text.unwrap_or_default()
        };
        let is_rejected = wait_until(BOUND, || readiness().contains("was removed"));
        assert!(is_rejected, "{}", readiness());
        self.cluster.kill_node(REMOVED);
    }

    /// Reads the incremental backup, and the export, into a new cluster.
    fn check_restore(&self) {
        let mut new = Cluster::init_as(6, 0, &["--regions", "east,west", "--partitions", "16"]);
        new.start_all_with(require_tokens);
        await_health(&new);
        let mut restore = new.command(&["backup", "restore", "--credentials"]);
        restore.args(["--from", "backup/files", "--key", "backup/backup.key"]);
        let _ = run(restore.current_dir(self.cluster.dir())).expect(0);
        self.assert_has_export(&new, "backup");
        self.assert_tokens(&new, 1);

        let export = self.folder.join("export.ndjson").display().to_string();
        let import = new
            .ok(&["import", "--overwrite", "-o", "json", &export])
            .json();
        assert_eq!(
            import["stored"], 0,
            "the export has the same values as the backup: {import}"
        );
        assert_ne!(import["unchanged"], 0, "{import}");
    }

    /// The cluster adds to its backups, although the last one was interrupted.
    fn check_backup_series(&self) {
        let _ = self.cli("backup create --to backup/files").expect(0);
        let _ = self.cli("backup verify --from backup/files").expect(0);
        let list = self.json("backup list --from backup/files");
        assert_eq!(list["backups"].as_array().map(Vec::len), Some(3), "{list}");
    }
}
