//! Model-based tests of backups, with clock jumps, storage failures and foreign files.
//!
//! - The latest backup matches the data at the time it was made. A resumed backup may contain older
//!   values.
//! - `--at` selects the latest backup up to that time.
//! - `prune` never removes what a retained backup needs, and frees all other space.
//! - Foreign files in the repository cause no failures.
//! - A schedule starts a backup whenever one is due.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{Error as StoreError, ObjectStore, ObjectStoreExt as _};
use quorate_client::Client;
use quorate_testing::Cluster;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::manifest::{COMPLETE, DATA, DELETED, UNFINISHED};
use crate::write::BackupPayload;
use crate::{
    BackupCatalog, Clock, CreateOptions, CreateSummary, Error, HistoryChoice, Key, Manifest,
    Progress, PruneOptions, Repository, RetentionPolicy, Schedule, ScheduleDecision, create, prune,
};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const START_MS: u64 = 1_900_000_000_000;

/// A fault injected into a storage operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Fails,
    Hangs,
}

/// Injects failures, hangs and a capacity limit into a repository's storage.
#[derive(Debug, Default)]
pub(crate) struct FaultInjector {
    /// The pending fault, and the number of operations that succeed before it.
    next: Mutex<Option<(u32, Fault)>>,
    /// The size of the storage in bytes. 0 for no limit.
    space: AtomicU64,
    /// The paths of the files that cannot be read, because they are archived.
    archived: Mutex<BTreeSet<String>>,
    /// Under a retention policy, the paths of the files that can be neither replaced nor deleted.
    retained: Mutex<Option<BTreeSet<String>>>,
}

impl FaultInjector {
    fn set_next_fault(&self, next: Option<(u32, Fault)>) {
        *self.next.lock().unwrap() = next;
    }

    pub(crate) async fn inject<T>(
        &self,
        doing: &str,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if let Some(path) = doing.strip_prefix("read ")
            && self.archived.lock().unwrap().contains(path)
        {
            return Err(store_error(io::Error::other("InvalidObjectState")));
        }
        let fault = {
            let mut next = self.next.lock().unwrap();
            match &mut *next {
                Some((0, fault)) => Some(*fault),
                Some((remaining, _)) => {
                    *remaining -= 1;
                    None
                }
                None => None,
            }
        };
        if let Some(retained) = &mut *self.retained.lock().unwrap()
            && fault.is_none()
        {
            let is_denied = match doing.split_once(' ') {
                Some(("write", path)) => !retained.insert(path.to_owned()),
                Some(("delete", path)) => retained.contains(path),
                _ => false,
            };
            if is_denied {
                return Err(store_error(io::Error::other("retentionPolicyNotMet")));
            }
        }
        match fault {
            None => work.await,
            Some(Fault::Hangs) => std::future::pending().await,
            Some(Fault::Fails) => Err(store_error(io::Error::other(doing.to_owned()))),
        }
    }

    pub(crate) async fn check_space(
        &self,
        store: &dyn ObjectStore,
        bytes: usize,
    ) -> Result<(), Error> {
        let space = self.space.load(Ordering::Relaxed);
        if space == 0 || used_bytes(store).await + bytes as u64 <= space {
            return Ok(());
        }
        let full = store_error(io::Error::from(ErrorKind::StorageFull));
        Err(Error::storage("write".to_owned(), full, ""))
    }
}

fn store_error(error: io::Error) -> StoreError {
    StoreError::Generic {
        store: "model",
        source: Box::new(error),
    }
}

async fn used_bytes(store: &dyn ObjectStore) -> u64 {
    let files: Vec<_> = store.list(None).try_collect().await.unwrap();
    files.iter().map(|file| file.size).sum()
}

/// One machine's clocks. All machines share the monotonic clock, but wall clocks may be skewed.
#[derive(Debug)]
struct ModelClock {
    elapsed_ms: Arc<AtomicU64>,
    ahead_ms: AtomicU64,
}

impl Clock for ModelClock {
    fn now_ms(&self) -> u64 {
        let ahead = self.ahead_ms.load(Ordering::Relaxed);
        START_MS.wrapping_add(ahead) + self.elapsed_ms.load(Ordering::Relaxed)
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.elapsed_ms.load(Ordering::Relaxed))
    }
}

