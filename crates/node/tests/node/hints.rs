//! Fallback nodes that replace unavailable primaries, and the handoff of their hints.

use quorate_protocol::{BucketAction, Options, Quorum, Rejection, ReplicaReply, Response};

use crate::harness::*;

fn two_of_three() -> Rejection {
    Rejection::Unavailable {
        needed: 3,
        responded: 2,
        regions: Vec::new(),
    }
}

// ---- Writes ----

#[test]
fn a_restarted_holder_hands_off_its_hints() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    assert_eq!(c.hints(f[0]), 1);
    assert_eq!(c.hinted(f[0], KEY).live().len(), 1);
    assert_eq!(c.nodes[f[0]].inspect().stored(BUCKET, KEY), None);

    // The holder of the hint loses power. The target is back before the holder is.
    c.restart(f[0], 0);
    assert_eq!(c.hints(f[0]), 1, "it is counted after a restart");
    c.open_links(p[2]);
    c.run_for_handoff();
    c.open_links(f[0]);
    c.run_for_handoff();
    assert_eq!(c.live(p[2], KEY).len(), 1);
    assert_eq!(c.all_hints(), 0);
    assert!(c.nodes.iter().all(|node| node.inspect().is_idle()));
}

/// The target takes longer to respond than the holder of the hint waits at first.
#[test]
fn a_slow_target_gets_its_hints() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.open_links(p[2]);
    c.run_with_delay(20 * SECOND, 3 * SECOND, |e| e.has_endpoints(p[2], f[0]));
    assert_eq!(c.all_hints(), 0);
}

/// One target does not respond, and the maximum number of its hints is in flight. Another target
/// still gets its hints.
#[test]
fn a_slow_target_does_not_hold_up_others() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    let slow = p[1].min(p[2]);
    let fast = p[1].max(p[2]);
    for (target, bytes) in [(slow, 2 << 20), (fast, 1)] {
        let record = record_with(&[(foreign_dot(1), &"v".repeat(bytes))], &[]);
        c.inject(p[0], f[0], c.hint(1, &record, target));
    }
    assert_eq!(c.hints(f[0]), 2);
    c.run_with_delay(SECOND, 60 * SECOND, |e| e.has_endpoints(slow, f[0]));
    assert_eq!(c.hints(f[0]), 1);
    assert_eq!(c.live(fast, KEY).len(), 1);
}

#[test]
fn acknowledgements_come_from_distinct_nodes() {
    // Two primaries are down, and the only fallback can replace just one of them.
    let (mut c, p, _) = with_roles(Cluster::of(4));
    c.close_links(p[1]);
    c.close_links(p[2]);
    let sent = c.wire.len();
    let rejected = c.rejected_immediately(p[0], put(KEY, "v").with(w(3)));
    assert_eq!(rejected, two_of_three());
    assert_eq!(c.wire.len(), sent, "nothing was sent");
    c.store(p[0], put(KEY, "v").with(w(2)));
    // With one more node, three nodes can acknowledge.
    let (mut c, p, f) = with_roles(Cluster::of(5));
    c.close_links(p[1]);
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    assert_eq!((c.hints(f[0]), c.hints(f[1])), (1, 1));
}

#[test]
fn fallbacks_count_for_w_and_dw_and_not_for_pw() {
    let (mut c, p, _) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    let rejected = c.rejected_immediately(p[0], put(KEY, "v").with(w(3).pw(3)));
    assert_eq!(rejected, two_of_three());
    c.store(p[0], put(KEY, "v").with(w(3).pw(2)));
    c.store(p[0], put(KEY, "v").with(w(3).dw(3)));
    // A primary goes down during the write. The fallback does not count for `pw`.
    let late = c.submit(p[0], put(KEY, "v").with(w(3).pw(2)));
    c.close_links(p[1]);
    assert!(c.timeout(late).may_have_written);
}

