//! Layout changes: how a layout is chosen, which requests continue during the change, and which
//! changes are rejected.

use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_node::{Caller, Input, Node};
use quorate_protocol::{
    Answer, ApplyLayout, BucketAction, BucketRequest, LayoutRequest, MaintenanceReply,
    MaintenanceRequest, Message, Options, PropertyChanges, Quorum, Refusal, ReplicaReply,
    ReplicaRequest, Request,
};
use quorate_ring::NodeId;
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use crate::harness::{
    Cluster, Envelope, With, changed, delete, foreign, get, is_written, node_spec, put, r,
    record_with, w,
};
use crate::maintenance::{SECOND, calm, is_exchange, with_gc};
use crate::typed::set_clock;

pub(crate) const KEY: &str = "k";

/// A cluster with five nodes in the layout, and some spare nodes.
pub(crate) fn stage(spares: usize) -> Cluster {
    let regions = vec!["here"; 5 + spares];
    let mut c = Cluster::with_spares(&regions, 5, calm());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    c
}

/// A request for layout 2 with these nodes, all in one region. It declares the nodes in `dead`
/// dead.
pub(crate) fn layout_of(nodes: impl IntoIterator<Item = usize>, dead: &[usize]) -> Request {
    Request::Apply(Box::new(ApplyLayout {
        version: 2,
        nodes: nodes.into_iter().map(|i| node_spec(i, "here")).collect(),
        dead: dead.iter().map(|i| NodeId(*i as u64)).collect(),
        accept_loss: false,
        level: None,
    }))
}

/// The other nodes have just received a change and write it to disk. They do not vote before that
/// is done, so the proposer asks them again.
#[test]
fn a_layout_is_chosen_although_the_disks_of_acceptors_are_busy() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, calm());
    c.quietly(|c| c.run_for(2 * SECOND));
    c.ask(0, Request::SetThrottle(Some(1 << 20)));
    c.sync(0);
    while !c.wire.is_empty() {
        c.deliver_nth(0);
    }
    let caller = c.ask(0, layout_of(0..4, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)), "{}", c.log);
}

pub(crate) fn version(c: &Cluster, at: usize) -> (u64, Option<u64>) {
    let known = c.nodes[at].layouts();
    let next = known.change().map(|change| change.chosen.layout.version());
    (known.current.version(), next)
}

fn refused(c: &Cluster, caller: Caller) -> String {
    match c.answer_to(caller) {
        Some(Answer::Refused(Refusal::Impossible(why))) => why.clone(),
        other => panic!("client {} was told {other:?}", caller.0),
    }
}

pub(crate) fn stored(c: &mut Cluster, at: usize, request: Request) {
    let caller = c.ask(at, request);
    c.settle();
    let answer = c.answer_to(caller);
    assert!(answer.is_some_and(is_written), "{answer:?}");
}