/// Returns the backup that a restore selects. Faults must never split the history.
fn latest_backup(backups: &BackupCatalog, at_ms: Option<u64>) -> Option<&Manifest> {
    let history = backups.choose(HistoryChoice::default(), at_ms).unwrap()?;
    assert_eq!(history.id().number, 1);
    history.latest(at_ms)
}

type ModelSnapshot = BTreeMap<String, String>;

struct Model {
    random: ChaCha8Rng,
    _cluster: Cluster,
    client: Client,
    store: Arc<InMemory>,
    elapsed_ms: Arc<AtomicU64>,
    /// Three machines that share the repository, each with its own clock.
    machines: Vec<(Repository, Arc<ModelClock>)>,
    /// The current contents of the cluster.
    now: ModelSnapshot,
    /// Snapshots of the cluster's earlier contents, taken since the last complete backup started.
    before: Vec<ModelSnapshot>,
    /// The permitted values per key for each backup, by backup number and time.
    expected: BTreeMap<(u64, u64), Vec<ModelSnapshot>>,
}

impl Model {
    fn new(seed: u64) -> Model {
        let store = Arc::new(InMemory::new());
        let key = Key::generate();
        let elapsed_ms = Arc::new(AtomicU64::new(0));
        let cluster = Cluster::start(1);
        let faults = Arc::<FaultInjector>::default();
        let mut machines = Vec::new();
        for _ in 0..3 {
            let clock = Arc::new(ModelClock {
                elapsed_ms: Arc::clone(&elapsed_ms),
                ahead_ms: AtomicU64::new(0),
            });
            let mut repository = Repository::new(store.clone(), key.clone())
                .with_clock(clock.clone())
                .with_timeout(Duration::from_millis(5));
            repository.faults = Arc::clone(&faults);
            machines.push((repository, clock));
        }
        Model {
            random: ChaCha8Rng::seed_from_u64(seed),
            client: cluster.client(),
            _cluster: cluster,
            machines,
            store,
            elapsed_ms,
            now: ModelSnapshot::new(),
            before: Vec::new(),
            expected: BTreeMap::new(),
        }
    }

