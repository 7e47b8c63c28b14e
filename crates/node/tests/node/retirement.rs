//! Regions that retire: a bucket never loses its last region unnoticed, and a retired region blocks
//! nothing.

use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketKind, ChangeBlocker, ExpirySpec, ListRequest, Message,
    PropertyChanges, Quorum, ReplicaRequest, Request, Response,
};
use quorate_report::{LayoutProgress, LayoutStage, Overview, WarningCode};

use crate::harness::*;

/// The last node is in no layout at first.
const REGIONS: [&str; 7] = ["eu", "eu", "eu", "us", "us", "us", "us"];
const EU: [usize; 3] = [0, 1, 2];
const US: [usize; 3] = [3, 4, 5];
const SPARE: usize = 6;

fn cluster() -> Cluster {
    let mut c = Cluster::with_spares(&REGIONS, 6, no_maintenance()).comparing_tables();
    c.set_clocks(0);
    c.warmed_up()
}

/// A request for a layout with these nodes, each in its region.
fn members(version: u64, nodes: impl IntoIterator<Item = usize>, dead: &[usize]) -> Request {
    let nodes = nodes.into_iter().map(|i| node_spec(i, REGIONS[i]));
    Request::Apply(Box::new(ApplyLayoutRequest {
        nodes: nodes.collect(),
        ..layout(version, [], dead)
    }))
}

fn in_regions(regions: &[&str]) -> PropertyChanges {
    properties(|p| p.regions = Some(regions.iter().map(|r| (*r).to_owned()).collect()))
}

fn create_in_us() -> Request {
    bucket(BUCKET, BucketAction::Create(in_regions(&["us"])))
}

fn is_proposal(e: &Envelope) -> bool {
    matches!(e.message, Message::Replica(_, _, ReplicaRequest::Bucket(_)))
}

fn is_about_layouts(e: &Envelope) -> bool {
    e.as_layout_request().is_some()
}

/// Lets time pass, and checks that these nodes have finished the change to this version.
#[track_caller]
fn assert_finishes(c: &mut Cluster, nodes: &[usize], version: u64) {
    c.run_for(20 * SECOND);
    for at in nodes {
        assert_eq!(c.versions(*at), (version, None), "n{at}");
    }
}

/// The warnings of `quorate status`.
fn warnings(c: &mut Cluster) -> String {
    let status = c.call_and_wait(0, Request::Status).status();
    let overview = Overview::new(&status, c.nodes[0].described_layout(), 0);
    overview
        .warnings
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Lets time pass, and checks that the first layout stays, and that operators learn why.
#[track_caller]
fn assert_stalls(c: &mut Cluster) {
    c.run_for(20 * SECOND);
    let Response::Layouts(known) = c.call(0, Request::Layouts) else {
        panic!("no layouts");
    };
    let status = c.call_and_wait(0, Request::Status).status();
    let progress = LayoutProgress::new(&known, &status);
    assert_eq!(progress.stage, LayoutStage::Bootstrapping);
    let stalls = progress.stalls();
    assert!(
        stalls
            .iter()
            .any(|s| s.code == WarningCode::LastRegionLeaving),
        "{stalls:?}"
    );
    assert_contains(&warnings(c), "[last_region_leaving]");
    assert_contains(&warnings(c), "no node in the regions of 'b'");
}

/// The retirement passes its check. The bucket is created and written before the vote.
fn stalled() -> Cluster {
    let mut c = cluster();
    let retirement = c.submit(0, members(2, EU, &[]));
    let vote = c.hold(is_about_layouts);
    c.call_and_wait(1, create_in_us()).bucket();
    c.store(3, put(KEY, "v"));
    c.wire.extend(vote);
    assert_eq!(c.wait_for(retirement), Response::Applied(2));
    assert_stalls(&mut c);
    c
}

/// The nodes of `us` are permanently lost, with the only copies of the bucket.
fn without_replicas(kind: BucketKind) -> Cluster {
    let mut c = cluster();
    let changes = PropertyChanges {
        kind: Some(kind),
        ..in_regions(&["us"])
    };
    c.manage(0, BucketAction::Create(changes));
    US.into_iter().for_each(|node| c.disconnect(node));
    assert_eq!(
        c.call(0, members(2, EU, &US)).blocker(),
        ChangeBlocker::DataLoss
    );
    c.apply(0, members(2, EU, &US).accepting_loss());
    c
}

#[test]
fn a_retirement_stalls_for_a_bucket_that_was_created_during_its_vote() {
    let mut c = stalled();
    // The operator can export the bucket. A new write could be lost with the old layout.
    assert_eq!(c.read(0, get(KEY)), ["v"]);
    assert_eq!(c.page(0, list("", 10)).keys, [KEY]);
    for at in [0, 3] {
        assert_contains(&c.rejected(at, put(KEY, "w")), "is read-only");
    }
    c.store(3, put(KEY, "v").in_bucket("other"));

    c.manage(0, BucketAction::Drop);
    assert_finishes(&mut c, &EU, 2);
}

#[test]
fn a_stalled_retirement_ends_with_a_layout_that_keeps_the_region() {
    let mut c = stalled();
    assert_contains(&c.rejected(0, members(3, [0, 1], &[])), "'b'");
    let kept = [0, 1, 2, SPARE];
    c.apply(0, members(3, kept, &[]));
    assert_finishes(&mut c, &kept, 3);
    assert_eq!(c.live(SPARE, KEY), ["v"]);
    c.store(0, put(KEY, "w"));
}

#[test]
fn a_stalled_retirement_gives_data_up_only_if_the_loss_is_accepted() {
    let mut c = stalled();
    US.into_iter().for_each(|node| c.disconnect(node));
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(1), (1, Some(2)));
    assert_eq!(
        c.call(1, members(3, EU, &US)).blocker(),
        ChangeBlocker::DataLoss
    );
    c.apply(1, members(3, EU, &US).accepting_loss());
    assert_finishes(&mut c, &EU, 3);
}

