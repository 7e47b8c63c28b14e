//! Requests that a node must reject: values with too much metadata, and layouts that are not
//! acceptable. Also what the driver asks about a layout before it passes it on.

use quorate_node::{Caller, Input};
use quorate_protocol::{
    Action, ApplyLayoutRequest, Header, LayoutRequest, META_PAIRS_MAX, Message, Rejection,
    ReplicaRequest, Request, RequestId, Value,
};
use quorate_ring::NodeId;

use crate::harness::*;

fn put_with_meta(names: impl IntoIterator<Item = String>) -> Request {
    let mut value = Value::new("v");
    value.meta = names
        .into_iter()
        .map(|name| (name, String::new()))
        .collect();
    write_key("k", Action::put(value))
}

#[test]
fn the_number_of_metadata_pairs_is_limited() {
    let mut c = Cluster::of(3);
    let numbered = |count: usize| put_with_meta((0..count).map(|n| n.to_string()));
    let most = c.submit(0, numbered(META_PAIRS_MAX));
    let more = c.submit(0, numbered(META_PAIRS_MAX + 1));
    let nameless = c.submit(0, put_with_meta([String::new()]));
    c.settle();
    assert!(c.is_written(most));
    let why = c
        .response(more)
        .rejection_message(Rejection::InvalidArgument);
    assert_eq!(why, "too many metadata entries: 65 (limit 64)");
    let why = c.response(nameless).rejection_message(Rejection::Malformed);
    assert_contains(&why, "metadata name is empty");
}

#[test]
fn a_node_uses_a_computed_layout_only_for_the_same_inputs() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    let input = |request| Input::Request(Caller(1), Header::default(), request);
    let node = &mut c.nodes[0];
    assert!(node.layout_job(&input(layout_of(3, 0..5, &[]))).is_none());
    // An error is cached, too. Otherwise the driver would repeat the job forever.
    for (nodes, is_valid) in [(0..0, false), (0..5, true)] {
        let input = input(layout_of(2, nodes, &[]));
        let job = node.layout_job(&input).expect("the layout is not cached");
        node.cache_layout(job.run());
        assert!(node.layout_job(&input).is_none());
        assert_eq!(node.accepts_layouts_of(&input), is_valid);
    }
    c.submit(0, layout_of(2, 0..4, &[]));
    c.settle();
    assert_eq!(c.nodes[0].layouts().newest().nodes().len(), 4);
}

/// The driver connects to the nodes of a new layout. Before that, it asks whether the node would
/// accept the layout.
#[test]
fn a_node_knows_in_advance_whether_it_accepts_a_layout() {
    let c = Cluster::of(3);

    let accepts = |header: &Header, apply: ApplyLayoutRequest| {
        let request = Request::Apply(Box::new(apply));
        let input = Input::Request(Caller(1), header.clone(), request);
        c.nodes[0].accepts_layouts_of(&input)
    };
    let header = Header::default();
    assert!(accepts(&header, layout(2, 0..5, &[])));
    // These layouts have the wrong version, no nodes, a dead node as a member, or too few remaining
    // replicas.
    assert!(!accepts(&header, layout(3, 0..400, &[])));
    assert!(!accepts(&header, layout(2, 0..0, &[])));
    assert!(!accepts(&header, layout(2, 0..400, &[1])));
    assert!(!accepts(&header, layout(2, 3..400, &[1, 2])));
    // The layout is valid, but the request is not.
    let too_long = Header {
        timeout_ms: u32::MAX,
        ..Header::default()
    };
    assert!(!accepts(&too_long, layout(2, 0..400, &[])));
    let elsewhere = Header {
        layout_version: 7,
        ..Header::default()
    };
    assert!(!accepts(&elsewhere, layout(2, 0..400, &[])));

    // Another node sends the layout of another cluster.
    let announcement = |cluster: &Cluster| {
        let live = Box::new(cluster.nodes[1].layouts().clone());
        let asked = ReplicaRequest::Layout(Box::new(LayoutRequest::Announce(live)));
        Input::Message(
            NodeId(1),
            Message::Replica(RequestId(1), Header::default(), asked),
        )
    };
    assert!(c.nodes[0].accepts_layouts_of(&announcement(&c)));
    let other = Cluster::of(5);
    assert!(!c.nodes[0].accepts_layouts_of(&announcement(&other)));
}
