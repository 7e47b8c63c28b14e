//! Garbage collection of tombstones: when a tombstone is purged, and that no deleted value returns
//! afterwards.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_causal::{Dot, DotSet};
use quorate_node::{Input, Limits, Time};
use quorate_protocol::{MaintenanceReply, MaintenanceRequest};
use quorate_storage::Family;

use crate::harness::*;

/// Nodes wait for different times so that one collects first. After this time, the others have
/// collected as well.
const LATER: Duration = Duration::from_secs(15);

/// Puts a value with the context of all current values.
fn replace(c: &mut Cluster, at: usize, value: &str) {
    let seen = c.call(at, get(KEY)).context();
    c.store(at, put(KEY, value).with_context(&seen));
}

fn is_purged(c: &Cluster, nodes: &[usize]) -> bool {
    nodes.iter().all(|at| c.has_no_record(*at, KEY))
}

fn seen(c: &Cluster, at: usize) -> DotSet {
    c.nodes[at]
        .inspect()
        .seen_dots(BUCKET, 0, KEY)
        .expect("a sound disk")
}

/// The dots of the values that a node holds as hints.
fn hinted(c: &Cluster, at: usize) -> Vec<Dot> {
    let hinted = c.hinted(at, KEY);
    hinted.live().iter().map(|s| s.range.dot).collect()
}

#[test]
fn a_late_hint_does_not_restore_a_value_after_tombstone_gc() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, with_gc()));
    c.disconnect(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    assert_eq!(c.hints(f[0]), 1);
    // The value reaches its target through an exchange. It is deleted on all replicas while the
    // hint is still pending.
    c.disconnect(f[0]);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    assert_eq!(c.live(p[2], KEY), ["v"]);
    c.store(p[0], delete(KEY).with(w(3)));
    assert!(
        p.iter()
            .all(|at| !c.record(*at, KEY).tombstones().is_empty())
    );
    c.run_for(2 * SECOND);
    assert!(is_purged(&c, &p));
    assert!(
        p.iter()
            .all(|at| c.event_count(*at, "TombstonesPurged") == 1)
    );

    c.reconnect(f[0]);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(f[0], "HandedOff"), 1);
    assert_eq!(c.hints(f[0]), 0);
    assert!(p.iter().all(|at| c.live(*at, KEY).is_empty()));
    assert_eq!(c.call(p[2], get(KEY).with(r(3))), absent());
    c.run_for(LATER);
    assert!(is_purged(&c, &p));
}

#[test]
fn a_tombstone_is_kept_while_one_primary_is_down() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, with_gc()));
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.disconnect(p[2]);
    c.store(p[0], delete(KEY));
    c.run_for(30 * SECOND);
    assert_eq!(c.live(p[2], KEY), ["v"]);
    for at in [p[0], p[1]] {
        assert!(!c.record(at, KEY).tombstones().is_empty(), "n{at}");
        assert_eq!(c.event_count(at, "TombstonesPurged"), 0);
    }
    // The returning node learns of the delete from the tombstone.
    c.reconnect(p[2]);
    c.run_for(5 * SECOND);
    assert!(is_purged(&c, &p));
}

/// All replicas have confirmed the removal, and one restarts afterwards. It had the removal on disk
/// before it confirmed, so a late copy of the value is still rejected.
#[test]
fn a_confirmed_tombstone_survives_a_power_loss() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, with_gc()));
    c.store(p[0], put(KEY, "v").with(w(3)));
    let dot = c.first_dot(p[0], KEY);
    c.store(p[0], delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!(is_purged(&c, &p));
    c.reboot(p[2]);
    c.run_for(2 * SECOND);
    let late = record_with(&[(dot, "v")], &[]);
    c.store_record(p[2], KEY, &late);
    assert!(c.live(p[2], KEY).is_empty());
}

/// A replica restarts between its confirmation and the purge, or the node that asked restarts. The
/// tombstone may be lost, so all replicas are asked again.
#[test]
fn a_restart_voids_earlier_confirmations() {
    for restarted in [0, 2] {
        let limits = Limits {
            tombstone_gc_interval: 3 * SECOND,
            ..no_maintenance()
        };
        let (mut c, p, _) = with_roles(Cluster::at_rest(4, limits));
        c.store(p[0], put(KEY, "v").with(w(3)));
        c.store(p[0], delete(KEY).with(w(3)));
        c.run_for(4 * SECOND);
        assert_eq!(c.event_count(p[0], "TombstonesConfirmed"), 1);
        c.reboot(p[restarted]);
        c.run_for(4 * SECOND);
        assert_eq!(c.event_count(p[0], "TombstonesConfirmed"), 2);
        assert_eq!(c.event_count(p[0], "TombstonesPurged"), 0);
        c.run_for(4 * SECOND);
        assert_eq!(c.event_count(p[0], "TombstonesPurged"), 1);
        assert!(is_purged(&c, &p));
    }
}

