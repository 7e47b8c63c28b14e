//! Named scenarios.

use quorate_backup::{RestoreOptions, StoredCrdt, change_crdt};
use quorate_client::{Kind, Quorum};
use quorate_crdt::{Operation, Value};
use quorate_protocol::Options;
use quorate_testing::Cluster;

use super::{Backup, TIMEOUT, client_of};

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
    let backup = Backup::create(&source).await;

    let new = Cluster::start(1);
    backup
        .restore(&client_of(&new), &RestoreOptions::default())
        .await
        .unwrap();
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
