//! Layout changes, lost state, full disks and dropped buckets.

use quorate_node::HostStats;
use quorate_protocol::{BucketAction, BucketKind, PropertyChanges, Rejection, ReplicaReply, Vote};
use quorate_storage::Family;

use super::{caught_up, choose_unnoticed, current, fenced, stock, stocked};
use crate::harness::*;

#[test]
fn l11_a_round_needs_a_majority_in_each_live_layout() {
    let (mut c, [owner, ..]) = stock(Cluster::at_rest_with_spares(3, 3, no_maintenance()));
    c.apply(owner, layout_of(2, 3..6, &[]));
    c.run_without(2 * SECOND, is_exchange);
    let caller = c.submit(owner, put(KEY, "new"));
    c.run_without(SECOND, |e| is_exchange(e) || (is_accept(e) && e.to >= 3));
    assert_eq!(c.response_to(caller), None);

    // The new replicas vote while they are bootstrapping.
    c.run_without(SECOND, is_exchange);
    assert!(c.is_written(caller));
    assert_eq!(c.versions(owner), (1, Some(2)));
}

#[test]
fn l11_a_layout_change_discards_the_round_in_flight() {
    let (mut c, [owner, second, _]) = stock(Cluster::at_rest_with_spares(3, 1, no_maintenance()));
    let caller = c.propose(owner, put(KEY, "new"));
    let late = c.take_accept(second);
    let prepared = c.event_count(owner, "BallotPrepared");
    c.submit(owner, layout_of(2, 0..4, &[]));
    c.settle_without(is_accept);
    assert_eq!(c.versions(second), (1, Some(2)));
    assert!(c.event_count(owner, "BallotPrepared") > prepared);

    let reply = c.reply_to_proposer(late);
    assert_matches!(
        reply,
        ReplicaReply::Rejected(Rejection::LayoutMismatch { .. })
    );
    assert!(c.wait_for(caller).is_written());
}

/// The replica has missed a write and its round, so its root differs.
#[test]
fn l11_an_exchange_merges_the_acceptor_row() {
    let (mut c, [owner, second, third]) = caught_up();
    c.disconnected.insert(second);
    c.store(owner, put(KEY, "missed"));
    c.disconnected.clear();
    c.disconnect(owner);
    assert_ne!(c.acceptor(second), c.acceptor(third));
    c.start_exchanges(second, third);
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(second, "BallotPrepared"), 0);
    assert_eq!(c.acceptor(second), c.acceptor(third));
}

#[test]
fn l12_an_unverified_node_does_not_vote() {
    let (mut c, [owner, _, third]) = caught_up();
    c.propose(owner, put(KEY, "new"));
    let accept = c.take_accept(third);
    c.restart(third, usize::MAX);
    c.up(third, owner);
    assert!(!c.nodes[third].inspect().is_verified());
    let reply = c.reply_to_proposer(accept);
    assert_matches!(reply, ReplicaReply::Rejected(Rejection::Recovering(_)));
}

/// What an acceptor replies to the next round of the owner.
#[track_caller]
fn next_reply(c: &mut Cluster, owner: usize, acceptor: usize) -> ReplicaReply {
    let caller = c.propose(owner, get(KEY));
    let mut accepts = c.hold(|e| is_accept(e) && e.to == acceptor);
    let reply = c.reply_to_proposer(accepts.remove(0));
    c.wait_for(caller);
    reply
}

/// Three of the four other replicas would be enough for an ordinary bucket.
#[test]
fn l12_after_a_loss_a_replica_votes_only_when_it_has_exchanged_with_all_others() {
    let mut c = Cluster::at_rest_with_spares(5, 0, no_maintenance()).with_bucket(PropertyChanges {
        n: Some(5),
        ..linearizable(BucketKind::MultiValue)
    });
    let ([owner, _, third], away) = (c.primaries(KEY), c.fallbacks(KEY)[0]);
    c.store(owner, put(KEY, "old"));
    c.run_for(2 * SECOND);
    c.disconnect(away);
    c.disconnect(third);
    c.restart_unclean(third);
    c.set_clock_to(third, c.now_ms());
    c.reconnect(third);
    c.run_for(10 * SECOND);
    assert!(c.nodes[third].inspect().is_verified());
    let reply = next_reply(&mut c, owner, third);
    assert_matches!(reply, ReplicaReply::Rejected(Rejection::Recovering(_)));

    c.reconnect(away);
    c.run_for(10 * SECOND);
    let reply = next_reply(&mut c, owner, third);
    assert_eq!(reply, ReplicaReply::Vote(Vote::Accepted));
}

