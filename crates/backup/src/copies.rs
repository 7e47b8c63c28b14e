//! Tests of a cluster and its copies in one backup location, and of replicas that disagree.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use object_store::memory::InMemory;
use quorate_client::internal::InProcessTransport;
use quorate_client::{Client, Quorum};
use quorate_protocol::{CLUSTER_BUCKET, Header, Rejection, Request, Response};
use quorate_ring::{Layout, NodeId};
use quorate_testing::Cluster;
use tokio::sync::oneshot;

use crate::manifest::{COMPLETE, DATA, UNFINISHED};
use crate::{
    BackupCatalog, BackupPayload, Clock, CreateOptions, CreateSummary, HistoryChoice, HistoryId,
    Key, Manifest, Progress, PruneOptions, Repository, Schedule, ScheduleDecision, create,
    drop_history, prune,
};

const OPTIONS: CreateOptions = CreateOptions {
    bytes_per_second: None,
    full: false,
    attempts: 2,
};

/// Advances by a millisecond per reading, so that all backups of a test are in one day.
#[derive(Debug, Default)]
struct TickingClock(AtomicU64);

impl Clock for TickingClock {
    fn now_ms(&self) -> u64 {
        1_900_000_000_000 + self.0.fetch_add(1, Ordering::Relaxed)
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}

/// Passes each request to the client that `route` returns, and rejects it if there is none.
struct Router<F> {
    layout: Layout,
    route: F,
}

impl<F> fmt::Debug for Router<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Router")
    }
}

impl<F: Fn(&mut Request) -> Option<Client> + Send + Sync> InProcessTransport for Router<F> {
    fn layout(&self) -> Layout {
        self.layout.clone()
    }

    fn is_running(&self, _: NodeId) -> bool {
        true
    }

    fn submit(
        &self,
        _: NodeId,
        header: Header,
        mut request: Request,
        sender: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        let target = (self.route)(&mut request);
        tokio::spawn(async move {
            let response = match target {
                Some(client) => client.for_commands().forward(header, request).await,
                None => Response::Rejected(Rejection::DiskFailed("full".to_owned())),
            };
            let _ = sender.send(response);
        });
        Ok(())
    }
}

fn routed(
    cluster: &Cluster,
    route: impl Fn(&mut Request) -> Option<Client> + Send + Sync + 'static,
) -> Client {
    let layout = Layout::clone(&cluster.client().layout());
    Client::in_process(Arc::new(Router { layout, route }))
}

fn read_only(cluster: &Cluster) -> Client {
    let client = cluster.client();
    routed(cluster, move |request| {
        (!matches!(request, Request::Write(_))).then(|| client.clone())
    })
}

/// Returns a cluster with the same id and system bucket. All test clusters have the same id.
async fn copy_of(original: &Cluster) -> Cluster {
    let copy = Cluster::start(1);
    let from = original.client().for_commands().bucket(CLUSTER_BUCKET);
    let to = copy.client().for_commands().bucket(CLUSTER_BUCKET);
    for key in from.keys().await.unwrap() {
        let object = from.get(&key).await.unwrap().unwrap();
        let data = object.one().unwrap().data.clone();
        to.put(&key, data).await.unwrap();
    }
    copy
}

async fn put(cluster: &Cluster, value: &str) {
    let bucket = cluster.client().bucket("b");
    bucket.put("k", value.to_owned()).await.unwrap();
}

struct Location(Repository);

impl Location {
    fn new() -> Location {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        Location(repository.with_clock(Arc::<TickingClock>::default()))
    }

    async fn back_up(&self, client: &Client) -> CreateSummary {
        let progress = Progress::default();
        create(client, &self.0, OPTIONS, &progress).await.unwrap()
    }

    /// Stores a value and backs it up.
    async fn store(&self, cluster: &Cluster, value: &str) -> Manifest {
        put(cluster, value).await;
        self.back_up(&cluster.client()).await.manifest
    }

    /// Like [`Location::store`], and then prunes all but the latest backup as a node does.
    async fn store_and_prune(&self, cluster: &Cluster, value: &str) {
        put(cluster, value).await;
        let mut schedule = Schedule::new(Duration::ZERO, Some("1d".parse().unwrap()));
        let client = cluster.client();
        schedule.back_up(&client, &self.0, OPTIONS).await.unwrap();
        assert_eq!(schedule.warning(&self.0), None);
    }

    async fn is_due(&self, client: &Client) -> bool {
        let mut schedule = Schedule::new(Duration::from_secs(3_600), None);
        let decision = schedule.poll(client, &self.0, Duration::ZERO).await;
        decision.unwrap() == ScheduleDecision::Start
    }

    async fn value_in(&self, backup: &Manifest) -> String {
        let mut reader = backup.merge_reader(&self.0, true);
        let record = reader.next(|bucket| bucket == "b").await.unwrap();
        assert!(reader.damaged.is_empty(), "{:?}", reader.damaged);
        let Some(BackupPayload::Values(values)) = record.unwrap().content else {
            panic!("no value");
        };
        String::from_utf8(values[0].value.data.to_vec()).unwrap()
    }

