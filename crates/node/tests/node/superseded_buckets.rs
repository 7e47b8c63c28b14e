//! Only a drop discards data: puts race with creations and changes of their bucket.

use std::collections::BTreeSet;

use quorate_protocol::{
    BucketAction, BucketKind, ListRequest, Message, PropertyChanges, Rejection, ReplicaRequest,
    Request, Response,
};
use quorate_storage::Family;

use crate::harness::*;

/// A bucket that no client has used yet.
const NEW: &str = "new";

/// Another kind, another keyspace, and groups.
fn variants() -> [PropertyChanges; 3] {
    [
        with_kind(BucketKind::Lww),
        properties(|p| p.n = Some(2)),
        properties(|p| p.group_by = Some("/".to_owned())),
    ]
}

fn cluster(nodes: usize) -> Cluster {
    Cluster::at_rest_with_clocks(nodes, no_maintenance()).comparing_tables()
}

fn is_proposal(envelope: &Envelope) -> bool {
    matches!(
        envelope.message,
        Message::Replica(_, _, ReplicaRequest::Bucket(_))
    )
}

/// A node finds the bucket empty and creates it. It is cut off before the others hear of that.
fn create_alone(c: &mut Cluster, at: usize, changes: PropertyChanges) {
    c.submit(at, bucket(NEW, BucketAction::Create(changes)));
    c.run_without(100 * MS, is_proposal);
    assert!(!c.hold(is_proposal).is_empty());
    c.disconnect(at);
}

/// The superseded generations that the status names.
fn named(c: &mut Cluster) -> BTreeSet<String> {
    let nodes = c.call_and_wait(1, Request::Status).status().nodes;
    nodes.into_iter().flat_map(|node| node.superseded).collect()
}

/// The keys in these buckets, as an export reads them.
fn export(c: &mut Cluster, names: impl IntoIterator<Item = String>) -> Vec<String> {
    let with_values = |bucket| ListRequest {
        bucket,
        values: true,
        ..list("", 100)
    };
    let pages = names.into_iter().map(|name| c.page(1, with_values(name)));
    sorted(pages.flat_map(|page| page.keys).collect())
}

fn export_named(c: &mut Cluster) -> Vec<String> {
    let names = named(c);
    export(c, names)
}

/// Puts are acknowledged while only n0 knows of the creation. Returns their keys.
fn race(c: &mut Cluster, changes: PropertyChanges) -> Vec<String> {
    create_alone(c, 0, changes);
    let keys: Vec<_> = (0..10).map(|i| format!("k{i}")).collect();
    for key in &keys {
        c.store(1, put(key, "v").in_bucket(NEW));
    }
    c.reconnect(0);
    c.run_for(60 * SECOND);
    keys
}

fn records(c: &Cluster) -> usize {
    (0..c.nodes.len())
        .map(|at| c.rows(at, Family::Records))
        .sum()
}

#[test]
fn the_kind_and_placement_of_a_created_bucket_are_fixed() {
    let mut c = Cluster::of(3);
    c.create_bucket();
    for changes in variants() {
        let remedy = if changes.n.is_some() || changes.regions.is_some() {
            "per keyspace"
        } else {
            "create a new bucket"
        };
        let rejected = c.call_and_wait(1, bucket(BUCKET, BucketAction::Set(changes)));
        assert_contains(&rejected.rejection_message(Rejection::Conflict), remedy);
    }
    c.manage(1, BucketAction::Set(properties(|p| p.n = Some(3))));
}

#[test]
fn a_put_that_races_with_a_creation_can_be_exported() {
    for changes in variants() {
        let mut c = cluster(5);
        let keys = race(&mut c, changes);
        assert_eq!((records(&c), c.all_hints()), (3 * keys.len(), 0));
        for at in 0..5 {
            c.reboot(at);
        }
        c.run_for(10 * SECOND);
        assert_eq!(export_named(&mut c), keys);
        assert_eq!(c.call(1, get("k0").in_bucket(NEW)), absent());
    }
}