#[test]
fn l12_a_corrupt_acceptor_row_is_recovered_from_the_others() {
    let (mut c, [owner, second, third]) = caught_up();
    let before = c.acceptor(third);
    c.disconnect(second);
    c.disconnect(third);
    c.disks[third].crash(usize::MAX);
    let rows = c.disks[third].keys(Family::Meta);
    let row = rows.iter().find(|row| row.starts_with(b"acceptor/"));
    assert!(c.disks[third].corrupt(Family::Meta, row.unwrap()));
    c.start(third);
    c.set_clock_to(third, c.now_ms());
    c.reconnect(third);
    c.run_for(3 * SECOND);
    let caller = c.submit_within(owner, 1_000, put(KEY, "without a majority"));
    c.run_for(2 * SECOND);
    assert!(c.response(caller).nothing_happened());

    c.reconnect(second);
    c.run_for(10 * SECOND);
    assert!(c.acceptor(third).promised >= before.promised);
    assert!(c.acceptor(third).accepted.version() >= before.accepted.version());
    c.disconnect(second);
    fenced(&mut c, owner, put(KEY, "new"));
}

/// Like [`Cluster::set_free_bytes`], but the node keeps its clock.
fn fill_disk(c: &mut Cluster, at: usize) {
    let host_stats = HostStats {
        clock_ms: c.now_ms(),
        disk_free_bytes: Some(99),
        disk_reserve_bytes: 100,
        ..HostStats::default()
    };
    c.report(at, host_stats);
}

#[test]
fn a_nearly_full_acceptor_keeps_its_reserve_while_the_others_are_a_majority() {
    let (mut c, [owner, second, third]) = stocked();
    fill_disk(&mut c, third);
    c.store(owner, put(KEY, "new"));
    c.assert_live([owner, second], KEY, &["new"]);
    c.assert_live([third], KEY, &["old"]);
}

/// Puts go to the second replica, so the first one misses them.
#[test]
fn a_get_succeeds_at_a_first_replica_that_is_nearly_full_and_stale() {
    let (mut c, [owner, ..]) = stocked();
    fill_disk(&mut c, owner);
    fenced(&mut c, owner, put(KEY, "new"));
    c.run_for(SECOND);
    assert_eq!(current(&mut c, owner), ["new"]);
}

#[test]
fn gets_and_deletes_succeed_when_all_disks_are_nearly_full() {
    let (mut c, [owner, ..]) = stocked();
    for at in 0..3 {
        fill_disk(&mut c, at);
    }
    let rejection = c.call_and_wait(owner, put(KEY, "new")).rejection();
    assert_matches!(rejection, Rejection::DiskFull { .. });
    assert_eq!(current(&mut c, owner), ["old"]);
    fenced(&mut c, owner, delete(KEY));
    assert!(current(&mut c, owner).is_empty());
}

/// The bucket is dropped while two acceptors have a write in their logs.
fn dropped_with_entries() -> (Cluster, usize) {
    let (mut c, [owner, _, third]) = caught_up();
    choose_unnoticed(&mut c, owner, third, put(KEY, "new"));
    c.disconnect(owner);
    c.reconnect(owner);
    assert_eq!(c.log_entries(), 2);
    c.call_and_wait(owner, drop_bucket()).bucket();
    (c, owner)
}

#[test]
fn the_log_entries_of_a_dropped_bucket_are_deleted() {
    let (mut c, _) = dropped_with_entries();
    c.run_for(15 * SECOND);
    assert_eq!(c.log_entries(), 0);
    assert!((0..3).all(|at| c.rows(at, Family::Records) == 0));
}

#[test]
fn the_log_entries_of_a_dropped_bucket_do_not_reach_its_successor() {
    let (mut c, owner) = dropped_with_entries();
    let create = BucketAction::Create(linearizable(BucketKind::MultiValue));
    c.call_and_wait(owner, bucket(BUCKET, create)).bucket();
    assert!(current(&mut c, owner).is_empty());
    fenced(&mut c, owner, put(KEY, "successor"));
    c.run_for(15 * SECOND);
    c.assert_live(0..3, KEY, &["successor"]);
    assert_eq!(c.log_entries(), 0);
}
