//! Features for operators: status, traces, slow requests and full disks.

use quorate_causal::Record;
use quorate_node::{HostStats, Input, RequestLogConfig};
use quorate_protocol::{
    CLUSTER_BUCKET, CertificateValidity, ClusterStatus, Header, Message, NodeStatus, Rejection,
    ReplicaReply, ReplicaRequest, Request, RequestId, Trace,
};
use quorate_ring::NodeId;

use crate::harness::*;

fn reporting_nodes(status: &ClusterStatus) -> Vec<&str> {
    status.nodes.iter().map(|n| n.name.as_str()).collect()
}

// ---- Status ----

#[test]
fn status_contains_the_report_of_every_node() {
    // A node reports the driver's estimate of its keys only until it has counted them.
    let mut c = Cluster::starting(3, no_maintenance());
    c.settle();
    let host_stats = HostStats {
        release: "1.2.3".into(),
        uptime_s: 60,
        records: 7,
        disk_bytes: 1000,
        disk_free_bytes: Some(5000),
        disk_reserve_bytes: 10,
        clock_ms: 1_800_000_000_000,
        certificate: CertificateValidity::default(),
        ..HostStats::default()
    };
    // n1 is ready once it has compared its clock with the one that n0 reports on reconnecting.
    c.set_clock_to(0, host_stats.clock_ms);
    c.report(1, host_stats);
    c.unlink(0, 1);
    c.link(0, 1);
    c.settle();
    c.down(2, 0);
    let status = c.call(0, Request::Status).status();
    assert_eq!((status.node.as_str(), status.silent.len()), ("n0", 0));
    assert_eq!(reporting_nodes(&status), ["n0", "n1", "n2"]);
    let n1 = &status.nodes[1];
    assert_eq!(
        (n1.id, n1.release.as_str(), n1.uptime_s, n1.keys),
        (1, "1.2.3", 60, 7)
    );
    assert_eq!(
        (n1.disk_bytes, n1.disk_free_bytes, n1.clock_s),
        (1000, 5000, 1_800_000_000)
    );
    assert_eq!(n1.not_ready, None);
    assert_eq!(n1.layout_version, c.layout.version());
    // The status shows that n2 has no connection to n0, although the node that was asked is
    // connected to both.
    assert!(status.nodes[0].unreachable.is_empty());
    assert_eq!(status.nodes[2].unreachable, ["n0"]);
}

#[test]
fn status_names_nodes_that_do_not_respond_within_a_second() {
    let mut c = Cluster::of(5);
    for other in [2, 3, 4] {
        c.down(0, other);
    }
    let asked = c.submit(0, Request::Status);
    c.lose(0, 1);
    c.pass(900 * MS);
    assert_eq!(c.response_to(asked), None, "there is time left");
    c.pass(200 * MS);
    let alone = c.response(asked).status();
    assert_eq!(reporting_nodes(&alone), ["n0"]);
    assert_eq!(alone.silent, ["n1", "n2", "n3", "n4"]);
    let why = alone.nodes[0].not_ready.as_deref().expect("a minority");
    assert_contains(&why, "2 of 5");
    assert_eq!(c.nodes[0].in_flight(), 0);

    // If a node goes down, the status request stops waiting for it.
    let asked = c.submit(0, Request::Status);
    c.down(0, 1);
    assert_eq!(c.response(asked).status().silent.len(), 4);
}

#[test]
fn status_works_on_draining_nodes_and_across_layouts() {
    let mut c = Cluster::of(3);
    c.input(0, Input::Drain);
    assert_eq!(c.rejected_immediately(0, get("k")), Rejection::Draining);
    let status = c.call(0, Request::Status).status();
    assert_eq!(reporting_nodes(&status).len(), 3);
    assert_eq!(status.nodes[0].not_ready.as_deref(), Some("shutting down"));

    let header = Header {
        layout_version: c.layout.version() + 7,
        ..Header::default()
    };
    let question = Message::Replica(RequestId(99), header, ReplicaRequest::Status);
    let before = c.wire.len();
    c.inject(2, 1, question);
    let reply = &c.wire[before].message;
    assert_matches!(
        reply,
        Message::Reply(RequestId(99), ReplicaReply::Status(s)) if s.name == "n1"
    );
}

