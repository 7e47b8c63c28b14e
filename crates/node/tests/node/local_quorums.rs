//! `local_quorum` refers to the region of the node that gets a request, whichever node coordinates.

use quorate_protocol::{
    BucketAction, BucketKind, Condition, Options, Rejection, Request, Response,
};

use crate::harness::*;

/// Two regions with more nodes than copies.
const FOUR_AND_FOUR: [&str; 8] = ["eu", "eu", "eu", "eu", "us", "us", "us", "us"];
/// The node in `ap` of [`with_bucket_in_eu_and_us`].
const AP: usize = 6;

fn strict() -> Options {
    Options::default().and(|options| options.sloppy = Some(false))
}

/// The node in `eu` that is no replica of the key, and the replicas in `eu`.
fn roles(c: &Cluster) -> (usize, Vec<usize>) {
    let (replicas, others): (Vec<usize>, _) = (0..4).partition(|at| c.replicas(KEY).contains(at));
    (others[0], replicas)
}

fn is_forwarded_to_us(e: &Envelope) -> bool {
    is_forwarded(e) && e.to >= 4
}

/// The replicas in `eu` are silent for 300 ms, so they are overdue and rank last.
#[test]
fn requests_stay_in_their_region_even_if_it_is_slow() {
    let mut c = Cluster::at_rest_in(&FOUR_AND_FOUR, no_maintenance());
    let (entry, _) = roles(&c);
    c.store(entry, put(KEY, "v"));
    // The node learns how fast the replicas usually are.
    for _ in 0..50 {
        c.read(entry, get(KEY));
    }
    let mut callers = Vec::new();
    for _ in 0..30 {
        for request in [get(KEY), get(KEY).with(strict()), delete(KEY)] {
            callers.push(c.submit(entry, request));
        }
        c.pass(10 * MS);
    }
    assert_eq!(c.in_flight(is_forwarded_to_us), 0);
    c.run_for(SECOND);
    for caller in callers {
        assert_matches!(c.response(caller), Response::Keys(_));
    }
}

/// The replicas in `eu` are connected, but their disks are full.
#[test]
fn a_rejection_does_not_move_a_request_to_another_region() {
    let mut c = Cluster::in_regions(&FOUR_AND_FOUR);
    let (entry, replicas) = roles(&c);
    for at in &replicas {
        c.set_free_bytes(*at, 10);
    }
    for at in [entry, replicas[0]] {
        assert_matches!(c.rejected(at, put(KEY, "v")), Rejection::DiskFull { .. });
    }
    // Any replica will do for this put.
    c.store(entry, put(KEY, "v").with(w(1)));
}

#[test]
fn only_a_sloppy_request_leaves_a_region_without_connected_replicas() {
    let mut c = Cluster::in_regions(&FOUR_AND_FOUR);
    let (entry, replicas) = roles(&c);
    c.disconnect(replicas[0]);
    c.disconnect(replicas[1]);
    c.store(entry, put(KEY, "v"));
    assert_unavailable(&c.rejected(entry, get(KEY).with(strict())), 2, 1);

    c.disconnect(replicas[2]);
    assert_eq!(c.read(entry, get(KEY)), ["v"]);
    // The delete would read a local quorum first.
    let blind_delete = delete(KEY).with(strict().and(|options| options.w = w(1).w));
    for request in [
        get(KEY).with(strict()),
        put(KEY, "w").with(strict()),
        blind_delete,
    ] {
        assert_contains(&c.rejected(entry, request), "region eu has 0 of 3);");
    }
}

#[test]
fn a_strict_redis_write_uses_only_the_owner_in_its_region() {
    let mut c = Cluster::for_redis(&FOUR_AND_FOUR);
    let (entry, replicas) = roles(&c);
    for at in replicas {
        c.disconnect(at);
    }
    let rejected = c.rejected(entry, run(KEY, "INCR").with(strict()));
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

/// The node has just started. It is connected to `us`, and not yet to its own region.
#[test]
fn a_starting_node_does_not_assume_that_its_region_is_down() {
    let mut c = Cluster::in_regions(&FOUR_AND_FOUR);
    let (entry, _) = roles(&c);
    c.stop_and_start(entry);
    for us in 4..8 {
        c.link(entry, us);
    }
    c.submit(entry, get(KEY));
    assert_eq!(c.in_flight(is_forwarded_to_us), 0);
}

/// Three nodes in each of `eu` and `us`, and one in `ap`.
fn with_bucket_in_eu_and_us(kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest_in(
        &["eu", "eu", "eu", "us", "us", "us", "ap"],
        no_maintenance(),
    );
    c.set_clocks(0);
    let restricted = properties(|p| {
        p.kind = Some(kind);
        p.regions = Some(vec!["eu".to_owned(), "us".to_owned()]);
    });
    c.call_and_wait(0, bucket(BUCKET, BucketAction::Create(restricted)))
        .bucket();
    c.warmed_up()
}

fn cut_eu_from_us(c: &mut Cluster) {
    for eu in 0..3 {
        for us in 3..6 {
            c.unlink(eu, us);
        }
    }
}

#[track_caller]
fn assert_needs_four(c: &mut Cluster, request: Request) {
    assert_unavailable(&c.rejected(AP, request.with(strict())), 4, 3);
}

#[test]
fn local_quorum_means_quorum_in_a_region_without_replicas() {
    let mut c = with_bucket_in_eu_and_us(BucketKind::MultiValue);
    c.store(AP, put(KEY, "v"));
    assert_eq!(c.read(AP, get(KEY)), ["v"]);
    cut_eu_from_us(&mut c);
    for request in [put(KEY, "w"), get(KEY), delete(KEY)] {
        assert_needs_four(&mut c, request);
    }
    // A conditional write uses the quorum of its owner's region.
    c.store(AP, put("other", "v").on_condition(Condition::Absent));
}

/// Otherwise a `GET` could miss the client's own `SET`.
#[test]
fn redis_writes_need_a_quorum_in_a_region_without_replicas() {
    let mut c = with_bucket_in_eu_and_us(BucketKind::Redis);
    c.redis(AP, KEY, "SET v");
    cut_eu_from_us(&mut c);
    assert_needs_four(&mut c, run(KEY, "SET w"));
}