/// The limit of changes in progress must not keep out the layout that ends the stall.
#[test]
fn the_last_possible_change_stalls_and_is_replaced() {
    let mut c = cluster();
    for version in 2..5 {
        c.apply(0, members(version, 0..6, &[]));
    }
    let retirement = c.submit(0, members(5, EU, &[]));
    let vote = c.hold(is_about_layouts);
    c.call_and_wait(1, create_in_us()).bucket();
    c.wire.extend(vote);
    c.settle();
    assert_eq!(c.response(retirement), &Response::Applied(5));
    c.apply(0, members(6, 0..6, &[]));
    assert_finishes(&mut c, &EU, 6);
}

#[test]
fn a_creation_after_a_retirement_is_rejected() {
    let mut c = cluster();
    c.apply(0, members(2, EU, &[]));
    for at in [1, 3] {
        assert_contains(&c.rejected(at, create_in_us()), "unknown region 'us'");
    }
    assert_finishes(&mut c, &EU, 2);
}

/// The layout is chosen while the proposals of the creation are on their way.
#[test]
fn a_creation_that_races_with_a_retirement_is_not_acknowledged() {
    let mut c = cluster();
    let creation = c.submit(1, create_in_us());
    c.run_without(100 * MS, is_proposal);
    let proposals = c.hold(is_proposal);
    c.apply(0, members(2, EU, &[]));
    c.wire.extend(proposals);
    assert!(c.wait_for(creation).timeout().may_have_written);
    assert_stalls(&mut c);
}

/// Only the coordinator of the creation knows the bucket, and it acknowledges a write alone.
#[test]
fn a_retirement_stalls_for_a_creation_that_only_one_leaving_node_knows() {
    let mut c = cluster();
    c.submit(3, create_in_us());
    c.run_without(100 * MS, is_proposal);
    assert!(!c.hold(is_proposal).is_empty());
    c.disconnect(3);
    c.store(3, put(KEY, "v").with(w(1)));
    c.apply(0, members(2, EU, &[]));
    c.run_for(20 * SECOND);
    c.reconnect(3);
    assert_stalls(&mut c);
    assert_eq!(c.read(0, get(KEY).with(r(3))), ["v"]);
}

/// A node outside the layout proposes the creation too late. No write can have reached the bucket.
#[test]
fn a_creation_that_propagates_after_the_retirement_is_reported() {
    let mut c = cluster();
    c.submit(SPARE, create_in_us());
    c.run_without(100 * MS, is_proposal);
    assert!(!c.hold(is_proposal).is_empty());
    c.disconnect(SPARE);
    c.apply(0, members(2, EU, &[]));
    assert_finishes(&mut c, &EU, 2);
    c.reconnect(SPARE);
    c.run_for(20 * SECOND);
    assert_contains(&warnings(&mut c), "[bucket_without_replicas]: Bucket 'b'");
}

#[test]
fn all_requests_of_a_bucket_without_replicas_are_rejected() {
    let ttl = properties(|p| p.ttl = Some(ExpirySpec::Ms(60_000)));
    let multi_value_writes = vec![
        get(KEY),
        get(KEY).with(r(1)),
        get(KEY).with(r(Quorum::Each)),
        put(KEY, "v"),
        put(KEY, "v").with(w(1)),
        delete(KEY),
        Request::List(list("", 10)),
        Request::List(ListRequest {
            values: true,
            options: r(Quorum::Each),
            ..list("", 10)
        }),
        bucket(BUCKET, BucketAction::Update(ttl)),
    ];
    let of_redis = vec![
        run(KEY, "get"),
        run(KEY, "set v"),
        run_all(KEY, &["incr", "incr"]),
        bucket(BUCKET, BucketAction::Clear),
    ];
    for (kind, requests) in [
        (BucketKind::MultiValue, multi_value_writes),
        (BucketKind::Counter, vec![increment(1)]),
        (BucketKind::Redis, of_redis),
    ] {
        let mut c = without_replicas(kind);
        // While the layout with the dead nodes is live, and afterwards.
        for _ in 0..2 {
            for request in &requests {
                let rejection = c.rejected(1, request.clone());
                assert_contains(&rejection, "bucket 'b' has no replicas");
                assert!(!rejection.may_succeed_elsewhere());
            }
            assert_contains(&warnings(&mut c), "[bucket_without_replicas]: Bucket 'b'");
            assert_finishes(&mut c, &EU, 2);
        }
    }
}

