//! Alterations of keyspaces. `docs/design/membership.md` has the rules A1 to A12.
//!
//! - `copies` changes `n` and the regions of sets with data (A1, A2, A5 to A7).
//! - `sets` tests what users see, and which set a new bucket gets (A3, A4).
//! - `quotas` tests the limits for new sets, and the validation of properties.
//! - `homes` tests home regions and their write owners (A8, A9).
//! - `cluster_bucket` tests the set of the cluster's own bucket (A10).

mod cluster_bucket;
mod home_regions;
mod keyspaces;
mod quotas;
mod replication_factor;

use std::ops::Range;

use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketDescription, PropertyChanges, Request, Response,
};
use quorate_ring::{Keyspace, Replication, ReplicationChange};

use crate::harness::*;

/// The nodes of [`EU_AND_US`].
const EU: Range<usize> = 0..3;
const US: Range<usize> = 3..6;

fn five_nodes() -> Cluster {
    Cluster::at_rest_with_spares(5, 0, no_maintenance())
}

fn two_regions() -> Cluster {
    Cluster::at_rest_in(&EU_AND_US, no_maintenance())
}

fn default_keyspace() -> Keyspace {
    Keyspace::new(3, None).expect("a sound keyspace")
}

/// This replication factor in every region.
fn with_n(n: u8) -> Replication {
    Replication {
        n,
        regions: None,
        home: None,
    }
}

/// Three copies in each of these regions.
fn only_in(regions: &[&str]) -> Replication {
    Replication {
        regions: Some(regions.iter().map(|name| (*name).to_owned()).collect()),
        ..with_n(3)
    }
}

/// Properties in the words of a user, such as `n=3 regions=eu`.
fn given(words: &str) -> PropertyChanges {
    let mut changes = PropertyChanges::default();
    for word in words.split_whitespace() {
        let (name, value) = word.split_once('=').expect("a name and a value");
        changes.set(name, value).expect("a sound property");
    }
    changes
}

#[track_caller]
fn create(c: &mut Cluster, name: &str, words: &str) -> BucketDescription {
    let request = bucket(name, BucketAction::Create(given(words)));
    c.call_and_wait(0, request).bucket()
}

#[track_caller]
fn describe(c: &mut Cluster, name: &str) -> BucketDescription {
    c.call(0, bucket(name, BucketAction::Show)).bucket()
}

/// The keyspace of a bucket, as an operator's command finds it.
#[track_caller]
fn keyspace_of(c: &mut Cluster, name: &str) -> Keyspace {
    let name = describe(c, name).keyspace;
    let Response::Layouts(known) = c.call(0, Request::Layouts) else {
        panic!("no layouts");
    };
    let found = known.keyspaces.iter().find(|one| one.name == name);
    found.expect("the set is listed").keyspace.clone()
}

/// The next layout, with the same nodes and this alteration.
fn altered_layout(c: &Cluster, set: &Keyspace, to: Replication) -> ApplyLayoutRequest {
    let newest = c.nodes[0].layouts().newest();
    let set = set.clone();
    ApplyLayoutRequest {
        nodes: newest.nodes().to_vec(),
        alterations: vec![ReplicationChange { keyspace: set, to }],
        ..layout(newest.version() + 1, [], &[])
    }
}

/// A request for such an [`altered_layout`].
fn alteration(c: &Cluster, set: &Keyspace, to: Replication) -> Request {
    Request::Apply(Box::new(altered_layout(c, set, to)))
}

/// Applies an alteration. No time passes, so no node has begun its bootstrap.
#[track_caller]
fn begin_alter(c: &mut Cluster, set: &Keyspace, to: Replication) {
    let request = alteration(c, set, to);
    c.apply(0, request);
}

/// Lets time pass, and checks that the nodes of the latest layout have finished the change.
#[track_caller]
fn finish(c: &mut Cluster) {
    c.run_for(20 * SECOND);
    let newest = c.nodes[0].layouts().newest();
    for node in newest.nodes() {
        let versions = c.versions(node.id.0 as usize);
        assert_eq!(versions, (newest.version(), None), "{}", node.name);
    }
}

#[track_caller]
fn alter(c: &mut Cluster, set: &Keyspace, to: Replication) {
    begin_alter(c, set, to);
    finish(c);
}

/// The primaries of a key of [`BUCKET`] in the latest layout, in the order of its preference list.
fn latest_replicas(c: &Cluster, set: &Keyspace, key: &str) -> Vec<usize> {
    let newest = c.nodes[0].layouts().newest();
    let primaries = newest.primaries(c.vnode(key).partition, set);
    primaries.iter().map(|node| node.0 as usize).collect()
}

/// The nodes that have a record of a key, ascending.
fn holders(c: &Cluster, bucket: &str, key: &str) -> Vec<usize> {
    let has_record = |at: &usize| c.nodes[*at].inspect().stored(bucket, key).is_some();
    (0..c.nodes.len()).filter(has_record).collect()
}
