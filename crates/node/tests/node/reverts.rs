//! Nodes that are reverted to a snapshot together with their memory (rule R20).

use quorate_node::Input;
use quorate_protocol::{BucketKind, Rejection};
use quorate_ring::NodeId;

use crate::harness::*;

/// Three nodes that have verified each other. Node 0 has written [`KEY`], so it has an actor id.
fn running() -> Cluster {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "before").with(w(3)));
    c.run_for(2 * SECOND);
    c
}

/// Replaces a node with that of `snapshot`. It believes that its connections are open.
fn revert(c: &mut Cluster, at: usize, mut snapshot: Cluster) {
    c.disconnect(at);
    std::mem::swap(&mut c.nodes[at], &mut snapshot.nodes[at]);
    std::mem::swap(&mut c.disks[at], &mut snapshot.disks[at]);
}

/// Delivers a peer's hello. Returns whether the node concludes that it was reverted.
fn greet(c: &mut Cluster, from: usize, to: usize) -> bool {
    let hello = c.nodes[from].hello_for(NodeId(to as u64));
    c.input(to, Input::Hello(NodeId(from as u64), hello));
    c.nodes[to].has_reverted()
}

/// Restarts a node that has detected a revert, and waits for its recovery.
fn recover(c: &mut Cluster, at: usize) {
    c.close_links(at);
    c.stop_and_start(at);
    c.reconnect(at);
    c.run_for(10 * SECOND);
    assert_eq!(c.nodes[at].inspect().incomplete_vnodes(), 0);
}

#[test]
fn writes_before_and_after_a_revert_survive() {
    let mut c = running();
    let keys = c.keys_of_one_partition(20);
    let snapshot = || {
        let mut c = running();
        c.store(0, put(&keys[0], "old"));
        c
    };
    c.store(0, put(&keys[0], "old"));
    for key in &keys[..10] {
        c.store(0, put(key, "forgotten"));
    }
    // No commit report has been sent since the snapshot.
    revert(&mut c, 0, snapshot());

    assert!(greet(&mut c, 1, 0));
    recover(&mut c, 0);
    for key in &keys[10..] {
        c.store(0, put(key, "new"));
    }
    c.run_for(5 * SECOND);
    for (index, key) in keys.iter().enumerate() {
        let expected = if index < 10 { "forgotten" } else { "new" };
        for at in 0..3 {
            assert_eq!(c.live(at, key), [expected], "{key} on n{at}");
        }
    }
}

#[test]
fn write_between_a_revert_and_its_detection_replaces_nothing() {
    let mut c = running();
    c.store(0, put(KEY, "acknowledged"));
    revert(&mut c, 0, running());
    c.pass(SECOND / 1_000);
    // This put gets the same dot, and the greater payload would win. More requests are sent than
    // in the forgotten time.
    let lost = c.submit(0, put(KEY, "zz, never acknowledged"));
    for index in 0..50 {
        c.submit(0, put(&format!("other-{index}"), "lost"));
    }
    c.settle();

    assert!(greet(&mut c, 2, 0));
    // The driver closes all connections, so the node cannot forward this put.
    c.close_links(0);
    assert!(matches!(
        c.rejected(0, put("late", "v").with(w(1))),
        Rejection::Recovering(_)
    ));
    recover(&mut c, 0);
    assert!(!c.is_written(lost));
    for at in 0..3 {
        assert_eq!(c.live(at, KEY), ["acknowledged"], "on n{at}");
    }
}

/// A dot that stayed in the dot clock would make the node take the acknowledged value for a removed
/// one, and remove it with its next write to that key.
#[test]
fn dot_of_a_discarded_write_is_forgotten() {
    let mut c = running();
    let mut keys = c.keys_of_one_partition(3);
    keys.retain(|key| key != KEY);
    let snapshot = || {
        let mut c = running();
        c.store(0, put(&keys[0], "old").with(w(3)));
        c
    };
    c.store(0, put(&keys[0], "old").with(w(3)));
    c.store(0, put(&keys[1], "acknowledged"));
    let dot = c.first_dot(0, &keys[1]);
    revert(&mut c, 0, snapshot());
    c.pass(SECOND / 1_000);
    c.submit(0, put(&keys[0], "never acknowledged"));
    c.settle();
    assert_eq!(c.first_dot(0, &keys[0]), dot);

    assert!(greet(&mut c, 1, 0));
    let clock = c.nodes[0].inspect().dot_clock_for_key(BUCKET, &keys[1]);
    assert!(!clock.unwrap().contains(dot));
    recover(&mut c, 0);
    assert_eq!(c.live(0, &keys[0]), ["old"]);
    assert_eq!(c.live(0, &keys[1]), ["acknowledged"]);
}

#[test]
fn revert_to_an_earlier_run_is_detected() {
    let mut c = running();
    c.store(0, put(KEY, "forgotten"));
    c.reboot(0);
    c.run_for(2 * SECOND);
    revert(&mut c, 0, running());

    assert!(greet(&mut c, 1, 0));
}

#[test]
fn restarted_peer_detects_a_revert_by_commit_numbers() {
    let mut c = running();
    c.store(0, put(KEY, "forgotten"));
    c.run_for(2 * SECOND);
    revert(&mut c, 0, running());
    c.restart(1, usize::MAX);
    // The node passes the forgotten commit number, and reports that on its dead connections.
    for index in 0..20 {
        c.submit(0, put(&format!("other-{index}"), "lost"));
    }
    c.run_for(2 * SECOND);

    assert!(greet(&mut c, 1, 0));
}

#[test]
fn reverted_proposer_forgets_the_entries_of_its_reused_ballot() {
    let snapshot = || {
        let mut c = Cluster::at_rest_with_spares(3, 0, no_maintenance())
            .with_bucket(linearizable(BucketKind::MultiValue));
        let [owner, ..] = c.primaries(KEY);
        c.store(owner, put(KEY, "before"));
        c.run_for(2 * SECOND);
        c
    };
    let mut c = snapshot();
    let [owner, second, _] = c.primaries(KEY);
    c.store(owner, put(KEY, "acknowledged"));
    c.run_for(2 * SECOND);
    revert(&mut c, owner, snapshot());
    c.set_clock_to(owner, c.now_ms());
    c.submit(owner, put(KEY, "computed on a stale record"));
    c.settle();
    assert_eq!(c.acceptor(owner).accepted.log.len(), 1);

    assert!(greet(&mut c, second, owner));
    recover(&mut c, owner);
    assert_eq!(c.call_and_wait(owner, get(KEY)).values(), ["acknowledged"]);
}

#[test]
fn lost_messages_partitions_pauses_and_restarts_are_no_revert() {
    let mut c = running();
    let assert_no_revert = |c: &mut Cluster| {
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            assert!(!greet(c, from, to), "n{to} after the hello of n{from}");
        }
    };
    c.submit(0, put(KEY, "reply lost"));
    c.deliver(0, 1);
    c.sync(1);
    c.disconnect(0);
    assert_no_revert(&mut c);

    c.store(0, put(KEY, "isolated").with(w(1)));
    c.pass(600 * SECOND);
    assert_no_revert(&mut c);

    c.reconnect(0);
    c.run_for(3 * SECOND);
    for at in 0..3 {
        c.reboot(at);
        assert_no_revert(&mut c);
        c.run_for(3 * SECOND);
        assert_no_revert(&mut c);
    }
    assert_eq!(c.total("LossDetected"), 0);
}
