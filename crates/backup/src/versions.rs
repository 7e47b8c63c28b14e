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

/// Writes a manifest as a later version does: it has more fields. Returns its path.
async fn save_as_later(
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
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let (old, new) = (old.client(), new.client());
    old.bucket("carts").put("ada", "milk").await.unwrap();
    let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
    let manifest = back_up(&old, &repository).await.unwrap();
    save_as_later(&repository, COMPLETE, &manifest, 1).await;
    let backups = BackupCatalog::load(&repository).await.unwrap();
    let (options, progress) = (RestoreOptions::default(), Progress::default());
    let restored = restore(&new, &repository, &backups.all[0], &options, &progress).await;
    assert_eq!(restored.unwrap().keys, 1);
    assert!(new.bucket("carts").get("ada").await.unwrap().is_some());
    let next = create(&old, &repository, CreateOptions::default(), &progress).await;
    let next = next.unwrap().manifest;
    assert_eq!((next.number, next.uploaded), (2, 0));
}

#[tokio::test]
async fn an_incremental_backup_builds_on_a_manifest_with_former_property_names() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let carts = client.ensure_bucket("carts").keyspace("shop");
    carts.await.unwrap().put("ada", "milk").await.unwrap();
    let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
    let mut old = back_up(&client, &repository).await.unwrap();
    let expected = old.buckets[0].properties.clone();
    for (name, value) in old.buckets[0].properties.as_mut().unwrap() {
        match name.as_str() {
            "keyspace" => *name = "replica_set".into(),
            "kind" => *value = "register".into(),
            _ => {}
        }
    }
    old.save(&repository, COMPLETE).await.unwrap();

    let progress = Progress::default();
    let next = create(&client, &repository, CreateOptions::default(), &progress).await;
    let next = next.unwrap().manifest;
    assert_eq!((next.number, next.uploaded), (2, 0));
    for manifest in [old, next] {
        let path = manifest.path(&repository, COMPLETE);
        let loaded = Manifest::load(&repository, &path).await.unwrap();
        assert_eq!(loaded.buckets[0].properties, expected);
    }
}

#[tokio::test]
async fn a_later_format_is_named_and_protects_all_files() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.bucket("carts").put("ada", "milk").await.unwrap();
    let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
    let first = back_up(&client, &repository).await.unwrap();
    let expect = |error: Error| {
        let text = error.to_string();
        assert!(text.contains("install Quorate 9.1.0 or later"), "{text}");
    };
    // If the latest backup has it, this version makes no further ones.
    let later = save_as_later(&repository, COMPLETE, &first, 2).await;
    expect(back_up(&client, &repository).await.unwrap_err());
    expect(BackupCatalog::load(&repository).await.unwrap_err());
    repository.delete(&later).await.unwrap();

    for _ in 0..3 {
        back_up(&client, &repository).await.unwrap();
    }
    let files = repository.list("").await.unwrap().len();
    for folder in [COMPLETE, UNFINISHED, DELETED] {
        let later = save_as_later(&repository, folder, &first, 2).await;
        expect(prune_at_once(&repository).await.unwrap_err());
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
async fn a_manifest_of_another_key_is_reported_and_protects_nothing() {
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
