//! The rounds of Paxos: what a proposer adopts, what it stores, and when it responds.

use quorate_crdt::Value;
use quorate_protocol::{BucketKind, Condition, Rejection, ReplicaReply, Vote};

use super::{accept_alone, caught_up, choose_unnoticed, current, empty, fenced, stocked};
use crate::harness::*;

#[test]
fn l3_a_new_owner_adopts_an_accepted_write() {
    let (mut c, [owner, second, third]) = stocked();
    choose_unnoticed(&mut c, owner, third, put(KEY, "new"));
    c.disconnect(owner);
    c.assert_live(0..3, KEY, &["old"]);
    assert_eq!(current(&mut c, second), ["new"]);
}

#[test]
fn l3_a_term_continues_if_no_other_node_has_proposed() {
    let (mut c, [owner, _, third]) = stocked();
    let earlier = c.propose(owner, put(KEY, "earlier"));
    c.unlink(owner, third);
    c.link(owner, third);
    let later = c.submit(owner, put(KEY, "later"));
    c.grant_ownership();
    c.settle();
    assert_eq!(c.event_count(owner, "BallotPrepared"), 2);
    assert!(c.response(earlier).token() < c.response(later).token());
    assert_eq!(current(&mut c, owner), ["later"]);
}

/// No replica ever merges the dot of the dropped entry. It would be a permanent gap in all clocks.
#[test]
fn l3_an_owner_that_drops_an_entry_takes_a_new_actor_id() {
    let (mut c, [owner, second, _]) = stocked();
    let before = c.first_dot(owner, KEY).actor;
    accept_alone(&mut c, owner, put(KEY, "dropped"));
    assert_eq!(current(&mut c, second), ["old"]);
    c.reconnect(owner);
    fenced(&mut c, owner, put(KEY, "new"));
    assert_ne!(c.first_dot(owner, KEY).actor, before);
}

#[test]
fn l4_an_acceptor_votes_only_after_its_sync() {
    let (mut c, [owner, second, _]) = stocked();
    c.propose(owner, put(KEY, "new"));
    c.deliver_all(is_accept);
    c.write_disk(second);
    assert_eq!(c.in_flight(is_vote), 0);
    c.sync(second);
    assert_eq!(c.in_flight(is_vote), 1);
}