#[test]
fn forged_and_repeated_status_reports_are_ignored() {
    let mut c = Cluster::of(3);
    let asked = c.submit(0, Request::Status);
    let id = c.request_id(0, 1);
    c.wire.clear();
    let mut lie = NodeStatus {
        id: 0,
        name: "n1".into(),
        ..Default::default()
    };
    let says = |c: &mut Cluster, from: u64, lie: &NodeStatus| {
        let reply = ReplicaReply::Status(Box::new(lie.clone()));
        c.input(0, Input::Message(NodeId(from), Message::Reply(id, reply)));
    };
    says(&mut c, 1, &lie);
    lie.keys = 1;
    says(&mut c, 1, &lie);
    says(&mut c, 7, &lie);
    assert_eq!(c.response_to(asked), None, "n2 is awaited still");
    let rejected = ReplicaReply::Rejected(Rejection::Overloaded);
    c.inject_reply(2, 0, id, rejected);
    let status = c.response(asked).status();
    let seen: Vec<(u64, u64)> = status.nodes.iter().map(|n| (n.id, n.keys)).collect();
    assert_eq!(
        seen,
        [(0, 0), (1, 0)],
        "the first word stands, under the id of who said it"
    );
    assert_eq!(status.silent, ["n2"]);
}

#[test]
fn status_is_served_under_overload_up_to_a_limit() {
    let mut c = Cluster::limited(3, |l| l.requests_max = 1);
    c.submit(0, put("k", "v").with(w(3)));
    assert_eq!(c.rejected_immediately(0, get("k")), Rejection::Overloaded);
    let mut overloaded = 0;
    for _ in 0..100 {
        let asked = c.submit(0, Request::Status);
        overloaded += usize::from(c.response_to(asked).is_some());
    }
    assert!((80..90).contains(&overloaded), "{overloaded} were rejected");
    c.settle();
    assert_eq!(c.nodes[0].in_flight(), 0);
}

/// The credentials of clients are in one of the cluster's own buckets.
#[test]
fn the_clusters_own_data_can_be_read_under_overload() {
    let mut c = Cluster::limited(3, |l| l.requests_max = 1);
    c.submit(0, put("k", "v").with(w(3)));
    let own = get("access").in_bucket(CLUSTER_BUCKET);
    let asked = c.submit_as(0, as_admin(), own);
    assert_eq!(c.response_to(asked), None);
    c.settle();
    assert_eq!(c.response_to(asked), Some(&absent()));
}

/// Otherwise a client could take all places with requests that wait for a hung replica.
#[test]
fn a_client_disconnect_cancels_requests_but_keeps_their_writes() {
    let mut c = Cluster::of(3);
    let write = c.submit_within(0, 300_000, put("k", "v").with(w(3)));
    let read = c.submit_within(0, 300_000, get("k").with(r(3)));
    let other = c.submit_within(0, 300_000, put("other", "v").with(w(3)));
    assert_eq!(c.nodes[0].in_flight(), 3);
    c.input(0, Input::ClientsGone([write, read].into()));
    assert_eq!(c.nodes[0].in_flight(), 1);
    c.settle();
    assert!(c.is_written(other));
    for at in 0..3 {
        let read = c.call(at, get("k").with(r(1)));
        assert_eq!(read.values(), ["v"], "n{at} has the write");
    }
}

