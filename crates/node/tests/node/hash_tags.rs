//! Hash tags in buckets of kind `redis`: the keys of a hash tag are on the same replicas, and one
//! write can change or read several of them.

use quorate_crdt::Operation;
use quorate_crdt::redis::{KeyCommand, Reply};
use quorate_node::Limits;
use quorate_protocol::{Action, Condition, KeyResponse, Rejection, Request, Response};

use crate::harness::*;

/// The first reply for each key of a write.
fn replies(response: Response) -> Vec<Reply> {
    let Response::Keys(keys) = response else {
        panic!("{response:?}");
    };
    let first = |key: KeyResponse| reply_in(&key.into());
    keys.into_iter().map(first).collect()
}

#[test]
fn the_keys_of_a_hash_tag_are_on_the_same_replicas() {
    let mut c = Cluster::for_redis(&["here"; 5]);
    // The last name stands for the bytes `{ada}` and 255.
    let keys = ["ada", "{ada}:cart", "x:{ada}:{bob}", "\\x7b6164617dff"];
    for (at, key) in keys.into_iter().enumerate() {
        c.redis(at, key, "SET x");
        let has_key = |at: &usize| !c.record(*at, key).is_empty();
        assert_eq!(
            (0..5).filter(has_key).collect::<Vec<_>>(),
            sorted(c.replicas("ada"))
        );
    }
    let both = batch(&[run("{ada}:cart", "GETDEL"), run("{bob}:cart", "GETDEL")]);
    assert!(
        c.call(0, both)
            .rejection_message(Rejection::InvalidArgument)
            .contains("same hash tag")
    );
}

/// A listing of all partitions takes only a few keys of each. A watch of a hash tag needed many
/// pages.
#[test]
fn a_listing_within_a_hash_tag_fills_its_page_from_one_partition() {
    let mut c = Cluster::for_redis(&["here"; 5]);
    for number in 0..100 {
        c.redis(0, &format!("{{ada}}:{number}"), "SET x");
    }
    let at = c.replicas("ada")[0];
    let caller = c.submit(at, Request::List(list("{ada}", 100)));
    assert_eq!(c.recipients(|_| true).len(), 1);
    assert_eq!(c.wait_for(caller).listing().keys.len(), 100);
}

#[test]
fn a_read_only_transaction_is_not_replicated() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let [first, second, third] = c.primaries("t");
    c.call(first, batch(&[run("{t}a", "SET 1"), run("{t}b", "SET 2")]));
    // The first replica compares its data with the others, and then needs no reads.
    c.run_for(5 * SECOND);
    let caller = c.submit(first, batch(&[run("{t}a", "GET"), run("{t}b", "GET")]));
    c.lose(first, second);
    c.lose(first, third);
    c.sync(first);
    assert_eq!(
        replies(c.response(caller).clone()),
        ["1", "2"].map(Reply::bulk)
    );
}

/// A script has run its commands already. But the frontend may have had other limits than the node.
#[test]
fn a_command_that_fails_in_a_write_with_conditions_rejects_all_keys() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let both = batch(&[run("{t}a", "SET 1"), run("{t}b", "INCRBY x")]);
    let response = c.call(
        0,
        both.with_empty_context().on_condition(Condition::Unchanged),
    );
    assert!(
        response
            .rejection_message(Rejection::Conflict)
            .contains("not an integer")
    );
    assert_eq!(c.redis(0, "{t}a", "EXISTS"), Reply::Int(0));
}

#[test]
fn a_watched_version_fails_after_a_new_tombstone_or_its_possible_purge() {
    let limits = Limits {
        tombstone_gc_interval: SECOND,
        ..Limits::default()
    };
    let mut c = Cluster::for_redis_with(&["here"; 3], limits);
    let request = |command| write_key("k", Action::change(Operation::Redis(command).encode()));
    let come_and_go = |c: &mut Cluster| ["SADD a", "SREM a"].map(|line| c.redis(0, "k", line));
    come_and_go(&mut c);
    let Reply::Bulk(version) = reply_in(&c.call(0, request(KeyCommand::version()))) else {
        panic!("no version");
    };
    let holds = |c: &mut Cluster, age_ms| {
        // The bucket is never flushed, so its generation does not matter.
        let condition = KeyCommand::if_version(version.clone(), age_ms, u32::MAX);
        let response = c.call(0, request(condition));
        !matches!(response, Response::Rejected(Rejection::ConditionFailed(_)))
    };
    assert!(holds(&mut c, 0));
    c.run_for(10 * SECOND);
    assert!(c.record(0, "k").is_empty());
    assert!(
        holds(&mut c, 0),
        "the purge of an earlier tombstone is no change"
    );
    assert!(!holds(&mut c, 1_000));
    come_and_go(&mut c);
    assert!(!holds(&mut c, 0));
}

#[test]
fn the_keys_of_a_write_share_one_budget() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let write = |count: usize| {
        let grow = |number| run(&format!("{{t}}{number}"), "SETRANGE 4000000 x");
        batch(&(0..count).map(grow).collect::<Vec<_>>())
    };
    let why = c
        .call(0, write(1_000))
        .rejection_message(Rejection::InvalidArgument);
    assert!(why.contains("split"), "{why}");
    assert_eq!(c.redis(0, "{t}0", "EXISTS"), Reply::Int(0));
    assert_eq!(replies(c.call(0, write(2))), vec![Reply::Int(4_000_001); 2]);
}

#[test]
fn the_scrub_finds_the_largest_hash_tag() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..Limits::default()
    };
    let mut c = Cluster::for_redis_with(&["here"; 3], limits);
    for number in 0..50 {
        c.redis(0, &format!("user:{number}"), "SET x");
        c.redis(0, &format!("{{app}}:{number}"), "SET x");
    }
    c.run_for(10 * SECOND);
    let largest = c.nodes[0].largest_partition().expect("it was scrubbed");
    assert_eq!(
        largest.group.expect("the bucket has hash tags").group,
        "app"
    );
}

/// The second replica does not reach the first one, and makes a write with the third one.
#[test]
fn a_read_only_transaction_reads_a_quorum_while_a_replica_is_unreachable() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let [first, second, _] = c.primaries("t");
    c.call(first, batch(&[run("{t}a", "SET 1"), run("{t}b", "SET 1")]));
    c.unlink(first, second);
    c.run_for(20 * SECOND);
    c.call(second, batch(&[run("{t}a", "SET 2"), run("{t}b", "SET 2")]));
    let read = c.call(first, batch(&[run("{t}a", "GET"), run("{t}b", "GET")]));
    assert_eq!(replies(read), ["2", "2"].map(Reply::bulk));
}

#[test]
fn a_read_only_transaction_needs_only_a_read_quorum() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let [first, second, third] = c.primaries("t");
    c.call(first, batch(&[run("{t}a", "SET 1"), run("{t}b", "SET 2")]));
    c.disconnect(second);
    c.disconnect(third);
    c.run_for(5 * SECOND);
    let read = || batch(&[run("{t}a", "GET"), run("{t}b", "GET")]);
    assert!(c.call(first, read()).nothing_happened());
    let alone = c.call(first, read().with(r(1)));
    assert_eq!(replies(alone), ["1", "2"].map(Reply::bulk));
}