#[test]
#[ignore = "slow"]
fn concurrent_creations_keep_the_puts_of_both() {
    for (one, other) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1), (0, 0)] {
        let mut c = cluster(3);
        for (at, variant) in [(0, one), (1, other)] {
            c.submit(
                at,
                bucket(NEW, BucketAction::Set(variants()[variant].clone())),
            );
        }
        c.run_without(100 * MS, is_proposal);
        assert_eq!(c.hold(is_proposal).len(), 4);
        c.disconnect(0);
        for (at, key) in [(0, "a"), (1, "b")] {
            c.store(at, put(key, "v").in_bucket(NEW).with(w(1)));
        }
        c.reconnect(0);
        c.run_for(60 * SECOND);
        let mut names = named(&mut c);
        assert_eq!(names.len(), usize::from(one != other));
        names.insert(NEW.to_owned());
        assert_eq!(export(&mut c, names), ["a", "b"], "{one} and {other}");
    }
}

#[test]
fn equal_concurrent_creations_all_succeed() {
    let mut c = cluster(3);
    let ensure = bucket(NEW, BucketAction::Set(with_kind(BucketKind::Set)));
    let callers = [0, 1, 2].map(|at| c.submit(at, ensure.clone()));
    c.run_without(100 * MS, is_proposal);
    for caller in callers {
        assert_eq!(c.wait_for(caller).bucket().kind, "set");
    }
}

#[test]
fn ordinary_creations_start_distinct_generations_without_a_warning() {
    let mut c = Cluster::of(5);
    let mut generations = BTreeSet::new();
    for kind in BucketKind::ALL {
        for (n, separator) in [(1, ""), (2, ""), (3, ""), (5, ""), (3, "/"), (3, ":")] {
            if kind == BucketKind::Redis && !separator.is_empty() {
                continue;
            }
            let mut changes = with_kind(kind);
            changes.n = Some(n);
            changes.group_by = Some(separator.to_owned());
            let create = bucket(
                &generations.len().to_string(),
                BucketAction::Create(changes),
            );
            assert!(generations.insert(c.call_and_wait(0, create).bucket().generation));
        }
    }
    assert!(named(&mut c).is_empty());
}

#[test]
fn a_put_after_an_acknowledged_creation_is_not_acknowledged_in_the_old_generation() {
    let mut c = Cluster::of(3).with_clocks().comparing_tables();
    c.close_links(2);
    c.create_with_kind(BucketKind::Set);
    c.open_links(2);
    c.wire.clear();
    // Without a context, the reconnected node would read first, and reject the put.
    let write = put("k", "v").with_empty_context();
    assert_matches!(c.call(2, write), Response::QuorumTimeout(_));
}

#[test]
fn a_superseded_generation_is_repaired_after_the_loss_of_a_disk() {
    let mut c = cluster(3);
    let keys = race(&mut c, with_kind(BucketKind::Set));
    c.disconnect(2);
    c.replace_disk(2);
    c.reconnect(2);
    c.run_for(60 * SECOND);
    assert_eq!(records(&c), 3 * keys.len());
}

#[test]
fn a_superseded_generation_is_dropped_alone_or_with_its_bucket() {
    for is_alone in [true, false] {
        let mut c = cluster(3);
        race(&mut c, with_kind(BucketKind::Lww));
        c.store(1, put("later", "v").in_bucket(NEW));
        let name = named(&mut c).pop_first().expect("a name");
        assert_matches!(
            c.rejected(1, put("k", "v").in_bucket(&name)),
            Rejection::PermissionDenied(_)
        );
        let dropped = if is_alone { &name } else { NEW };
        c.call(1, bucket(dropped, BucketAction::Drop)).bucket();
        c.run_for(10 * SECOND);
        assert!(named(&mut c).is_empty());
        assert_eq!(records(&c), if is_alone { 3 } else { 0 });
        assert_matches!(
            c.rejected(1, bucket(&name, BucketAction::Drop)),
            Rejection::NotFound(_)
        );
    }
}
