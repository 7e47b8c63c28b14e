//! A bucket that cannot be backed up or restored does not affect the others, and a restore retries
//! or reports what fails.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_access::{ACCESS_KEY, AccessTable};
use quorate_backup::{
    BackupCatalog, Clock, CreateOptions, CreateSummary, Error, Key, Manifest, Progress,
    PruneOptions, Repository, RestoreOptions, RestoreSummary, Schedule, ScheduleDecision, create,
    create_bucket, prune, restore,
};
use quorate_client::internal::InProcessTransport;
use quorate_client::{Client, Kind};
use quorate_protocol::{
    CLUSTER_BUCKET, Header, MissingResource, QuorumTimeout, Rejection, Request, Response,
};
use quorate_ring::{Layout, NodeId};
use quorate_testing::Cluster;
use tokio::sync::oneshot;

/// What a [`Proxy`] does to a request.
enum Fault {
    Reject(Rejection),
    /// Applies the request, and reports an unknown outcome.
    LoseResponse,
}

/// Injects faults into some requests, and passes the others on to a cluster.
struct Proxy<F> {
    client: Client,
    fault: F,
}

impl<F> fmt::Debug for Proxy<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proxy")
    }
}

impl<F: Fn(&Request) -> Option<Fault> + Send + Sync> InProcessTransport for Proxy<F> {
    fn layout(&self) -> Layout {
        Layout::clone(&self.client.layout())
    }

    fn is_running(&self, _: NodeId) -> bool {
        true
    }

    fn submit(
        &self,
        _: NodeId,
        header: Header,
        request: Request,
        sender: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        let client = self.client.for_commands();
        let fault = (self.fault)(&request);
        tokio::spawn(async move {
            let response = match fault {
                Some(Fault::Reject(rejection)) => Response::Rejected(rejection),
                Some(Fault::LoseResponse) => {
                    client.forward(header, request).await;
                    Response::QuorumTimeout(QuorumTimeout::no_response(true, true))
                }
                None => client.forward(header, request).await,
            };
            let _ = sender.send(response);
        });
        Ok(())
    }
}

fn proxy(
    client: &Client,
    reject: impl Fn(&Request) -> Option<Rejection> + Send + Sync + 'static,
) -> Client {
    with_faults(client, move |request| reject(request).map(Fault::Reject))
}

fn with_faults(
    client: &Client,
    fault: impl Fn(&Request) -> Option<Fault> + Send + Sync + 'static,
) -> Client {
    let client = client.clone();
    Client::in_process(Arc::new(Proxy { client, fault }))
}

fn unavailable() -> Rejection {
    Rejection::Unavailable {
        needed: 2,
        responded: 1,
        regions: Vec::new(),
    }
}

/// A client that cannot list these buckets.
fn without(client: &Client, buckets: &'static [&'static str]) -> Client {
    proxy(client, move |request| match request {
        Request::List(list) if buckets.contains(&&*list.bucket) => Some(unavailable()),
        _ => None,
    })
}

/// Keeps all backups of a test within one day.
#[derive(Debug)]
struct FrozenClock;

impl Clock for FrozenClock {
    fn now_ms(&self) -> u64 {
        1_900_000_000_000
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}

struct Destination {
    _dir: tempfile::TempDir,
    repository: Repository,
}

impl Destination {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let repository = Repository::open(dir.path().to_str().unwrap(), Key::generate()).unwrap();
        Destination {
            _dir: dir,
            repository: repository.with_clock(Arc::new(FrozenClock)),
        }
    }

    async fn try_back_up(&self, client: &Client) -> Result<CreateSummary, Error> {
        let options = CreateOptions {
            attempts: 2,
            ..CreateOptions::default()
        };
        create(client, &self.repository, options, &Progress::default()).await
    }

    async fn back_up(&self, client: &Client) -> Manifest {
        self.try_back_up(client).await.unwrap().manifest
    }

    async fn restore_with(
        &self,
        client: &Client,
        backup: &Manifest,
        options: &RestoreOptions,
    ) -> RestoreSummary {
        let progress = Progress::default();
        let restored = restore(client, &self.repository, backup, options, &progress);
        restored.await.unwrap()
    }

    async fn restore(&self, client: &Client, backup: &Manifest) -> RestoreSummary {
        let options = RestoreOptions::default();
        self.restore_with(client, backup, &options).await
    }