    fn advance_time(&self, ms: u64) {
        self.elapsed_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Corrects a random machine's wall clock, or skews it by up to 50 days.
    fn jump_clock(&mut self) {
        let ahead = self
            .random
            .random_range(0..100 * DAY_MS)
            .wrapping_sub(50 * DAY_MS);
        let ahead = if self.random.random() { ahead } else { 0 };
        let machine = self.random.random_range(0..3);
        let (_, clock) = &self.machines[machine];
        clock.ahead_ms.store(ahead, Ordering::Relaxed);
    }

    async fn put_or_delete_random_key(&mut self) {
        let key = format!("key-{}", self.random.random_range(0..12));
        let bucket = self.client.bucket("b");
        self.before.push(self.now.clone());
        if self.random.random_range(0..4) == 0 {
            bucket.delete(&key).await.unwrap();
            self.now.remove(&key);
        } else {
            let value = format!("{:x}", self.random.random::<u128>()).repeat(20);
            bucket.put(&key, value.clone()).await.unwrap();
            self.now.insert(key, value);
        }
    }

    /// Adds a foreign file that is named like a backup file.
    async fn add_foreign_file(&mut self) {
        let mut files: Vec<_> = self.store.list(None).try_collect().await.unwrap();
        files.sort_by(|a, b| a.location.cmp(&b.location));
        let folder = [COMPLETE, UNFINISHED, DELETED, DATA][self.random.random_range(0..4)];
        let cluster = self.client.layout().cluster().to_string();
        let number = [0_u64, 1, 9, 9_999_999_999][self.random.random_range(0..4)];
        let (repository, _) = &self.machines[0];
        let folder = repository.path(folder);
        let path = format!("{folder}/{cluster}/{number:010}-2030-01-31T12-00-00.000Z");
        let content = match (self.random.random_range(0..3), files.is_empty()) {
            (0, _) | (_, true) => Vec::new(),
            (1, _) => vec![7; 100],
            // A copy of a valid file, under the wrong path.
            (_, false) => {
                let from = &files[self.random.random_range(0..files.len())].location;
                self.store
                    .get(from)
                    .await
                    .unwrap()
                    .bytes()
                    .await
                    .unwrap()
                    .to_vec()
            }
        };
        self.store
            .put(&Path::from(path), content.into())
            .await
            .unwrap();
    }

    /// Makes a backup. Returns `None` if it fails, which only happens with a fault.
    async fn create(&mut self, machine: usize) -> Option<CreateSummary> {
        let (repository, _) = &self.machines[machine];
        let fault = match self.random.random_range(0..6) {
            0 => Some(Fault::Fails),
            1 => Some(Fault::Hangs),
            _ => None,
        };
        let fault = fault.map(|fault| (self.random.random_range(0..12), fault));
        repository.faults.set_next_fault(fault);
        let progress = Progress::default();
        let options = CreateOptions::default();
        let created = create(&self.client, repository, options, &progress).await;
        repository.faults.set_next_fault(None);
        match created {
            Ok(created) => {
                self.record_expected(&created.manifest, created.is_continued);
                Some(created)
            }
            Err(error) => {
                assert!(fault.is_some(), "{error}");
                // Check for a new backup despite the error, because the fault may have occurred
                // after the backup completed.
                let (backups, _) = self.catalog_and_files().await;
                let latest = latest_backup(&backups, None)?.clone();
                if !self
                    .expected
                    .contains_key(&(latest.number, latest.started_ms))
                {
                    self.record_expected(&latest, true);
                }
                None
            }
        }
    }

    /// Records the contents that a backup is allowed to have.
    fn record_expected(&mut self, backup: &Manifest, may_be_continued: bool) {
        let mut expected = vec![self.now.clone()];
        if may_be_continued {
            expected.append(&mut self.before);
        }
        self.before.clear();
        self.expected
            .insert((backup.number, backup.started_ms), expected);
    }

    async fn prune(&mut self, machine: usize) {
        let (repository, _) = &self.machines[machine];
        let rule = ["1h", "2d", "3h,2d", "1w"][self.random.random_range(0..4)];
        let options = PruneOptions {
            at_once: self.random.random(),
            ..PruneOptions::default()
        };
        let rule: RetentionPolicy = rule.parse().unwrap();
        let pruned = prune(repository, &rule, options).await.unwrap();
        for backup in pruned.backups {
            let last = self.expected.last_key_value().unwrap().0;
            let deleted = (backup.number, backup.started_ms);
            assert_ne!(deleted, *last, "the latest backup stays");
            self.expected.remove(&deleted).unwrap();
        }
        if options.at_once {
            let (backups, files) = self.catalog_and_files().await;
            let needed: BTreeSet<&str> = backups
                .all
                .iter()
                .flat_map(Manifest::files)
                .map(|file| &*file.path)
                .collect();
            let Some(last) = backups.all.last().map(|latest| latest.number) else {
                return;
            };
            let unneeded = files.iter().find(|path| {
                let name = path.split('/').nth(3).unwrap();
                let number: u64 = name.split('-').next().unwrap().parse().unwrap();
                number <= last && !needed.contains(path.as_str())
            });
            assert_eq!(unneeded, None, "its space is not free");
        }
    }

    async fn catalog_and_files(&self) -> (BackupCatalog, Vec<String>) {
        let (repository, _) = &self.machines[0];
        let files = repository
            .list(DATA)
            .await
            .unwrap()
            .into_iter()
            .map(|file| file.location.to_string())
            .collect();
        (BackupCatalog::load(repository).await.unwrap(), files)
    }

    async fn read_backup(&self, backup: &Manifest) -> ModelSnapshot {
        let (repository, _) = &self.machines[0];
        let mut keys = backup
            .merge_reader(repository, true)
            .retain_buckets(|bucket| bucket == "b");
        let mut found = ModelSnapshot::new();
        while let Some(key) = keys.next(|bucket| bucket == "b").await.unwrap() {
            let Some(BackupPayload::Values(values)) = key.content else {
                panic!("{:?} cannot be read", key.at);
            };
            let value = String::from_utf8(values[0].value.data.to_vec()).unwrap();
            found.insert(key.at.key, value);
        }
        assert!(keys.damaged.is_empty(), "{:?}", keys.damaged);
        found
    }

    /// Reads all backups, and compares them with the model.
    async fn check_backups(&mut self) {
        let (backups, _) = self.catalog_and_files().await;
        let order = |backup: &Manifest| (backup.number, backup.started_ms);
        let found: Vec<_> = backups.all.iter().map(order).collect();
        let known: Vec<_> = self.expected.keys().copied().collect();
        assert_eq!(found, known);
        for backup in &backups.all {
            let found = self.read_backup(backup).await;
            let expected = &self.expected[&order(backup)];
            let keys: BTreeSet<&String> = expected.iter().flat_map(|one| one.keys()).collect();
            assert!(found.keys().all(|key| keys.contains(key)));
            for key in keys {
                let mut values = expected.iter().map(|one| one.get(key));
                assert!(values.any(|value| value == found.get(key)), "{key}");
            }
        }
        let latest = latest_backup(&backups, None).map(order);
        assert_eq!(latest, known.last().copied());
        let at = START_MS + self.random.random_range(0..20 * DAY_MS);
        let at_most = known
            .iter()
            .filter(|(_, time)| *time <= at)
            .max_by_key(|(number, time)| (*time, *number))
            .copied();
        let chosen = latest_backup(&backups, Some(at)).map(order);
        assert_eq!(chosen, at_most);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn random_operations_match_the_model() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..60 {
            let machine = model.random.random_range(0..3);
            match model.random.random_range(0..12) {
                0..4 => model.put_or_delete_random_key().await,
                4..7 => _ = model.create(machine).await,
                7 => model.prune(machine).await,
                8 => model.jump_clock(),
                9 => model.add_foreign_file().await,
                10 => {
                    let hours = model.random.random_range(1..30);
                    model.advance_time(hours * HOUR_MS);
                }
                _ => model.check_backups().await,
            }
            model.advance_time(1);
        }
        model.check_backups().await;
    }
}

/// The maximum delay of a due backup once all faults have ended. It covers the staggered schedules
/// of two nodes, an interrupted backup, and the backoff after failures.
const LATE_MS: u64 = 20 * 60_000;

#[tokio::test]
#[ignore = "slow"]
async fn a_schedule_makes_a_backup_whenever_one_is_due() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        let interval = Duration::from_secs(3600);
        let schedule = || Schedule::new(interval, Some("5h,2d".parse().unwrap()));
        let mut schedules = [schedule(), schedule(), schedule()];
        // The time of each node's next poll.
        let mut next_polls = [0_u64; 3];
        let mut last_fault = 0;
        let mut backup_times = Vec::new();
        while backup_times.len() < 40 {
            let node = (0..3).min_by_key(|&node| next_polls[node]).unwrap();
            let now = next_polls[node];
            model.elapsed_ms.store(now, Ordering::Relaxed);
            let last = backup_times.last().copied().unwrap_or(0);
            let late = now.saturating_sub(last.max(last_fault));
            assert!(late <= HOUR_MS + LATE_MS, "{now}: no backup since {last}");
            let trouble = model.random.random_range(0..400);
            match trouble {
                0 => model.jump_clock(),
                1 => model.add_foreign_file().await,
                // Someone empties the repository.
                2 => {
                    let files: Vec<_> = model.store.list(None).try_collect().await.unwrap();
                    for file in files {
                        model.store.delete(&file.location).await.unwrap();
                    }
                }
                // The node restarts.
                3 => schedules[node] = schedule(),
                4..80 => model.put_or_delete_random_key().await,
                _ => {}
            }
            let (repository, _) = &model.machines[node];
            let schedule = &mut schedules[node];
            let stagger = Duration::from_secs(30) * node as u32;
            let next = schedule
                .poll(&model.client, repository, stagger)
                .await
                .unwrap();
            let pause = match next {
                ScheduleDecision::Wait(pause) | ScheduleDecision::InProgress(pause) => pause,
                ScheduleDecision::Start => {
                    let has_fault = model.random.random_range(0..3) == 0;
                    let fault = has_fault.then(|| (model.random.random_range(0..9), Fault::Hangs));
                    repository.faults.set_next_fault(fault);
                    let options = CreateOptions::default();
                    let created = schedule.back_up(&model.client, repository, options).await;
                    repository.faults.set_next_fault(None);
                    match created {
                        Ok(_) => backup_times.push(now),
                        Err(Error::Timeout { .. }) => last_fault = now,
                        Err(error) => panic!("{error}"),
                    }
                    Duration::from_secs(300)
                }
            };
            let pause = pause.min(Duration::from_secs(300)).as_millis() as u64;
            next_polls[node] = now + pause.max(1);
        }
        // Clock skew must not cause a backup on every poll.
        let took = *backup_times.last().unwrap();
        assert!(took > 20 * HOUR_MS, "40 backups in {} h", took / HOUR_MS);
    }
}