#[test]
fn a_bucket_without_replicas_blocks_no_change_and_can_be_dropped() {
    let mut c = without_replicas(BucketKind::MultiValue);
    assert_finishes(&mut c, &EU, 2);
    c.apply(0, members(3, [0, 1], &[]));
    assert_finishes(&mut c, &EU, 3);

    c.manage(0, BucketAction::Drop);
    c.create_bucket();
    c.store(0, put(KEY, "v"));
    assert!(!warnings(&mut c).contains("'b'"));
}

#[test]
fn a_bucket_without_replicas_begins_empty_when_its_region_returns() {
    let mut c = without_replicas(BucketKind::MultiValue);
    assert_finishes(&mut c, &EU, 2);
    let nodes = [0, 1, 2, SPARE];
    c.apply(0, members(3, nodes, &[]));
    // The old layout is still live, and has no replica that could count for `w`.
    c.store(0, put(KEY, "v").with(w(1)));
    assert_finishes(&mut c, &nodes, 3);
    assert_eq!(c.read(1, get(KEY)), ["v"]);
    assert!(!warnings(&mut c).contains("'b'"));
}

#[test]
fn only_a_restore_creates_a_bucket_with_a_missing_region() {
    let mut c = cluster();
    let partly = in_regions(&["ap", "eu"]);
    let wholly = in_regions(&["ap"]);
    for action in [BucketAction::Create, BucketAction::Set] {
        let rejection = c.rejected(0, bucket(BUCKET, action(partly.clone())));
        assert_contains(&rejection, "unknown region 'ap'");
    }
    let rejection = c.rejected(0, bucket(BUCKET, BucketAction::Restore(wholly)));
    assert_contains(&rejection, "is restricted to ap");

    let restored = c.manage(0, BucketAction::Restore(partly.clone()));
    assert_eq!(restored.regions, partly.regions);
    c.store(3, put(KEY, "v"));
    assert!(US.iter().all(|at| c.has_no_record(*at, KEY)));
}

#[test]
fn a_bucket_keeps_its_regions_while_one_of_them_retires_and_returns() {
    let mut c = cluster();
    let both = PropertyChanges {
        n: Some(3),
        w: Some(Quorum::Count(4)),
        ..in_regions(&["eu", "us"])
    };
    let created = c.manage(0, BucketAction::Create(both.clone()));
    c.store(3, put(KEY, "old"));
    c.apply(0, members(2, EU, &[]));
    assert_finishes(&mut c, &EU, 2);
    c.store(0, put(KEY, "new"));

    // An update may repeat properties that the remaining nodes could not meet.
    let update = |c: &mut Cluster| {
        let ttl = properties(|p| p.ttl = Some(ExpirySpec::Ms(3_600_000)));
        for action in [BucketAction::Update(ttl), BucketAction::Set(both.clone())] {
            let updated = c.manage(0, action);
            assert_eq!(updated.regions, created.regions);
            assert_eq!(updated.generation, created.generation);
        }
    };
    update(&mut c);
    let more = BucketAction::Update(properties(|p| p.w = Some(Quorum::Count(5))));
    assert_contains(&c.rejected(0, bucket(BUCKET, more)), "w=5");

    // The region returns with fewer nodes than copies, one of which had the old value.
    let nodes = [0, 1, 2, 3, SPARE];
    c.apply(0, members(3, nodes, &[]));
    assert_finishes(&mut c, &nodes, 3);
    c.assert_live(nodes, KEY, &["new"]);
    update(&mut c);
}

#[test]
fn overriding_the_last_region_of_a_bucket_also_requires_accepting_the_loss() {
    let mut c = cluster();
    c.call_and_wait(1, create_in_us()).bucket();
    let mut overriding = members(2, EU, &[]);
    if let Request::Apply(apply) = &mut overriding {
        apply.override_buckets = true;
    }
    for request in [overriding.clone(), members(2, EU, &[]).accepting_loss()] {
        assert_eq!(c.call(0, request).blocker(), ChangeBlocker::LastRegion);
    }
    c.apply(0, overriding.accepting_loss());
    assert_stalls(&mut c);
    c.call_and_wait(0, drop_bucket()).bucket();
    assert_finishes(&mut c, &EU, 2);
}