    /// Prunes by the rule `1d`, and returns the numbers of the remaining backups.
    async fn prune(&self) -> Vec<u64> {
        let options = PruneOptions {
            at_once: true,
            ..PruneOptions::default()
        };
        let rule = "1d".parse().unwrap();
        prune(&self.repository, &rule, options).await.unwrap();
        let backups = BackupCatalog::load(&self.repository).await.unwrap().all;
        backups.iter().map(|backup| backup.number).collect()
    }
}

async fn create_with(client: &Client, bucket: &str, properties: &[(&str, &str)]) {
    let properties: Vec<_> = properties
        .iter()
        .map(|&(name, text)| (name.into(), text.into()))
        .collect();
    create_bucket(client, bucket, &properties).await.unwrap();
}

async fn put_into(client: &Client, buckets: &[&str]) {
    for bucket in buckets {
        client.bucket(*bucket).put("k", "v").await.unwrap();
    }
}

async fn contents(client: &Client, bucket: &str) -> BTreeMap<String, Vec<u8>> {
    let bucket = client.bucket(bucket);
    let mut all = BTreeMap::new();
    for key in bucket.keys().await.unwrap() {
        let found = bucket.get(&key).await.unwrap().unwrap();
        all.insert(key, found.one().unwrap().data.to_vec());
    }
    all
}

fn only(bucket: &str) -> RestoreOptions {
    RestoreOptions {
        buckets: Some([(bucket.to_owned(), bucket.to_owned())].into()),
        ..RestoreOptions::default()
    }
}

#[tokio::test]
async fn with_a_node_down_only_the_buckets_that_need_it_are_missing() {
    let old = Cluster::start(3);
    let new = Cluster::start(1);
    let client = old.client_at(1);
    let new = new.client();
    create_with(&client, "b-single", &[("n", "1")]).await;
    create_with(&client, "c-strict", &[("pr", "all")]).await;
    put_into(&client, &["a", "z"]).await;
    old.stop(3);
    let to = Destination::new();
    let created = to.try_back_up(&client).await.unwrap();
    let backup = created.manifest;
    assert_eq!(backup.missing, ["b-single", "c-strict"]);
    assert!(created.failures.keys().eq(&backup.missing));

    let restored = to.restore_with(&new, &backup, &only("c-strict")).await;
    assert_eq!(restored.missing, ["c-strict"]);
    let restored = to.restore(&new, &backup).await;
    assert_eq!((restored.keys, &restored.missing), (2, &backup.missing));
    assert!(!restored.is_complete());
    new.drop_bucket("a").await.unwrap();
    let restored = to.restore_with(&new, &backup, &only("a")).await;
    assert!(restored.is_complete(), "{restored:?}");
}

#[tokio::test]
async fn a_backup_that_can_read_no_bucket_fails() {
    let cluster = Cluster::start(3);
    let client = cluster.client_at(1);
    put_into(&client, &["a"]).await;
    cluster.isolate(1);
    let to = Destination::new();
    let error = to.try_back_up(&client).await.unwrap_err();
    assert!(matches!(error, Error::Cluster { .. }), "{error}");
    assert!(
        BackupCatalog::load(&to.repository)
            .await
            .unwrap()
            .all
            .is_empty()
    );
}

/// All test clusters have the same cluster id, like a cluster that was founded twice.
#[tokio::test]
async fn an_emptied_cluster_neither_continues_nor_prunes_the_series() {
    let original = Cluster::start(1);
    put_into(&original.client(), &["a"]).await;
    let to = Destination::new();
    to.back_up(&original.client()).await;

    let emptied = Cluster::start(1);
    let client = emptied.client();
    put_into(&client, &["a"]).await;
    let mut schedule = Schedule::new(Duration::ZERO, Some("1d".parse().unwrap()));
    for full in [false, true] {
        let options = CreateOptions {
            full,
            ..CreateOptions::default()
        };
        let result = schedule.back_up(&client, &to.repository, options).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("backup series mismatch"), "{error}");
        // This gives the emptied cluster a series id of its own.
        Destination::new().back_up(&client).await;
    }
    assert_eq!(to.prune().await, [1]);
}

