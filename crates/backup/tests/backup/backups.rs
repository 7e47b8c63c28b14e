//! Makes backups of clusters in memory, and restores them into other ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use quorate_access::{ACCESS_KEY, AccessTable, Grant, Role};
use quorate_backup::{
    BackupCatalog, CreateOptions, CreateSummary, Key, Manifest, Progress, PruneOptions,
    PruneSummary, Repository, RestoreOptions, RestoreSummary, StoredCrdt, change_crdt, create,
    prune, restore, verify,
};
use quorate_client::{Client, Kind, Quorum};
use quorate_crdt::Value as TypedValue;
use quorate_protocol::{BucketAction, CLUSTER_BUCKET, Options};
use quorate_testing::Cluster;

struct Destination {
    dir: tempfile::TempDir,
    repository: Repository,
}

impl Destination {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let repository = Repository::open(path, Key::generate()).unwrap();
        Destination { dir, repository }
    }

    async fn back_up(&self, client: &Client) -> CreateSummary {
        let options = CreateOptions::default();
        let progress = Progress::default();
        let created = create(client, &self.repository, options, &progress);
        created.await.unwrap()
    }

    async fn restore_latest(&self, client: &Client, options: &RestoreOptions) -> RestoreSummary {
        let latest = self.backups().await.pop().expect("there is a backup");
        let progress = Progress::default();
        let restored = restore(client, &self.repository, &latest, options, &progress);
        restored.await.unwrap()
    }

    async fn prune(&self, rule: &str, at_once: bool) -> PruneSummary {
        let options = PruneOptions {
            at_once,
            ..PruneOptions::default()
        };
        let rule = rule.parse().unwrap();
        prune(&self.repository, &rule, options).await.unwrap()
    }

    async fn backups(&self) -> Vec<Manifest> {
        BackupCatalog::load(&self.repository).await.unwrap().all
    }

    /// The data files, with their sizes.
    fn files(&self) -> BTreeMap<PathBuf, u64> {
        let mut files = BTreeMap::new();
        for path in self.all_files() {
            let text = path.to_string_lossy();
            // One with '#' is being written.
            if text.contains("/data/") && !text.contains('#') {
                files.insert(path.clone(), path.metadata().unwrap().len());
            }
        }
        files
    }

    fn all_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut folders = vec![self.dir.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).into_iter().flatten() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                } else {
                    files.push(path);
                }
            }
        }
        files.sort();
        files
    }
}

/// All keys of some buckets, with everything that belongs to them except the dots.
async fn contents(client: &Client, buckets: &[&str]) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for name in buckets {
        let bucket = client.bucket(*name);
        let kind = bucket.properties().await.unwrap().kind();
        for key in bucket.keys().r(Quorum::All).await.unwrap() {
            let content = if matches!(kind, Some(Kind::Counter | Kind::Set | Kind::Map)) {
                let shown = bucket.get_crdt(&key).await.unwrap().unwrap();
                format!("{} until {:?}", shown.typed().to_json(), shown.expires_ms)
            } else {
                let found = bucket.get(&key).await.unwrap().unwrap();
                let mut values: Vec<String> = found
                    .siblings
                    .iter()
                    .map(|sibling| format!("{:?} until {:?}", sibling.value, sibling.expires_ms))
                    .collect();
                values.sort();
                values.join(" and ")
            };
            all.insert(format!("{name}/{key}"), content);
        }
    }
    all
}

const BUCKETS: [&str; 6] = ["carts", "likes", "people", "plain", "tags", "times"];

const HOUR: Duration = Duration::from_secs(3600);