#[tokio::test]
async fn old_backups_make_room_for_new_ones() {
    let mut model = Model::new(1);
    let (repository, _) = model.machines[0].clone();
    for _ in 0..10 {
        for _ in 0..20 {
            model.put_or_delete_random_key().await;
        }
        let options = CreateOptions {
            full: true,
            ..CreateOptions::default()
        };
        let created = create(&model.client, &repository, options, &Progress::default()).await;
        model.record_expected(&created.unwrap().manifest, false);
        model.advance_time(HOUR_MS);
    }
    let used = used_bytes(&*model.store).await;
    repository.faults.space.store(used, Ordering::Relaxed);
    for _ in 0..20 {
        model.put_or_delete_random_key().await;
    }
    let options = CreateOptions::default();
    let rule = "2h".parse().unwrap();
    let full = create(&model.client, &repository, options, &Progress::default()).await;
    assert!(full.is_err_and(|error| error.is_full()));
    let mut schedule = Schedule::new(Duration::from_secs(3600), Some(rule));
    let created = schedule.back_up(&model.client, &repository, options).await;
    model.record_expected(&created.unwrap().manifest, false);
    assert!(used_bytes(&*model.store).await < used / 2);
    let (backups, _) = model.catalog_and_files().await;
    let latest = latest_backup(&backups, None).unwrap();
    assert_eq!(model.read_backup(latest).await, model.now);
}