#[tokio::test]
async fn concurrent_first_backups_can_both_be_continued() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let first = Destination::new();
    let second = Destination::new();
    for _ in 0..2 {
        tokio::join!(first.back_up(&client), second.back_up(&client));
    }
}

#[tokio::test]
async fn a_cluster_that_rejects_writes_can_be_backed_up() {
    let cluster = Cluster::start(1);
    put_into(&cluster.client(), &["a"]).await;
    let read_only = proxy(&cluster.client(), |request| {
        matches!(request, Request::Write(_)).then(unavailable)
    });
    assert_eq!(Destination::new().back_up(&read_only).await.keys(), 1);
}

#[tokio::test]
async fn a_failed_bucket_does_not_lower_the_read_quorum_of_others() {
    let cluster = Cluster::in_regions(&["eu", "us"]);
    let client = cluster.client_at(1);
    put_into(&client, &["a", "z"]).await;
    let backup = Destination::new().back_up(&without(&client, &["a"])).await;
    assert_eq!(backup.missing, ["a"]);
    assert!(!backup.lacks_region);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_builds_on_one_whose_bucket_failed_halfway() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let large = old.bucket("large");
    // With this many keys, the bucket is read partition by partition.
    for i in 0..600 {
        large.put(format!("key-{i}"), "first").await.unwrap();
    }
    put_into(&old, &["z"]).await;
    let to = Destination::new();
    to.back_up(&old).await;
    for i in 0..30 {
        large.put(format!("key-{i}"), "second").await.unwrap();
        large.delete(format!("key-{}", 100 + i)).await.unwrap();
    }
    let half = old.layout().partitions() / 2;
    let failing = proxy(&old, move |request| match request {
        Request::List(list) if list.bucket == "large" => {
            let is_in_second_half = list.partition.is_some_and(|p| p.0 >= half);
            is_in_second_half.then(unavailable)
        }
        _ => None,
    });
    let partial = to.back_up(&failing).await;
    assert_eq!(partial.missing, ["large"]);
    assert!(partial.uploaded > 0, "it has some of the changes");
    assert_eq!(to.restore(&new, &partial).await.keys, 1);
    assert!(contents(&new, "large").await.is_empty());

    for i in 0..15 {
        large.delete(format!("key-{i}")).await.unwrap();
        let key = format!("key-{}", 100 + i);
        large.put(key, "third").await.unwrap();
    }
    let next = to.back_up(&old).await;
    assert_eq!(to.prune().await, [3]);
    let restored = to.restore_with(&new, &next, &only("large")).await;
    assert!(restored.is_complete(), "{restored:?}");
    assert_eq!((restored.keys, next.keys()), (570, 571));
    assert_eq!(contents(&new, "large").await, contents(&old, "large").await);
}

#[tokio::test]
async fn partial_backups_displace_neither_a_complete_one_nor_a_last_copy() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    put_into(&old, &["a", "z"]).await;
    let to = Destination::new();
    to.back_up(&old).await;
    let complete = to.back_up(&old).await;
    put_into(&old, &["late"]).await;
    to.back_up(&without(&old, &["z"])).await;
    assert_eq!(to.prune().await, [2, 3]);
    // The fourth backup has the last copies of both buckets.
    to.back_up(&without(&old, &["a"])).await;
    to.back_up(&without(&old, &["late", "z"])).await;
    to.back_up(&without(&old, &["late", "z"])).await;
    assert_eq!(to.prune().await, [2, 4, 6]);
    assert_eq!(to.prune().await, [2, 4, 6]);

    let backups = BackupCatalog::load(&to.repository).await.unwrap();
    let last_copy = backups
        .latest_with_bucket(&complete.history, "late")
        .unwrap();
    assert_eq!(last_copy.number, 4);
    let restored = to.restore_with(&new, last_copy, &only("late")).await;
    assert_eq!(restored.keys, 1);
    assert_eq!(to.restore(&new, &complete).await.keys, 2);
    to.back_up(&old).await;
    assert_eq!(to.prune().await, [7]);
}

