//! Round trips of backup and restore, with oversized values and interruptions.

mod examples;
mod missing_keys;
mod randomized;
mod resuming;

use std::time::Duration;

use quorate_backup::{
    CreateOptions, Error, Key, Manifest, Progress, Repository, RestoreOptions, RestoreSummary,
    create, restore,
};
use quorate_client::Client;
use quorate_protocol::{BucketAction, Options};
use quorate_testing::Cluster;
use tempfile::TempDir;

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

fn resuming() -> RestoreOptions {
    RestoreOptions {
        continues: true,
        ..RestoreOptions::default()
    }
}

struct Backup {
    _dir: TempDir,
    repository: Repository,
    manifest: Manifest,
}

impl Backup {
    async fn create(client: &Client) -> Backup {
        let (_dir, repository) = repository();
        let manifest = back_up(client, &repository).await;
        Backup {
            _dir,
            repository,
            manifest,
        }
    }

    async fn restore(
        &self,
        client: &Client,
        options: &RestoreOptions,
    ) -> Result<RestoreSummary, Error> {
        let progress = Progress::default();
        restore(client, &self.repository, &self.manifest, options, &progress).await
    }

    /// Starts a restore, and drops it once it has stored the first key of the bucket `b`.
    async fn interrupt_after_first_key(&self, client: &Client) {
        // At this rate, each further key takes seconds.
        let slow = RestoreOptions {
            bytes_per_second: Some(1),
            ..RestoreOptions::default()
        };
        let bucket = client.bucket("b");
        let first_key = async {
            loop {
                let closed = bucket.manage(BucketAction::Show).await.unwrap();
                let options = Options {
                    closed_generation: Some(closed.generation),
                    ..Options::default()
                };
                if bucket
                    .keys()
                    .options(options)
                    .await
                    .is_ok_and(|keys| !keys.is_empty())
                {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            restored = self.restore(client, &slow) => panic!("it was too fast: {restored:?}"),
            found = tokio::time::timeout(TIMEOUT, first_key) => found.expect("a restored key"),
        }
    }
}