#[test]
fn a_forwarded_request_also_ends_at_its_coordinator() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let replicas = c.replicas(&key);
    let write = c.submit_within(0, 300_000, put(&key, "v").with(w(3)));
    let coordinator = c.wire[0].to;
    c.deliver(0, coordinator);
    assert_eq!(c.nodes[coordinator].in_flight(), 1);
    c.input(0, Input::ClientsGone([write].into()));
    c.deliver(0, coordinator);
    assert_eq!(
        (c.nodes[0].in_flight(), c.nodes[coordinator].in_flight()),
        (0, 0)
    );
    c.settle();
    for at in replicas {
        let read = c.call(at, get(&key).with(r(1)));
        assert_eq!(read.values(), ["v"], "n{at} has the write");
    }
}

/// The coordinator never responds to an abandoned request. That does not make it unresponsive.
#[test]
fn a_coordinator_of_an_abandoned_request_is_still_the_first_choice() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let coordinator = |c: &Cluster| c.recipients(is_forwarded).first().copied();
    let write = c.submit(0, put(&key, "v"));
    let first = coordinator(&c).expect("the write is forwarded");
    c.deliver(0, first);
    c.input(0, Input::ClientsGone([write].into()));
    c.settle();
    c.pass(SECOND);
    c.submit(0, put(&key, "w"));
    assert_eq!(coordinator(&c), Some(first));
}

// ---- Full disks ----

/// Clients and load balancers need not know which node has room.
#[test]
fn a_node_with_a_full_disk_lets_others_coordinate_puts() {
    let mut c = Cluster::of(3);
    c.set_free_bytes(0, 99);
    let context = c.call(0, put("k", "old")).context();
    assert!(c.record(0, "k").is_empty());
    assert_eq!(c.nodes[0].ready(), Ok(()));

    // Only one node has room. The first one that is asked may reject.
    for full in [1, 2] {
        c.set_free_bytes(full, 99);
        c.store(0, put("l", "v").with(w(1)));
        c.set_free_bytes(full, 100);
    }

    // No node has room.
    c.set_free_bytes(1, 99);
    c.set_free_bytes(2, 99);
    let rejected = c.call(0, put("k", "new").with_context(&context));
    let full = Rejection::DiskFull {
        free: 99,
        needed: 100,
    };
    assert_eq!(rejected.rejection(), full);
    assert!(rejected.nothing_happened());

    assert_eq!(c.read(0, get("k").with(r(3))), ["old"]);
    c.change(0, delete("k").with_context(&context).with(w(3)));

    // The disk has exactly the required free space again.
    c.set_free_bytes(0, 100);
    c.store(0, put("k", "newest").with(w(1)));
}

#[test]
fn a_replica_with_a_full_disk_does_not_count_for_puts() {
    let mut c = Cluster::of(3);
    c.set_free_bytes(2, 0);
    let two = c.submit(0, put("k", "v").with(w(2)));
    let three = c.submit(0, put("l", "v").with(w(3)));
    c.settle();
    assert!(c.is_written(two));
    let timeout = c.timeout(three);
    assert!(timeout.needed == 3 && timeout.responded < 3, "{timeout:?}");
    assert!(timeout.may_have_written && !timeout.timed_out);
    assert!(c.record(2, "k").live().is_empty() && c.record(2, "l").live().is_empty());

    // The replica accepts a removal even if it never had the value. Otherwise the value could
    // arrive later, when there is space.
    c.change(0, delete("k").with(w(3)));
    // The replica also rejects read repair, which does no harm.
    assert_eq!(c.read(0, get("l").with(r(3))), ["v"]);
    assert!(c.record(2, "l").live().is_empty());

    c.set_free_bytes(2, 1000);
    assert_eq!(c.read(0, get("l").with(r(3))), ["v"]);
    assert_eq!(
        c.record(2, "l").live().len(),
        1,
        "repaired once there is room"
    );
    assert_eq!(c.read(2, get("k").with(r(3))), [""; 0]);
}