    /// Returns the values in the backups of each history.
    async fn histories(&self) -> Vec<String> {
        let catalog = BackupCatalog::load(&self.0).await.unwrap();
        let mut histories = Vec::new();
        for history in catalog.histories() {
            let mut values = Vec::new();
            for backup in &history.backups {
                values.push(self.value_in(backup).await);
            }
            histories.push(format!("{}: {}", history.id().number, values.join(" ")));
        }
        histories
    }

    /// Turns a backup into an interrupted one.
    async fn interrupt(&self, mut backup: Manifest) {
        backup.save(&self.0, UNFINISHED).await.unwrap();
        let path = backup.path(&self.0, COMPLETE);
        self.0.delete(&path).await.unwrap();
    }
}

#[tokio::test]
async fn each_copy_gets_a_history_and_prunes_only_its_own_backups() {
    let to = Location::new();
    let original = Cluster::start(1);
    to.store(&original, "a").await;
    to.store(&original, "b").await;
    let early = copy_of(&original).await;
    let late = copy_of(&original).await;
    assert!(!to.is_due(&early.client()).await);

    // The copy cannot know yet that it is one, and prunes the original's backups.
    to.store_and_prune(&early, "early-1").await;
    assert!(!to.is_due(&early.client()).await);
    assert!(to.is_due(&original.client()).await);
    to.store_and_prune(&original, "c").await;
    assert_eq!(to.histories().await, ["1: a b early-1", "2: a b c"]);

    to.store(&original, "d").await;
    to.store_and_prune(&early, "early-2").await;
    to.store_and_prune(&late, "late-1").await;
    to.store_and_prune(&late, "late-2").await;
    let expected = ["1: a b early-2", "2: a b c d", "3: a b late-2"];
    assert_eq!(to.histories().await, expected);

    let catalog = BackupCatalog::load(&to.0).await.unwrap();
    let choice = HistoryChoice {
        cluster: Some(&catalog.all[0].history.cluster),
        history: None,
    };
    let error = catalog.choose(choice, None).unwrap_err().to_string();
    assert_eq!(error.matches("--history").count(), 3, "{error}");
    let policy = "1d".parse().unwrap();
    let pruned = prune(&to.0, &policy, PruneOptions::default()).await;
    assert_eq!(pruned.unwrap_err().to_string(), error);
}

#[tokio::test]
async fn dropping_a_history_releases_the_shared_backups() {
    let to = Location::new();
    let original = Cluster::start(1);
    let first = to.store(&original, "a").await.history;
    let copy = copy_of(&original).await;
    to.store(&copy, "copy").await;
    let second = to.store(&original, "b").await.history;

    drop_history(&to.0, &first, false).await.unwrap();
    assert_eq!(to.histories().await, ["2: a b"]);
    drop_history(&to.0, &second, false).await.unwrap_err();
    to.store_and_prune(&original, "c").await;
    assert_eq!(to.histories().await, ["2: c"]);

    let at_once = PruneOptions {
        at_once: true,
        ..PruneOptions::default()
    };
    prune(&to.0, &"1d".parse().unwrap(), at_once).await.unwrap();
    let files = to.0.list(DATA).await.unwrap();
    let folders: BTreeSet<_> = files
        .iter()
        .map(|file| file.location.as_ref().split('/').nth(2).unwrap())
        .collect();
    assert_eq!(folders, [&*second.to_string()].into());
}

#[tokio::test]
async fn an_unfinished_history_already_protects_its_past_and_makes_a_restore_ambiguous() {
    let to = Location::new();
    let original = Cluster::start(1);
    to.store(&original, "a").await;
    let copy = copy_of(&original).await;
    to.store(&copy, "copy-1").await;
    to.interrupt(to.store(&original, "b").await).await;
    to.store_and_prune(&copy, "copy-2").await;
    assert_eq!(to.histories().await, ["1: a copy-2", "2: a"]);
}

#[tokio::test]
async fn the_unfinished_backup_of_a_copy_is_neither_awaited_nor_resumed() {
    let to = Location::new();
    let original = Cluster::start(1);
    to.store(&original, "a").await;
    let copy = copy_of(&original).await;
    to.interrupt(to.store(&copy, "copy").await).await;
    for (cluster, is_own) in [(&copy, true), (&original, false)] {
        let mut schedule = Schedule::new(Duration::ZERO, None);
        let decision = schedule
            .poll(&cluster.client(), &to.0, Duration::ZERO)
            .await;
        let is_awaited = matches!(decision.unwrap(), ScheduleDecision::InProgress(_));
        assert_eq!(is_awaited, is_own);
    }
    assert!(!to.back_up(&original.client()).await.is_continued);
    assert_eq!(to.histories().await, ["1: a a"]);
}

