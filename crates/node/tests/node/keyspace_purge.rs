//! A region that leaves a keyspace purges it (rule A11). The status shows each set with its size
//! and the stage of its keyspace purge.

use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, KeyspacePurgeStage, KeyspaceStatus, Message, ReplicaRequest,
    Request,
};
use quorate_ring::{Keyspace, KeyspaceId, Replication, ReplicationChange};
use quorate_storage::Family;

use crate::harness::*;

/// One node of `us` is a fallback for each key.
const REGIONS: [&str; 7] = ["eu", "eu", "eu", "us", "us", "us", "us"];
const EU: [usize; 3] = [0, 1, 2];
const US: [usize; 4] = [3, 4, 5, 6];
const OTHER: &str = "other";

fn default_keyspace() -> Keyspace {
    Keyspace::new(3, None).expect("a sound keyspace")
}

fn cluster() -> Cluster {
    let mut c = Cluster::at_rest_in(&REGIONS, no_maintenance());
    for key in keys_where(30, |_| true) {
        c.store(0, put(&key, "v"));
    }
    c
}

/// Creates the bucket [`OTHER`] in a set of its own.
fn create_other(c: &mut Cluster) -> KeyspaceId {
    let changes = properties(|p| p.keyspace = Some(OTHER.to_owned()));
    let created = c.call_and_wait(0, bucket(OTHER, BucketAction::Create(changes)));
    c.run_for(3 * SECOND);
    created.bucket().keyspace_id
}

/// A layout in which the set `default` has these regions.
fn default_in(version: u64, regions: &[&str]) -> Request {
    let to = Replication {
        n: 3,
        regions: Some(regions.iter().map(|r| (*r).to_owned()).collect()),
        home: None,
    };
    let set = default_keyspace();
    Request::Apply(Box::new(ApplyLayoutRequest {
        nodes: (0..REGIONS.len())
            .map(|i| node_spec(i, REGIONS[i]))
            .collect(),
        alterations: vec![ReplicationChange { keyspace: set, to }],
        ..layout(version, [], &[])
    }))
}

fn status_of(c: &mut Cluster, at: usize, set: KeyspaceId) -> KeyspaceStatus {
    let status = c.call_and_wait(at, Request::Status).status();
    let own = status.nodes.iter().find(|node| node.id == at as u64);
    let found = own
        .expect("it has responded")
        .keyspaces
        .iter()
        .find(|one| one.keyspace == set);
    found.expect("the set is in use").clone()
}

fn stage(c: &mut Cluster, at: usize) -> Option<KeyspacePurgeStage> {
    status_of(c, at, default_keyspace().id()).keyspace_purge
}

fn has_marker(c: &Cluster, at: usize) -> bool {
    c.disks[at]
        .keys(Family::Meta)
        .iter()
        .any(|row| row.starts_with(b"keyspace-purge/"))
}

/// Lets time pass until a node has just retired the first layout.
fn run_until_retired(c: &mut Cluster, at: usize) {
    for _ in 0..4_000 {
        if c.versions(at) == (2, None) {
            return;
        }
        c.run_for(5 * MS);
    }
    panic!("the first layout stays");
}

#[test]
fn a_leaving_region_purges_the_keyspace() {
    let mut c = cluster();
    c.apply(0, default_in(2, &["eu"]));
    assert_eq!(stage(&mut c, US[0]), Some(KeyspacePurgeStage::Serving));
    assert_eq!(stage(&mut c, EU[0]), None);

    let mut last = KeyspacePurgeStage::Serving;
    for _ in 0..200 {
        let Some(now) = stage(&mut c, US[0]) else {
            break;
        };
        assert!(now >= last, "{now:?} follows {last:?}");
        last = now;
        c.run_for(100 * MS);
    }
    assert_eq!(last, KeyspacePurgeStage::Compaction);

    c.run_for(5 * SECOND);
    for at in US {
        let status = status_of(&mut c, at, default_keyspace().id());
        assert_eq!((status.bytes, status.keyspace_purge), (0, None));
        assert_eq!(c.rows(at, Family::Records) + c.rows(at, Family::Trees), 0);
        assert!(!has_marker(&c, at));
    }
    assert!(EU.iter().all(|at| c.rows(*at, Family::Records) == 30));
}