#[test]
fn a_full_disk_rejects_a_new_value_together_with_its_removals() {
    let mut c = Cluster::of(3);
    let old = foreign_dot(1);
    let new = foreign_dot(2);
    c.store_record(1, "k", &record_with(&[(old, "old")], &[]));
    c.set_free_bytes(1, 0);
    let rejected = |c: &mut Cluster, record: &Record| {
        let message = c.merge(5, "k", record);
        let replies = c.replies_after(|c| {
            c.inject(0, 1, message);
            c.sync(1);
        });
        assert_eq!(replies.len(), 1);
        matches!(
            replies[0],
            ReplicaReply::Rejected(Rejection::DiskFull { .. })
        )
    };
    // If the replica applied only the removal, it would have no value at all.
    assert!(rejected(&mut c, &record_with(&[(new, "new")], &[old])));
    assert_eq!(c.record(1, "k"), record_with(&[(old, "old")], &[]));
    // The replica already has this value, so there is nothing to store.
    assert!(!rejected(&mut c, &record_with(&[(old, "old")], &[])));
    assert!(!rejected(&mut c, &record_with(&[], &[old])));
    // The replica knows that this value was removed, so it stores nothing.
    assert!(!rejected(&mut c, &record_with(&[(old, "old")], &[])));
    assert!(c.record(1, "k").live().is_empty());
}

#[test]
fn a_node_that_does_not_know_its_free_space_accepts_puts() {
    let mut c = Cluster::of(1);
    let host_stats = HostStats {
        disk_free_bytes: None,
        disk_reserve_bytes: 100,
        ..HostStats::default()
    };
    c.report(0, host_stats);
    c.store(0, put("k", "v"));
}

#[test]
fn a_node_with_a_full_disk_reports_it_and_stays_ready() {
    let mut c = Cluster::of(3);
    c.set_free_bytes(0, 1);
    let report = c.call(1, Request::Status).status().nodes[0].clone();
    assert_eq!(
        (report.disk_free_bytes, report.disk_reserve_bytes),
        (1, 100)
    );
    // This equals the result of the node's own `/readyz`.
    assert_eq!(report.not_ready, None);
    assert_eq!(c.nodes[0].ready(), Ok(()));
}

// ---- Traces and slow requests ----

const TRACE: Trace = Trace {
    trace_id: 0xabcd,
    span_id: 7,
    flags: 1,
};

fn traced(c: &mut Cluster, at: usize, request: Request) {
    let header = Header {
        trace: Some(TRACE),
        ..Header::default()
    };
    c.submit_as(at, header, request);
}

#[test]
fn a_trace_follows_its_request_to_every_node() {
    let mut c = Cluster::of(5);
    let far = c.key_not_on(0);
    let near = c.replicas(&far)[0];
    traced(&mut c, 0, put(&far, "v"));
    let mut kinds = Vec::new();
    for request in [
        None,
        Some(get(&far).with(r(3))),
        Some(delete(&far)),
        Some(Request::Status),
    ] {
        if let Some(request) = request {
            traced(&mut c, near, request);
        }
        while !c.wire.is_empty() {
            let trace = match &c.wire[0].message {
                Message::Request(_, header, _) => Some(("request", header.trace)),
                Message::Replica(_, header, ReplicaRequest::Merge(_)) => {
                    Some(("merge", header.trace))
                }
                Message::Replica(_, header, ReplicaRequest::Read(_)) => {
                    Some(("read", header.trace))
                }
                Message::Replica(_, header, ReplicaRequest::Status) => {
                    Some(("status", header.trace))
                }
                _ => None,
            };
            if let Some((kind, trace)) = trace {
                assert_eq!(trace, Some(TRACE), "{kind}");
                kinds.push(kind);
            }
            c.deliver_nth(0);
        }
        c.settle();
    }
    for kind in ["request", "merge", "read", "status"] {
        assert!(kinds.contains(&kind), "no {kind} among {kinds:?}");
    }
    // A request without a trace causes messages without a trace.
    c.submit(near, get(&far).with(r(3)));
    let headers = c.wire.iter().map(|e| &e.message);
    for message in headers {
        assert_matches!(message, Message::Replica(_, header, _) if header.trace.is_none());
    }
}

