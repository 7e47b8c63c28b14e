//! Restores of absent keys into live buckets.

use std::time::Duration;

use quorate_backup::{KeySelection, RestoreOptions};
use quorate_client::{Consistency, Kind};
use quorate_testing::Cluster;

use super::{Backup, client_of};

pub(crate) fn missing_only(keys: &[&str], prefixes: &[&str]) -> RestoreOptions {
    let selection = KeySelection {
        keys: keys.iter().map(|key| (*key).to_owned()).collect(),
        prefixes: prefixes.iter().map(|key| (*key).to_owned()).collect(),
    };
    RestoreOptions {
        missing_only: Some(selection),
        ..RestoreOptions::default()
    }
}

#[tokio::test]
async fn only_selected_keys_that_are_absent_return() {
    for (kind, consistency) in [
        (Kind::MultiValue, Consistency::Eventual),
        (Kind::Lww, Consistency::Eventual),
        (Kind::MultiValue, Consistency::Linearizable),
    ] {
        let cluster = Cluster::start(3);
        let client = client_of(&cluster);
        let bucket = client
            .ensure_bucket("b")
            .kind(kind)
            .consistency(consistency);
        let bucket = bucket.await.unwrap();
        for key in ["ada", "bob", "eve"] {
            bucket.put(key, "old").await.unwrap();
        }
        let backup = Backup::create(&client).await;
        bucket.put("ada", "new").await.unwrap();
        bucket.delete("bob").await.unwrap();
        bucket.delete("eve").await.unwrap();

        let options = missing_only(&["ada", "typo"], &["b"]);
        let restored = backup.restore(&client, &options).await.unwrap();
        assert_eq!(restored.keys, 1, "{restored:?}");
        assert_eq!(restored.existing, [("b".to_owned(), "ada".to_owned())]);
        assert!(restored.unmatched.keys.iter().eq(["typo"]) && !restored.is_complete());
        for (key, value) in [("ada", "new"), ("bob", "old")] {
            let found = bucket.get(key).await.unwrap().unwrap();
            assert_eq!(found.siblings.len(), 1);
            assert_eq!(found.one().unwrap().data, value);
        }
        assert!(bucket.get("eve").await.unwrap().is_none());
    }
}

#[tokio::test]
async fn a_counter_returns_after_each_delete() {
    let cluster = Cluster::start(3);
    let client = client_of(&cluster);
    let bucket = client.ensure_bucket("b").kind(Kind::Counter).await.unwrap();
    bucket.counter("k").add(41).await.unwrap();
    let backup = Backup::create(&client).await;
    let options = missing_only(&["k"], &[]);
    for _ in 0..2 {
        bucket.delete("k").await.unwrap();
        for expected in [1, 0] {
            let restored = backup.restore(&client, &options).await.unwrap();
            assert_eq!(restored.keys, expected, "{restored:?}");
            assert_eq!(bucket.counter("k").get().await.unwrap(), 41);
        }
    }
}

#[tokio::test]
async fn a_key_does_not_return_while_a_primary_may_have_it() {
    let cluster = Cluster::start(3);
    let client = cluster.client_at(1);
    let bucket = client.ensure_bucket("b").kind(Kind::Lww).await.unwrap();
    bucket.put("k", "old").await.unwrap();
    let backup = Backup::create(&client).await;
    bucket.delete("k").w(3).await.unwrap();
    cluster.isolate(3);
    cluster
        .client_at(3)
        .bucket("b")
        .put("k", "new")
        .w(1)
        .await
        .unwrap();

    let options = missing_only(&["k"], &[]);
    let reconnect = async {
        // The restore retries meanwhile. With a majority, it would have written the key by now.
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.reconnect();
    };
    let (restored, ()) = tokio::join!(backup.restore(&client, &options), reconnect);
    assert_eq!(restored.unwrap().present, 1);
    let found = bucket.get("k").r(3).await.unwrap().unwrap();
    assert_eq!(found.one().unwrap().data, "new");
}
