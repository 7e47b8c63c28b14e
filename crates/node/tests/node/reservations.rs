//! Reservations in multi-value buckets. `redis` has those of scripts.

use quorate_node::{HostStats, PeerLink};
use quorate_protocol::{Condition, Rejection, Request};
use quorate_ring::NodeId;

use crate::harness::*;

fn create(value: &str) -> Request {
    put("k", value).on_condition(Condition::Absent)
}

/// A cluster in which the bucket is in use.
fn in_use(regions: &[&str]) -> Cluster {
    let mut c = Cluster::in_regions(regions);
    c.store(0, put("other", "v"));
    c
}

#[test]
fn a_reservation_lasts_for_the_round_trip_to_another_region() {
    let mut c = in_use(&["eu", "us"]);
    let link = PeerLink {
        round_trip: 300 * MS,
        ..PeerLink::default()
    };
    let host_stats = HostStats {
        links: [(NodeId(1), link)].into(),
        ..HostStats::default()
    };
    c.report(0, host_stats);
    c.call(1, get("k").with(reserving(7)));
    let near = c.submit(0, create("near"));
    c.run_for(600 * MS);
    assert_eq!(c.response_to(near), None);
    c.store(1, create("far").with(reserving(7)));
    assert_matches!(c.rejection(near), Rejection::ConditionFailed(_));
}

#[test]
fn a_write_whose_condition_fails_ends_the_reservation() {
    let mut c = in_use(&["here"; 3]);
    c.call(0, get("k").with(reserving(7)));
    let waiting = c.submit(1, create("v"));
    c.settle();
    assert_eq!(c.response_to(waiting), None);
    let never = put("k", "").on_condition(Condition::Dots(vec!["none".to_owned()]));
    let rejection = c.rejected(0, never.with(reserving(7)));
    assert_matches!(rejection, Rejection::ConditionFailed(_));
    assert!(c.is_written(waiting));
}
