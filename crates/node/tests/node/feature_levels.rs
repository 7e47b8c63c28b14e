//! The feature level of the cluster: it rises only if all nodes know it, and what it adds is
//! rejected before.

use quorate_causal::Record;
use quorate_node::{FEATURE_LEVELS, TEST_FEATURE_LEVELS, max_feature_level};
use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketKind, ChangeBlocker, Rejection, Request, Response,
};
use quorate_storage::memory::MemoryDisk;

use crate::harness::*;

fn old_level() -> u32 {
    max_feature_level(FEATURE_LEVELS)
}

fn new_level() -> u32 {
    max_feature_level(TEST_FEATURE_LEVELS)
}

/// A bucket that needs the level of the tests.
fn new_bucket() -> Request {
    let redis = with_kind(BucketKind::Redis);
    bucket("redis-0", BucketAction::Create(redis))
}

fn upgrade(c: &Cluster) -> Request {
    let newest = c.nodes[0].layouts().newest();
    Request::Apply(Box::new(ApplyLayoutRequest {
        version: newest.version() + 1,
        nodes: newest.nodes().to_vec(),
        dead: Default::default(),
        accept_loss: false,
        override_buckets: false,
        feature_level: Some(new_level()),
        alterations: Vec::new(),
    }))
}

/// Nodes of this version, which do not know the level of the tests.
fn old(spares: usize) -> Cluster {
    let regions = vec!["here"; 5 + spares];
    let c = Cluster::with_spares(&regions, 5, no_maintenance());
    c.comparing_tables().warmed_up()
}

fn update(c: &mut Cluster, nodes: std::ops::Range<usize>) {
    for at in nodes {
        c.feature_levels[at] = TEST_FEATURE_LEVELS;
        c.disconnect(at);
        c.sync(at);
        c.restart(at, usize::MAX);
        c.reconnect(at);
    }
    c.run_for(2 * SECOND);
}

#[test]
fn the_feature_level_rises_once_all_nodes_support_it() {
    let mut c = old(0);
    update(&mut c, 0..4);
    assert_eq!(
        c.call(0, new_bucket()).blocker(),
        ChangeBlocker::FeatureLevel
    );
    let why = c
        .call(0, upgrade(&c))
        .rejection_message(Rejection::Conflict);
    assert_contains(&why, &format!("n4 does not support level {}", new_level()));
    // The rejected request has marked no disk. So all nodes can still go back.
    assert!(
        c.disks
            .iter()
            .all(|disk| disk.feature_level() == old_level())
    );

    update(&mut c, 4..5);
    c.apply(0, upgrade(&c));
    assert!(
        c.disks
            .iter()
            .all(|disk| disk.feature_level() == new_level())
    );
    // Until the change is complete, a node may still have the old layout on its disk.
    let why = c
        .call(0, new_bucket())
        .rejection_message(Rejection::Conflict);
    assert_contains(&why, &format!("cluster has feature level {}", old_level()));
    c.run_for(20 * SECOND);
    assert!((0..5).all(|at| c.versions(at) == (2, None)));
    let caller = c.submit(0, new_bucket());
    c.run_for(SECOND);
    assert_matches!(c.response(caller), Response::Bucket(_));
}

/// It is in no layout, so no node asks it whether it knows the level.
#[test]
fn a_new_node_of_the_old_version_notices_that_it_is_too_old() {
    let mut c = old(1);
    update(&mut c, 0..5);
    c.apply(0, upgrade(&c));
    c.run_for(SECOND);
    assert_eq!(c.nodes[5].unsupported_feature_level(), Some(new_level()));
    assert_eq!(c.disks[5].feature_level(), old_level());
    assert_eq!(c.nodes[5].layouts().newest().feature_level(), old_level());
}

/// Its first layout is only one version behind, so it would accept the copies of writes.
#[test]
fn the_old_version_on_an_empty_disk_gets_nothing_but_the_layouts() {
    let mut c = old(0);
    update(&mut c, 0..5);
    c.submit(0, upgrade(&c));
    c.run_for(20 * SECOND);
    c.submit(0, new_bucket());
    c.run_for(SECOND);
    assert!(
        c.nodes[0]
            .inspect()
            .buckets()
            .iter()
            .any(|b| b.name == "redis-0")
    );

    let [coordinator, old, ..] = c.primaries("k");
    c.disconnect(old);
    c.disks[old] = MemoryDisk::new();
    c.feature_levels[old] = FEATURE_LEVELS;
    c.start(old);
    c.reconnect(old);
    // All other messages overtake the layouts, as they can on real connections.
    let caller = c.submit(coordinator, put("k", "value"));
    c.run_without(2 * SECOND, |e| e.as_layout_request().is_some());
    assert!(c.is_written(caller));
    assert_eq!(c.nodes[old].unsupported_feature_level(), None);
    assert_ne!(c.record(coordinator, "k"), Record::default());
    assert_eq!(c.record(old, "k"), Record::default());
    assert_eq!(c.nodes[old].inspect().buckets(), []);

    c.settle();
    assert_eq!(c.nodes[old].unsupported_feature_level(), Some(new_level()));
}