#[tokio::test]
async fn every_schedule_warns_until_the_latest_backup_is_complete() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    put_into(&client, &["a", "z"]).await;
    let to = Destination::new();
    let mut schedule = Schedule::new(Duration::from_secs(3_600), None);
    to.back_up(&without(&client, &["a"])).await;
    let next = schedule.poll(&client, &to.repository, Duration::ZERO).await;
    assert!(matches!(next.unwrap(), ScheduleDecision::Wait(_)));
    assert_eq!(schedule.missing_buckets(), ["a"]);
    let warning = schedule.warning(&to.repository).unwrap();
    assert!(warning.contains("partial: failed to read 'a'"), "{warning}");

    let created = schedule.back_up(&client, &to.repository, CreateOptions::default());
    created.await.unwrap();
    assert!(schedule.missing_buckets().is_empty());
    assert_eq!(schedule.warning(&to.repository), None);
}

#[tokio::test]
async fn partial_backups_are_retried_three_times_in_a_row() {
    let cluster = Cluster::start(1);
    let healthy = cluster.client();
    put_into(&healthy, &["a", "z"]).await;
    let to = Destination::new();
    let failing = without(&healthy, &["a"]);
    let mut schedule = Schedule::new(Duration::from_secs(3_600), None);
    for (client, minutes) in [
        (&failing, 5),
        (&failing, 10),
        (&failing, 20),
        (&failing, 60),
        (&failing, 60),
        (&healthy, 60),
        (&failing, 5),
    ] {
        to.back_up(client).await;
        let next = schedule.poll(client, &to.repository, Duration::ZERO).await;
        assert!(
            matches!(next, Ok(ScheduleDecision::Wait(wait)) if wait.as_secs() == minutes * 60),
            "{next:?} instead of {minutes} min"
        );
    }
}

#[tokio::test]
async fn credentials_come_from_the_latest_backup_that_has_them() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let own = old.for_commands().bucket(CLUSTER_BUCKET);
    let table = AccessTable::default().encode();
    own.put(ACCESS_KEY, table).await.unwrap();
    put_into(&old, &["a"]).await;
    let to = Destination::new();
    let failing = without(&old, &[CLUSTER_BUCKET]);
    let options = RestoreOptions {
        credentials: true,
        ..RestoreOptions::default()
    };
    let first = to.back_up(&failing).await;
    let restored = to.restore_with(&new, &first, &options).await;
    assert_eq!(restored.keys, 1);
    assert!(restored.left_out.keys().eq([CLUSTER_BUCKET]));

    to.back_up(&old).await;
    let third = to.back_up(&failing).await;
    let restored = to.restore_with(&new, &third, &options).await;
    assert!(!restored.is_complete() && restored.credentials_ms.is_some());
    assert_eq!(restored.missing, [CLUSTER_BUCKET]);
}

#[tokio::test]
async fn a_bucket_that_cannot_be_created_or_has_keys_is_left_out() {
    let old = Cluster::start(3);
    let new = Cluster::start(3);
    let old = old.client();
    let client = new.client_at(1);
    create_with(&old, "locks", &[("consistency", "linearizable")]).await;
    put_into(&old, &["a", "in-use", "locks", "z"]).await;
    let to = Destination::new();
    let backup = to.back_up(&old).await;
    put_into(&client, &["in-use"]).await;
    new.stop(3);
    let restored = to.restore(&client, &backup).await;
    assert!(
        restored.left_out.keys().eq(["in-use", "locks"]),
        "{restored:?}"
    );
    assert_eq!(restored.keys, 2);
    assert!(contents(&client, "locks").await.is_empty());
}

#[tokio::test]
async fn retry_hints_keep_the_new_name() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    put_into(&client, &["a"]).await;
    let to = Destination::new();
    let backup = to.back_up(&client).await;
    let options = RestoreOptions {
        buckets: Some([("a".to_owned(), "copy".to_owned())].into()),
        ..RestoreOptions::default()
    };
    let dropped = proxy(&client, |request| match request {
        Request::Write(_) => Some(Rejection::NotFound(MissingResource::Other(
            "copy".to_owned(),
        ))),
        _ => None,
    });
    for failing in [without(&client, &["copy"]), dropped] {
        let restored = to.restore_with(&failing, &backup, &options).await;
        let hint = &restored.left_out["a"];
        assert!(hint.contains("--bucket a --as copy"), "{hint}");
    }
}

