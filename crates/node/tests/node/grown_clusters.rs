//! Disk replacements and joins in clusters whose first layout is long retired. Every empty node
//! starts from layout 1, as it does with the files of `quorate init` and `quorate enroll`.

use std::ops::Range;

use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketKind, ChangeBlocker, LayoutReply, LayoutRequest,
    Message, PropertyChanges, ReplicaReply, Request, Response,
};
use quorate_ring::{Keyspace, Replication, ReplicationChange};

use crate::harness::*;

/// A cluster with one founder for each of the first `founders` regions. The other nodes are empty.
fn founded(regions: &[&str], founders: usize) -> Cluster {
    let mut c = Cluster::with_spares(regions, founders, no_maintenance()).comparing_tables();
    for at in founders..regions.len() {
        c.start_empty(at);
        c.disconnect(at);
    }
    c.advance_clocks(MS);
    c.warmed_up()
}

fn next_layout(c: &Cluster, regions: &[&str], nodes: Range<usize>) -> ApplyLayoutRequest {
    ApplyLayoutRequest {
        nodes: nodes.map(|at| node_spec(at, regions[at])).collect(),
        ..layout(c.nodes[0].layouts().newest().version() + 1, [], &[])
    }
}

/// Connects these nodes, makes them the next layout, and waits until the change is over.
fn grow(c: &mut Cluster, regions: &[&str], nodes: Range<usize>) {
    for at in nodes.clone() {
        if c.disconnected.contains(&at) {
            c.reconnect(at);
        }
    }
    let next = next_layout(c, regions, nodes);
    let version = next.version;
    c.apply(0, Request::Apply(Box::new(next)));
    c.quietly(|c| c.run_for(15 * SECOND));
    assert_eq!(c.versions(0), (version, None));
}

fn create_linearizable(c: &mut Cluster, n: u8, regions: &[&str]) {
    let properties = PropertyChanges {
        n: Some(n),
        regions: Some(regions.iter().map(|name| (*name).to_owned()).collect()),
        ..linearizable(BucketKind::MultiValue)
    };
    c.call_and_wait(0, bucket(BUCKET, BucketAction::Create(properties)))
        .bucket();
    c.quietly(|c| c.run_for(2 * SECOND));
}

/// In layout 1, each key has only its replica in `eu`, which would be its own majority.
#[test]
fn a_wiped_founder_grants_no_lock_under_the_first_layout() {
    let regions = ["eu", "eu", "eu", "us", "ap"];
    let mut c = founded(&regions, 3);
    grow(&mut c, &regions, 0..5);
    create_linearizable(&mut c, 1, &["eu", "us", "ap"]);
    let keys: Vec<_> = (0..12).map(|lock| format!("lock-{lock}")).collect();
    for key in &keys {
        c.call_and_wait(1, put(key, "holder")).token();
    }
    c.quietly(|c| c.run_for(2 * SECOND));

    c.start_empty(0);
    c.reconnect(0);
    let hides_layouts = |e: &Envelope| e.involves(0) && e.is_about_layouts();
    c.run_without(3 * SECOND, hides_layouts);
    let callers: Vec<_> = keys.iter().map(|key| c.submit(0, get(key))).collect();
    c.run_without(SECOND, hides_layouts);
    for caller in callers {
        assert_ne!(c.response_to(caller).map(is_missing), Some(true));
    }
    assert!(c.nodes[0].ready().is_err());

    c.quietly(|c| c.run_for(15 * SECOND));
    assert_eq!(c.nodes[0].ready(), Ok(()));
    for key in &keys {
        assert_eq!(c.call_and_wait(0, get(key)).values(), ["holder"]);
    }
}

fn is_missing(response: &Response) -> bool {
    !matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_))
        && response.values().is_empty()
}

/// Layout 1 has no other node, so the founder would have nobody to ask.
#[test]
fn a_wiped_founder_of_a_one_node_cluster_waits_for_its_peers() {
    let regions = ["here"; 3];
    let mut c = founded(&regions, 1);
    grow(&mut c, &regions, 0..3);
    create_linearizable(&mut c, 3, &["here"]);
    c.call_and_wait(1, put(KEY, "v")).token();

    c.start_empty(0);
    c.run_for(5 * SECOND);
    assert!(c.nodes[0].ready().is_err());
    let create = bucket(BUCKET, BucketAction::Create(with_kind(BucketKind::Lww)));
    for request in [put(KEY, "lost"), get(KEY), create, Request::Layouts] {
        assert!(c.call_and_wait(0, request).nothing_happened());
    }

    c.reconnect(0);
    c.quietly(|c| c.run_for(15 * SECOND));
    assert_eq!(c.nodes[0].inspect().incomplete_vnodes(), 0);
    assert_eq!(c.call_and_wait(0, get(KEY)).values(), ["v"]);
}

