//! The transitions of the lifecycle state machine, and the commands of operators.

use quorate_node::{DataLossCause, Input, StartCommand};
use quorate_protocol::{BucketKind, LifecycleState, Rejection, ReplicaReply, Response};

use crate::harness::*;

fn states(c: &Cluster) -> Vec<LifecycleState> {
    c.nodes.iter().map(|node| node.state()).collect()
}

fn restore(c: &mut Cluster, at: usize) {
    c.close_links(at);
    c.restart_with(at, |config| config.loss = Some(DataLossCause::Restored));
    c.set_clock_to(at, c.now_ms());
}

/// Three empty nodes without a founding marker, as in Kubernetes. Node 2 is down.
fn unfounded() -> Cluster {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    (0..3).for_each(|at| c.start_empty(at));
    c.disconnect(2);
    c.link(0, 1);
    c.run_for(5 * SECOND);
    c
}

#[test]
fn empty_nodes_wait_until_one_of_them_founds_the_cluster() {
    let mut c = unfounded();
    assert_eq!(states(&c), [LifecycleState::Waiting; 3]);
    assert_contains(&c.nodes[0].ready().unwrap_err(), "quorate create-cluster");
    c.input(0, Input::ForceStart);
    assert_eq!(c.nodes[0].state(), LifecycleState::Waiting);

    c.input(0, Input::FoundCluster);
    c.run_for(3 * SECOND);
    assert_eq!(states(&c)[..2], [LifecycleState::Active; 2]);
    c.store(1, put(KEY, "v").with(w(2).sloppy(false)));
    assert_eq!(c.read(0, get(KEY).with(r(2).sloppy(false))), ["v"]);
}

#[test]
fn the_first_founder_admits_each_node_only_once() {
    let mut c = unfounded();
    c.input(0, Input::FoundCluster);
    c.run_for(3 * SECOND);
    c.start_empty(1);
    c.reconnect(1);
    c.run_for(5 * SECOND);
    assert_eq!(c.nodes[1].state(), LifecycleState::Learner);
    assert!(c.nodes[1].inspect().incomplete_vnodes() > 0);
}

/// The only peer that it reaches has never run before, and so remembers nothing of it.
#[test]
fn an_empty_member_has_lost_state_even_if_no_peer_remembers_it() {
    let mut c = unfounded();
    c.disconnect(0);
    c.restart_with(2, |config| config.is_founder = true);
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.event_count(1, "LossDetected"), 1);
    assert!(c.nodes[1].inspect().incomplete_vnodes() > 0);
}

#[test]
fn a_restored_single_node_keeps_its_data_and_waits_for_an_operator() {
    let mut c = Cluster::at_rest_in(&["here"], no_maintenance());
    c.store(0, put(KEY, "v"));
    restore(&mut c, 0);
    c.run_for(5 * SECOND);
    c.input(0, Input::FoundCluster);
    c.stop_and_start(0);
    assert_eq!(c.nodes[0].awaited_command(), Some(StartCommand::ForceStart));
    assert_contains(&c.nodes[0].ready().unwrap_err(), "quorate force-start");
    assert_matches!(c.rejected(0, get(KEY)), Rejection::Recovering(_));

    c.input(0, Input::ForceStart);
    assert_eq!(c.nodes[0].ready(), Ok(()));
    assert_eq!(c.read(0, get(KEY)), ["v"]);
}

#[test]
fn restored_nodes_follow_the_one_that_is_forced_to_start() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    (0..3).for_each(|at| restore(&mut c, at));
    (0..3).for_each(|at| c.open_links(at));
    c.run_for(5 * SECOND);
    assert_eq!(states(&c), [LifecycleState::Waiting; 3]);
    c.input(1, Input::ForceStart);
    c.run_for(10 * SECOND);
    assert_eq!(states(&c), [LifecycleState::Active; 3]);
    assert_eq!(c.read_all(KEY), ["v"]);
}

#[test]
fn a_power_loss_of_all_nodes_needs_no_operator() {
    for nodes in [1, 3] {
        let mut c = Cluster::at_rest_in(&vec!["here"; nodes], no_maintenance())
            .with_bucket(linearizable(BucketKind::MultiValue));
        c.call_and_wait(0, put(KEY, "v")).token();
        c.run_for(2 * SECOND);
        for at in 0..nodes {
            c.close_links(at);
            c.restart_unclean(at);
            c.set_clock_to(at, c.now_ms());
        }
        (0..nodes).for_each(|at| c.open_links(at));
        c.run_for(10 * SECOND);
        assert_eq!(states(&c), vec![LifecycleState::Active; nodes]);
        assert_eq!(c.call_and_wait(0, get(KEY)).values(), ["v"]);
        c.apply(0, layout_of(2, 0..nodes, &[]));
    }
}

/// An acceptor that is wiped later can recover its vote only from the proposer.
#[test]
fn a_proposer_completes_no_phase_before_its_own_disk_has_the_request() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    let caller = c.submit(0, layout_of(2, 0..3, &[]));
    c.settle_without_disk(0);
    assert!(c.log.contains("prepare a layout") && !c.log.contains("accept a layout"));
    assert_eq!(c.wait_for(caller), Response::Applied(2));
}

/// It starts from the same files as before, and its peers may not know of any commit.
#[test]
fn a_wiped_joining_node_is_not_mistaken_for_a_new_one() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue));
    let join = |c: &mut Cluster| {
        c.start_empty(3);
        c.reconnect(3);
        c.run_without(SECOND / 2, is_exchange);
    };
    let reply_of_new_node = |c: &mut Cluster| {
        c.submit(0, get(KEY));
        c.run_without(SECOND / 10, |e| {
            is_exchange(e) || (is_accept(e) && e.to == 3)
        });
        let accept = c.take_accept(3);
        c.reply_to_proposer(accept)
    };
    c.call_and_wait(0, put(KEY, "v")).token();
    join(&mut c);
    c.apply(0, layout_of(2, [0, 1, 3], &[]));
    c.run_without(2 * SECOND, is_exchange);
    assert_matches!(reply_of_new_node(&mut c), ReplicaReply::Vote(_));

    join(&mut c);
    c.run_without(2 * SECOND, is_exchange);
    assert_matches!(
        reply_of_new_node(&mut c),
        ReplicaReply::Rejected(Rejection::Recovering(_))
    );
}

/// Node 2 stores a write and loses its disk without ever reaching the first founder.
#[test]
fn the_first_founder_admits_no_node_long_after_the_founding() {
    let mut c = unfounded();
    c.input(0, Input::FoundCluster);
    c.run_for(3 * SECOND);
    c.disconnect(0);
    c.reconnect(2);
    c.run_for(10 * SECOND);
    c.store(1, put(KEY, "v").with(w(2).sloppy(false)));
    c.disconnect(1);
    c.start_empty(2);
    c.reconnect(0);
    c.run_for(5 * SECOND);
    assert!(
        c.call_and_wait(0, get(KEY).with(r(2).sloppy(false)))
            .nothing_happened()
    );
}