/// A hint's target knows two dots only from an adopted clock, so it cannot tell what became of
/// them. It rejects the hint once and checks with the other replicas. From then on it knows that
/// both were removed.
#[test]
fn a_hint_is_not_rejected_again_after_a_missing_value_check() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, with_gc()));
    c.disconnect(p[2]);
    c.store(p[0], put(KEY, "a").with(w(3)));
    c.store(p[0], put(KEY, "b").with_empty_context().with(w(3)));
    let late = hinted(&c, f[0]);
    assert_eq!(late.len(), 2);
    c.disconnect(f[0]);
    replace(&mut c, p[0], "c");
    c.store(p[0], delete(KEY));
    c.restart_unclean(p[2]);
    c.reconnect(p[2]);
    c.run_for(8 * SECOND);
    assert!(is_purged(&c, &p));
    let own = c.dot_clock(p[2]);
    assert!(late.iter().all(|dot| !own.contains(*dot)), "not its own");
    assert!(late.iter().all(|dot| seen(&c, p[2]).contains(*dot)));

    // The hint arrives and is rejected. Its holder goes down before it can send the hint again.
    c.reconnect(f[0]);
    for _ in 0..100 {
        if c.event_count(f[0], "HandoffRejected") > 0 {
            break;
        }
        c.run_for(SECOND / 100);
    }
    assert_eq!(c.event_count(f[0], "HandoffRejected"), 1);
    let why = "REJECTED: node not ready: consistency check in progress";
    assert_contains(&c.log, why);
    c.disconnect(f[0]);
    c.run_for(LATER);
    assert_eq!(c.event_count(p[2], "MissingValueDeleted"), 1);
    assert!(is_purged(&c, &p));
    let own = c.dot_clock(p[2]);
    assert!(late.iter().all(|dot| own.contains(*dot)), "{own:?}");
    c.reconnect(f[0]);
    c.run_for(SECOND);
    assert_eq!(c.event_count(f[0], "HandoffRejected"), 1);
    assert_eq!(c.hints(f[0]), 0);
    c.run_for(LATER);
    assert!(is_purged(&c, &p));
}

/// A value is deleted between the responses of two replicas to one read. Its tombstone is kept
/// until no such read can be under way. So the second response contains the tombstone.
#[test]
fn a_tombstone_is_kept_until_earlier_reads_complete() {
    let limits = Limits {
        timeout: 3 * SECOND,
        tombstone_gc_interval: 3 * SECOND,
        ..no_maintenance()
    };
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, limits));
    c.run_for(3 * SECOND);
    c.store(p[0], put(KEY, "v").with(w(3)));
    let read = c.submit(p[0], get(KEY).with(r(2)));

    let slow = |e: &Envelope| e.from == p[0] && is_read(e);
    let deleted = c.submit(p[1], delete(KEY).with(w(3)));
    c.run_without(SECOND * 29 / 10, slow);
    assert_eq!(c.response_to(deleted), Some(&changed()));
    assert_eq!(c.response_to(read), None);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
    c.run_for(10 * SECOND);
    assert!(is_purged(&c, &p), "read repair restored nothing");
}

/// A replica that has missed a put does not hide its value.
#[test]
fn a_read_shows_a_value_that_one_replica_never_had() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, no_maintenance()));
    c.store_record(p[0], KEY, &record_with(&[(foreign_dot(1), "v")], &[]));
    assert_eq!(c.read(p[0], get(KEY).with(r(3))), ["v"]);
    assert_eq!(c.live(p[2], KEY), ["v"]);
}

#[test]
fn a_hinted_value_that_the_primaries_deleted_is_not_shown() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, with_gc()));
    c.disconnect(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.disconnect(f[0]);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    c.store(p[0], delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!(is_purged(&c, &p));
    // Now the fallback node replaces one of the primaries that know of the delete.
    c.disconnect(p[1]);
    c.disconnect(p[2]);
    c.reconnect(f[0]);
    assert_eq!(hinted(&c, f[0]).len(), 1);
    let read = c.submit(p[0], get(KEY).with(r(2)));
    c.run_for(SECOND);
    assert_eq!(c.event_count(p[0], "FallbackRead"), 1);
    assert_eq!(c.response_to(read), Some(&absent()));
}

/// The same, but no reachable primary has ever had the value. So the fallback's copy is shown.
#[test]
fn a_hinted_value_that_no_primary_has_seen_is_shown() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, with_gc()));
    c.disconnect(p[2]);
    c.disconnect(p[1]);
    c.store(f[0], put(KEY, "v").with(w(2)));
    c.disconnect(p[0]);
    c.reconnect(p[1]);
    let read = c.submit(p[1], get(KEY).with(r(2)));
    c.run_for(SECOND);
    assert_eq!(c.returned_values(read), ["v"]);
}