/// Before a node answers reads, other members have to report what they remember of it. New nodes
/// remember nothing. If their reports were needed as well, the old nodes would stop answering
/// reads.
#[test]
fn joining_nodes_do_not_stop_reads_on_the_old_nodes() {
    let mut c = stage(6);
    stored(&mut c, 0, put(KEY, "v").with(w(2)));
    let caller = c.ask(0, layout_of(0..11, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    assert_eq!(version(&c, 0), (1, Some(2)), "{}", c.log);
    for at in 0..5 {
        let strict = c.ask(at, get(KEY).with(r(2)));
        c.settle();
        assert_eq!(c.shown(strict), ["v"]);
        assert_eq!(c.nodes[at].ready(), Ok(()));
    }
    c.run_for(20 * SECOND);
    assert!((0..11).all(|at| version(&c, at) == (2, None)), "{}", c.log);
}

/// The other nodes do not tell it their clocks before it joins. It needs none to forward requests.
#[test]
fn a_node_that_has_not_joined_is_ready() {
    let mut c = stage(1);
    for at in 0..6 {
        set_clock(&mut c, at, 0);
    }
    c.quietly(|c| c.run_for(2 * SECOND));
    assert_eq!(c.nodes[5].ready(), Ok(()));
    stored(&mut c, 5, put(KEY, "v"));
}

/// Records take longer than the joining node waits at first. It learns how long it has to wait.
#[test]
fn a_node_joins_over_a_slow_link() {
    let mut c = stage(1);
    for at in 0..5 {
        c.store_record(at, KEY, &record_with(&[(foreign(1), "v")], &[]));
    }
    let caller = c.ask(0, layout_of(0..6, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    c.run_with_delay(120 * SECOND, 8 * SECOND, |e| {
        let Message::Reply(_, ReplicaReply::Maintenance(reply)) = &e.message else {
            return false;
        };
        e.to == 5 && matches!(**reply, MaintenanceReply::Records(_))
    });
    assert!((0..6).all(|at| version(&c, at) == (2, None)), "{}", c.log);
}

/// A node that bootstraps for the first time has not lost any state.
#[test]
fn a_bootstrapping_node_reports_no_lost_state() {
    let mut c = stage(1);
    stored(&mut c, 0, put(KEY, "v").with(w(2)));
    let caller = c.ask(0, layout_of(1..6, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    assert!(
        (0..6).any(|at| c.nodes[at].incomplete_vnodes() > 0),
        "{}",
        c.log
    );
    for at in 0..6 {
        assert_eq!(c.nodes[at].maintenance_status().recovering, 0, "n{at}");
    }
}

/// The proposer reports success only after the layout is on its own disk and other nodes know it.
#[test]
fn apply_succeeds_only_after_the_layout_is_synced_and_shared() {
    let mut c = stage(1);
    let caller = c.ask(0, layout_of(0..6, &[]));
    // The disk of the proposer is slow. The other nodes are enough to choose the layout.
    loop {
        while !c.wire.is_empty() {
            c.deliver_nth(0);
        }
        let behind = (1..6).find(|at| {
            let pending = c.disks[*at].pending();
            pending.durable_up_to.synced < pending.last
        });
        match behind {
            Some(at) => c.sync(at),
            None => break,
        }
    }
    assert_eq!(c.answer_to(caller), None);
    assert_eq!(version(&c, 0), (1, None));
    assert!((1..5).all(|at| version(&c, at) == (1, Some(2))));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
}

/// Gossip only says that a newer layout exists. The node then requests the layout from its peer.
#[test]
fn a_node_requests_a_newer_layout_from_its_peer() {
    let mut c = stage(0);
    c.disconnected.insert(4);
    let caller = c.ask(0, layout_of(0..4, &[]));
    c.settle();
    c.disconnected.clear();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    assert_eq!((version(&c, 0), version(&c, 4)), ((1, Some(2)), (1, None)));
    c.input(4, Input::NewerLayout(NodeId(0)));
    c.settle();
    assert_eq!(version(&c, 4), (1, Some(2)));
}

/// A layout without the regions of a bucket would leave the bucket without replicas, and its data
/// would be deleted.
#[test]
fn a_layout_must_have_replicas_for_every_bucket() {
    let regions = ["here", "here", "here", "there", "there"];
    let mut c = Cluster::with_spares(&regions, 5, calm());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    let there = BucketRequest {
        bucket: "far".to_owned(),
        action: BucketAction::Create(PropertyChanges {
            regions: Some(vec!["there".to_owned()]),
            ..PropertyChanges::default()
        }),
    };
    let caller = c.ask(0, Request::Bucket(there));
    c.run_for(SECOND);
    let answer = c.answer_to(caller);
    assert!(matches!(answer, Some(Answer::Bucket(_))), "{answer:?}");

    let caller = c.ask(1, layout_of(0..3, &[]));
    c.settle();
    let why = refused(&c, caller);
    assert!(why.contains("'far'") && why.contains("region"), "{why}");
    assert!((0..5).all(|at| version(&c, at) == (1, None)));

    // After the bucket is dropped, its region can be removed.
    let dropped = BucketRequest {
        bucket: "far".to_owned(),
        action: BucketAction::Drop,
    };
    let caller = c.ask(0, Request::Bucket(dropped));
    c.run_for(SECOND);
    let answer = c.answer_to(caller);
    assert!(matches!(answer, Some(Answer::Bucket(_))), "{answer:?}");
    let caller = c.ask(1, layout_of(0..3, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    c.run_for(20 * SECOND);
    assert!((0..3).all(|at| version(&c, at) == (2, None)), "{}", c.log);
}

#[test]
fn the_only_holders_of_a_write_cannot_be_declared_dead() {
    let mut c = stage(2);
    let of = |key: &str| c.replicas(key);
    let (a, b) = (of(KEY)[0], of(KEY)[1]);
    let asked = (0..5).find(|n| ![a, b].contains(n)).expect("one is left");
    let rest = (0..7).filter(|n| ![a, b].contains(n));
    let caller = c.ask(asked, layout_of(rest, &[a, b]));
    c.settle();
    let why = refused(&c, caller);
    assert!(why.contains("no majority"), "{why}");

    // There are four replicas in two regions. The two replicas of one region may have been a local
    // quorum.
    let regions = ["here", "here", "there", "there", "there", "here"];
    let mut c = Cluster::with_spares(&regions, 5, calm());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    let apply = |nodes: &[usize], dead: &[u64]| {
        Request::Apply(Box::new(ApplyLayout {
            version: 2,
            nodes: nodes.iter().map(|i| node_spec(*i, regions[*i])).collect(),
            dead: dead.iter().map(|n| NodeId(*n)).collect::<BTreeSet<_>>(),
            accept_loss: false,
            level: None,
        }))
    };
    let caller = c.ask(2, apply(&[5, 2, 3, 4], &[0, 1]));
    c.settle();
    let why = refused(&c, caller);
    assert!(why.contains("no majority"), "{why}");
    let caller = c.ask(2, apply(&[0, 5, 2, 3, 4], &[1]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
}

/// The successors of a leaving node may already have copied its data before the hint reaches it. So
/// the hint must go to them.
#[test]
fn hints_for_a_leaving_node_go_to_the_new_replicas() {
    let mut c = stage(1);
    let target = c.replicas(KEY)[2];
    let at = c.replicas(KEY)[0];
    c.disconnect(target);
    stored(&mut c, at, put(KEY, "v").with(w(3)));
    let keeper = (0..5).find(|n| c.hints(*n) > 0).expect("a hint is kept");
    let rest = (0..6).filter(|n| *n != target);
    let caller = c.ask(at, layout_of(rest, &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    // The target is still down. The hint goes to the new replicas.
    c.run_for(3 * SECOND);
    assert_eq!(c.hints(keeper), 0, "{}", c.log);
    assert_eq!(c.counted(keeper, "HintRerouted"), 1);
    c.reconnect(target);
    c.run_for(20 * SECOND);
    assert!((0..6).all(|at| version(&c, at) == (2, None)), "{}", c.log);
    let strict = c.ask(at, get(KEY).with(r(2)));
    c.settle();
    assert_eq!(c.shown(strict), ["v"]);
}

/// A node that has left the layout still finishes requests that were forwarded to it.
#[test]
fn a_leaving_node_finishes_forwarded_requests() {
    let mut c = stage(1);
    let at = (0..5).find(|n| !c.replicas(KEY).contains(n)).expect("one");
    let caller = c.ask_within(at, 30_000, put(KEY, "v").with(w(2)));
    let passed = c.wire.iter().find(|e| e.from == at);
    let coordinator = passed.expect("it was passed on").to;
    let is_answer = move |e: &crate::harness::Envelope| {
        e.from == coordinator && e.to == at && matches!(e.message, Message::Answer(..))
    };
    c.settle_without(&mut is_answer.clone());
    let rest = (0..6).filter(|n| *n != coordinator);
    c.ask(at, layout_of(rest, &[]));
    c.run_without(20 * SECOND, is_answer);
    assert_eq!(version(&c, at), (2, None), "{}", c.log);
    assert_eq!(c.answer_to(caller), None);
    c.settle();
    let answer = c.answer_to(caller);
    assert!(answer.is_some_and(is_written), "{answer:?}");
}

/// Dead nodes count for the size of a quorum, but the coordinator does not wait for them.
#[test]
fn a_write_that_needs_dead_nodes_fails_at_once() {
    let mut c = stage(1);
    let [at, other, dead] = c.replicas(KEY)[..] else {
        panic!("three replicas");
    };
    c.disconnect(dead);
    let rest = (0..6).filter(|n| *n != dead);
    let caller = c.ask(at, layout_of(rest, &[dead]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    let options = Options {
        pw: Some(Quorum::Count(2)),
        ..Options::default()
    };
    let caller = c.ask(at, put(KEY, "v").with(options));
    c.sync(at);
    c.lose(at, other);
    c.down(at, other);
    assert!(
        matches!(c.answer_to(caller), Some(Answer::QuorumTimeout(timeout)) if !timeout.timed_out),
        "{}",
        c.log
    );
}

/// If a node with an empty disk started with a later layout that contains it, it would believe that
/// it had finished its bootstrap.
#[test]
fn an_empty_member_does_not_start_with_a_later_layout() {
    let c = stage(1);
    let nodes = |n: usize| (0..n).map(|i| node_spec(i, "here")).collect();
    let later = c.layout.next(nodes(6)).expect("a sound layout");
    let start = |i: usize, layout: &quorate_ring::Layout| {
        let storage = MemoryDisk::new().open();
        Node::new(
            c.config(i, false),
            layout.clone(),
            Box::new(storage),
            [1; 32],
        )
        .map(|_| ())
    };
    let why = start(5, &later).expect_err("refused");
    assert!(why.contains("data directory is empty"), "{why}");
    assert_eq!(start(5, &c.layout), Ok(()));
    assert_eq!(start(0, &c.layout), Ok(()));
}

/// All nodes that had seen a delete may have left. Then the last old node is rolled back to a copy
/// with the deleted value. The new nodes know the delete only from their bootstrap.
#[test]
fn a_value_that_former_members_deleted_does_not_come_back() {
    let mut c = Cluster::with_spares(&["here"; 5], 3, with_gc());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    stored(&mut c, 0, put(KEY, "v").with(w(3)));
    let copy = c.disks[0].copy();
    let seen = c.ask(0, get(KEY).with(r(3)));
    c.settle();
    let seen = c.context_of(seen);
    let deleted = c.ask(1, delete(KEY).having_seen(&seen).with(w(3)));
    c.settle();
    assert_eq!(c.answer_to(deleted), Some(&changed()));
    c.quietly(|c| c.run_for(10 * SECOND));
    assert!(
        (0..3).all(|at| c.record(at, KEY).is_empty()),
        "it is collected"
    );
    for (version, nodes) in [(2, [0, 1, 3]), (3, [0, 3, 4])] {
        let nodes = nodes.map(|i| node_spec(i, "here")).to_vec();
        let apply = ApplyLayout {
            version,
            nodes,
            dead: BTreeSet::new(),
            accept_loss: false,
            level: None,
        };
        c.ask(0, Request::Apply(Box::new(apply)));
        c.quietly(|c| c.run_for(30 * SECOND));
        assert_eq!(self::version(&c, 0), (version, None));
    }
    c.disconnect(0);
    c.disks[0].crash(0);
    c.disks[0] = copy;
    c.start(0);
    assert_eq!(c.record(0, KEY).live().len(), 1);
    c.reconnect(0);
    c.quietly(|c| c.run_for(30 * SECOND));
    assert_eq!(self::version(&c, 0), (3, None));
    for at in [0, 3, 4] {
        let strict = c.ask(at, get(KEY).with(r(2)));
        c.settle();
        assert_eq!(c.shown(strict), [""; 0], "at {at}");
        assert_eq!(c.nodes[at].incomplete_vnodes(), 0);
    }
}

/// A node cleans up data that it no longer owns, even if parts of it are corrupt. Regression test
/// for seed 6510100, in which the tombstone marks after a corrupt row were never deleted.
#[test]
fn a_corrupt_row_does_not_stop_the_cleanup_of_a_vnode() {
    let mut c = stage(1);
    for i in 0..20 {
        stored(&mut c, 0, put(&format!("k{i}"), "v").with(w(2)));
    }
    let caller = c.ask(0, layout_of([0, 1, 2, 3, 5], &[]));
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&Answer::Applied(2)));
    let families = [Family::Trees, Family::Vnodes, Family::Records];
    let left = |c: &Cluster| families.map(|family| c.disks[4].keys(family).len());
    assert!(left(&c).iter().all(|rows| *rows > 0));
    for _ in 0..40 {
        for row in c.disks[4].keys(Family::Trees) {
            c.disks[4].corrupt(Family::Trees, &row);
        }
        c.run_for(SECOND / 2);
    }
    assert_eq!(version(&c, 0), (2, None), "{}", c.log);
    assert_eq!(left(&c), [0, 0, 0]);
}

/// A leaving node may delete accepted data when the old layout is retired, before it learns that a
/// later layout contains it again. So it must reject writes that name a layout which it does not
/// know. Found by the model of decision 20.
#[test]
fn a_leaving_node_refuses_writes_of_an_unknown_layout() {
    let mut c = stage(1);
    let one = c.replicas(KEY)[0];
    let rest: Vec<usize> = (0..6).filter(|n| *n != one).collect();
    let applied =
        |c: &mut Cluster, version: u64, nodes: &[usize], is_held: &dyn Fn(&Envelope) -> bool| {
            let Request::Apply(mut apply) = layout_of(nodes.iter().copied(), &[]) else {
                unreachable!("a layout");
            };
            apply.version = version;
            let caller = c.ask(rest[0], Request::Apply(apply));
            c.settle_without(&mut |e| is_held(e));
            assert_eq!(c.answer_to(caller), Some(&Answer::Applied(version)));
        };
    applied(&mut c, 2, &rest, &|_| false);
    assert_eq!(version(&c, one), (1, Some(2)));
    let tells = |e: &Envelope| {
        let is_layout =
            |m: &Message| matches!(m, Message::Replica(_, _, ReplicaRequest::Layout(_)));
        e.to == one && is_layout(&e.message)
    };
    applied(&mut c, 3, &(0..5).collect::<Vec<_>>(), &tells);
    assert_eq!(
        (version(&c, one), version(&c, rest[0])),
        ((1, Some(2)), (1, Some(3)))
    );
    let write = c.ask(rest[0], put(KEY, "v").with(w(3)));
    c.settle_without(&mut |e| tells(e));
    assert!(c.record(one, KEY).is_empty(), "{}", c.log);
    c.settle();
    assert!(c.is_written(write));
    assert_eq!(c.live(one, KEY), ["v"]);
}

/// One operator succeeds, and the other receives an error. The chosen layout is not a mixture of
/// both.
#[test]
fn two_operators_apply_different_layouts() {
    let mut c = stage(2);
    let five = c.ask(0, layout_of(0..6, &[]));
    // The second operator proposes before any node has accepted the first proposal.
    c.settle_without(&mut |e| {
        let Message::Replica(_, _, ReplicaRequest::Layout(asked)) = &e.message else {
            return false;
        };
        matches!(**asked, LayoutRequest::Accept(..))
    });
    let six = c.ask(4, layout_of([0, 1, 2, 3, 4, 6], &[]));
    c.settle();
    let told = [five, six].map(|caller| match c.answer_to(caller) {
        Some(Answer::Applied(2)) => true,
        Some(Answer::Refused(Refusal::Conflict(why))) if why.contains("meanwhile") => false,
        other => panic!("client {} was told {other:?}", caller.0),
    });
    assert_ne!(told[0], told[1], "{}", c.log);
    c.run_for(20 * SECOND);
    let (joined, not) = if told[0] { (5, 6) } else { (6, 5) };
    for at in 0..7 {
        assert_eq!(version(&c, at), (2, None), "{}", c.log);
        let layout = &c.nodes[at].layouts().current;
        assert!(layout.node(NodeId(joined)).is_some() && layout.node(NodeId(not)).is_none());
    }
}

/// A coordinator was disconnected during two layout changes. The other nodes reject its first
/// messages. It receives the new layout and retries.
#[test]
fn a_coordinator_two_layouts_behind_misses_nothing() {
    let mut c = stage(3);
    let behind = c.replicas(KEY)[0];
    let others: Vec<usize> = (0..8).filter(|n| *n != behind).collect();
    for at in &others {
        c.down(*at, behind);
        c.down(behind, *at);
    }
    for (version, nodes) in [(2, [1, 2, 3, 4, 5, 6]), (3, [2, 3, 4, 5, 6, 7])] {
        let mut all: Vec<usize> = others
            .iter()
            .copied()
            .filter(|n| nodes.contains(n))
            .collect();
        all.truncate(5);
        let Request::Apply(mut apply) = layout_of(all, &[behind]) else {
            unreachable!("a layout");
        };
        (apply.version, apply.dead) = (
            version,
            if version == 2 {
                apply.dead
            } else {
                BTreeSet::new()
            },
        );
        let asked = c.ask(others[0], Request::Apply(apply));
        c.settle();
        assert_eq!(
            c.answer_to(asked),
            Some(&Answer::Applied(version)),
            "{}",
            c.log
        );
        c.run_for(20 * SECOND);
    }
    stored(&mut c, others[0], put(KEY, "v").with(w(2)));
    assert_eq!(version(&c, behind), (1, None));
    for at in &others {
        c.up(*at, behind);
        c.up(behind, *at);
    }
    let read = c.ask(behind, get(KEY).with(r(2)));
    let write = c.ask(behind, put(KEY, "w").keeping_all().with(w(2)));
    c.settle();
    assert_eq!(c.shown(read), ["v"], "{}", c.log);
    assert!(c.is_written(write), "{}", c.log);
    let strict = c.ask(others[0], get(KEY).with(r(2)));
    c.settle();
    assert_eq!(c.shown(strict), ["v", "w"]);
}

/// The coordinator stored the write while it was a replica, and leaves the layout before the write
/// is finished. Its own acknowledgement still counts, and its answer contains the value.
#[test]
fn a_coordinator_that_leaves_during_a_write_returns_the_value() {
    let mut c = stage(1);
    let one = c.replicas(KEY)[0];
    let shown = Options {
        return_body: true,
        ..w(2)
    };
    let write = c.ask_within(one, 60_000, put(KEY, "v").with(shown));
    let is_held = |e: &Envelope| {
        e.from == one && matches!(e.message, Message::Replica(_, _, ReplicaRequest::Merge(_)))
    };
    c.settle_without(&mut |e| is_held(e));
    let rest: Vec<usize> = (0..6).filter(|n| *n != one).collect();
    let asked = c.ask(rest[0], layout_of(rest.iter().copied(), &[]));
    c.settle_without(&mut |e| is_held(e));
    assert_eq!(c.answer_to(asked), Some(&Answer::Applied(2)));
    c.run_without(20 * SECOND, is_held);
    assert_eq!((version(&c, one), c.answer_to(write)), ((2, None), None));
    c.settle();
    assert_eq!(c.shown(write), ["v"], "{}", c.log);
}

/// A write waits for its last replica. Meanwhile another client has read and replaced the value,
/// and the tombstone was purged. Then a node joins, and the coordinator sends it the waiting write
/// (seed 7000046). It must not send the old value, whether its record of the key is intact or
/// corrupt.
#[test]
fn a_waiting_write_restores_no_old_value_on_a_joining_node() {
    for is_corrupt in [false, true] {
        let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc());
        c.compares_tables = true;
        c.quietly(|c| c.run_for(2 * SECOND));
        let all = Options {
            pw: Some(Quorum::All),
            ..w(3)
        };
        c.ask_within(2, 120_000, put(KEY, "old").with(all));
        let is_held = |e: &Envelope| {
            let is_reply = matches!(e.message, Message::Reply(_, ReplicaReply::Merged { .. }));
            (e.from, e.to) == (1, 2) && is_reply
        };
        c.settle_without(&mut |e| is_held(e));
        let read = c.ask(0, get(KEY).with(r(2)));
        c.settle_without(&mut |e| is_held(e));
        assert_eq!(c.shown(read), ["old"]);
        let seen = c.context_of(read);
        c.ask(0, put(KEY, "new").having_seen(&seen).with(w(2)));
        c.quietly(|c| c.run_without(20 * SECOND, is_held));
        assert!((0..3).all(|at| c.record(at, KEY).tombstones().is_empty()));
        for row in c.disks[2].keys(Family::Records) {
            assert!(!is_corrupt || c.disks[2].corrupt(Family::Records, &row));
        }
        let asked = c.ask(0, layout_of([0, 2, 3], &[]));
        c.run_without(5 * SECOND, |e| is_held(e) || is_exchange(e));
        assert_eq!(c.answer_to(asked), Some(&Answer::Applied(2)));
        assert!(c.record(3, KEY).is_empty(), "{}", c.log);
        c.quietly(|c| c.run_without(20 * SECOND, is_held));
        for at in [0, 2, 3] {
            assert_eq!(c.live(at, KEY), ["new"], "at {at}, corrupt: {is_corrupt}");
        }
    }
}

/// A joining node fetches the data itself. If every replica sent it the whole vnode, it would
/// receive four times as much as it needs.
#[test]
fn replicas_send_no_unrequested_records_to_a_joining_node() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc());
    c.compares_tables = true;
    let keys: Vec<String> = (0..40).map(|i| format!("k{i}")).collect();
    for key in &keys {
        c.ask(0, put(key, "v").with(w(3)));
        c.settle();
    }
    let (sent, asked_for) = (Cell::new(0), Cell::new(0));
    let count = |e: &Envelope| {
        if let Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) = &e.message
            && matches!(
                **asked,
                MaintenanceRequest::Reconcile(_) | MaintenanceRequest::Stream(_)
            )
        {
            let which = if e.to == 3 { &sent } else { &asked_for };
            which.set(which.get() + 1);
        }
        false
    };
    c.ask(0, layout_of(0..4, &[]));
    c.quietly(|c| c.run_without(20 * SECOND, count));
    assert_eq!(version(&c, 3), (2, None));
    let held = keys.iter().filter(|key| c.live(3, key) == ["v"]).count();
    assert!(held > 20 && asked_for.get() > 0, "{held} keys");
    assert_eq!(sent.get(), 0);
}

/// A majority has chosen a layout, sent it to a joining node, and failed for good. The remaining
/// old node must not choose another layout with the same version (seed 8305902 of the profile
/// `changes`).
#[test]
fn a_survivor_learns_of_a_chosen_layout_from_a_joining_node() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    c.disconnect(0);
    c.ask(1, layout_of(0..4, &[]));
    c.quietly(|c| c.run_for(SECOND));
    assert_eq!(version(&c, 3), (1, Some(2)));
    c.disconnect(1);
    c.disconnect(2);
    c.reconnect(0);
    let tells = |e: &Envelope| match &e.message {
        Message::Replica(_, _, ReplicaRequest::Layout(asked)) => {
            matches!(**asked, LayoutRequest::Name(_) | LayoutRequest::Tell(_))
        }
        _ => false,
    };
    let Request::Apply(mut forced) = layout_of([0, 3], &[1, 2]) else {
        unreachable!("it is one");
    };
    forced.accept_loss = true;
    let asked = c.ask(0, Request::Apply(forced));
    c.settle_without(&mut |e| tells(e));
    assert!(
        !matches!(c.answer_to(asked), Some(Answer::Applied(_))),
        "{}",
        c.log
    );
    c.quietly(|c| c.run_for(SECOND));
    let known = [0, 3].map(|at| c.nodes[at].layouts().newest().clone());
    assert_eq!(known[0], known[1]);
    assert_eq!(known[0].nodes().len(), 4);
}

/// A node was to join, but a later layout without it was chosen before its bootstrap was finished.
/// It may receive old values from a node that was rolled back, and must not vote on them (seed
/// 8425688 of the profile `changes`).
#[test]
fn a_node_that_never_finished_its_bootstrap_abstains() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    let keys: Vec<String> = (0..10).map(|i| format!("k{i}")).collect();
    for key in &keys {
        stored(&mut c, 0, put(key, "v").with(w(3)));
    }
    let copy = c.disks[1].copy();
    for key in &keys {
        c.ask(0, delete(key).with(r(3)).with(w(3)));
        c.settle();
    }
    c.quietly(|c| c.run_for(20 * SECOND));
    assert!(
        keys.iter()
            .all(|key| (0..3).all(|at| c.record(at, key).is_empty()))
    );
    let is_of = |e: &Envelope, nodes: [usize; 2]| {
        is_exchange(e) && nodes.contains(&e.from) && nodes.contains(&e.to)
    };
    let of_three = |e: &Envelope| is_exchange(e) && (e.from == 3 || e.to == 3);
    for (version, members) in [(2, 0..4), (3, 0..3)] {
        let Request::Apply(mut apply) = layout_of(members, &[]) else {
            unreachable!("it is one");
        };
        apply.version = version;
        c.ask(0, Request::Apply(apply));
        c.quietly(|c| c.run_without(3 * SECOND, of_three));
    }
    assert_eq!(version(&c, 3), (1, Some(3)));
    c.disconnect(1);
    c.disks[1].crash(0);
    c.disks[1] = copy;
    c.start(1);
    c.reconnect(1);
    // The node that was rolled back first exchanges with the one that never finished its bootstrap.
    c.quietly(|c| c.run_without(4 * SECOND, |e| is_exchange(e) && !is_of(e, [1, 3])));
    c.quietly(|c| c.run_for(60 * SECOND));
    for key in &keys {
        let all = c.ask(0, get(key).with(r(3)));
        c.settle();
        assert_eq!(c.shown(all), [""; 0], "{key}");
    }
}

/// Other replicas do not start exchanges with bootstrapping nodes. A replica that recovers lost
/// state is an exception. Otherwise it could not answer reads before the change is complete.
#[test]
fn lost_state_is_recovered_while_a_layout_change_is_paused() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    for i in 0..10 {
        stored(&mut c, 0, put(&format!("k{i}"), "v").with(w(3)));
    }
    c.ask(0, Request::SetThrottle(Some(0)));
    c.settle();
    c.ask(0, layout_of([0, 1, 3], &[]));
    c.quietly(|c| c.run_for(3 * SECOND));
    assert_eq!(version(&c, 0), (1, Some(2)));
    for at in [0, 1] {
        c.disconnect(at);
        c.restart_unclean(at);
        c.reconnect(at);
        c.quietly(|c| c.run_for(2 * SECOND));
    }
    c.quietly(|c| c.run_for(60 * SECOND));
    assert_eq!(version(&c, 0), (1, Some(2)), "it is paused still");
    assert_eq!([0, 1].map(|at| c.nodes[at].incomplete_vnodes()), [0, 0]);
}
