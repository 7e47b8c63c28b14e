//! Tests of restores after a keyspace's replication settings have changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use object_store::memory::InMemory;
use quorate_client::Client;
use quorate_protocol::{ApplyLayoutRequest, BucketAction, BucketDescription};
use quorate_ring::{Replication, ReplicationChange};
use quorate_testing::Cluster;

use crate::{
    CreateOptions, Key, Manifest, Progress, Repository, RestoreOptions, create, create_bucket,
    missing_regions_hint, restore,
};

const REGIONS: [&str; 2] = ["eu", "us"];

/// Moves a keyspace to `regions`, and waits for the layout change to complete.
async fn move_keyspace(client: &Client, name: &str, regions: &[&str]) {
    let client = client.for_commands();
    let known = client.layouts().await.unwrap();
    let keyspace = known
        .keyspaces
        .into_iter()
        .find(|keyspace| keyspace.name == name)
        .expect("the set exists")
        .keyspace;
    let to = Replication {
        n: keyspace.n,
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
        alterations: vec![ReplicationChange { keyspace, to }],
    };
    let version = client.apply_layout(apply).await.unwrap();
    let completion = async {
        while client.layouts().await.unwrap().live.current.version() < version {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), completion)
        .await
        .expect("the change ends");
}

struct Backup {
    repository: Repository,
    manifest: Manifest,
}

impl Backup {
    async fn create(client: &Client) -> Backup {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        let options = CreateOptions::default();
        let progress = Progress::default();
        let created = create(client, &repository, options, &progress).await;
        Backup {
            repository,
            manifest: created.unwrap().manifest,
        }
    }

    /// Restores all buckets, and returns the restore's notices about bucket properties.
    async fn restore_remarks(&self, client: &Client) -> String {
        let options = RestoreOptions::default();
        let progress = Progress::default();
        let restored = restore(
            client,
            &self.repository,
            &self.manifest,
            &options,
            &progress,
        )
        .await
        .unwrap();
        assert!(restored.is_complete(), "{restored:?}");
        restored.remarks.join("\n")
    }

    /// Restores the only bucket, and returns its properties.
    async fn restore(&self, client: &Client) -> Result<BucketDescription, String> {
        let options = RestoreOptions::default();
        let progress = Progress::default();
        let repository = &self.repository;
        let manifest = &self.manifest;
        let mut restored = restore(client, repository, manifest, &options, &progress)
            .await
            .unwrap();
        if let Some(reason) = restored.left_out.remove("b") {
            return Err(reason);
        }
        assert_eq!(restored.keys, 1);
        Ok(client.bucket("b").manage(BucketAction::Show).await.unwrap())
    }
}

#[tokio::test]
async fn implicit_bucket_is_restored_into_its_keyspace_regions() {
    let old = Cluster::in_regions(&REGIONS);
    let new = Cluster::in_regions(&REGIONS);
    let old = old.client();
    let new = new.client();
    old.bucket("b").put("k", "v").await.unwrap();
    move_keyspace(&old, "default", &["eu"]).await;
    let restored = Backup::create(&old).await.restore(&new).await.unwrap();
    assert_eq!(restored.regions.unwrap(), ["eu"]);
}

#[tokio::test]
async fn bucket_rejoins_its_keyspace_unless_the_keyspace_gained_a_region() {
    let old = Cluster::in_regions(&REGIONS);
    let new = Cluster::in_regions(&REGIONS);
    let old = old.client();
    let new = new.client();
    let bucket = old.ensure_bucket("b").keyspace("shop").await.unwrap();
    bucket.put("k", "v").await.unwrap();
    let everywhere = Backup::create(&old).await;
    move_keyspace(&old, "shop", &["eu"]).await;
    let in_eu = Backup::create(&old).await;

    let other = new.ensure_bucket("other").keyspace("shop");
    other.await.unwrap();
    // The backed-up regions are enforced even if they equal the cluster's defaults.
    move_keyspace(&new, "default", &["eu"]).await;
    let error = in_eu.restore(&new).await.unwrap_err();
    assert!(error.contains("--keyspace KEYSPACE"), "{error}");

    move_keyspace(&new, "shop", &["eu"]).await;
    for backup in [everywhere, in_eu] {
        let restored = backup.restore(&new).await.unwrap();
        assert_eq!(restored.keyspace, "shop");
        assert_eq!(restored.regions.unwrap(), ["eu"]);
        new.drop_bucket("b").await.unwrap();
    }
}