/// A range of tombstones covers counters that no replica has seen. They may belong to other keys,
/// or to values of this key that only a fallback holds. After the range is purged, replicas still
/// accept the values of other keys, and still reject those of this key.
#[test]
fn a_purged_tombstone_range_affects_only_its_own_key() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, with_gc()));
    let other = (0..)
        .map(|i| format!("other-{i}"))
        .find(|key| c.vnode(key) == c.vnode(KEY))
        .expect("there are more keys than partitions");
    let removed = record_with(&[], &[foreign_dot(1), foreign_dot(2), foreign_dot(3)]);
    for at in p {
        c.store_record(at, KEY, &removed);
        let own = c.dot_clock(at);
        assert!(own.contains(foreign_dot(3)) && !own.contains(foreign_dot(2)));
    }
    c.run_for(2 * SECOND);
    assert!(
        is_purged(&c, &p),
        "gaps in a range do not delay garbage collection"
    );
    c.reboot(p[1]);
    c.run_for(2 * SECOND);
    for at in p {
        c.store_record(
            at,
            &other,
            &record_with(&[(foreign_dot(2), "another")], &[]),
        );
        assert_eq!(c.live(at, &other), ["another"], "n{at}");
        c.store_record(at, KEY, &record_with(&[(foreign_dot(1), "late")], &[]));
        assert!(c.live(at, KEY).is_empty(), "n{at}");
    }
    c.run_for(2 * SECOND);
    assert!(is_purged(&c, &p));
    assert_eq!(c.call(p[0], get(KEY).with(r(3))), absent());
    // Every replica has seen the late dot now, so its own clock rejects further copies.
    assert!(p.iter().all(|at| c.dot_clock(*at).contains(foreign_dot(1))));
}

/// A replica was down during several overwrites of a key, so it never sees their dots. It compares
/// itself with the other replicas, and then keeps nothing about these dots besides its dot clock.
#[test]
fn a_replica_that_missed_overwrites_keeps_no_residual_tombstones() {
    let limits = Limits {
        anti_entropy_interval: SECOND,
        ..purging_overwrites(with_gc())
    };
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, limits));
    c.store(p[0], put(KEY, "0").with(w(3)));
    c.disconnect(p[2]);
    let mut overwritten = Vec::new();
    for i in 1..10 {
        replace(&mut c, p[0], &i.to_string());
        overwritten.push(c.record(p[0], KEY));
    }
    // The holder of the hint does not return, so only an exchange brings the last value.
    c.disconnect(f[0]);
    c.reconnect(p[2]);
    let residual = |c: &Cluster| {
        let storage = c.nodes[p[2]].storage();
        storage
            .scan(Family::Purged, b"residual-tombstones/", None, usize::MAX)
            .expect("a sound disk")
            .into_iter()
            .filter(|(row, _)| row.starts_with(b"residual-tombstones/"))
            .count()
    };
    let mut most = 0;
    for _ in 0..100 {
        c.run_for(SECOND / 10);
        most = most.max(residual(&c));
    }
    assert_eq!(most, 1);
    assert_eq!(residual(&c), 0);
    assert!(
        p.iter()
            .all(|at| c.record(*at, KEY).tombstones().is_empty())
    );
    // A late copy of an overwritten value is rejected.
    c.store_record(p[2], KEY, &overwritten[3]);
    c.run_for(2 * SECOND);
    assert!(p.iter().all(|at| c.live(*at, KEY) == ["9"]));
}

/// Garbage collection does not send a removal to a replica without the values that replace the
/// removed one.
#[test]
fn tombstone_gc_sends_removals_with_their_replacements() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, with_gc()));
    let old = record_with(&[(foreign_dot(1), "old")], &[]);
    c.store_record_on(p, KEY, &old);
    let new = record_with(&[(foreign_dot(2), "new")], &[foreign_dot(1)]);
    c.store_record(p[0], KEY, &new);
    c.run_for(5 * SECOND);
    let kept = record_with(&[(foreign_dot(2), "new")], &[]);
    assert!(c.all_have(&p, KEY, &kept));
}

