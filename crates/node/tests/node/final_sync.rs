//! Final syncs: replicas that leave in a layout change give the others what only they have.

use quorate_report::WarningCode;

use crate::harness::*;

/// Applies a layout without one replica of the key, which does not hear yet that all others have
/// copied their data. Returns this replica and the rest of the nodes.
fn leave_uninformed(c: &mut Cluster) -> (usize, Vec<usize>) {
    let leaving = c.replicas(KEY)[0];
    let rest: Vec<usize> = (0..6).filter(|n| *n != leaving).collect();
    c.apply(rest[0], layout_of(2, rest.iter().copied(), &[]));
    c.run_without(20 * SECOND, |e| is_layout_update_for(leaving, e));
    assert_eq!(c.versions(leaving), (1, Some(2)));
    (leaving, rest)
}

fn is_layout_update_for(node: usize, e: &Envelope) -> bool {
    e.to == node && e.is_about_layouts()
}

/// A write reaches only a replica that is about to leave, after the others have copied its data.
/// The client hears no outcome, but another one may have read the value. So the replica must give
/// it to the others before it deletes its data. Regression test for seed 990045530.
#[test]
fn a_write_that_only_a_leaving_replica_has_is_not_lost() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    c.store(0, put(KEY, "old").with(w(3)));
    let seen = c.call(0, get(KEY)).context();
    let (leaving, rest) = leave_uninformed(&mut c);
    let is_of_write = |e: &Envelope| e.as_merge().is_some_and(|m| m.changes[0].key == KEY);
    c.submit(leaving, put(KEY, "new").with_context(&seen).with(w(3)));
    c.run_without(20 * SECOND, |e| {
        is_layout_update_for(leaving, e) || is_of_write(e)
    });
    assert_eq!(c.live(leaving, KEY), ["new"]);
    c.wire.retain(|e| !is_of_write(e));
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(leaving), (2, None));
    assert!(c.has_no_record(leaving, KEY));
    assert_eq!(c.read(rest[0], get(KEY).with(r(3))), ["new"]);
}

/// All replicas have the same value, but only a leaving one knows that it has replaced another
/// value. The new replicas must learn that, because a copy of the old value may still arrive.
#[test]
fn a_tombstone_that_only_a_leaving_replica_has_is_not_lost() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let (leaving, _) = leave_uninformed(&mut c);
    let old = foreign_dot(1);
    let new = foreign_dot(3);
    let newest = c.nodes[leaving].layouts().newest().clone();
    c.layout = newest;
    let stays = c.replicas(KEY);
    for at in &stays {
        c.store_record(*at, KEY, &record_with(&[(new, "new")], &[]));
    }
    c.store_record(leaving, KEY, &record_with(&[(new, "new")], &[old]));
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(leaving), (2, None));
    c.store_record(stays[0], KEY, &record_with(&[(old, "old")], &[]));
    c.assert_live(stays, KEY, &["new"]);
}

/// A nearly full replica responds to a bootstrap without storing anything. It must not respond to a
/// final sync in this way.
#[test]
fn a_final_sync_waits_until_full_replicas_have_stored_it() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let (leaving, rest) = leave_uninformed(&mut c);
    c.layout = c.nodes[leaving].layouts().newest().clone();
    let stays = c.replicas(KEY);
    for at in &stays {
        c.set_free_bytes(*at, 0);
    }
    c.store_record(leaving, KEY, &record_with(&[(foreign_dot(1), "v")], &[]));
    c.run_for(20 * SECOND);
    assert_eq!(c.live(leaving, KEY), ["v"]);
    let progress = crate::full_disks::progress(&mut c, rest[0]);
    let stalls = progress.stalls();
    assert!(
        stalls.iter().any(|s| s.code == WarningCode::DiskFull),
        "{stalls:?}"
    );
    let unfinished = format!("Final sync pending on {}.", node_spec(leaving, "").name);
    assert_contains(&progress.describe_unfinished().unwrap(), &unfinished);
    // The reserve is enough.
    for at in &stays {
        c.set_free_bytes(*at, 99);
    }
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(leaving), (2, None));
    assert_eq!(c.read(rest[0], get(KEY).with(r(3))), ["v"]);
}