#[tokio::test]
async fn concurrent_backups_of_original_and_copy_are_restored_from_their_own_histories() {
    let to = Location::new();
    let original = Cluster::start(1);
    to.store(&original, "a").await;
    let copy = copy_of(&original).await;
    // Neither backup sees the other's manifest before it saves its own.
    let mut racing = to.store(&copy, "copy-1").await;
    to.interrupt(racing.clone()).await;
    to.store(&original, "b").await;
    racing.save(&to.0, COMPLETE).await.unwrap();
    to.store(&copy, "copy-2").await;

    let catalog = BackupCatalog::load(&to.0).await.unwrap();
    let mut values = Vec::new();
    for history in catalog.histories() {
        let backup = history.latest(Some(racing.started_ms)).unwrap();
        values.push(to.value_in(backup).await);
    }
    assert_eq!(values, ["a", "copy-1"]);
}

#[tokio::test]
async fn a_cluster_that_cannot_write_keeps_its_history() {
    let to = Location::new();
    let cluster = Cluster::start(1);
    to.store(&cluster, "a").await;
    put(&cluster, "b").await;
    to.back_up(&read_only(&cluster)).await;
    assert_eq!(to.back_up(&read_only(&cluster)).await.manifest.uploaded, 0);
    assert!(!to.is_due(&read_only(&cluster)).await);
    to.store(&cluster, "c").await;
    assert_eq!(to.histories().await, ["1: a b b c"]);
}

#[tokio::test]
async fn a_copy_that_cannot_write_does_not_keep_the_original_from_its_backups() {
    let to = Location::new();
    let original = Cluster::start(1);
    to.store(&original, "a").await;
    let copy = copy_of(&original).await;
    put(&copy, "copy").await;
    to.back_up(&read_only(&copy)).await;
    assert!(to.is_due(&original.client()).await);
    for value in ["b", "c"] {
        let backup = to.store(&original, value).await;
        assert_eq!(backup.history.number, 1);
        assert_eq!(to.value_in(&backup).await, value);
        let backup = to.back_up(&read_only(&copy)).await.manifest;
        assert_eq!(backup.history.number, 2);
    }
}

#[tokio::test]
async fn backups_without_receipts_are_shared_but_not_reused() {
    let to = Location::new();
    let original = Cluster::start(1);
    let mut old = to.store(&original, "a").await;
    old.lineage = None;
    old.receipt = None;
    old.attempt = None;
    old.save(&to.0, COMPLETE).await.unwrap();
    let copy = copy_of(&original).await;
    assert!(!to.is_due(&original.client()).await);
    let next = to.back_up(&original.client()).await.manifest;
    assert_eq!(next.uploaded, next.bytes());
    to.store_and_prune(&copy, "copy").await;
    to.store_and_prune(&original, "b").await;
    assert_eq!(to.histories().await, ["1: a b", "2: a copy"]);
}

#[tokio::test]
async fn partitioned_regions_return_to_one_history() {
    let to = Location::new();
    let cluster = Cluster::in_regions(&["eu", "us"]);
    let bucket = cluster.client().bucket("b");
    bucket.put("k", "a").w(Quorum::All).await.unwrap();
    to.back_up(&cluster.client_at(1)).await;
    let system = cluster.client().for_commands().bucket(CLUSTER_BUCKET);
    for key in system.keys().r(Quorum::All).await.unwrap() {
        let data = system.get(&key).r(Quorum::All).await.unwrap().unwrap();
        let data = data.one().unwrap().data.clone();
        system.put(&key, data).w(Quorum::All).await.unwrap();
    }
    cluster.isolate(2);
    to.back_up(&cluster.client_at(1)).await;
    assert!(to.back_up(&cluster.client_at(2)).await.is_new_history);
    cluster.reconnect();
    for key in system.keys().r(Quorum::All).await.unwrap() {
        system.get(&key).r(Quorum::All).await.unwrap();
    }
    let HistoryId { number, .. } = to.back_up(&cluster.client_at(2)).await.manifest.history;
    assert_eq!(number, 2);
    assert_eq!(to.histories().await, ["2: a a a a"]);
}

#[tokio::test]
async fn a_value_from_stale_replicas_is_replaced_by_the_next_backup() {
    let to = Location::new();
    let cluster = Cluster::start(3);
    let current = cluster.client_at(1);
    let stale = cluster.client_at(3);
    let bucket = current.bucket("b");
    bucket.put("k", "old").w(Quorum::All).await.unwrap();
    cluster.isolate(3);
    bucket.put("k", "new").await.unwrap();
    // The listing of the keys finds the new version, but the value comes from the third replica.
    let torn = routed(&cluster, move |request| {
        let options = match request {
            Request::Get(get) if get.bucket == "b" => &mut get.options,
            Request::List(list) if list.bucket == "b" && list.values => &mut list.options,
            _ => return Some(current.clone()),
        };
        options.r = Some(quorate_protocol::Quorum::Count(1));
        Some(stale.clone())
    });
    to.back_up(&torn).await;
    to.back_up(&cluster.client_at(1)).await;
    assert_eq!(to.histories().await, ["1: old new"]);
}