#[tokio::test]
async fn a_schedule_reports_missing_and_misdated_backups() {
    let model = Model::new(2);
    let (repository, clock) = &model.machines[0];
    let mut schedule = Schedule::new(Duration::from_secs(3600), None);
    clock.ahead_ms.store(20 * DAY_MS, Ordering::Relaxed);
    let options = CreateOptions::default();
    schedule
        .back_up(&model.client, repository, options)
        .await
        .unwrap();
    assert_eq!(schedule.warning(repository), None);
    clock.ahead_ms.store(0, Ordering::Relaxed);
    let warning = schedule.warning(repository).unwrap();
    assert!(warning.contains("in the future"), "{warning}");
    assert!(schedule.age(repository).unwrap() < Duration::from_secs(1));
    let files: Vec<_> = model.store.list(None).try_collect().await.unwrap();
    for file in files {
        model.store.delete(&file.location).await.unwrap();
    }
    let next = schedule
        .poll(&model.client, repository, Duration::ZERO)
        .await;
    assert_eq!(next.unwrap(), ScheduleDecision::Start);
    let warning = schedule.warning(repository).unwrap();
    assert!(warning.contains("is missing"), "{warning}");
}

/// Makes a backup with a small change on each of these days.
async fn back_up_daily(model: &mut Model, schedule: &mut Schedule, days: u64) {
    let (repository, _) = model.machines[0].clone();
    for _ in 0..days {
        model.advance_time(DAY_MS);
        let bucket = model.client.bucket("b");
        bucket.put("changed", "value").await.unwrap();
        let created = schedule.back_up(&model.client, &repository, CreateOptions::default());
        created.await.unwrap();
    }
}

#[tokio::test]
async fn recent_backups_need_no_old_files() {
    let mut model = Model::new(3);
    let large: Vec<u8> = (0..100_000).map(|_| model.random.random()).collect();
    model.client.bucket("b").put("large", large).await.unwrap();
    let mut schedule = Schedule::new(Duration::from_secs(3600), None);
    back_up_daily(&mut model, &mut schedule, 20).await;
    let (backups, _) = model.catalog_and_files().await;
    for backup in &backups.all {
        for file in backup.files() {
            let name = file.path.split('/').nth(3).unwrap();
            let written_by: u64 = name.split('-').next().unwrap().parse().unwrap();
            assert!(backup.number - written_by <= 7, "{}", file.path);
        }
    }
    let full = backups.all.iter().filter(|it| it.uploaded > 100_000);
    assert_eq!(full.count(), 3);
}