#[test]
fn a_repair_belongs_to_the_trace_of_its_read() {
    let mut c = Cluster::of(3);
    c.store_record(0, "k", &record_with(&[(foreign_dot(1), "v")], &[]));
    traced(&mut c, 0, get("k").with(r(3)));
    let mut repairs = 0;
    while !c.wire.is_empty() {
        if let Message::Replica(_, header, ReplicaRequest::Merge(_)) = &c.wire[0].message {
            assert_eq!(header.trace, Some(TRACE));
            repairs += 1;
        }
        c.deliver_nth(0);
    }
    assert_eq!(repairs, 2);
}

#[test]
fn the_coordinators_own_replica_is_reported_for_traces_if_enabled() {
    let mut c = Cluster::of(3);
    traced(&mut c, 0, put("k", "v").with(w(3)));
    c.settle();
    assert!(c.own_replica.is_empty(), "it is not enabled");
    let request_log = RequestLogConfig {
        own_replica: true,
        ..RequestLogConfig::default()
    };
    c.nodes[0].set_request_log(request_log);
    c.call(0, get("k"));
    assert!(c.own_replica.is_empty(), "it belongs to no trace");
    traced(&mut c, 0, put("k", "v").with(w(3)));
    c.settle();
    // This write does not wait for its own copy.
    traced(&mut c, 0, put("k", "v").with(w(2)));
    for replica in [1, 2] {
        c.replicate(0, replica);
    }
    c.settle();
    let traced_steps: Vec<_> = c
        .own_replica
        .iter()
        .map(|(at, step)| (*at, step.trace, step.what))
        .collect();
    let expected = ["stored and synced", "sync pending"];
    assert_eq!(traced_steps, expected.map(|what| (0, TRACE, what)));
}

#[test]
fn a_slow_request_is_reported_with_the_times_of_its_replicas() {
    let mut c = Cluster::of(5);
    let far = c.key_not_on(0);
    let near = c.replicas(&far)[0];
    let request_log = RequestLogConfig {
        slower_than: Some(50 * MS),
        ..RequestLogConfig::default()
    };
    for node in &mut c.nodes {
        node.set_request_log(request_log);
    }
    c.store(near, put(&far, "v"));
    assert!(c.slow.is_empty(), "{:?}", c.slow);

    traced(&mut c, 0, put(&far, "v").with(w(3)));
    let near = c.wire[0].to;
    c.deliver(0, near);
    c.pass(40 * MS);
    c.sync(near);
    c.pass(40 * MS);
    c.settle();
    let (at, slow) = &c.slow[0];
    assert_eq!((*at, slow.forwarded, slow.operation), (near, false, "put"));
    assert_eq!((slow.bucket.as_str(), &slow.key), ("b", &far));
    assert_eq!(slow.partition, c.vnode(&far).partition);
    assert_eq!(
        (slow.outcome, slow.trace_id),
        ("Written", Some(TRACE.trace_id))
    );
    assert_eq!(slow.took, 80 * MS);
    let own = (NodeId(near as u64), 40 * MS);
    assert_eq!(slow.replicas[0], own);
    assert_eq!(slow.replicas.len(), 3);
    assert_eq!(slow.replicas[2].1, 80 * MS);
    // The node that forwarded the request waited just as long.
    let (at, slow) = &c.slow[1];
    assert_eq!((*at, slow.forwarded, slow.operation), (0, true, "put"));
    assert_eq!(slow.replicas, [(NodeId(near as u64), 80 * MS)]);

    // A request that failed is reported as well, with the replicas that never responded.
    c.slow.clear();
    c.submit(near, get(&far).with(r(3)));
    c.wire.clear();
    c.pass(6 * SECOND);
    assert_eq!(c.slow[0].1.outcome, "QuorumTimeout");
    let mut others: Vec<NodeId> = c
        .replicas(&far)
        .into_iter()
        .filter(|node| *node != near)
        .map(|node| NodeId(node as u64))
        .collect();
    others.sort();
    assert_eq!(c.slow[0].1.silent, others);
}