/// Nodes 0 and 1 choose layout 2 while node 2 is down. Only node 0 learns that.
fn with_a_forgotten_vote() -> Cluster {
    let mut c = founded(&["here"; 5], 3);
    c.disconnect(2);
    c.submit(0, layout_of(2, 0..4, &[]));
    c.settle_without(|e| {
        matches!(
            e.as_layout_request(),
            Some(LayoutRequest::Announce(_) | LayoutRequest::Summary(_))
        )
    });
    assert_eq!((c.versions(0), c.versions(1)), ((1, Some(2)), (1, None)));
    c.disconnect(0);
    c.start_empty(1);
    c.reconnect(2);
    c.run_for(5 * SECOND);
    c
}

#[test]
fn a_wiped_acceptor_does_not_help_to_choose_a_second_layout() {
    let mut c = with_a_forgotten_vote();
    let response = c.call_and_wait(2, layout_of(2, [0, 1, 2, 4], &[]));
    assert_contains(&response.rejection(), "n1 cannot vote");
    assert_eq!(c.versions(2), (1, None));
}

#[test]
fn a_forced_change_counts_the_vote_of_a_wiped_acceptor() {
    let mut c = with_a_forgotten_vote();
    let mut without_first = layout(2, [1, 2], &[0]);
    let request = |apply: &ApplyLayoutRequest| Request::Apply(Box::new(apply.clone()));
    let blocker = c.call(2, request(&without_first)).blocker();
    assert_matches!(
        blocker,
        ChangeBlocker::DataLoss | ChangeBlocker::MissingVoters
    );
    without_first.accept_loss = true;
    c.apply(2, request(&without_first));
    c.quietly(|c| c.run_for(20 * SECOND));
    assert_eq!((c.versions(1), c.versions(2)), ((2, None), (2, None)));
    c.apply(1, layout_of(3, [1, 2], &[]));
}

/// Nodes 0 and 1 accept layout 2, but no node learns that it is chosen.
#[test]
fn a_wiped_acceptor_recovers_the_layout_that_it_had_accepted() {
    let mut c = founded(&["here"; 5], 3);
    c.disconnect(2);
    let caller = c.submit(0, layout_of(2, 0..4, &[]));
    c.settle_without(|e| match &e.message {
        Message::Reply(_, ReplicaReply::Layout(reply)) => {
            matches!(**reply, LayoutReply::Accepted(..))
        }
        _ => false,
    });
    c.start_empty(1);
    c.wait_for(caller).timeout();
    c.reconnect(1);
    c.reconnect(2);
    c.run_for(5 * SECOND);

    c.disconnect(0);
    let rejection = c
        .call_and_wait(2, layout_of(2, [0, 1, 2, 4], &[]))
        .rejection();
    assert_contains(&rejection, "version 2 was applied concurrently");
}

/// A round needs four of the six replicas, so the new ones must vote while they bootstrap.
fn assert_new_region_votes(mut c: Cluster, regions: &[&str]) {
    let mut set = Keyspace::new(3, Some(vec!["eu".to_owned()])).expect("a valid keyspace");
    set.is_linearizable = true;
    let to = Replication {
        n: 3,
        regions: Some(vec!["eu".to_owned(), "us".to_owned()]),
        home: None,
    };
    let next = ApplyLayoutRequest {
        alterations: vec![ReplicationChange { keyspace: set, to }],
        ..next_layout(&c, regions, 0..6)
    };
    c.apply(0, Request::Apply(Box::new(next)));
    c.run_without(3 * SECOND, is_exchange);
    let caller = c.submit(0, put(KEY, "new"));
    c.run_without(2 * SECOND, is_exchange);
    assert!(c.is_written(caller));
    assert!(c.versions(0).1.is_some(), "the change is still in progress");
}

fn before_a_new_region() -> Cluster {
    let mut c = founded(&EU_AND_US, 3);
    create_linearizable(&mut c, 3, &["eu"]);
    c.call_and_wait(0, put(KEY, "old")).token();
    grow(&mut c, &EU_AND_US, 0..3);
    c
}

#[test]
fn nodes_that_join_after_an_earlier_change_vote_while_they_bootstrap() {
    let mut c = before_a_new_region();
    (3..6).for_each(|at| c.reconnect(at));
    assert_new_region_votes(c, &EU_AND_US);
}

#[test]
fn nodes_that_have_recovered_from_a_loss_vote_while_they_bootstrap() {
    let mut c = before_a_new_region();
    (3..6).for_each(|at| c.reconnect(at));
    grow(&mut c, &EU_AND_US, 0..6);
    for at in 3..6 {
        c.start_empty(at);
        c.reconnect(at);
        c.quietly(|c| c.run_for(5 * SECOND));
    }
    assert_new_region_votes(c, &EU_AND_US);
}
