//! Scheduled backups.
//!
//! Every node with a `backup_location` participates, and [`Schedule`] decides when a node takes a
//! backup. Start times are staggered by 30 seconds per node, in layout order. If two nodes still
//! take a backup concurrently, the first to complete wins.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_backup::{CreateOptions, Error, Repository, Schedule, ScheduleDecision};
use quorate_client::Client;
use quorate_client::internal::InProcessTransport;
use quorate_protocol::{BackupStatus, Header, Request, Response};
use quorate_ring::{Layout, NodeId};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::environment::Environment;
use super::handle::NodeHandle;
use crate::config::BackupConfig;

/// The offset between the start times of consecutive nodes in the layout.
const STAGGER: Duration = Duration::from_secs(30);

/// The maximum interval between checks for newer backups, and the retry delay after a failure.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The timeout for opening the backup location.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a node that has not joined yet checks whether it is in the layout.
const START_PAUSE: Duration = Duration::from_secs(1);

impl BackupConfig {
    /// Like [`BackupConfig::open`], but times out if the file system hangs.
    async fn open_with_timeout(&self) -> Result<Repository, Error> {
        let config = self.clone();
        let opened = tokio::task::spawn_blocking(move || config.open());
        match tokio::time::timeout(OPEN_TIMEOUT, opened).await {
            Ok(opened) => opened.unwrap_or_else(|error| resume_unwind(error.into_panic())),
            Err(_) => Err(Error::Timeout {
                doing: format!("open {}", self.redacted_location()),
                after: OPEN_TIMEOUT,
            }),
        }
    }
}

/// A node's backup status. `None` if backups are disabled.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupReport(Arc<Mutex<Option<TimestampedStatus>>>);

/// A status whose age is computed when it is read.
#[derive(Clone, Debug, Default)]
struct TimestampedStatus {
    status: BackupStatus,
    /// The age of the latest backup, and when that age was measured.
    age: Option<(Duration, Instant)>,
    /// The number of buckets missing from the latest backup.
    missing_buckets: u64,
}

impl BackupReport {
    /// Returns the current status. The time of the latest backup is derived from its age, so it is
    /// correct even if the node that took the backup had a wrong clock, or this node's clock
    /// changes later.
    pub(crate) fn get(&self) -> Option<BackupStatus> {
        let TimestampedStatus { status, age, .. } = self.lock().clone()?;
        let age = age.map(|(age, measured_at)| age + measured_at.elapsed());
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let began = now
            .unwrap_or_default()
            .saturating_sub(age.unwrap_or(Duration::MAX));
        Some(BackupStatus {
            last_s: began.as_secs(),
            ..status
        })
    }

    /// Returns the number of buckets missing from the latest backup.
    pub(crate) fn missing_buckets(&self) -> u64 {
        self.lock()
            .as_ref()
            .map_or(0, |known| known.missing_buckets)
    }

    fn lock(&self) -> MutexGuard<'_, Option<TimestampedStatus>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.lock().get_or_insert_default().status);
    }

    /// Copies the schedule's view of the latest backup into the status.
    fn update_from_schedule(&self, schedule: &Schedule, repository: &Repository) {
        let age = schedule.age(repository).map(|age| (age, Instant::now()));
        let mut guard = self.lock();
        let known = guard.get_or_insert_default();
        known.age = age;
        known.missing_buckets = schedule.missing_buckets().len() as u64;
        known.status.warning = schedule.warning(repository);
    }
}

/// Spawns the task that takes scheduled backups, if they are enabled.
pub(crate) fn spawn(env: &Environment<'_>, tasks: &mut JoinSet<()>) -> BackupReport {
    let report = BackupReport::default();
    if let Some(config) = env.config.backups.clone() {
        tasks.spawn(run(
            config,
            Arc::clone(&env.handle),
            env.checked.id,
            report.clone(),
        ));
    }
    report
}

/// Takes scheduled backups until the future is dropped. Backups run on a dedicated thread, so that
/// compression and encryption do not block the node's event loop.
async fn run(config: BackupConfig, node: Arc<NodeHandle>, me: NodeId, report: BackupReport) {
    report.update(|status| status.interval_s = config.interval.as_secs());
    let (_running, stopped) = oneshot::channel::<()>();
    std::thread::Builder::new()
        .name("backups".to_owned())
        .spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("failed to create backup runtime");
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = back_up_on_schedule(&config, &node, me, &report) => {}
                }
            });
        })
        .expect("failed to spawn backup thread");
    // `_running` is dropped together with this future, and ends the thread.
    std::future::pending().await
}