/// A replica whose disk has failed still knows that it has never had a value.
#[test]
fn a_replica_with_a_failed_disk_does_not_hide_a_hinted_value() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, no_maintenance()));
    for at in p {
        c.disconnect(at);
    }
    c.store(f[0], put(KEY, "v").with(w(1)));
    c.reconnect(p[0]);
    c.reconnect(p[1]);
    c.input(p[1], Input::DiskFailed("the disk failed".to_owned()));
    let read = c.submit(p[0], get(KEY).with(r(3)));
    c.settle();
    assert_eq!(c.event_count(p[0], "FallbackRead"), 1);
    assert_eq!(c.returned_values(read), ["v"]);
}

/// Runs a cluster in which every message takes 110 ms, so that a round trip takes 220 ms. `wire`
/// contains the messages that are under way.
fn run_between_regions(c: &mut Cluster, wire: &mut VecDeque<(Time, Envelope)>, time: Duration) {
    let until = c.now.after(time);
    while c.now < until {
        while wire.front().is_some_and(|(at, _)| *at <= c.now) {
            let (_, envelope) = wire.pop_front().expect("there is one");
            c.arrive(envelope);
        }
        c.run_without(SECOND / 50, |_| true);
        let arrives_at = c.now.after(110 * MS);
        wire.extend(c.wire.drain(..).map(|envelope| (arrives_at, envelope)));
    }
}

/// With a round trip of 220 ms between the replicas, tombstones do not pile up while clients delete
/// all the time. One of the three nodes is the first primary of all 64 partitions, and gets 1,250
/// deletes per second. So it has as much to do as each of four such nodes that share 256 partitions
/// and 5,000 deletes per second.
#[test]
#[ignore = "slow"]
fn tombstones_are_collected_as_fast_as_they_arrive() {
    const DELETES_PER_SECOND: u64 = 1_250;
    let limits = Limits {
        tombstone_gc_interval: 2 * SECOND,
        ..no_maintenance()
    };
    let mut c = Cluster::with_partitions(&["europe", "asia", "america"], 64, limits);
    c.quietly(|c| {
        c.run_for(2 * SECOND);
        let mut wire = VecDeque::new();
        let mut deleted = 0;
        for _ in 0..12 * 50 {
            for _ in 0..DELETES_PER_SECOND / 50 {
                deleted += 1;
                let removed = record_with(&[], &[foreign_dot(deleted)]);
                c.store_record_on(0..3, &format!("key-{deleted}"), &removed);
            }
            run_between_regions(c, &mut wire, SECOND / 50);
        }
        for at in 0..3 {
            // The deletes of two intervals wait for their purge, and those of one or two seconds
            // for the next pass.
            let left = c.rows(at, Family::Tombstones) as u64;
            assert!(
                left < 6 * DELETES_PER_SECOND,
                "n{at} has {left} of {deleted}"
            );
        }
    });
}

/// A replica that lacks the latest write to a key confirms the tombstones that it has. So the
/// tombstones of a key that is written all the time are purged, too.
#[test]
fn a_replica_that_is_behind_confirms_earlier_tombstones() {
    let (mut c, p, _) = with_roles(Cluster::at_rest(4, no_maintenance()));
    let behind = record_with(&[(foreign_dot(2), "b")], &[foreign_dot(1)]);
    c.store_record(p[2], KEY, &behind);
    let asked =
        MaintenanceRequest::ConfirmTombstones(c.tombstones(&[foreign_dot(1), foreign_dot(2)]));
    c.inject(p[0], p[2], c.maintenance(u64::MAX, asked));
    c.run_due_steps(p[2]);
    c.sync_one();
    let replies = c.wire.iter().filter_map(Envelope::as_maintenance_reply);
    let confirmed = [foreign_dot(1)].into_iter().collect::<DotSet>().encode();
    let expected = MaintenanceReply::TombstonesConfirmed(vec![confirmed]);
    assert_eq!(replies.collect::<Vec<_>>(), [&expected]);
    assert_eq!(c.record(p[2], KEY), behind);
}

/// When all passes began together, the nodes were overloaded for one minute of every five.
#[test]
fn gc_passes_are_staggered_across_partitions() {
    let limits = Limits {
        tombstone_gc_interval: 8 * SECOND,
        ..no_maintenance()
    };
    let mut c = Cluster::at_rest(3, limits);
    let tombstone = |i| record_with(&[], &[foreign_dot(i)]);
    for (i, at) in (1..100).flat_map(|i| [(i, 0), (i, 1), (i, 2)]) {
        c.store_record(at, &format!("key-{i}"), &tombstone(i));
    }
    let passes_in_each_second = (0..17).map(|_| {
        c.log.clear();
        c.run_for(SECOND);
        c.total("TombstonesConfirmed")
    });
    let passes: Vec<usize> = passes_in_each_second.collect();
    assert_eq!(passes.iter().sum::<usize>(), 8, "{passes:?}");
    assert!(passes.iter().all(|count| *count <= 2), "{passes:?}");
}
