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
async fn a_resumed_restore_adds_each_missing_sibling_once() {
    type Values = &'static [&'static str];
    // The key, and its values in the backup, before the resumed restore, and after it.
    let cases: [(&str, Values, Values, Values); 4] = [
        ("unreached", &["a"], &["client"], &["a", "client"]),
        ("siblings", &["a", "b"], &["client"], &["a", "b", "client"]),
        ("partial", &["a", "b"], &["a"], &["a", "b"]),
        ("complete", &["a"], &["a", "client"], &["a", "client"]),
    ];
    let old = Cluster::start(1);
    let source = client_of(&old);
    let new = Cluster::start(1);
    let target = client_of(&new);
    for (key, backed_up, existing, _) in cases {
        for (client, values) in [(&source, backed_up), (&target, existing)] {
            let bucket = client.bucket("b");
            for &value in values {
                bucket.put(key, value).context(None).await.unwrap();
            }
        }
    }
    let (_dir, repository) = repository();
    let backup = back_up(&source, &repository).await;

    let options = RestoreOptions {
        continues: true,
        ..RestoreOptions::default()
    };
    let progress = Progress::default();
    let summary = restore(&target, &repository, &backup, &options, &progress)
        .await
        .unwrap();
    for (key, _, _, expected) in cases {
        let found = target.bucket("b").get(key).await.unwrap().unwrap();
        let mut values: Vec<_> = found
            .siblings
            .into_iter()
            .map(|sibling| sibling.value.data)
            .collect();
        values.sort();
        assert_eq!(values, expected, "key {key}");
    }
    assert!(summary.is_complete(), "{summary:?}");
    assert_eq!((summary.keys, summary.present), (3, 1));
}