/// Stores values of every kind.
async fn fill(client: &Client) {
    let carts = client.bucket("carts");
    carts.put("ada", "milk").await.unwrap();
    carts.put("ada", "tea").context(None).await.unwrap();
    let put = carts
        .put("bob", vec![0, 255])
        .content_type("image/x")
        .meta("by", "me");
    put.ttl(HOUR).await.unwrap();
    let likes = client
        .ensure_bucket("likes")
        .kind(Kind::Counter)
        .await
        .unwrap();
    likes.counter("page").add(41).await.unwrap();
    let tags = client.ensure_bucket("tags").kind(Kind::Set).await.unwrap();
    tags.set("photo").add("sea").ttl(HOUR).await.unwrap();
    let people = client
        .ensure_bucket("people")
        .kind(Kind::Map)
        .await
        .unwrap();
    people.map("ada").counter("visits").add(2).await.unwrap();
    let times = client.ensure_bucket("times").kind(Kind::Lww).await.unwrap();
    times.put("last", "now").ttl(HOUR).await.unwrap();
    for i in 0..1500 {
        let plain = client.bucket("plain");
        plain
            .put(format!("key-{i}"), format!("value {i}"))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_backup_is_restored_into_a_cluster_of_another_size() {
    let old = Cluster::start(3);
    let new = Cluster::start(5);
    let old = old.client();
    let new = new.client();
    fill(&old).await;
    let destination = Destination::new();
    let created = destination.back_up(&old).await;
    assert_eq!(created.manifest.keys(), 1506);
    assert!(!created.is_continued && !created.manifest.lacks_region);

    let restored = destination
        .restore_latest(&new, &RestoreOptions::default())
        .await;
    assert_eq!((restored.keys, restored.lost), (1506, 0), "{restored:?}");
    let before = contents(&old, &BUCKETS).await;
    assert_eq!(before.len(), 1506);
    assert_eq!(contents(&new, &BUCKETS).await, before);

    // The buckets are no longer empty.
    let again = RestoreOptions::default();
    let rejected = destination.restore_latest(&new, &again).await;
    assert!(rejected.left_out.keys().eq(BUCKETS), "{rejected:?}");

    // One bucket, beside the live ones.
    let beside = RestoreOptions {
        buckets: Some([("likes".to_owned(), "likes-of-monday".to_owned())].into()),
        ..RestoreOptions::default()
    };
    let restored = destination.restore_latest(&new, &beside).await;
    assert_eq!(restored.keys, 1);
    let copy = contents(&new, &["likes-of-monday"]).await;
    assert_eq!(copy["likes-of-monday/page"], "41 until None");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_is_continued_after_a_repair_replaces_older_values() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let people = old.ensure_bucket("people").kind(Kind::Map).await.unwrap();
    let carts = old.ensure_bucket("carts").await.unwrap();
    let destination = Destination::new();
    let mut earlier_files = BTreeMap::new();
    for name in ["older", "newer"] {
        people.map("ada").counter("visits").add(1).await.unwrap();
        people.map("ada").register("name").set(name).await.unwrap();
        carts.put("ada", name).await.unwrap();
        if name == "older" {
            carts.put("eve", name).await.unwrap();
        } else {
            carts.delete("eve").await.unwrap();
        }
        earlier_files = destination.files();
        destination.back_up(&old).await;
    }
    let mut files = destination.files().into_keys();
    let file = files
        .find(|file| !earlier_files.contains_key(file))
        .unwrap();
    let intact = std::fs::read(&file).unwrap();
    std::fs::write(&file, vec![0; intact.len()]).unwrap();
    let mut options = RestoreOptions::default();
    let damaged = destination.restore_latest(&new, &options).await;
    assert_eq!(damaged.keys, 3, "{damaged:?}");
    assert_eq!(damaged.closed, ["carts", "people"]);

    // A live bucket gets no value that the damaged file may have replaced.
    let missing_only = RestoreOptions {
        buckets: Some([("carts".to_owned(), "carts".to_owned())].into()),
        missing_only: Some(quorate_backup::KeySelection {
            keys: ["eve".to_owned()].into(),
            ..Default::default()
        }),
        ..RestoreOptions::default()
    };
    let undone = destination.restore_latest(&old, &missing_only).await;
    assert!(undone.keys == 0 && !undone.is_complete(), "{undone:?}");

    std::fs::write(&file, intact).unwrap();
    options.continues = true;
    assert!(
        destination
            .restore_latest(&new, &options)
            .await
            .is_complete()
    );
    let buckets = ["carts", "people"];
    assert_eq!(
        contents(&new, &buckets).await,
        contents(&old, &buckets).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_of_a_set_also_sets_its_expiry() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let tags = client.ensure_bucket("tags").kind(Kind::Set).await.unwrap();
    let mut stored = StoredCrdt {
        value: TypedValue::Set(["sea".to_owned()].into()),
        expires_ms: None,
    };
    let import = async |stored: &StoredCrdt| {
        let options = Options::default();
        let changed = change_crdt(&client, "tags", "photo", stored, options, None).await;
        changed.unwrap().unwrap()
    };
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    for hours in [Some(2), Some(1), None] {
        stored.expires_ms = hours.map(|hours| now_ms + hours * 3_600_000);
        assert!(import(&stored).await);
        assert!(!import(&stored).await, "nothing is left to change");
        let shown = tags.get_crdt("photo").await.unwrap().unwrap();
        assert_eq!(
            (shown.typed(), shown.expires_ms),
            (&stored.value, stored.expires_ms)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn later_backups_upload_only_changes_and_can_be_restored_too() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    fill(&client).await;
    let destination = Destination::new();
    let first = destination.back_up(&client).await.manifest;
    let unchanged = destination.back_up(&client).await.manifest;
    assert_eq!(unchanged.uploaded, 0);
    let mut expected = vec![contents(&client, &BUCKETS).await];
    for round in 0..6 {
        let plain = client.bucket("plain");
        for i in 0..15 {
            let key = format!("key-{}", round * 100 + i);
            match i % 5 {
                0 => plain.delete(key).await.unwrap(),
                _ => drop(plain.put(key, format!("round {round}")).await.unwrap()),
            }
        }
        client.bucket("likes").counter("page").add(1).await.unwrap();
        // A backup also notices a new expiry.
        let expire = client.bucket("people").expire("ada", (round + 1) * HOUR);
        assert!(expire.await.unwrap());
        let later = destination.back_up(&client).await.manifest;
        assert!(later.uploaded * 4 < first.uploaded, "{}", later.uploaded);
        expected.push(contents(&client, &BUCKETS).await);
    }
    let mut backups = destination.backups().await;
    assert_eq!(backups.len(), 8);
    backups.remove(1);
    for (backup, expected) in backups.iter().zip(&expected) {
        let new_cluster = Cluster::start(1);
        let new = new_cluster.client();
        let options = RestoreOptions::default();
        let progress = Progress::default();
        let restored = restore(&new, &destination.repository, backup, &options, &progress);
        assert_eq!(restored.await.unwrap().keys, backup.keys());
        assert_eq!(&contents(&new, &BUCKETS).await, expected);
    }
    // The last backup needs some files of earlier ones. A restore may still read the others, so
    // they stay for a day.
    let files = destination.files();
    let pruned = destination.prune("1d", false).await;
    assert_eq!((pruned.backups.len(), pruned.kept, pruned.files), (7, 1, 0));
    assert_eq!(destination.files(), files);
    let pruned = destination.prune("1d", true).await;
    assert!(
        pruned.files > 0 && (pruned.files as usize) < files.len(),
        "{pruned:?}"
    );
    let left = destination.backups().await;
    let verified = verify(&destination.repository, &left, &Progress::default())
        .await
        .unwrap();
    assert_eq!(verified.damage, []);
    assert_eq!(verified.files as usize, destination.files().len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_interrupted_backup_is_continued_while_nodes_fail() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    // Three files of up to 64 MiB, of values that cannot be compressed.
    for i in 0..160_u32 {
        let mut hash = blake3::Hasher::new();
        let mut value = vec![0; 1 << 20];
        hash.update(&i.to_le_bytes())
            .finalize_xof()
            .fill(&mut value);
        client
            .bucket("large")
            .put(format!("key-{i}"), value)
            .await
            .unwrap();
    }
    let destination = Destination::new();
    let progress = Progress::default();
    // The last 32 MiB take a second.
    let options = CreateOptions {
        bytes_per_second: Some(32 << 20),
        ..CreateOptions::default()
    };
    let interrupted = create(&client, &destination.repository, options, &progress);
    tokio::select! {
        created = interrupted => panic!("it was too fast: {created:?}"),
        () = async {
            // The manifest names a file before the upload of the next one is complete.
            while destination.files().len() < 2 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        } => {}
    }
    assert!(destination.backups().await.is_empty());
    let first_file = destination.files().into_keys().next().unwrap();
    client
        .bucket("large")
        .put("new", "after the beginning")
        .await
        .unwrap();
    cluster.stop(2);
    let created = destination.back_up(&client).await;
    assert!(created.is_continued);
    // Each attempt has its own folder. Without the first file, the second one would store 160 MiB.
    let mut files = destination.files();
    files.retain(|path, _| path.parent() != first_file.parent());
    let stored: u64 = files.values().sum();
    assert!((1..128 << 20).contains(&stored), "{files:?}");
    let new_cluster = Cluster::start(2);
    let new = new_cluster.client();
    let restored = destination
        .restore_latest(&new, &RestoreOptions::default())
        .await;
    assert!((160..=161).contains(&restored.keys), "{restored:?}");
    for i in [0, 75, 159] {
        let key = format!("key-{i}");
        let old = client.bucket("large").get(&key);
        let new = new.bucket("large").get(&key);
        let old = old.await.unwrap().unwrap();
        let new = new.await.unwrap().unwrap();
        assert!(old.siblings[0].value == new.siblings[0].value, "{key}");
    }
}

/// Overwrites the last byte of a file. In a data file, it belongs to the list of keys.
fn damage(path: &Path) {
    let mut content = std::fs::read(path).unwrap();
    let last = content.len() - 1;
    content[last] ^= 0xff;
    std::fs::write(path, content).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_files_are_named_and_the_rest_is_restored() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.bucket("a").put("k", "old").await.unwrap();
    let destination = Destination::new();
    destination.back_up(&client).await;
    let first = destination.files().into_keys().next().unwrap();
    client.bucket("b").put("k", "new").await.unwrap();
    destination.back_up(&client).await;
    damage(&first);
    let backups = destination.backups().await;
    let verified = verify(&destination.repository, &backups, &Progress::default())
        .await
        .unwrap();
    assert_eq!(verified.damage.len(), 1);
    assert!(first.ends_with(&verified.damage[0].file));
    assert_eq!(verified.damage[0].buckets, ["a", CLUSTER_BUCKET]);
    let new_cluster = Cluster::start(1);
    let new = new_cluster.client();
    let restored = destination
        .restore_latest(&new, &RestoreOptions::default())
        .await;
    assert_eq!(restored.damage, verified.damage);
    assert_eq!(restored.keys, 1);
    assert!(new.bucket("b").get("k").await.unwrap().is_some());
    // The next backup does not build on the damaged file.
    destination.back_up(&client).await;
    let latest = destination.backups().await.pop().unwrap();
    let verified = verify(&destination.repository, &[latest], &Progress::default()).await;
    assert_eq!(verified.unwrap().damage, []);
    // A file that is cut off counts as damaged, too, and so does a manifest. Other backups can
    // still be restored.
    let last = destination.files().into_keys().next_back().unwrap();
    let content = std::fs::read(&last).unwrap();
    std::fs::write(&last, &content[..content.len() / 2]).unwrap();
    let backups = destination.backups().await;
    let verified = verify(&destination.repository, &backups, &Progress::default()).await;
    assert_eq!(verified.unwrap().damage.len(), 2);
    let mut manifests = destination.all_files();
    manifests.retain(|path| path.to_string_lossy().contains("/backups/"));
    damage(&manifests[2]);
    let known = BackupCatalog::load(&destination.repository).await.unwrap();
    assert_eq!((known.all.len(), known.damaged.len()), (2, 1));
    destination.back_up(&client).await;
    // Without the manifest, the data of its backup cannot be decrypted. So it stops nothing.
    let pruned = destination.prune("1d", true).await;
    assert_eq!((pruned.unreadable.len(), pruned.kept), (1, 1));
    let backups = destination.backups().await;
    let verified = verify(&destination.repository, &backups, &Progress::default()).await;
    assert_eq!(verified.unwrap().damage, []);
    // Another key reads nothing, and deletes nothing.
    let files = destination.all_files();
    let path = destination.dir.path().to_str().unwrap();
    let other = Repository::open(path, Key::generate()).unwrap();
    assert!(BackupCatalog::load(&other).await.unwrap().all.is_empty());
    let others = other.other_keys_warning().await.unwrap().unwrap();
    assert!(others.contains("different key"), "{others}");
    let options = CreateOptions::default();
    let progress = Progress::default();
    let created = create(&client, &other, options, &progress).await.unwrap();
    assert!(created.is_first);
    let at_once = PruneOptions {
        at_once: true,
        ..PruneOptions::default()
    };
    prune(&other, &"1d".parse().unwrap(), at_once)
        .await
        .unwrap();
    assert!(files.iter().all(|file| file.exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_file_of_others_is_not_read() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let destination = Destination::new();
    let first = destination.back_up(&client).await.manifest;
    let files = destination.all_files();
    let manifest = files
        .iter()
        .find(|path| path.to_string_lossy().contains("/backups/"));
    let huge = manifest
        .unwrap()
        .with_file_name("9999999999-2030-01-31T12-00-00.000Z");
    let huge = std::fs::File::create(huge).unwrap();
    // It takes no space, but reading it would take longer than this test may.
    huge.set_len(1 << 42).unwrap();
    let second = destination.back_up(&client).await;
    assert!(!second.is_first);
    assert_eq!(second.manifest.number, first.number + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_backups_at_the_same_time_the_first_complete_one_counts() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    for key in ["a", "b", "c"] {
        client.bucket("b").put(key, vec![7; 1000]).await.unwrap();
    }
    let destination = Destination::new();
    // Each value takes a second.
    let slow = CreateOptions {
        bytes_per_second: Some(1000),
        ..CreateOptions::default()
    };
    let progress = Progress::default();
    let mut slow = pin!(create(&client, &destination.repository, slow, &progress));
    tokio::select! {
        created = &mut slow => panic!("it was too fast: {created:?}"),
        () = async {
            while destination.all_files().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        } => {}
    }
    let first = destination.back_up(&client).await.manifest;
    // This could delete files of the other backup.
    destination.prune("1d", false).await;
    let error = slow.await.unwrap_err();
    assert!(
        error.to_string().contains("backup aborted: conflict"),
        "{error}"
    );
    let backups = destination.backups().await;
    let verified = verify(&destination.repository, &backups, &progress).await;
    assert!(verified.unwrap().damage.is_empty());
    assert_eq!(backups.len(), 1);
    assert_eq!(backups[0].number, first.number);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_begins_at_once_and_keeps_to_its_rate() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    for i in 0..20 {
        old.bucket("b")
            .put(format!("key-{i}"), vec![7; 1000])
            .await
            .unwrap();
    }
    let destination = Destination::new();
    let backup = destination.back_up(&old).await.manifest;
    // Each value takes an hour.
    let slow = RestoreOptions {
        bytes_per_second: Some(1),
        ..RestoreOptions::default()
    };
    let progress = Progress::default();
    let restoring = restore(&new, &destination.repository, &backup, &slow, &progress);
    tokio::select! {
        restored = restoring => panic!("it was too fast: {restored:?}"),
        () = async {
            while restored_keys(&new).await == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        } => {}
        () = tokio::time::sleep(Duration::from_secs(30)) => panic!("nothing is restored"),
    }
    assert_eq!(restored_keys(&new).await, 1);
}

/// Counts the keys of the bucket `b` if it is closed.
async fn restored_keys(client: &Client) -> usize {
    let bucket = client.bucket("b");
    let options = Options {
        closed_generation: Some(bucket.manage(BucketAction::Show).await.unwrap().generation),
        ..Options::default()
    };
    bucket
        .keys()
        .options(options)
        .await
        .map_or(0, |keys| keys.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_with_default_properties_need_no_remark() {
    let old = Cluster::start(3);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    old.ensure_bucket("tags").kind(Kind::Set).await.unwrap();
    old.bucket("tags").set("photo").add("sea").await.unwrap();
    let destination = Destination::new();
    destination.back_up(&old).await;
    let options = RestoreOptions::default();
    let restored = destination.restore_latest(&new, &options).await;
    assert_eq!(restored.remarks, ["created bucket 'tags'"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_restored_only_on_request() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let own = |client: &Client| client.for_commands().bucket(CLUSTER_BUCKET);
    let stored = async |client: &Client| {
        let found = own(client).get(ACCESS_KEY).await.unwrap();
        found.map(|found| AccessTable::decode(&found.one().unwrap().data).unwrap())
    };
    let grant = || Grant {
        roles: [Role::Read].into(),
        ..Grant::default()
    };
    let mut table = AccessTable::default();
    for (number, name) in [(1, "web"), (2, "stolen")] {
        table
            .add_token(name, grant(), 1, None, [number; 32])
            .unwrap();
    }
    own(&old).put(ACCESS_KEY, table.encode()).await.unwrap();
    own(&old).put("staged/node-2", "leave").await.unwrap();
    let destination = Destination::new();
    let first = destination.back_up(&old).await.manifest;
    table.revoke("stolen", 2);
    own(&old).put(ACCESS_KEY, table.encode()).await.unwrap();
    let second = destination.back_up(&old).await.manifest;

    let mut present = AccessTable::default();
    present.add_token("new", grant(), 3, None, [3; 32]).unwrap();
    own(&new).put(ACCESS_KEY, present.encode()).await.unwrap();
    destination
        .restore_latest(&new, &RestoreOptions::default())
        .await;
    assert_eq!(stored(&new).await.unwrap(), present);
    let with = RestoreOptions {
        credentials: true,
        ..RestoreOptions::default()
    };
    // The later backup knows that the token was revoked.
    let repository = &destination.repository;
    let progress = Progress::default();
    let restored = restore(&new, repository, &first, &with, &progress).await;
    assert_eq!(restored.unwrap().credentials_ms, Some(second.started_ms));
    let table = stored(&new).await.unwrap();
    let state: Vec<_> = table
        .all()
        .into_iter()
        .map(|one| (&*one.name, one.revoked_s))
        .collect();
    assert_eq!(state, [("new", None), ("stolen", Some(2)), ("web", None)]);
    assert!(own(&new).get("staged/node-2").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_one_node_a_backup_is_complete() {
    let cluster = Cluster::start(3);
    let client = cluster.client_at(1);
    client.bucket("b").put("k", "v").await.unwrap();
    cluster.stop(3);
    let manifest = Destination::new().back_up(&client).await.manifest;
    assert!(!manifest.is_partial() && !manifest.may_lack_buckets);
    assert_eq!(manifest.user_buckets().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_region_a_backup_is_partial() {
    let cluster = Cluster::in_regions(&["eu", "us"]);
    let client = cluster.client_at(1);
    let far = client.ensure_bucket("far").regions(["us"]).await.unwrap();
    let destination = Destination::new();
    for round in ["1", "2"] {
        far.put("changed", round).await.unwrap();
        far.put(format!("new-{round}"), round).await.unwrap();
        far.delete("new-1").await.unwrap();
        destination.back_up(&client).await;
    }
    let expected = contents(&client, &["far"]).await;
    assert_eq!(expected.len(), 2);
    let late = client.ensure_bucket("late").regions(["us"]).await;
    late.unwrap().put("k", "v").await.unwrap();
    cluster.stop(2);
    // The second one shares no files with earlier backups.
    for full in [false, true] {
        let progress = Progress::default();
        let options = CreateOptions {
            full,
            attempts: 2,
            ..CreateOptions::default()
        };
        let created = create(&client, &destination.repository, options, &progress).await;
        let manifest = created.unwrap().manifest;
        assert!(manifest.lacks_region && manifest.may_lack_buckets);
        assert_eq!(manifest.missing, ["far", "late"]);
        destination.prune("1d", true).await;
        let backups = BackupCatalog::load(&destination.repository).await.unwrap();
        let last_copy = backups
            .latest_with_bucket(&manifest.history, "far")
            .unwrap();
        let new_cluster = Cluster::in_regions(&["us"]);
        let new = new_cluster.client();
        let options = RestoreOptions::default();
        let repository = &destination.repository;
        let progress = Progress::default();
        let restored = restore(&new, repository, last_copy, &options, &progress).await;
        assert_eq!(restored.unwrap().keys, 2);
        assert_eq!(contents(&new, &["far"]).await, expected);
    }
}

#[tokio::test]
async fn foreign_files_with_invalid_names_are_ignored() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.bucket("b").put("k", "v").await.unwrap();
    let destination = Destination::new();
    let root = destination.dir.path();
    std::fs::write(root.join("Icon\r"), "").unwrap();
    let warning = destination.repository.other_keys_warning().await;
    assert_eq!(warning.unwrap(), None);
    destination.back_up(&client).await;

    // The Finder creates this file in each folder that has a custom icon.
    for file in destination.all_files() {
        for folder in file.ancestors().skip(1) {
            if folder.starts_with(root) {
                std::fs::write(folder.join("Icon\r"), "").unwrap();
            }
        }
    }
    assert!(!destination.back_up(&client).await.is_first);
    destination.prune("1d", true).await;
    let target = Cluster::start(1);
    let restored = target.client();
    let options = RestoreOptions::default();
    destination.restore_latest(&restored, &options).await;
    let expected = contents(&client, &["b"]).await;
    assert_eq!(contents(&restored, &["b"]).await, expected);
    let other = Repository::open(root.to_str().unwrap(), Key::generate()).unwrap();
    assert!(other.other_keys_warning().await.unwrap().is_some());
}
