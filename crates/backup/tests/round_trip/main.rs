//! Round trips of backup and restore, with oversized values and concurrent writers.

mod examples;
mod randomized;

use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use quorate_backup::{
    Clock, CreateOptions, Key, Manifest, Progress, Repository, RestoreOptions, RestoreSummary,
    create, restore,
};
use quorate_client::Client;
use quorate_testing::Cluster;
use tempfile::TempDir;
use tokio::sync::oneshot;

/// Unoptimised nodes take seconds for a large collection.
const TIMEOUT: Duration = Duration::from_secs(120);

fn client_of(cluster: &Cluster) -> Client {
    cluster.client().with_timeout(TIMEOUT)
}

fn repository() -> (TempDir, Repository) {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::open(dir.path().to_str().unwrap(), Key::generate()).unwrap();
    (dir, repository)
}

async fn back_up(client: &Client, repository: &Repository) -> Manifest {
    let progress = Progress::default();
    let created = create(client, repository, CreateOptions::default(), &progress);
    created.await.unwrap().manifest
}

/// A clock that blocks a restore after it has created its buckets, before it writes any key.
#[derive(Debug)]
struct PausingClock {
    progress: Progress,
    pause: Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>>,
}

impl Clock for PausingClock {
    fn now_ms(&self) -> u64 {
        if self.progress.keys_expected().is_some()
            && let Some((paused, resumed)) = self.pause.lock().unwrap().take()
        {
            paused.send(()).unwrap();
            resumed.recv().unwrap();
        }
        self.elapsed().as_millis() as u64
    }

    fn elapsed(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap()
    }
}

/// Restores a backup completely. `before` runs before the first key is written, and `during` races
/// with the writes.
async fn restore_online(
    cluster: &Cluster,
    repository: Repository,
    backup: Manifest,
    before: impl Future<Output = ()>,
    during: impl Future<Output = ()>,
) -> RestoreSummary {
    let (pause, paused) = oneshot::channel();
    let (resume, resumed) = mpsc::channel();
    let clock = Arc::new(PausingClock {
        progress: Progress::default(),
        pause: Mutex::new(Some((pause, resumed))),
    });
    let repository = repository.with_clock(clock.clone());
    let client = client_of(cluster);
    let running = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let options = RestoreOptions::default();
        runtime.block_on(restore(
            &client,
            &repository,
            &backup,
            &options,
            &clock.progress,
        ))
    });
    paused.await.unwrap();
    before.await;
    resume.send(()).unwrap();
    during.await;
    let summary = running.await.unwrap().unwrap();
    assert!(summary.is_complete(), "{summary:?}");
    summary
}