async fn back_up_on_schedule(
    config: &BackupConfig,
    node: &Arc<NodeHandle>,
    me: NodeId,
    report: &BackupReport,
) {
    let mut schedule = Schedule::new(config.interval, config.keep.clone());
    loop {
        // Fetch the layout on every iteration, because it may have changed. Wait if this node has
        // not joined the cluster.
        let layout = fetch_local_layout(node).await;
        let Some(layout) = layout.filter(|layout| layout.node(me).is_some()) else {
            tokio::time::sleep(START_PAUSE).await;
            continue;
        };
        let transport = LocalClient {
            node: node.clone(),
            me,
            layout,
        };
        let client = Client::in_process(Arc::new(transport));
        let pause = match back_up_if_due(config, &mut schedule, &client, me, report).await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(to = config.redacted_location(), %error, "backup failed");
                report.update(|status| {
                    status.failures += 1;
                    status.error = Some(error.to_string());
                });
                POLL_INTERVAL_MAX
            }
        };
        tokio::time::sleep(pause.min(config.interval)).await;
    }
}

/// Takes a backup if one is due on this node. Returns the delay until the next check.
async fn back_up_if_due(
    config: &BackupConfig,
    schedule: &mut Schedule,
    client: &Client,
    me: NodeId,
    report: &BackupReport,
) -> Result<Duration, Error> {
    let repository = config.open_with_timeout().await?;
    let layout = client.layout();
    let rank = layout.nodes().iter().filter(|node| node.id < me).count() as u32;
    let next = schedule.poll(client, &repository, STAGGER * rank).await?;
    report.update_from_schedule(schedule, &repository);
    match next {
        ScheduleDecision::Wait(pause) => {
            report.update(|status| status.error = None);
            return Ok(pause.min(POLL_INTERVAL_MAX));
        }
        // Keep reporting the last attempt's error until a backup completes.
        ScheduleDecision::InProgress(pause) => return Ok(pause),
        ScheduleDecision::Start => {}
    }
    let options = CreateOptions {
        bytes_per_second: Some(config.bytes_per_second as u64),
        ..CreateOptions::default()
    };
    report.update(|status| status.running = true);
    let created = schedule.back_up(client, &repository, options).await;
    report.update(|status| status.running = false);
    let created = created?;
    report.update_from_schedule(schedule, &repository);
    report.update(|status| status.error = None);
    let backup = &created.manifest;
    let keys = backup.keys();
    let uploaded = backup.uploaded;
    let partial = backup.is_partial();
    let to = config.redacted_location();
    let history = backup.history.number;
    tracing::info!(to, history, keys, uploaded, partial, "backup completed");
    if created.is_first {
        tracing::warn!(to, "no previous backup found");
    }
    if created.is_new_history {
        tracing::warn!(
            to,
            history,
            "cluster was copied or reverted; started a new backup history"
        );
    }
    if backup.lacks_region {
        tracing::warn!("region unreachable; backup may be missing its latest writes");
    }
    if backup.may_lack_buckets {
        tracing::warn!("backup may lack new buckets; unreachable nodes could form a write quorum");
    }
    for (bucket, error) in &created.failures {
        tracing::warn!(bucket, %error, "failed to back up bucket");
    }
    if let Some(warning) = schedule.warning(&repository) {
        tracing::warn!(to, warning, "backup health check failed");
    }
    Ok(POLL_INTERVAL_MAX)
}

async fn fetch_local_layout(node: &NodeHandle) -> Option<Layout> {
    match node.execute(Header::default(), Request::Describe).await {
        Response::Described(description) => serde_json::from_slice(&description.layout).ok(),
        _ => None,
    }
}

/// An in-process client transport that sends every request to this node, which forwards it as
/// needed.
#[derive(Debug)]
struct LocalClient {
    node: Arc<NodeHandle>,
    me: NodeId,
    /// The layout when this transport was created.
    layout: Layout,
}

impl InProcessTransport for LocalClient {
    fn layout(&self) -> Layout {
        self.layout.clone()
    }

    fn is_running(&self, node: NodeId) -> bool {
        node == self.me
    }

    fn submit(
        &self,
        node: NodeId,
        header: Header,
        request: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        if node != self.me {
            return Err("remote requests are not supported".to_owned());
        }
        let node = self.node.clone();
        tokio::spawn(async move {
            // Ignore send errors, because the client may have stopped waiting.
            let _ = response.send(node.execute(header, request).await);
        });
        Ok(())
    }
}
