//! Backups while clients write, nodes fail and the layout changes, and what is left after the loss
//! of the whole cluster.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::changes::{apply, is_done};
use quorate_tests::checker::{BOUND, StopOnDrop};
use quorate_tests::object_storage::ObjectStorage;
use quorate_tests::{Cluster, http, run, wait_until};

const PLACE: &str = "s3://backups/shop";

/// The clients' view of a key.
#[derive(Clone, Copy, Debug)]
struct LastWrite {
    /// The value of the last acknowledged write. `None` for a delete.
    value: Option<u32>,
    acknowledged: Instant,
    /// Whether a later write may have happened.
    is_uncertain: bool,
}

type Keys = Mutex<BTreeMap<String, LastWrite>>;

/// The number of keys that each client writes.
const KEYS: u32 = 1_000;

/// Writes without pause: first mostly new keys, and some overwrites and deletes of them. Later only
/// the last 200 keys, so that the backup comes to an end. A client writes only its own keys.
fn write(cluster_url: impl Fn(u16, &str) -> String, client: u32, keys: &Keys, ended: &AtomicBool) {
    let agent = http();
    for number in 0_u32.. {
        if ended.load(Ordering::Relaxed) {
            return;
        }
        let is_new = number % 5 != 4;
        let key = if is_new { number } else { number - 3 };
        let key = match key {
            0..KEYS => key,
            _ => KEYS - 1 - key % 200,
        };
        let key = format!("{client}-{key}");
        let url = cluster_url(1 + (number % 3) as u16, &key);
        let value = (number % 10 != 9).then_some(number);
        let response = match value {
            Some(value) => agent.put(&url).send(value.to_string()),
            None => agent.delete(&url).call(),
        };
        let is_acknowledged = response.is_ok_and(|response| response.status() == 204);
        let mut keys = keys.lock().expect("no panic under this lock");
        if is_acknowledged {
            let known = LastWrite {
                value,
                acknowledged: Instant::now(),
                is_uncertain: false,
            };
            keys.insert(key, known);
        } else if let Some(known) = keys.get_mut(&key) {
            known.is_uncertain = true;
        }
    }
}