#[test]
fn a_strict_write_uses_no_fallback() {
    let (mut c, p, _) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    let rejected = c.rejected_immediately(p[0], put(KEY, "v").with(w(3).sloppy(false)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    c.store(p[0], put(KEY, "v").with(w(2).sloppy(false)));
    assert_eq!(c.all_hints(), 0);
    // The same applies if the bucket disables sloppy quorums.
    let changes = properties(|p| p.sloppy = Some(false));
    c.open_links(p[2]);
    c.manage(p[0], BucketAction::Create(changes));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v"));
    assert_eq!(c.all_hints(), 0);
}

#[test]
fn a_fallback_replaces_a_primary_that_is_lost_during_a_write() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    let write = c.submit(p[0], put(KEY, "v").with(w(3)));
    c.close_links(p[1]);
    c.settle();
    assert!(c.is_written(write));
    assert_eq!(c.hints(f[0]), 1);
}

#[test]
fn a_fallback_replaces_a_full_primary_but_no_overloaded_one() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.set_free_bytes(p[1], 1);
    c.store(p[0], put(KEY, "v").with(w(3)));
    assert_eq!(c.hints(f[0]), 1);
    // The primary is reachable and rejects the hint. So the hint stays until the primary has space.
    c.run_for_handoff();
    assert_eq!(c.hints(f[0]), 1);
    c.set_free_bytes(p[1], 1_000);
    c.run_for_handoff();
    assert_eq!((c.all_hints(), c.live(p[1], KEY).len()), (0, 1));

    let (mut c, p, _) = with_roles(Cluster::of(4));
    let write = c.submit(p[0], put(KEY, "v").with(w(3)));
    let id = c.request_id(p[0], p[1]);
    c.lose(p[0], p[1]);
    c.inject_reply(
        p[1],
        p[0],
        id,
        ReplicaReply::Rejected(Rejection::Overloaded),
    );
    assert_matches!(c.response(write), Response::QuorumTimeout(_));
    c.settle();
    assert_eq!(c.all_hints(), 0);
}

#[test]
fn a_fallback_with_too_many_hints_does_not_count_for_a_write() {
    let c = Cluster::limited(4, |l| l.hint_bytes_max = 200);
    let (mut c, p, f) = with_roles(c);
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    let long = "x".repeat(200);
    let timeout = c.call(p[0], put(KEY, &long).with(w(3))).timeout();
    assert!(timeout.needed == 3 && timeout.may_have_written);
    c.store(p[0], put(KEY, &long).with(w(2)));
    // The fallback holds only the value that it has acknowledged. After the handoff it has space
    // for new hints.
    assert_eq!(c.hinted(f[0], KEY).live().len(), 1);
    c.open_links(p[2]);
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "w").with(w(3)));
}

#[test]
fn total_hints_across_targets_are_limited() {
    let mut c = Cluster::limited(12, |l| l.hint_bytes_max = 1_000);
    (2..12).for_each(|node| c.disconnect(node));
    for number in 0..300 {
        c.submit(0, put(&number.to_string(), "v"));
        c.run_for(20 * MS);
    }
    let hints = c.nodes[0].pending_hints();
    let bytes: u64 = hints.iter().map(|hints| hints.bytes).sum();
    assert!(
        hints.len() > 4 && (3_800..=4_000).contains(&bytes),
        "{hints:?}"
    );
}

#[test]
fn no_hints_are_stored_on_a_nearly_full_disk() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.set_free_bytes(f[0], 1);
    assert!(!c.call(p[0], put(KEY, "v").with(w(3))).is_written());
    assert_eq!(c.all_hints(), 0);
}

#[test]
fn the_number_of_pending_hint_writes_is_limited() {
    let c = Cluster::limited(4, |l| l.hint_writes_max = 1);
    let (mut c, p, f) = with_roles(c);
    c.close_links(p[2]);
    let first = c.submit(p[0], put(KEY, "v").with(w(3)));
    let second = c.submit(p[0], put(KEY, "v").with(w(3)));
    assert_eq!(
        c.in_flight(|e| e.has_endpoints(p[0], f[0]) && is_merge(e)),
        1
    );
    c.settle();
    assert!(c.is_written(first));
    assert_matches!(c.response(second), Response::QuorumTimeout(_));
    // The first write has finished, so the coordinator may request another hint.
    c.store(p[0], put(KEY, "v").with(w(3)));
}

