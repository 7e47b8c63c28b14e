//! Quotas for keyspaces, and the validation of bucket properties.

use quorate_protocol::{
    BucketAction, BucketEntry, KEYSPACES_MAX, LIMITED_KEYSPACES_MAX, Properties, Rejection,
    ReplicaReply, Request, RequestId, Response,
};

use super::given;
use crate::harness::*;

/// Restores a bucket into a new keyspace, by naming a region that does not exist.
fn restore(name: &str) -> Request {
    let changes = given(&format!("regions=here,x-{name}"));
    bucket(name, BucketAction::Restore(changes))
}

fn restore_as(c: &mut Cluster, patterns: &str, name: &str) -> Response {
    let caller = c.submit_as(0, with_principals(&[patterns]), restore(name));
    c.wait_for(caller)
}

#[test]
fn concurrent_creations_and_drops_cannot_exceed_a_tenants_keyspace_quota() {
    let mut c = Cluster::of(3);
    let ask = |i: usize| c.submit_as(0, with_principals(&["t*"]), restore(&format!("t{i}")));
    let callers: Vec<_> = (0..3 * LIMITED_KEYSPACES_MAX).map(ask).collect();
    let mut created = Vec::new();
    for caller in callers {
        if let Response::Bucket(described) = c.wait_for(caller) {
            created.push(described.name);
        }
    }
    assert_eq!(created.len(), LIMITED_KEYSPACES_MAX);
    let request = bucket(&created[0], BucketAction::Drop);
    c.call_and_wait(0, request).bucket();
    let why = restore_as(&mut c, "t*", "t-more").rejection_message(Rejection::InvalidArgument);
    assert_contains(&why, "limit of 4 keyspaces");
    restore_as(&mut c, "shop*", "shop").bucket();
}

#[test]
fn a_credential_for_all_buckets_cannot_exhaust_the_keyspaces() {
    let mut c = Cluster::of(1);
    for i in LIMITED_KEYSPACES_MAX..KEYSPACES_MAX {
        restore_as(&mut c, "", &format!("b{i}")).bucket();
    }
    let why = restore_as(&mut c, "", "more").rejection_message(Rejection::InvalidArgument);
    assert_contains(&why, "limit of 28 keyspaces");
    restore_as(&mut c, "shop*", "shop").bucket();
}

#[test]
fn limits_reject_neither_merges_nor_replication() {
    let mut c = Cluster::of(3);
    let entry = |i: usize| BucketEntry {
        generation: 1,
        properties: Some(Properties {
            keyspace_name: Some(format!("set-{i}")),
            ..Properties::default()
        }),
        is_explicit: true,
        ..BucketEntry::implicit(&format!("t{i}"))
    };
    for at in 0..3 {
        let table = ReplicaReply::Buckets(Some((0..=KEYSPACES_MAX).map(entry).collect()));
        let before = c.nodes[at].inspect().buckets().len();
        c.inject_reply(at, at, RequestId(7), table);
        let added = c.nodes[at].inspect().buckets().len() - before;
        assert_eq!(added, KEYSPACES_MAX + 1);
    }
    let write = put("k", "v").in_bucket(&format!("t{KEYSPACES_MAX}"));
    assert!(c.call_as(0, with_principals(&["t*"]), write).is_written());
}

#[test]
fn nodes_reject_properties_that_a_restore_could_not_read() {
    let mut c = Cluster::of(1);
    let regions = vec!["here".to_owned(), "x,".to_owned()];
    for changes in [
        properties(|p| p.max_siblings = Some(129)),
        properties(|p| p.max_siblings = Some(0)),
        properties(|p| p.group_by = Some("none".to_owned())),
        properties(|p| p.group_by = Some("/".repeat(17))),
        properties(|p| p.regions = Some(regions.clone())),
        properties(|p| p.n = Some(0)),
        properties(|p| p.n = Some(33)),
    ] {
        for action in [BucketAction::Set, BucketAction::Restore] {
            let rejection = c.rejected(0, bucket("new", action(changes.clone())));
            assert_matches!(rejection, Rejection::InvalidArgument(_));
        }
    }
}