#[test]
fn a_keyspace_purge_continues_after_a_restart() {
    let mut c = cluster();
    let at = US[0];
    c.apply(0, default_in(2, &["eu"]));
    run_until_retired(&mut c, at);
    assert!(has_marker(&c, at));
    c.reboot(at);
    assert!(stage(&mut c, at) > Some(KeyspacePurgeStage::Serving));

    c.run_for(10 * SECOND);
    assert_eq!(stage(&mut c, at), None);
    assert_eq!(c.rows(at, Family::Records), 0);
    assert!(!has_marker(&c, at));
}

#[test]
fn a_region_that_regains_the_keyspace_stops_purging_it() {
    let mut c = cluster();
    let at = US[0];
    let records = c.rows(at, Family::Records);
    c.apply(0, default_in(2, &["eu"]));
    run_until_retired(&mut c, at);
    c.submit(0, default_in(3, &["eu", "us"]));
    for _ in 0..400 {
        c.run_for(50 * MS);
        let has_it_back = c.versions(at) != (2, None);
        assert!(!has_it_back || !has_marker(&c, at));
    }
    assert_eq!(c.versions(at), (3, None));
    assert_eq!(stage(&mut c, at), None);
    assert_eq!(c.rows(at, Family::Records), records);
}

#[test]
fn hints_leave_the_region_although_their_target_is_down() {
    let mut c = cluster();
    create_other(&mut c);
    let target = c.replicas(KEY)[0];
    let fallback = c.fallbacks(KEY)[0];
    let coordinator = c.replicas(KEY)[1];
    c.disconnect(target);
    c.store(coordinator, put(KEY, "v"));
    for key in keys_where(40, |_| true) {
        c.store(coordinator, put(&key, "v").in_bucket(OTHER));
    }
    let of_other_set = c.hints(fallback) - 1;
    assert!(of_other_set > 0 && !c.hinted(fallback, KEY).is_empty());

    // The target takes part in the layout change, but the hints do not reach it.
    let is_handoff = |e: &Envelope| {
        (e.from, e.to) == (fallback, target)
            && matches!(e.message, Message::Replica(_, _, ReplicaRequest::Merge(_)))
    };
    c.reconnect(target);
    c.submit(coordinator, default_in(2, &["eu"]));
    c.run_without(20 * SECOND, is_handoff);
    c.hold(is_handoff);
    assert_eq!(stage(&mut c, fallback), Some(KeyspacePurgeStage::Handoff));

    c.unlink(fallback, target);
    c.run_for(5 * SECOND);
    assert!(c.hinted(fallback, KEY).is_empty());
    assert_eq!(c.hints(fallback), of_other_set);
    assert_eq!(stage(&mut c, fallback), None);
}

#[test]
fn the_status_estimates_the_size_of_each_keyspace() {
    let mut c = Cluster::at_rest_in(&REGIONS[..3], no_maintenance());
    let other = create_other(&mut c);
    let small = "v".repeat(500);
    let large = "v".repeat(50_000);
    for key in keys_where(300, |_| true) {
        c.store(0, put(&key, &small));
    }
    for key in keys_where(20, |_| true) {
        c.store(0, put(&key, &large).in_bucket(OTHER));
    }
    for (set, bytes) in [(default_keyspace().id(), 300 * 500), (other, 20 * 50_000)] {
        let estimate = status_of(&mut c, 0, set).bytes;
        assert!((bytes..bytes * 3 / 2).contains(&estimate), "{estimate}");
    }
}

#[test]
fn a_node_that_moves_to_a_region_without_replicas_purges_the_keyspace() {
    let mut c = cluster();
    c.apply(0, default_in(2, &["us"]));
    c.run_for(30 * SECOND);
    let mover = US[3];
    let region_of = |at: usize| if at == mover { "eu" } else { REGIONS[at] };
    let apply = ApplyLayoutRequest {
        nodes: (0..REGIONS.len())
            .map(|at| node_spec(at, region_of(at)))
            .collect::<Vec<_>>(),
        ..layout(3, [], &[])
    };
    c.apply(0, Request::Apply(Box::new(apply)));
    let has_purged = (0..200).any(|_| {
        c.run_for(100 * MS);
        has_marker(&c, mover)
    });
    assert!(has_purged);
}