fn create(cluster: &Cluster, storage: &ObjectStorage) -> Command {
    let mut create = cluster.command(&["backup", "create", "--to", PLACE, "-o", "json"]);
    storage.used_by(&mut create);
    create
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs moto, an S3 server"]
fn a_backup_survives_the_loss_of_the_whole_cluster() {
    let mut cluster = Cluster::init_with_capacity(3, 1);
    cluster.start_all();
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let storage = ObjectStorage::start(tools);
    let keys = Keys::default();
    let ended = AtomicBool::new(false);
    let mut began = Instant::now();
    let urls: Vec<String> = (1..=3).map(|n| cluster.url(n, "orders", "")).collect();
    let url = |node: u16, key: &str| {
        let url = &urls[usize::from(node - 1)];
        format!("{url}{key}?w=2&sloppy=false&timeout=2s")
    };
    let mut expected = BTreeMap::new();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in 0..3 {
            let keys = &keys;
            let ended = &ended;
            scope.spawn(move || write(url, client, keys, ended));
        }
        thread::sleep(Duration::from_secs(1));
        let first = run(&mut create(&cluster, &storage)).expect(0).json();
        assert!(first["keys"].as_u64() > Some(0), "{first}");
        // A node joins during the next backup.
        let file = cluster.enroll(4);
        cluster.await_all();
        cluster.ok(&["cluster", "join", file.to_str().expect("text")]);
        let version = apply(&cluster);
        let _ = run(&mut create(&cluster, &storage)).expect(0);
        assert!(wait_until(BOUND, || is_done(&cluster, version)));
        // The comparison needs enough keys, also on a slow machine.
        let written = || keys.lock().expect("no panic under this lock").len();
        assert!(wait_until(BOUND, || written() > 600));
        // The last backup is slow, and a node is killed meanwhile.
        began = Instant::now();
        expected.clone_from(&keys.lock().expect("no panic under this lock"));
        let mut last = create(&cluster, &storage);
        // The last 200 keys of each client have some 2,000 bytes, so this takes seconds.
        let mut last = last
            .args(["--bytes-per-second", "500"])
            .spawn()
            .expect("it starts");
        assert!(wait_until(BOUND, || storage.has("/unfinished/")));
        assert!(matches!(last.try_wait(), Ok(None)), "it is under way");
        cluster.kill_node(2);
        assert!(last.wait().expect("it ends").success());
    });
    expected.retain(|_, known| known.acknowledged < began && !known.is_uncertain);
    let key = fs::read(cluster.client_config().with_file_name("backup.key"))
        .expect("the first backup created it");
    let layout = fs::read_to_string(cluster.client_config().with_file_name("layout.json"));
    let layout: serde_json::Value =
        serde_json::from_str(&layout.expect("a file")).expect("a layout");
    let old = layout["cluster"].as_str().expect("an id").to_owned();
    let latest = keys.into_inner().expect("no panic under this lock");
    drop(cluster);

    let new = Cluster::start(2);
    let path = new.dir().join("saved.key");
    fs::write(&path, key).expect("a file");
    let path = path.to_str().expect("text");
    let backup = |arguments: &[&str]| {
        let arguments = [&["backup"], arguments, &["--key", path]].concat();
        let mut command = new.command(&arguments);
        storage.used_by(&mut command);
        run(&mut command)
    };
    // The new cluster has made a backup, too. It must not be restored by mistake.
    let _ = backup(&["create", "--to", PLACE]).expect(0);
    let rejected = backup(&["restore", "--from", PLACE]).expect(1);
    assert!(
        rejected.stderr.contains("multiple clusters"),
        "{rejected:?}"
    );
    let _ = backup(&["restore", "--from", PLACE, "--cluster", &old]).expect(0);
    let exported = new.cli(&["export", "orders"]).expect(0);
    let lines = exported
        .text()
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
    let restored: BTreeMap<String, serde_json::Value> = lines
        .filter_map(|line| Some((line["key"].as_str()?.to_owned(), line["value"].clone())))
        .collect();
    let mut compared = 0;
    for (key, known) in expected {
        let found = restored
            .get(&key)
            .and_then(|value| value.as_str()?.parse::<u32>().ok());
        // Clients kept writing while the backup was made.
        let is_later = latest[&key].acknowledged > began || latest[&key].is_uncertain;
        compared += u32::from(!is_later);
        assert!(
            found == known.value || (is_later && (found.is_none() || found > known.value)),
            "{key}: {known:?} was acknowledged, and {found:?} was restored"
        );
    }
    assert!(compared > 500, "{compared} keys");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn nodes_make_backups_on_schedule_and_report_if_they_cannot() {
    let mut cluster = Cluster::init(2);
    let place = cluster.dir().join("backups");
    fs::create_dir(&place).expect("a new directory");
    let place = place.to_str().expect("text").to_owned();
    cluster.start_all_with(|_, server| {
        server
            .env("QUORATE_BACKUP_LOCATION", &place)
            .env("QUORATE_BACKUP_INTERVAL", "1s");
    });
    cluster.ok(&["put", "carts", "alice", "apples"]);
    // Nobody has created the key yet.
    let status = || run(&mut cluster.command(&["status"]));
    assert!(wait_until(BOUND, || {
        status().text().contains("failed to read backup key")
    }));
    // Create the key with a backup to another place, which cannot conflict with a scheduled one.
    let elsewhere = cluster.dir().join("elsewhere");
    fs::create_dir(&elsewhere).expect("a new directory");
    cluster.ok(&[
        "backup",
        "create",
        "--to",
        elsewhere.to_str().expect("text"),
    ]);
    let began = Instant::now();
    let backups = || {
        let listed = cluster.cli(&["backup", "list", "--from", &place, "-o", "json"]);
        listed.expect(0).json()["backups"]
            .as_array()
            .map_or(0, Vec::len)
    };
    assert!(wait_until(BOUND, || backups() > 4));
    // One of the nodes makes each of them.
    let made = backups();
    let seconds = began.elapsed().as_secs() as usize;
    assert!(made <= seconds + 3, "{made} backups in {seconds} s");
    assert!(wait_until(BOUND, || {
        let status = status();
        let text = status.text();
        text.contains("[backup_status]: Latest backup")
            && !text.contains("failed to read backup key")
    }));
    let verified = cluster.cli(&["backup", "verify", "--from", &place]);
    assert!(verified.expect(0).text().contains("complete"));
    let restore = ["backup", "restore", "--from", &place, "--bucket", "carts"];
    cluster.ok(&[&restore[..], &["--as", "old"]].concat());
    let found = cluster.ok(&["get", "old", "alice"]);
    assert_eq!(found.text().trim(), "apples");
}

/// The owner of the directory can put symbolic links there, and root must not follow them.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs root"]
fn a_backup_as_root_uses_the_rights_of_the_directory_owner() {
    let place = tempfile::tempdir();
    let files = tempfile::tempdir();
    let place = place.expect("a directory");
    let files = files.expect("a directory");
    chown(place.path(), Some(12_345), Some(12_345)).expect("this test needs root");
    let cluster = Cluster::start(1);
    cluster.ok(&["put", "carts", "ada", "milk"]);
    let path = place.path().to_str().expect("text");
    let created = cluster
        .cli(&["backup", "create", "--to", path, "-o", "json"])
        .expect(0)
        .json();
    let key = fs::read_dir(place.path())
        .expect("a directory")
        .next()
        .expect("a folder")
        .expect("a folder");
    assert_eq!(key.metadata().expect("a folder").uid(), 12_345);

    fs::write(files.path().join("file"), "precious").expect("a file");
    let cluster_id = created["cluster"].as_str().expect("an id");
    let link = key.path().join("data").join(cluster_id).join("link");
    symlink(files.path(), link).expect("a link");
    let _ = cluster.cli(&["backup", "prune", "--from", path, "--keep", "1d"]);
    assert!(files.path().join("file").exists());
}

