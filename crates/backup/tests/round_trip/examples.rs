//! Named scenarios.

use quorate_backup::{Progress, RestoreOptions, StoredCrdt, change_crdt, restore};
use quorate_client::{Kind, Quorum};
use quorate_crdt::{Operation, Value};
use quorate_protocol::Options;
use quorate_testing::Cluster;

use crate::{TIMEOUT, back_up, client_of, repository, restore_online};

#[tokio::test]
async fn an_online_restore_keeps_acknowledged_lww_puts() {
    let old = Cluster::start(1);
    let source = client_of(&old);
    let bucket = source
        .ensure_bucket("b")
        .kind(Kind::Lww)
        .default_r(1)
        .await
        .unwrap();
    for key in 0..100 {
        bucket.put(key.to_string(), "backup").await.unwrap();
    }
    let (_dir, repository) = repository();
    let backup = back_up(&source, &repository).await;

    let new = Cluster::start(3);
    let bucket = new.client_at(1).with_timeout(TIMEOUT).bucket("b");
    let before = async {
        for key in 0..100 {
            // Half of the puts reach only a majority, which the bucket's `r` would miss.
            if key == 50 {
                new.isolate(3);
            }
            let w = if key < 50 { 3 } else { 2 };
            bucket.put(key.to_string(), "client").w(w).await.unwrap();
        }
        new.reconnect();
    };
    let summary = restore_online(&new, repository, backup, before, async {}).await;
    assert_eq!((summary.keys, summary.present), (0, 100));
    for key in 0..100 {
        let found = bucket.get(key.to_string()).r(Quorum::All).await.unwrap();
        assert_eq!(found.unwrap().one().unwrap().data, "client");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_set_that_concurrent_writers_overfilled_is_restored() {
    let old = Cluster::start(2);
    let source = client_of(&old);
    let bucket = source.ensure_bucket("b").kind(Kind::Set).await.unwrap();
    old.isolate(2);
    for (node, elements) in [(1, 0..10_000), (2, 10_000..10_001)] {
        let add = Operation::Change {
            add: elements.map(|element| element.to_string()).collect(),
            remove: Vec::new(),
        };
        let writer = old.client_at(node).with_timeout(TIMEOUT).bucket("b");
        writer.change("k", &add).w(1).await.unwrap();
    }
    old.reconnect();
    let expected = bucket.get_crdt("k").r(Quorum::All).await.unwrap().unwrap();
    assert!(matches!(expected.typed(), Value::Set(all) if all.len() == 10_001));
    let (_dir, repository) = repository();
    let backup = back_up(&source, &repository).await;

    let new = Cluster::start(1);
    restore_online(&new, repository, backup, async {}, async {}).await;
    let bucket = client_of(&new).bucket("b");
    let found = bucket.get_crdt("k").await.unwrap().unwrap();
    assert!(found.typed() == expected.typed());
    let error = bucket.set("k").add("more").await.unwrap_err();
    assert!(error.to_string().contains("limit 10000"), "{error}");
}

#[tokio::test]
async fn an_overfilled_set_is_imported() {
    let cluster = Cluster::start(1);
    let client = client_of(&cluster);
    let bucket = client.ensure_bucket("b").kind(Kind::Set).await.unwrap();
    let stored = StoredCrdt {
        value: Value::Set((0..10_001).map(|element| element.to_string()).collect()),
        expires_ms: None,
    };
    let imported = change_crdt(&client, "b", "k", &stored, Options::default(), None).await;
    assert!(imported.unwrap().unwrap());
    assert!(*bucket.get_crdt("k").await.unwrap().unwrap().typed() == stored.value);
}

#[tokio::test]
async fn a_resumed_restore_completes_or_reports_large_siblings() {
    let old = Cluster::start(1);
    let source = client_of(&old);
    let siblings = ["a".repeat(500_000), "b".repeat(500_000)];
    for key in ["partial", "resolved"] {
        for value in &siblings {
            source
                .bucket("b")
                .put(key, value.clone())
                .context(None)
                .await
                .unwrap();
        }
    }
    let (_dir, repository) = repository();
    let backup = back_up(&source, &repository).await;

    let new = Cluster::start(1);
    let client = client_of(&new);
    let bucket = client.bucket("b");
    bucket.put("partial", siblings[0].clone()).await.unwrap();
    bucket.put("resolved", "client").await.unwrap();
    let options = RestoreOptions {
        continues: true,
        ..RestoreOptions::default()
    };
    let summary = restore(
        &client,
        &repository,
        &backup,
        &options,
        &Progress::default(),
    )
    .await
    .unwrap();
    assert_eq!((summary.keys, summary.present), (1, 0));
    assert!(!summary.is_complete());
    let completed = bucket.get("partial").await.unwrap().unwrap();
    assert_eq!(completed.siblings.len(), 2);
}
