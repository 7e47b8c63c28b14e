//! What requests cost: messages, rounds, syncs and rows.

use quorate_protocol::{BucketKind, PropertyChanges};
use quorate_storage::memory::MemoryDisk;

use super::{caught_up, choose_unnoticed, stocked};
use crate::harness::*;

/// The work of all nodes for one write.
#[derive(Debug)]
struct WriteCost {
    messages: usize,
    /// The reads and writes of the rows of its key.
    accesses: usize,
    committed_bytes: u64,
}

fn committed_bytes(c: &Cluster) -> u64 {
    c.disks.iter().map(MemoryDisk::committed_bytes).sum()
}

/// The cost of a write after so many further writes of its key.
fn cost_after(c: &mut Cluster, owner: usize, writes: usize) -> WriteCost {
    for _ in 0..writes {
        c.quietly(|c| c.store(owner, put(KEY, "value")));
    }
    let logged = c.log.len();
    let committed = committed_bytes(c);
    let accesses = c.accesses(KEY, |c| {
        c.store(owner, put(KEY, "value"));
    });
    WriteCost {
        messages: c.log[logged..].matches(" <- n").count(),
        accesses: accesses.len(),
        committed_bytes: committed_bytes(c) - committed,
    }
}

#[test]
fn the_cost_of_a_write_does_not_grow_with_earlier_writes() {
    let (mut c, [owner, ..]) = caught_up();
    let early = cost_after(&mut c, owner, 10);
    let late = cost_after(&mut c, owner, 500);
    // Each of two rounds has a request and a vote for each of two acceptors.
    assert_eq!((early.messages, late.messages), (8, 8));
    assert!(late.accesses <= early.accesses, "{early:?} {late:?}");
    // Greater counters have longer encodings.
    let bytes_max = early.committed_bytes * 5 / 4;
    assert!(late.committed_bytes <= bytes_max, "{early:?} {late:?}");
    assert_eq!(c.log_entries(), 3);
}

#[test]
fn concurrent_writes_share_their_rounds() {
    let (mut c, [owner, ..]) = caught_up();
    let callers = [(); 50].map(|()| c.submit(owner, put(KEY, "new")));
    let mut rounds = 0;
    while c.in_flight(is_accept) > 0 {
        c.finish_round();
        rounds += 1;
    }
    // The first round has only the first write.
    assert_eq!(rounds, 3);
    let tokens = callers.map(|caller| c.response(caller).token());
    assert!(tokens.is_sorted_by(|a, b| a < b));
}

#[test]
fn a_get_needs_one_round_and_no_sync() {
    let (mut c, [owner, ..]) = caught_up();
    let committed = committed_bytes(&c);
    let caller = c.submit(owner, get(KEY));
    c.deliver_all(is_accept);
    c.deliver_all(is_vote);
    assert_eq!(c.returned_values(caller), ["old"]);
    assert!(c.wire.is_empty());
    assert_eq!(committed_bytes(&c), committed);
}

#[test]
fn only_an_owner_that_has_not_caught_up_reads_from_other_replicas() {
    for (is_caught_up, (mut c, [owner, ..])) in [(true, caught_up()), (false, stocked())] {
        for request in [get(KEY), put(KEY, "new")] {
            let caller = c.submit(owner, request);
            c.settle_without(is_read);
            assert_eq!(c.in_flight(is_read) == 0, is_caught_up);
            assert_eq!(c.response_to(caller).is_some(), is_caught_up);
            c.settle();
        }
    }
}

/// Seed 952000868 of the profile `lifecycle`.
#[test]
fn a_new_owner_prefetches_the_records_of_an_adopted_log() {
    let mut c = Cluster::of(3).with_bucket(PropertyChanges {
        group_by: Some("/".to_owned()),
        ..linearizable(BucketKind::MultiValue)
    });
    c.call_and_wait(0, put("g/first", "v"));
    c.run_for(SECOND);
    let owner = (0..3)
        .find(|at| c.event_count(*at, "BallotPrepared") > 0)
        .unwrap();
    let other = (owner + 1) % 3;
    let puts: Vec<_> = (0..20)
        .map(|number| put(&format!("g/{number}"), "v"))
        .collect();
    choose_unnoticed(&mut c, owner, other, batch(&puts));
    c.disconnect(owner);
    c.make_cold();
    assert_eq!(c.call_and_wait(other, get("g/0")).values(), ["v"]);
    assert!(c.cold_reads_max <= 8, "{}", c.cold_reads_max);
}