#[test]
fn a_backup_without_its_files_never_looks_complete() {
    let cluster = Cluster::start(1);
    let place = tempfile::tempdir().unwrap();
    let location = place.path().to_str().unwrap();
    cluster.ok(&["put", "b", "k", "v"]);
    cluster.ok(&["backup", "create", "--to", location]);
    let folder = place.path().read_dir().unwrap().next().unwrap().unwrap();
    fs::remove_dir_all(folder.path().join("data")).unwrap();
    cluster.ok(&["backup", "create", "--to", location]);

    let listed = cluster.ok(&["backup", "list", "--from", location]);
    let verified = cluster
        .cli(&["backup", "verify", "--from", location])
        .expect(1);
    for table in [listed.text(), verified.text()] {
        let states: Vec<_> = table
            .lines()
            .filter_map(|row| row.split_whitespace().last())
            .collect();
        assert_eq!(states, ["STATE", "damaged", "complete"]);
    }
}

#[test]
fn a_restore_selects_the_latest_backup_up_to_a_given_time() {
    let cluster = Cluster::start(1);
    let place = cluster.dir().join("backups");
    fs::create_dir(&place).expect("a new directory");
    let place = place.to_str().expect("text").to_owned();
    let back_up = |value: &str| {
        cluster.ok(&["put", "carts", "ada", value]);
        let created = cluster
            .cli(&["backup", "create", "--to", &place, "-o", "json"])
            .expect(0)
            .json();
        created["time"].as_str().expect("a time").to_owned()
    };
    let times = ["first", "second", "third"].map(back_up);
    let restore = ["backup", "restore", "--from", &place, "--bucket", "carts"];
    let restore = [&restore[..], &["--as", "old", "--at", &times[1]]].concat();
    let restored = cluster.ok(&restore);
    assert!(restored.stderr.contains(&times[1]), "{restored:?}");
    let found = cluster.ok(&["get", "old", "ada"]);
    assert_eq!(found.text().trim(), "second");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "waits for half a minute of retries"]
fn backup_failures_with_a_node_down_are_isolated_per_bucket() {
    let mut cluster = Cluster::init(3);
    let [manual, scheduled] = ["manual", "scheduled"].map(|name| {
        let place = cluster.dir().join(name);
        fs::create_dir(&place).expect("a new directory");
        place.display().to_string()
    });
    cluster.start_all_with(|_, server| {
        server
            .env("QUORATE_BACKUP_LOCATION", &scheduled)
            .env("QUORATE_BACKUP_INTERVAL", "3s");
    });
    let cli = |cluster: &Cluster, code, line: &str| {
        let done = cluster
            .cli(&line.split(' ').collect::<Vec<_>>())
            .expect(code);
        println!("$ quorate {line}\n{}{}", done.stderr, done.text());
        done
    };
    for line in [
        "bucket create cache --n 1",
        "bucket create locks --consistency linearizable",
        "bucket create strict --pr all",
        "put carts ada milk",
        "put locks job ada",
    ] {
        let _ = cli(&cluster, 0, line);
    }
    let create = format!("backup create --to {manual}");
    let first = cli(&cluster, 0, &format!("{create} -o json")).json();
    let first = first["time"].as_str().expect("a time");

    cluster.kill_node(3);
    let partial = cli(&cluster, 1, &create);
    assert!(partial.text().starts_with("partial backup"), "{partial:?}");
    let from =
        |code, command: &str| cli(&cluster, code, &format!("backup {command} --from {manual}"));
    let _ = from(0, "prune --keep 1d");
    for shown in [from(0, "list"), from(1, "verify")] {
        let text = shown.text();
        assert!(text.contains("complete"), "{text}");
        assert!(text.contains("partial, missing cache, strict"), "{text}");
    }
    for shown in [from(0, "list -o json"), from(1, "verify -o json")] {
        assert_eq!(shown.json()["backups"][1]["partial"], true);
    }

    for bucket in ["carts", "locks"] {
        let _ = cli(
            &cluster,
            0,
            &format!("bucket drop {bucket} --confirm {bucket}"),
        );
    }
    let restored = from(1, "restore");
    for bucket in ["cache", "strict"] {
        let left_out = format!("skipped bucket '{bucket}'");
        assert!(partial.stderr.contains(&left_out), "{partial:?}");
        let hint = format!("--at {first} --bucket {bucket}");
        assert!(restored.stderr.contains(&hint), "{restored:?}");
    }
    // A linearizable bucket cannot be created while a node is down.
    assert!(
        restored.stderr.contains("skipped bucket 'locks'"),
        "{restored:?}"
    );
    assert_eq!(cli(&cluster, 0, "get carts ada").text().trim(), "milk");

    // The node that did not make the scheduled backup reports it, too.
    let missing = |node| cluster.metric(node, "quorate_backup_missing_buckets");
    let is_reported = || missing(1) == Some(2) && missing(2) == Some(2);
    assert!(wait_until(2 * BOUND, is_reported));
    let warning = "latest backup is partial: failed to read 'cache', 'strict'";
    let is_shown = || cluster.cli(&["status"]).text().contains(warning);
    assert!(wait_until(BOUND, is_shown));
}