#[tokio::test]
async fn a_restore_reports_a_different_home_region_once_per_keyspace() {
    let old_cluster = Cluster::in_regions(&["us", "eu"]);
    let old = old_cluster.client();
    for name in ["a", "b"] {
        old.ensure_bucket(name).keyspace("shop").await.unwrap();
    }
    let Backup {
        repository,
        manifest,
    } = Backup::create(&old).await;
    let options = RestoreOptions::default();
    let progress = Progress::default();
    for (regions, expected) in [(["eu", "us"], 1), (["us", "eu"], 0), (["eu", "asia"], 0)] {
        let new = Cluster::in_regions(&regions);
        let restored = restore(&new.client(), &repository, &manifest, &options, &progress).await;
        let remarks = restored.unwrap().remarks.join("\n");
        let hints = remarks.matches("`quorate keyspace alter shop --home us`");
        assert_eq!(hints.count(), expected, "{regions:?}: {remarks}");
        assert_eq!(remarks.contains("home region mismatch"), regions[0] != "us");
    }
}

/// Returns the properties of a bucket in the keyspace `shop`, followed by `extra`.
fn shop_properties(extra: &[(&str, &str)]) -> Vec<(String, String)> {
    let all = [("keyspace", "shop")].iter().chain(extra);
    all.map(|&(name, text)| (name.into(), text.into()))
        .collect()
}

#[tokio::test]
async fn an_impossible_quorum_does_not_change_n() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let first = shop_properties(&[("n", "2"), ("w", "3"), ("pw", "2"), ("dw", "2")]);
    let remark = create_bucket(&client, "a", &first).await.unwrap().unwrap();
    assert!(remark.contains("w=all instead of 3"), "{remark}");
    let created = client.bucket("a").manage(BucketAction::Show).await.unwrap();
    assert_eq!([created.w, created.pw, created.dw], ["all", "2", "2"]);

    let second = shop_properties(&[("n", "1")]);
    let remark = create_bucket(&client, "b", &second).await.unwrap().unwrap();
    assert!(remark.contains("n=2 instead of 1"), "{remark}");
}

#[test]
fn missing_regions_hint_keeps_the_keyspace() {
    let remedy = missing_regions_hint("b", &shop_properties(&[("regions", "eu")]));
    assert!(remedy.contains("--keyspace shop"), "{remedy}");
}

#[tokio::test]
async fn a_restore_names_each_property_that_differs() {
    let old = Cluster::start(1);
    let client = old.client();
    create_bucket(&client, "explicit", &shop_properties(&[("ttl", "1h")]))
        .await
        .unwrap();
    client.bucket("implicit").put("k", "v").await.unwrap();
    let backup = Backup::create(&client).await;

    let new = Cluster::start(1);
    let client = new.client();
    for name in ["explicit", "implicit"] {
        create_bucket(&client, name, &shop_properties(&[("sloppy", "false")]))
            .await
            .unwrap();
    }
    assert_eq!(
        backup.restore_remarks(&client).await,
        "bucket 'explicit' has different properties in this cluster: ttl=none instead of 1h, \
         sloppy=false instead of true\n\
         bucket 'implicit' has different properties in this cluster: keyspace=shop instead of \
         none, sloppy=false instead of true"
    );
}

#[tokio::test]
async fn a_restore_warns_if_quorums_stop_overlapping() {
    let one: &[&str] = &["eu"];
    let two: &[&str] = &["eu", "eu"];
    let two_regions: &[&str] = &["eu", "eu", "us", "us"];
    for (before, properties, after, expected) in [
        (two, [("n", "2"), ("r", "1")], one, Some("3 replicas once")),
        (
            two,
            [("r", "2"), ("w", "2")],
            two_regions,
            Some("4 replicas)"),
        ),
        (one, [("r", "1"), ("w", "1")], two, Some("2 replicas)")),
        (one, [("r", "1"), ("w", "1")], one, None),
        (two, [("r", "1"), ("w", "1")], two_regions, None),
        (two, [("r", "1"), ("pw", "all")], two_regions, None),
        (two, [("r", "1"), ("regions", "eu")], two_regions, None),
    ] {
        let old = Cluster::in_regions(before);
        create_bucket(&old.client(), "b", &shop_properties(&properties))
            .await
            .unwrap();
        let backup = Backup::create(&old.client()).await;
        let new = Cluster::in_regions(after);
        // Restore twice, so that the second run finds an existing bucket, as a resumed restore
        // would.
        for _ in 0..2 {
            let remarks = backup.restore_remarks(&new.client()).await;
            match expected {
                Some(text) => assert!(remarks.contains(text), "{properties:?}: {remarks}"),
                None => assert!(!remarks.contains("overlap"), "{properties:?}: {remarks}"),
            }
        }
    }
}