#[test]
fn l4_each_round_needs_the_vote_of_the_owner() {
    let (mut c, [owner, ..]) = caught_up();
    let caller = c.submit(owner, put(KEY, "new"));
    c.settle_without_disk(owner);
    assert_eq!(c.log_entries(), 3);
    c.assert_live(0..3, KEY, &["old"]);
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn l4_an_acceptor_rejects_a_lower_ballot_even_after_a_power_loss() {
    let (mut c, [owner, second, third]) = stocked();
    c.propose(owner, put(KEY, "late"));
    let late = c.take_accept(third);
    c.disconnect(owner);
    c.propose(second, get(KEY));
    let promised = c.acceptor(third).promised;

    c.disconnect(third);
    c.restart(third, 0);
    c.reconnect(owner);
    c.reconnect(third);
    c.deliver_all(is_commit_report);
    let reply = c.reply_to_proposer(late);
    assert_eq!(reply, ReplicaReply::Vote(Vote::Rejected(promised)));
    assert!(c.acceptor(third).accepted.log.is_empty());
}

#[test]
fn l5_a_new_owner_reads_the_writes_that_have_left_the_log() {
    let (mut c, [owner, second, third]) = stocked();
    c.disconnect(second);
    c.store(owner, put(KEY, "new"));
    c.run_for(SECOND);
    assert!(c.acceptor(third).accepted.log.is_empty());
    c.disconnect(owner);
    c.reconnect(second);
    assert_eq!(c.live(second, KEY), ["old"]);
    assert_eq!(current(&mut c, second), ["new"]);
}

#[test]
fn l5_an_owner_catches_up_again_in_each_term() {
    let (mut c, [owner, second, _]) = caught_up();
    c.disconnect(owner);
    fenced(&mut c, second, put(KEY, "new"));
    c.run_for(SECOND);
    c.reconnect(owner);
    let caller = c.submit(owner, get(KEY));
    c.run_without(SECOND, is_exchange);
    assert_eq!(c.returned_values(caller), ["new"]);
}

#[test]
fn l6_a_write_sees_the_earlier_writes_of_its_round() {
    let (mut c, [owner, ..]) = caught_up();
    c.change(owner, delete(KEY));
    c.propose(owner, get(KEY));
    let insert = |at: usize| put(KEY, &at.to_string()).on_condition(Condition::Absent);
    let callers = [0, 1, 2].map(|number| c.submit(owner, insert(number)));
    c.settle();
    assert_eq!(callers.map(|one| c.is_written(one)), [true, false, false]);
    assert_eq!(current(&mut c, owner), ["0"]);
}

#[test]
fn l6_concurrent_puts_leave_no_siblings() {
    let (mut c, _) = stocked();
    assert_eq!(c.count_successes(|at| put(KEY, &at.to_string())), 3);
    assert_eq!(current(&mut c, 0).len(), 1);
}

#[test]
fn l6_a_context_is_a_condition_that_also_fails_after_a_delete() {
    let (mut c, [owner, ..]) = stocked();
    let seen = c.call(owner, get(KEY)).context();
    let swap = |at: usize| put(KEY, &at.to_string()).with_context(&seen);
    assert_eq!(c.count_successes(swap), 1);
    let rejection = c.rejected(owner, delete(KEY).with_context(&seen));
    assert_matches!(rejection, Rejection::ConditionFailed(_));

    let seen = c.call(owner, get(KEY)).context();
    c.change(owner, delete(KEY));
    let rejection = c.rejected(owner, put(KEY, "new").with_context(&seen));
    assert_matches!(rejection, Rejection::ConditionFailed(_));
}

/// The owner has caught up. It does not know that another node has deleted the key since.
fn with_a_deposed_owner() -> (Cluster, usize) {
    let (mut c, [owner, second, _]) = caught_up();
    c.isolate(owner);
    fenced(&mut c, second, delete(KEY));
    (c, owner)
}

#[test]
fn l7_a_deposed_owner_shows_no_stale_value() {
    let (mut c, owner) = with_a_deposed_owner();
    let caller = c.submit(owner, get(KEY));
    c.settle();
    assert_eq!(c.response_to(caller), None);
    c.end_isolation(owner);
    assert_eq!(c.wait_for(caller), absent());
}

#[test]
fn l7_a_deposed_owner_fails_no_condition_on_a_stale_value() {
    let (mut c, owner) = with_a_deposed_owner();
    let caller = c.submit(owner, put(KEY, "new").on_condition(Condition::Absent));
    c.settle();
    assert_eq!(c.response_to(caller), None);
    c.end_isolation(owner);
    assert!(c.wait_for(caller).is_written());
}

#[test]
fn l7_a_get_does_not_rely_on_a_round_that_began_before_it() {
    let (mut c, [owner, ..]) = caught_up();
    let earlier = c.propose(owner, get(KEY));
    let later = c.submit(owner, get(KEY));
    c.finish_round();
    assert_eq!(c.returned_values(earlier), ["old"]);
    assert_eq!(c.response_to(later), None);
    c.finish_round();
    assert_eq!(c.returned_values(later), ["old"]);
}

#[test]
fn l7_a_get_waits_until_the_entries_in_its_view_are_merged() {
    let (mut c, [owner, ..]) = caught_up();
    c.propose(owner, get(KEY));
    c.submit(owner, put(KEY, "new"));
    let caller = c.submit(owner, get(KEY));
    c.finish_round();
    c.finish_round();
    assert_eq!(c.response_to(caller), None);
    c.finish_round();
    assert_eq!(c.returned_values(caller), ["new"]);
}

#[test]
fn l8_replicas_merge_only_chosen_entries() {
    let (mut c, [owner, second, third]) = stocked();
    c.propose(owner, put(KEY, "new"));
    c.assert_live(0..3, KEY, &["old"]);
    c.finish_round();
    c.assert_live([owner], KEY, &["new"]);
    c.assert_live([second, third], KEY, &["old"]);
    c.finish_round();
    c.assert_live(0..3, KEY, &["new"]);
}

#[test]
fn l8_an_adopted_entry_is_chosen_only_by_a_round_of_the_new_ballot() {
    let (mut c, [owner, second, third]) = stocked();
    choose_unnoticed(&mut c, owner, third, put(KEY, "new"));
    c.disconnect(owner);
    c.propose(second, get(KEY));
    c.assert_live(0..3, KEY, &["old"]);
    c.finish_round();
    c.assert_live([second], KEY, &["new"]);
}

#[test]
fn l8_a_write_is_acknowledged_when_a_majority_has_synced_its_merge() {
    let (mut c, [owner, second, _]) = stocked();
    let caller = c.propose(owner, put(KEY, "new"));
    c.finish_round();
    c.deliver_all(|_| true);
    assert_eq!(c.response_to(caller), None);
    c.sync(second);
    c.deliver_all(|_| true);
    assert!(c.is_written(caller));
    for at in [owner, second] {
        assert_eq!(c.on_disk(at, KEY), c.record(owner, KEY), "n{at}");
    }
}

#[test]
fn l9_an_entry_that_only_the_owner_has_merged_stays_in_the_log() {
    let (mut c, [owner, second, _]) = stocked();
    let caller = c.propose(owner, put(KEY, "new"));
    c.finish_round();
    c.run_without(SECOND, is_accept);
    assert_eq!(c.response_to(caller), None);
    assert_eq!(c.log_entries(), 3);
    c.disconnect(owner);
    assert_eq!(current(&mut c, second), ["new"]);
}

#[test]
fn l9_logs_are_empty_when_idle() {
    let (mut c, [owner, ..]) = stocked();
    c.store(owner, put(KEY, "new"));
    assert_eq!(c.log_entries(), 3);
    c.run_for(SECOND);
    assert_eq!(c.log_entries(), 0);
    c.assert_live(0..3, KEY, &["new"]);
}

#[test]
fn l9_a_stalled_log_is_finished_without_any_client() {
    let (mut c, [owner, second, third]) = caught_up();
    choose_unnoticed(&mut c, owner, third, put(KEY, "new"));
    c.disconnect(owner);
    c.run_for(10 * SECOND);
    assert!(c.event_count(third, "StalledLogResumed") > 0);
    c.assert_live([second, third], KEY, &["new"]);

    c.reconnect(owner);
    c.run_for(10 * SECOND);
    c.assert_live([owner], KEY, &["new"]);
    assert_eq!(c.log_entries(), 0);
}

#[test]
fn l9_a_full_log_takes_no_further_entries() {
    let (mut c, [owner, ..]) = caught_up();
    let value = "v".repeat(100 << 10);
    let callers = [(); 8].map(|()| c.submit(owner, put(KEY, &value)));
    while c.in_flight(is_accept) > 0 {
        let bytes = c.acceptor(owner).accepted.bytes();
        assert!(bytes < (256 << 10) + value.len(), "{bytes}");
        c.finish_round();
    }
    assert!(callers.iter().all(|caller| c.is_written(*caller)));
}

#[test]
fn l10_a_write_in_the_log_is_never_computed_again() {
    let (mut c, [owner, second, third]) = empty(BucketKind::Counter);
    let caller = choose_unnoticed(&mut c, owner, third, increment(1));
    c.isolate(owner);
    fenced(&mut c, second, increment(10));
    c.end_isolation(owner);
    assert!(c.wait_for(caller).timeout().may_have_written);
    assert_eq!(c.value(owner), Some(Value::Counter(11)));
}

#[test]
fn l10_only_a_write_in_the_log_has_an_unknown_outcome() {
    let (mut c, [owner, ..]) = caught_up();
    let logged = c.submit_within(owner, 1_000, put(KEY, "logged"));
    let queued = c.submit_within(owner, 1_000, put(KEY, "queued"));
    c.run_without(2 * SECOND, is_accept);
    assert!(c.timeout(logged).may_have_written);
    assert!(c.response(queued).nothing_happened());
    assert_eq!(current(&mut c, owner), ["logged"]);
}

#[test]
fn duelling_proposers_pass_their_requests_to_a_replica_that_reaches_both() {
    let (mut c, [owner, second, third]) = stocked();
    c.unlink(owner, second);
    fenced(&mut c, owner, put(KEY, "first"));
    fenced(&mut c, second, put(KEY, "second"));
    let preempted = c.call_and_wait(owner, put(KEY, "preempted"));
    assert!(preempted.timeout().may_have_written);
    assert_eq!(c.event_count(owner, "ProposerBackedOff"), 1);

    let prepared = c.event_count(owner, "BallotPrepared");
    fenced(&mut c, owner, put(KEY, "passed on"));
    assert_eq!(c.event_count(owner, "BallotPrepared"), prepared);
    assert!(c.event_count(third, "BallotPrepared") > 0);

    // A new connection ends the backoff.
    c.link(owner, second);
    assert_eq!(current(&mut c, owner), ["passed on"]);
    assert!(c.event_count(owner, "BallotPrepared") > prepared);
}
