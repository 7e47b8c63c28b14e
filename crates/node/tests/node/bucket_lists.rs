//! The bucket listing of a backup, which merges the tables of the reachable nodes.

use quorate_node::{BucketDefaults, Caller};
use quorate_protocol::{
    BucketAction, Header, Message, PropertyChanges, Quorum, ReplicaReply, Request, Response,
};

use crate::harness::*;

fn submit_listing(c: &mut Cluster, at: usize) -> Caller {
    let header = Header {
        merges_tables: Some(true),
        ..Header::default()
    };
    c.submit_as(at, header, Request::Buckets)
}

/// Whether the listing has the bucket `fresh`, and whether it warns.
#[derive(Debug, PartialEq)]
struct Outcome {
    is_listed: bool,
    warns: bool,
}

const COMPLETE: Outcome = Outcome {
    is_listed: true,
    warns: false,
};

#[track_caller]
fn outcome(c: &Cluster, caller: Caller) -> Outcome {
    match c.response(caller) {
        Response::MergedBuckets {
            buckets,
            may_lack_buckets,
        } => Outcome {
            is_listed: buckets.iter().any(|bucket| bucket.name == "fresh"),
            warns: *may_lack_buckets,
        },
        other => panic!("{other:?}"),
    }
}

/// Returns three connected nodes, of which node 2 has missed the creation of `fresh`.
fn with_stale_node() -> Cluster {
    let mut c = Cluster::of(3).comparing_tables();
    let action = BucketAction::Create(PropertyChanges::default());
    let created = c.submit(0, bucket("fresh", action));
    c.settle_without(|e| e.to == 2);
    c.wire.clear();
    assert_matches!(c.response(created), Response::Bucket(_));
    c
}

#[test]
fn a_table_that_cannot_be_merged_counts_as_missing() {
    let mut c = with_stale_node();
    let listing = submit_listing(&mut c, 2);
    let is_table = |e: &Envelope| matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_)));
    c.settle_without(is_table);
    for mut envelope in c.hold(is_table) {
        if let Message::Reply(_, ReplicaReply::Buckets(Some(entries))) = &mut envelope.message {
            // No node accepts a bucket without replicas.
            for properties in entries.iter_mut().filter_map(|it| it.properties.as_mut()) {
                properties.n = Some(0);
            }
        }
        c.arrive(envelope);
    }
    assert!(outcome(&c, listing).warns);
}

#[test]
fn a_backup_lists_a_bucket_that_its_node_has_missed() {
    let mut c = with_stale_node();
    c.unlink(0, 2);
    let listing = submit_listing(&mut c, 2);
    c.settle();
    assert_eq!(outcome(&c, listing), COMPLETE);
}

#[test]
fn a_listing_at_startup_waits_for_the_connections() {
    let mut c = with_stale_node();
    c.restart(2, 0);
    let listing = submit_listing(&mut c, 2);
    c.open_links(2);
    c.settle();
    assert_eq!(outcome(&c, listing), COMPLETE);
}

#[test]
fn an_ordinary_listing_is_local() {
    let mut c = with_stale_node();
    let listing = c.submit(2, Request::Buckets);
    assert_matches!(c.response(listing), Response::Buckets(_));
}

#[test]
fn a_listing_continues_without_a_peer_that_goes_down() {
    let mut c = with_stale_node();
    let listing = submit_listing(&mut c, 2);
    c.settle_without(|e| e.involves(0));
    assert_eq!(c.response_to(listing), None);
    c.disconnect(0);
    assert_eq!(outcome(&c, listing), COMPLETE);
}

#[test]
fn a_listing_warns_if_a_write_quorum_stays_silent() {
    let mut c = with_stale_node();
    let listing = submit_listing(&mut c, 2);
    c.wire.clear();
    c.pass(2 * SECOND);
    let expected = Outcome {
        is_listed: false,
        warns: true,
    };
    assert_eq!(outcome(&c, listing), expected);
}

#[test]
fn a_listing_warns_only_if_the_nodes_that_are_down_could_form_a_write_quorum() {
    let one_region = ["eu"; 3];
    let two_regions = ["eu", "eu", "eu", "us", "us", "us"];
    let cases: [(&[&str], Quorum, &[usize], bool); 8] = [
        (&one_region, Quorum::Local, &[], false),
        (&one_region, Quorum::Local, &[1], false),
        (&one_region, Quorum::Local, &[1, 2], true),
        (&one_region, Quorum::Count(1), &[1], true),
        // A creation needs only a majority, whatever `w` is.
        (&one_region, Quorum::All, &[1, 2], true),
        (&two_regions, Quorum::Local, &[1, 3], false),
        (&two_regions, Quorum::Local, &[3, 4], true),
        (&two_regions, Quorum::Count(2), &[1, 3], true),
    ];
    for (regions, w, down, warns) in cases {
        let defaults = BucketDefaults {
            w,
            ..BucketDefaults::default()
        };
        let mut c = Cluster::with(regions, defaults, no_maintenance()).comparing_tables();
        for node in down {
            c.disconnect(*node);
        }
        let listing = submit_listing(&mut c, 0);
        c.settle();
        assert_eq!(outcome(&c, listing).warns, warns, "w={w}, down: {down:?}");
    }
}
