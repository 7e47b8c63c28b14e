//! Tests of forward compatibility, and of backups with other encryption keys.

use std::sync::Arc;
use std::time::Duration;

use object_store::memory::InMemory;
use quorate_client::Client;
use quorate_testing::Cluster;
use serde_json::{Value as Json, json};

use crate::manifest::{COMPLETE, DATA, DELETED, UNFINISHED, encode};
use crate::{
    BackupCatalog, CreateOptions, Error, Key, Manifest, Progress, PruneOptions, PruneSummary,
    Repository, RestoreOptions, Schedule, create, prune, restore,
};

async fn back_up(client: &Client, repository: &Repository) -> Result<Manifest, Error> {
    let options = CreateOptions {
        full: true,
        ..CreateOptions::default()
    };
    let created = create(client, repository, options, &Progress::default()).await;
    created.map(|created| created.manifest)
}

async fn prune_at_once(repository: &Repository) -> Result<PruneSummary, Error> {
    let options = PruneOptions {
        at_once: true,
        ..PruneOptions::default()
    };
    prune(repository, &"1d".parse().unwrap(), options).await
}

/// Writes a manifest with extra fields, as a future version might. Returns its path.
async fn save_as_future_version(
    repository: &Repository,
    folder: &str,
    manifest: &Manifest,
    format: u32,
) -> String {
    let mut later: Json = rmp_serde::from_slice(&encode(manifest)).unwrap();
    later["format"] = json!(format);
    later["version"] = json!("9.1.0");
    later["more"] = json!({ "a": ["b"] });
    later["buckets"][0]["more"] = json!(1);
    later["runs"][0]["more"] = json!(null);
    later["runs"][0]["files"][0]["more"] = json!("text");
    let path = manifest.path(repository, folder);
    repository.put_sealed(&path, &encode(&later)).await.unwrap();
    path
}

#[tokio::test]
async fn a_manifest_with_more_fields_can_be_restored_and_continued() {
    let old = Cluster::start(1);
    let new = Cluster::start(1);
    let old = old.client();
    let new = new.client();
    old.bucket("carts").put("ada", "milk").await.unwrap();
    let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
    let manifest = back_up(&old, &repository).await.unwrap();
    save_as_future_version(&repository, COMPLETE, &manifest, 1).await;
    let backups = BackupCatalog::load(&repository).await.unwrap();
    let options = RestoreOptions::default();
    let progress = Progress::default();
    let restored = restore(&new, &repository, &backups.all[0], &options, &progress).await;
    assert_eq!(restored.unwrap().keys, 1);
    assert!(new.bucket("carts").get("ada").await.unwrap().is_some());
    let next = create(&old, &repository, CreateOptions::default(), &progress)
        .await
        .unwrap()
        .manifest;
    assert_eq!((next.number, next.uploaded), (2, 0));
}

#[tokio::test]
async fn newer_format_is_reported_and_prevents_pruning() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.bucket("carts").put("ada", "milk").await.unwrap();
    let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
    let first = back_up(&client, &repository).await.unwrap();
    let assert_unsupported = |error: Error| {
        let text = error.to_string();
        assert!(text.contains("install Quorate 9.1.0 or later"), "{text}");
    };
    // If the latest backup has a newer format, this version creates no more backups.
    let later = save_as_future_version(&repository, COMPLETE, &first, 2).await;
    assert_unsupported(back_up(&client, &repository).await.unwrap_err());
    assert_unsupported(BackupCatalog::load(&repository).await.unwrap_err());
    repository.delete(&later).await.unwrap();

    for _ in 0..3 {
        back_up(&client, &repository).await.unwrap();
    }
    let files = repository.list("").await.unwrap().len();
    for folder in [COMPLETE, UNFINISHED, DELETED] {
        let later = save_as_future_version(&repository, folder, &first, 2).await;
        assert_unsupported(prune_at_once(&repository).await.unwrap_err());
        assert_eq!(repository.list("").await.unwrap().len(), files + 1);
        let mut schedule = Schedule::new(Duration::ZERO, Some("1d".parse().unwrap()));
        let options = CreateOptions::default();
        let created = schedule.back_up(&client, &repository, options).await;
        let warning = schedule.warning(&repository).unwrap();
        assert!(warning.contains("failed to prune"), "{warning}");
        let created = created.unwrap().manifest.path(&repository, COMPLETE);
        repository.delete(&created).await.unwrap();
        repository.delete(&later).await.unwrap();
        assert_eq!(repository.list("").await.unwrap().len(), files);
    }
    let pruned = prune_at_once(&repository).await.unwrap();
    assert_eq!(pruned.backups.len(), 2);
    assert!(repository.list("").await.unwrap().len() < files);
}

#[tokio::test]
async fn foreign_manifest_is_reported_and_does_not_prevent_pruning() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.bucket("carts").put("ada", "milk").await.unwrap();
    let store = Arc::new(InMemory::new());
    let repository = Repository::new(store.clone(), Key::generate());
    let first = back_up(&client, &repository).await.unwrap();
    // Somebody with another key replaces the first manifest.
    let other = Repository::new(store, Key::generate());
    let foreign = first.path(&repository, COMPLETE);
    other.put_sealed(&foreign, &encode(&first)).await.unwrap();
    back_up(&client, &repository).await.unwrap();
    back_up(&client, &repository).await.unwrap();
    let pruned = prune_at_once(&repository).await.unwrap();
    assert_eq!(pruned.unreadable, [foreign]);
    assert_eq!((pruned.backups.len(), pruned.kept), (1, 1));
    assert_eq!(repository.list(DATA).await.unwrap().len(), 1);
}