#[test]
fn a_fallback_that_reconnects_during_a_write_counts_and_frees_its_hint_slot() {
    let c = Cluster::limited(4, |l| l.hint_writes_max = 1);
    let (mut c, p, f) = with_roles(c);
    let write = c.submit(p[0], put(KEY, "v").with(w(3)));
    c.unlink(p[0], f[0]);
    c.link(p[0], f[0]);
    c.close_links(p[1]);
    c.settle();
    assert!(c.is_written(write));
    c.store(p[0], put(KEY, "w").with(w(3)));
}

#[test]
fn fallbacks_count_only_for_the_quorum_of_their_own_region() {
    let regions = ["eu", "eu", "eu", "eu", "us", "us", "us"];
    let mut c = Cluster::in_regions(&regions);
    let eu = |nodes: &[usize]| -> Vec<usize> { nodes.iter().copied().filter(|n| *n < 4).collect() };
    let mine = eu(&c.replicas(KEY));
    let spare = eu(&c.fallbacks(KEY));
    assert_eq!((mine.len(), spare.len()), (3, 1));
    let each = w(Quorum::Each);
    c.close_links(mine[1]);
    c.close_links(mine[2]);
    // The remaining primary of the region and the region's fallback are enough.
    c.store(mine[0], put(KEY, "v").with(each));
    assert_eq!(c.hints(spare[0]), 1);
    c.close_links(spare[0]);
    let rejected = c.rejected_immediately(mine[0], put(KEY, "v").with(each));
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

// ---- Fallbacks as coordinators, and reads ----

#[test]
fn a_fallback_coordinates_while_all_primaries_are_down() {
    let (mut c, p, f) = with_roles(Cluster::of(5));
    p.iter().for_each(|node| c.close_links(*node));
    let seen = c.call(f[0], put(KEY, "v")).context();
    assert_eq!(c.hints(f[0]), 3, "it keeps it for each of them");
    assert_eq!(c.hints(f[1]), 1, "and this one for the second");
    assert_eq!(c.read(f[1], get(KEY)), ["v"]);
    // Three replicas are too many, because only two nodes are up. A strict read fails because it
    // needs primaries.
    let rejected = c.rejected_immediately(f[0], put(KEY, "v").with(w(3)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    let rejected = c.rejected_immediately(f[0], get(KEY).with(Options::default().sloppy(false)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    c.store(f[1], put(KEY, "w").with_context(&seen));
    // The fallbacks return the new value.
    assert_eq!(c.read(f[0], get(KEY)), ["w"]);

    p.iter().for_each(|node| c.open_links(*node));
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
    for node in p {
        assert_eq!(c.live(node, KEY).len(), 1, "n{node}");
    }
    c.change(f[0], delete(KEY));
}

#[test]
fn a_restarted_fallback_generates_new_dots() {
    let (mut c, p, f) = with_roles(Cluster::of(5));
    p.iter().for_each(|node| c.close_links(*node));
    c.store(f[0], put(KEY, "v"));
    c.restart(f[0], 0);
    c.up(f[0], f[1]);
    c.store(f[0], put(KEY, "w").with_empty_context());
    assert_eq!(sorted(c.read(f[0], get(KEY))), ["v", "w"]);
}

#[test]
fn a_read_asks_fallbacks_only_if_too_few_primaries_are_up() {
    let (mut c, p, f) = with_roles(Cluster::of(5));
    c.store(p[0], put(KEY, "old"));
    c.close_links(p[2]);
    let read = c.submit(p[0], get(KEY));
    assert!(c.wire.iter().all(|e| !f.contains(&e.to)));
    c.settle();
    assert_eq!(c.returned_values(read), ["old"]);

    // The new value is on a fallback, and on a primary that goes down as well.
    c.close_links(p[1]);

    let seen = c.response(read).context();
    c.store(p[0], put(KEY, "new").with_context(&seen).with(w(2)));
    c.close_links(p[0]);
    for fallback in &f {
        c.link(*fallback, p[1]);
    }
    // No hint has been handed off yet.
    let hinted = f.iter().filter(|n| c.hints(**n) > 0).count();
    assert!(hinted > 0);
    let (response, explanation) = c.call(p[1], get(KEY).with(r(3)).explained()).explained();
    let siblings = response.siblings();
    assert_eq!(siblings.len(), 1, "the fallback's removal counts as well");
    let stood_in: Vec<_> = explanation
        .replicas
        .iter()
        .filter_map(|r| Some((r.node.clone(), r.fallback_for.clone()?)))
        .collect();
    assert_eq!(stood_in.len(), 2, "{explanation:?}");
    let rejected = c.rejected_immediately(p[1], get(KEY).with(r(2).pr(2)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    // Read repair did not write to the fallbacks.
    for node in f {
        assert_eq!(c.nodes[node].inspect().stored(BUCKET, KEY), None);
    }
}

#[test]
fn a_fallback_without_a_hint_does_not_count_for_a_read() {
    // Regression test: the primary's digest was compared with the empty response of a fallback, and
    // the read returned "absent".
    let (mut c, p, f) = with_roles(Cluster::of(5));
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.close_links(p[2]);
    for coordinator in [p[0], p[1]] {
        let other = if coordinator == p[0] { p[1] } else { p[0] };
        let read = c.submit(coordinator, get(KEY).with(r(3)));
        // The response of the fallback arrives before the digest of the other primary.
        c.deliver_all(|e| e.involves(f[0]));
        c.deliver(coordinator, other);
        c.settle();
        assert_eq!(c.returned_values(read), ["v"]);
    }
}

#[test]
fn the_explanation_names_fallbacks_and_their_primaries() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    let write = c.call(p[0], put(KEY, "v").with(w(3)).explained());
    let (_, explanation) = write.explained();
    let last = explanation.replicas.last().expect("four");
    assert_eq!(last.node, format!("n{}", f[0]));
    assert_eq!(last.fallback_for, Some(format!("n{}", p[2])));
    let steps: Vec<&str> = last.steps.iter().map(|s| s.description.as_str()).collect();
    assert_eq!(steps, ["hint sent", "stored and synced"]);
}

#[test]
fn a_coordinating_fallback_is_in_its_own_explanation() {
    let (mut c, p, f) = with_roles(Cluster::of(5));
    p.iter().for_each(|node| c.close_links(*node));
    let (_, explanation) = c.call(f[0], put(KEY, "v").explained()).explained();
    let stood_in: Vec<_> = explanation.replicas[3..]
        .iter()
        .map(|r| (r.node.clone(), r.fallback_for.clone().expect("a primary")))
        .collect();
    let name = |node: usize| format!("n{node}");
    assert_eq!(
        stood_in,
        [(name(f[0]), name(p[0])), (name(f[1]), name(p[1]))]
    );
    // A fallback that is asked later stores the same record as the first one.
    assert_eq!(c.hinted(f[0], KEY), c.hinted(f[1], KEY));
}

// ---- Handoff ----

/// A fallback holds a hint for the third primary, which is back. The handoff message is in flight.
fn during_handoff() -> (Cluster, [usize; 3], Vec<usize>) {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.open_links(p[2]);
    c.pass(MS);
    c.deliver_all(is_commit_report);
    assert_eq!(
        c.in_flight(|e| e.has_endpoints(f[0], p[2]) && is_merge(e)),
        1
    );
    (c, p, f)
}

#[test]
fn a_hint_is_deleted_only_after_its_target_has_synced_it() {
    let (mut c, p, f) = during_handoff();
    c.deliver(f[0], p[2]);
    assert_eq!(c.hints(f[0]), 1, "it is not on disk yet");
    c.settle();
    assert_eq!((c.hints(f[0]), c.live(p[2], KEY).len()), (0, 1));
}

#[test]
fn a_target_that_restarts_before_its_sync_gets_the_hint_again() {
    let (mut c, p, f) = during_handoff();
    c.deliver(f[0], p[2]);
    c.restart(p[2], 0);
    assert_eq!(c.live(p[2], KEY).len(), 0);
    for other in (0..4).filter(|n| *n != p[2]) {
        c.down(other, p[2]);
    }
    c.open_links(p[2]);
    c.run_for_handoff();
    assert_eq!((c.hints(f[0]), c.live(p[2], KEY).len()), (0, 1));
}

#[test]
fn a_holder_that_restarts_during_the_handoff_repeats_it() {
    let (mut c, p, f) = during_handoff();
    c.deliver(f[0], p[2]);
    c.sync(p[2]);
    // The response arrives after the holder's restart.
    c.restart(f[0], 0);
    c.settle();
    assert_eq!(c.hints(f[0]), 1);
    c.open_links(f[0]);
    c.run_for_handoff();
    assert_eq!((c.hints(f[0]), c.live(p[2], KEY).len()), (0, 1));
}

#[test]
fn a_handoff_without_a_response_is_repeated() {
    let (mut c, p, f) = during_handoff();
    c.lose(f[0], p[2]);
    c.run_for_handoff();
    assert_eq!((c.hints(f[0]), c.live(p[2], KEY).len()), (0, 1));
}

#[test]
fn a_hint_that_changes_during_its_handoff_is_kept() {
    let (mut c, p, f) = during_handoff();
    // The coordinator loses its connection to the target again, and sends a second value to the
    // holder.
    c.down(p[0], p[2]);
    let write = c.submit(p[0], put(KEY, "w").with_empty_context().with(w(3)));
    c.deliver(p[0], f[0]);
    c.sync(f[0]);
    c.replicate(f[0], p[2]);
    assert_eq!(
        c.hints(f[0]),
        1,
        "the target has only the first of two values"
    );
    assert_eq!(c.live(p[2], KEY).len(), 1);
    c.run_for_handoff();
    assert!(c.is_written(write));
    assert_eq!((c.hints(f[0]), c.live(p[2], KEY).len()), (0, 2));
}

#[test]
fn hints_of_a_dropped_bucket_are_deleted() {
    // The holder learns of the drop while the target is down.
    let (mut c, p, _) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.submit(p[0], drop_bucket());
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
    // The target learns of the drop while the holder is down. The holder learns of it at the
    // handoff.
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    c.close_links(f[0]);
    c.open_links(p[2]);
    c.close_links(f[0]);
    c.submit(p[0], drop_bucket());
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 1);
    c.open_links(f[0]);
    c.run_for_handoff();
    assert_eq!((c.all_hints(), c.live(p[2], KEY).len()), (0, 0));
}

#[test]
fn handoff_respects_its_rate_limit_and_completes() {
    let c = Cluster::limited(4, |l| l.background_bytes_per_second = 10_000);
    let (mut c, p, _) = with_roles(c);
    c.close_links(p[2]);
    let target = p[2];
    let value = "x".repeat(1_000);
    for i in 0..200 {
        c.store(p[0], put(&format!("k{i}"), &value));
    }
    // The limit applies to each node separately.
    let before = (0..4).map(|at| c.hints(at)).max().expect("four nodes");
    assert!(before > 40, "{before}");
    c.open_links(target);
    let mut took = 0;
    while c.all_hints() > 0 {
        c.pass(100 * MS);
        c.settle();
        took += 1;
        assert!(took < 600, "{} hints are left", c.all_hints());
    }
    // The handoff takes a second for ten hints, except for the last slice of 32 hints.
    let least = (before - 32) as usize;
    assert!(
        took >= least,
        "{before} hints of 1 KB in {took} tenths of a second"
    );
    assert!(c.nodes.iter().all(|node| node.inspect().is_idle()));
}
