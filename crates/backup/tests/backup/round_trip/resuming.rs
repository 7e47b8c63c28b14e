//! Interrupted restores, and the buckets that they leave closed.

use quorate_backup::{CreateOptions, Progress, RestoreOptions, create, set_restore_phase};
use quorate_client::{Client, Kind, RejectionKind};
use quorate_protocol::{BucketAction, RestorePhase, SupersededGenerations};
use quorate_testing::Cluster;

use super::{Backup, client_of, repository, resuming};

const COUNTERS: [&str; 4] = ["k1", "k2", "k3", "k4"];

/// Backs up the bucket `b`, whose counters are all 41.
async fn backed_up_counters(cluster: &Cluster) -> Backup {
    let client = client_of(cluster);
    let bucket = client.ensure_bucket("b").kind(Kind::Counter).await.unwrap();
    for key in COUNTERS {
        bucket.counter(key).add(41).await.unwrap();
    }
    Backup::create(&client).await
}

/// Returns a cluster in which the restore of the counters was interrupted after the first.
async fn half_restored() -> (Cluster, Backup) {
    let backup = backed_up_counters(&Cluster::start(1)).await;
    let new = Cluster::start(3);
    backup.interrupt_after_first_key(&client_of(&new)).await;
    (new, backup)
}

async fn totals(client: &Client) -> Vec<i64> {
    let mut totals = Vec::new();
    for key in COUNTERS {
        totals.push(client.bucket("b").counter(key).get().await.unwrap());
    }
    totals.sort_unstable();
    totals
}

async fn abandon(client: &Client) {
    let bucket = client.bucket("b").manage(BucketAction::Show).await.unwrap();
    let opened = set_restore_phase(client, "b", bucket.generation, RestorePhase::Abandoned);
    opened.await.unwrap();
}

#[tokio::test]
async fn a_bucket_stays_closed_until_its_restore_is_resumed() {
    let (cluster, backup) = half_restored().await;
    let client = client_of(&cluster);
    let error = client.bucket("b").counter("k1").add(1).await.unwrap_err();
    assert_eq!(error.rejection(), Some(RejectionKind::BucketClosed));
    assert!(error.is_retryable() && !error.is_outcome_unknown());

    let repeated = backup
        .restore(&client, &RestoreOptions::default())
        .await
        .unwrap();
    assert!(
        repeated.left_out["b"].ends_with("--bucket b --continue"),
        "{repeated:?}"
    );

    let resumed = backup.restore(&client, &resuming()).await.unwrap();
    assert_eq!((resumed.keys, resumed.present), (3, 1), "{resumed:?}");
    assert_eq!(totals(&client).await, [41; 4]);

    let error = backup.restore(&client, &resuming()).await.unwrap_err();
    assert!(
        error.to_string().contains("the restore is complete"),
        "{error}"
    );
}

#[tokio::test]
async fn overlapping_resumptions_count_each_total_once() {
    let (cluster, backup) = half_restored().await;
    let client = client_of(&cluster);
    let options = resuming();
    let results = tokio::join!(
        backup.restore(&client, &options),
        backup.restore(&client, &options)
    );
    assert_eq!(totals(&client).await, [41; 4], "{results:?}");
}

#[tokio::test]
async fn an_opened_bucket_is_not_resumed() {
    let (cluster, backup) = half_restored().await;
    let client = client_of(&cluster);
    abandon(&client).await;
    let resumed = backup.restore(&client, &resuming()).await.unwrap();
    assert!(
        resumed.left_out["b"].starts_with("cannot resume"),
        "{resumed:?}"
    );
    assert_eq!(totals(&client).await, [0, 0, 0, 41]);
}

#[tokio::test]
async fn a_resumption_does_not_undo_a_drop() {
    let source = Cluster::start(1);
    let old = client_of(&source);
    let other = old.ensure_bucket("c").await.unwrap();
    other.put("key", "value").await.unwrap();
    let backup = backed_up_counters(&source).await;
    let cluster = Cluster::start(3);
    let client = client_of(&cluster);
    backup.interrupt_after_first_key(&client).await;
    client.drop_bucket("c").await.unwrap();

    let resumed = backup.restore(&client, &resuming()).await.unwrap();
    assert!(resumed.left_out["c"].contains("dropped"), "{resumed:?}");
    assert_eq!(totals(&client).await, [41; 4]);
}

#[tokio::test]
async fn a_restore_is_resumed_only_from_its_own_backup() {
    let cluster = Cluster::start(1);
    let client = client_of(&cluster);
    let first = backed_up_counters(&cluster).await;
    let second = backed_up_counters(&cluster).await;
    client.drop_bucket("b").await.unwrap();
    let error = first.restore(&client, &resuming()).await.unwrap_err();
    assert!(error.to_string().contains("has begun"), "{error}");

    first.interrupt_after_first_key(&client).await;
    let error = second.restore(&client, &resuming()).await.unwrap_err();
    let time = quorate_protocol::format_timestamp(first.manifest.started_ms);
    assert!(
        error.to_string().contains(&format!("--at {time}")),
        "{error}"
    );

    client.drop_bucket("b").await.unwrap();
    second
        .restore(&client, &RestoreOptions::default())
        .await
        .unwrap();
    assert_eq!(totals(&client).await, [82; 4]);
}

#[tokio::test]
async fn a_backup_reports_a_closed_bucket_as_missing() {
    let (cluster, _) = half_restored().await;
    let (_dir, repository) = repository();
    let client = client_of(&cluster);
    let progress = Progress::default();
    let created = create(&client, &repository, CreateOptions::default(), &progress);
    let created = created.await.unwrap();
    assert_eq!(created.manifest.missing, ["b"]);
    assert!(created.failures["b"].to_string().contains("bucket closed"));
}

#[tokio::test]
async fn a_put_at_a_node_that_missed_the_closing_is_reported_and_retained() {
    let backup = backed_up_counters(&Cluster::start(1)).await;
    let cluster = Cluster::start(3);
    let client = cluster.client_at(1);
    client.ensure_bucket("b").kind(Kind::Counter).await.unwrap();
    let show = client.bucket("b").manage(BucketAction::Show).await;
    let replaced = SupersededGenerations::name("b", show.unwrap().generation);
    let cut_off = cluster.client_at(3).bucket("b");
    // These writes ensure that the node knows the bucket.
    cut_off.counter("known").add(1).w(3).await.unwrap();
    cut_off.delete("known").w(3).await.unwrap();
    cluster.isolate(3);
    backup.interrupt_after_first_key(&client).await;
    cut_off.counter("raced").add(5).w(1).await.unwrap();
    cluster.reconnect();

    let resumed = backup.restore(&client, &resuming()).await.unwrap();
    assert!(resumed.left_out["b"].contains(&replaced), "{resumed:?}");
    assert_eq!(resumed.closed, ["b"]);
    assert_eq!(client.bucket(&replaced).keys().await.unwrap(), ["raced"]);

    client.drop_bucket(&replaced).await.unwrap();
    backup.restore(&client, &resuming()).await.unwrap();
    assert_eq!(totals(&client).await, [41; 4]);
}