#[tokio::test]
async fn a_schedule_reports_missing_files_and_repairs_the_chain() {
    let mut model = Model::new(4);
    let (repository, _) = model.machines[0].clone();
    let mut schedule = Schedule::new(Duration::from_secs(7 * 86_400), Some("2d".parse().unwrap()));
    back_up_daily(&mut model, &mut schedule, 2).await;
    let (_, files) = model.catalog_and_files().await;
    model.store.delete(&Path::from(&*files[0])).await.unwrap();
    model.advance_time(HOUR_MS);
    let next = schedule.poll(&model.client, &repository, Duration::ZERO);
    assert_eq!(next.await.unwrap(), ScheduleDecision::Start);
    let warning = schedule.warning(&repository).unwrap();
    assert!(
        warning.contains("missing or archived files: 2"),
        "{warning}"
    );

    back_up_daily(&mut model, &mut schedule, 2).await;
    let next = schedule.poll(&model.client, &repository, Duration::ZERO);
    assert!(matches!(next.await, Ok(ScheduleDecision::Wait(_))));
    assert_eq!(schedule.warning(&repository), None);
}

#[tokio::test]
async fn backups_continue_after_files_were_archived() {
    for folder in ["/data/", ""] {
        let mut model = Model::new(5);
        let (repository, _) = model.machines[0].clone();
        let mut schedule = Schedule::new(Duration::from_secs(7 * 86_400), None);
        back_up_daily(&mut model, &mut schedule, 2).await;
        let files: Vec<_> = model.store.list(None).try_collect().await.unwrap();
        let paths = files.iter().map(|file| file.location.to_string());
        let archived = paths.filter(|path| path.contains(folder)).collect();
        *repository.faults.archived.lock().unwrap() = archived;
        let next = schedule.poll(&model.client, &repository, Duration::ZERO);
        assert_eq!(next.await.unwrap(), ScheduleDecision::Start);
        assert!(schedule.warning(&repository).is_some());

        back_up_daily(&mut model, &mut schedule, 1).await;
        let (backups, _) = model.catalog_and_files().await;
        let latest = latest_backup(&backups, None).unwrap();
        assert_eq!(latest.number, 3);
        assert_eq!(model.read_backup(latest).await["changed"], "value");
    }
}

#[tokio::test]
async fn backups_and_prunes_work_under_a_retention_policy() {
    let mut model = Model::new(6);
    let (repository, _) = model.machines[0].clone();
    let mut schedule = Schedule::new(Duration::from_secs(3600), Some("1d".parse().unwrap()));
    let options = CreateOptions {
        full: true,
        ..CreateOptions::default()
    };
    for _ in 0..4 {
        model.advance_time(2 * DAY_MS);
        model.put_or_delete_random_key().await;
        // Only the files of this backup are still protected.
        *repository.faults.retained.lock().unwrap() = Some(BTreeSet::new());
        let created = schedule.back_up(&model.client, &repository, options);
        created.await.unwrap();
        assert_eq!(schedule.warning(&repository), None);
    }
    let (backups, files) = model.catalog_and_files().await;
    assert_eq!(model.read_backup(&backups.all[0]).await, model.now);
    assert_eq!(files.len(), 2, "the latest, and one in its grace period");
}

#[tokio::test]
async fn a_backup_is_resumed_under_a_retention_policy() {
    let mut resumed = 0;
    for operations in 0..12 {
        let mut model = Model::new(7);
        let (repository, _) = model.machines[0].clone();
        *repository.faults.retained.lock().unwrap() = Some(BTreeSet::new());
        model.put_or_delete_random_key().await;
        let progress = Progress::default();
        let options = CreateOptions::default();
        let fault = (operations, Fault::Fails);
        repository.faults.set_next_fault(Some(fault));
        let _ = create(&model.client, &repository, options, &progress).await;
        repository.faults.set_next_fault(None);
        let created = create(&model.client, &repository, options, &progress).await;
        let created = created.unwrap();
        resumed += u32::from(created.is_continued);
        assert_eq!(model.read_backup(&created.manifest).await, model.now);
    }
    assert!(resumed > 0);
}
