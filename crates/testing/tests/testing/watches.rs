//! Watches and mirrors of the Rust client.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Client, Error, Kind, Watch, WatchEvent};
use quorate_protocol::ApplyLayoutRequest;
use quorate_ring::{Replication, ReplicationChange};
use quorate_testing::Cluster;

/// Less than the timer of a watcher, so that only a notification can be in time.
const SOON: Duration = Duration::from_secs(20);

async fn next(watch: &mut Watch) -> Result<String, Error> {
    let event = tokio::time::timeout(SOON, watch.next()).await;
    Ok(
        match event.expect("an event").expect("the watch is open")? {
            WatchEvent::Value { entry, .. } => {
                format!("{}={}", entry.key, entry.json::<serde_json::Value>()?)
            }
            WatchEvent::Absent { key, .. } => format!("{key} absent"),
            WatchEvent::Ready { .. } => "ready".to_owned(),
            other => panic!("unknown event: {other:?}"),
        },
    )
}

#[tokio::test]
async fn a_watch_reports_puts_deletes_expiry_and_the_drop_of_its_bucket() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    // The drop of an explicit bucket makes ordinary reads fail with "bucket not found".
    let bucket = cluster.client().ensure_bucket("b").await?;
    bucket.put("k1", "1").await?;
    let mut watch = cluster.client_at(2).bucket("b").watch_prefix("k");
    assert_eq!(
        [next(&mut watch).await?, next(&mut watch).await?],
        ["k1=1", "ready"]
    );
    bucket.put("other", "0").await?;
    bucket.put("k2", "2").await?;
    assert_eq!(next(&mut watch).await?, "k2=2");
    bucket.delete("k2").await?;
    assert_eq!(next(&mut watch).await?, "k2 absent");
    bucket.put("k3", "3").await?;
    assert_eq!(next(&mut watch).await?, "k3=3");
    bucket.expire("k3", Duration::from_secs(1)).await?;
    while next(&mut watch).await? != "k3 absent" {}
    cluster.client().drop_bucket("b").await?;
    assert_eq!(next(&mut watch).await?, "k1 absent");
    Ok(())
}

#[tokio::test]
async fn a_watch_of_a_counter_goes_on_whichever_node_stops() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let views = cluster
        .client()
        .ensure_bucket("views")
        .kind(Kind::Counter)
        .await?;
    let mut watch = views.watch("home");
    assert_eq!(
        [next(&mut watch).await?, next(&mut watch).await?],
        ["home absent", "ready"]
    );
    for node in 1..=3 {
        cluster.stop(node);
        views.counter("home").incr().await?;
        while next(&mut watch).await? != format!("home={node}") {}
        cluster.restart(node);
    }
    Ok(())
}

/// Moves a keyspace to these regions, and waits for the end of the change.
async fn alter(client: &Client, name: &str, regions: &[&str]) {
    let client = client.for_commands();
    let known = client.layouts().await.unwrap();
    let named = known.keyspaces.into_iter().find(|set| set.name == name);
    let set = named.expect("the set exists").keyspace;
    let to = Replication {
        n: set.n,
        regions: Some(regions.iter().map(|name| (*name).to_owned()).collect()),
        home: None,
    };
    let apply = ApplyLayoutRequest {
        version: known.live.current.version() + 1,
        nodes: known.live.current.nodes().to_vec(),
        dead: BTreeSet::new(),
        accept_loss: false,
        override_buckets: false,
        feature_level: None,
        alterations: vec![ReplicationChange { keyspace: set, to }],
    };
    let version = client.apply_layout(apply).await.unwrap();
    let ended = async {
        while client.layouts().await.unwrap().live.current.version() < version {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(60), ended).await;
    ended.expect("the change ends");
}

#[tokio::test]
async fn a_watch_goes_on_when_its_region_loses_or_gains_the_keyspace() -> Result<(), Error> {
    let cluster = Cluster::in_regions(&["eu", "us"]);
    let client = cluster.client();
    let bucket = client.ensure_bucket("b").keyspace("shop").await?;
    let mut watch = bucket.watch("k");
    while next(&mut watch).await? != "ready" {}
    let mut number = 0;
    for region in ["us", "eu", "us"] {
        alter(&client, "shop", &[region]).await;
        let shown = bucket.properties().await?;
        assert_eq!((shown.keyspace(), shown.home()), ("shop", Some(region)));
        // The checks that a new layout causes can find only the first values.
        for _ in 0..10 {
            number += 1;
            bucket.put_json("k", &number).await?;
            while next(&mut watch).await? != format!("k={number}") {}
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_watch_that_cannot_work_ends_with_an_error() {
    let cluster = Cluster::start(3);
    let mut watch = cluster.client().bucket("b").watch("k".repeat(2_000));
    let error = next(&mut watch).await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert!(watch.next().await.is_none());
}