#[tokio::test]
async fn a_restore_does_not_change_consistency() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let redis = ("kind", "redis");
    let linearizable = ("consistency", "linearizable");
    create_with(&old, "locks", &[linearizable]).await;
    create_with(&old, "redis-0", &[redis, linearizable]).await;
    put_into(&old, &["locks", "plain", "z"]).await;
    let to = Destination::new();
    let backup = to.back_up(&old).await;
    create_with(&new, "locks", &[]).await;
    create_with(&new, "plain", &[linearizable]).await;
    create_with(&new, "redis-0", &[redis]).await;
    let restored = to.restore(&new, &backup).await;
    assert_eq!(restored.keys, 1);
    for bucket in ["locks", "plain", "redis-0"] {
        let why = &restored.left_out[bucket];
        assert!(why.starts_with("consistency mismatch"), "{why}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_creates_a_dropped_bucket_but_fails_one_that_is_dropped_meanwhile() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    create_with(&old, "dropped", &[("kind", "lww")]).await;
    put_into(&old, &["dropped", "implicit", "z"]).await;
    old.bucket("implicit").put("other", "v").await.unwrap();
    let to = Destination::new();
    let backup = to.back_up(&old).await;
    create_with(&new, "implicit", &[("kind", "lww")]).await;
    new.drop_bucket("implicit").await.unwrap();
    let strict = proxy(&new, |request| match request {
        Request::Write(write) if write.keys[0].bucket == "dropped" => Some(Rejection::NotFound(
            MissingResource::Other("dropped".to_owned()),
        )),
        _ => None,
    });
    let restored = to.restore(&strict, &backup).await;
    assert!(restored.left_out.keys().eq(["dropped"]), "{restored:?}");
    assert!(restored.left_out["dropped"].contains("--continue"));
    assert_eq!(restored.keys, 3);
    assert_eq!(restored.closed, ["dropped"]);
}

#[tokio::test]
async fn a_restore_retries_a_write_with_an_unknown_outcome() {
    for kind in [Kind::Lww, Kind::Counter, Kind::Map] {
        let old = Cluster::start(1);
        let new = Cluster::start(1);
        let old = old.client();
        let new = new.client();
        let to = Destination::new();
        let source = old.ensure_bucket("b").kind(kind).await.unwrap();
        match kind {
            Kind::Counter => drop(source.counter("k").add(41).await.unwrap()),
            Kind::Map => drop(source.map("k").register("by").set("me").await.unwrap()),
            _ => put_into(&old, &["b"]).await,
        }
        let backup = to.back_up(&old).await;
        let has_failed = AtomicBool::new(false);
        let flaky = with_faults(&new, move |request| {
            let is_write = matches!(request, Request::Write(write) if write.keys[0].bucket == "b");
            (is_write && !has_failed.swap(true, Ordering::Relaxed)).then_some(Fault::LoseResponse)
        });
        let restored = to.restore(&flaky, &backup).await;
        assert!(restored.is_complete(), "{kind:?}: {restored:?}");
        assert_eq!((restored.keys, restored.present), (1, 0), "{kind:?}");
        if kind == Kind::Counter {
            assert_eq!(new.bucket("b").counter("k").get().await.unwrap(), 41);
        }
    }
}

#[tokio::test]
async fn a_restore_can_be_continued_after_its_credentials_failed() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    let to = Destination::new();
    let own = old.for_commands().bucket(CLUSTER_BUCKET);
    let table = AccessTable::default().encode();
    own.put(ACCESS_KEY, table).await.unwrap();
    let source = old.ensure_bucket("b").kind(Kind::Counter).await.unwrap();
    source.counter("k").add(41).await.unwrap();
    let backup = to.back_up(&old).await;
    let failing = proxy(&new, |request| match request {
        Request::Write(write) if write.keys[0].key == ACCESS_KEY => Some(Rejection::NotFound(
            MissingResource::Other(CLUSTER_BUCKET.to_owned()),
        )),
        _ => None,
    });
    let mut options = RestoreOptions {
        credentials: true,
        ..RestoreOptions::default()
    };
    let restored = to.restore_with(&failing, &backup, &options).await;
    assert!(
        restored.left_out.keys().eq([CLUSTER_BUCKET]),
        "{restored:?}"
    );

    new.bucket("b").counter("k").add(5).await.unwrap();
    options.continues = true;
    let restored = to.restore_with(&new, &backup, &options).await;
    assert!(restored.is_complete(), "{restored:?}");
    assert_eq!(new.bucket("b").counter("k").get().await.unwrap(), 46);
}
