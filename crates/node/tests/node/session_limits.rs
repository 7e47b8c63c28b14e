//! A session is exact or its read is rejected, also if its token cannot hold all that it has seen.

use quorate_crdt::Value;
use quorate_protocol::{BucketKind, ExpirySpec, Options, Rejection, Request, Response};

use crate::harness::*;

const ELEMENTS: usize = 400;

fn two_regions(kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    c.create_with_kind(kind);
    c.advance_clocks(SECOND);
    c.warmed_up()
}

fn connect_regions(c: &mut Cluster, are_connected: bool) {
    for eu in 0..3 {
        for us in 3..6 {
            if are_connected {
                c.link(eu, us);
            } else {
                c.unlink(eu, us);
            }
        }
    }
}

fn name(number: usize) -> String {
    format!("e{number:03}")
}

/// Adds the elements one by one, so that each has a dot of its own.
fn fill(c: &mut Cluster, at: usize) {
    for number in 0..ELEMENTS {
        c.quietly(|c| c.change(at, elements(&[&name(number)], &[])));
    }
}

fn remove_every_second(c: &mut Cluster, session: &mut Session, at: usize) {
    for number in (0..ELEMENTS).step_by(2) {
        c.quietly(|c| session.call(c, at, elements(&[], &[&name(number)])));
    }
}

#[track_caller]
fn assert_shows_the_rest(response: &Response) {
    let rest: Vec<_> = (1..ELEMENTS).step_by(2).map(name).collect();
    let rest: Option<Value> = set(&rest.iter().map(String::as_str).collect::<Vec<_>>());
    let shown = Value::decode(&response.crdt().value).ok();
    assert!(shown == rest, "the set has other elements");
}

#[track_caller]
fn assert_not_satisfied(c: &mut Cluster, session: &Session, at: usize, request: Request) {
    let read = session.submit(c, at, request);
    c.settle();
    assert_eq!(c.rejection(read), Rejection::SessionNotSatisfied);
}

#[test]
#[ignore = "slow"]
fn a_session_never_reads_what_it_has_removed() {
    let mut c = two_regions(BucketKind::Set);
    fill(&mut c, 0);
    connect_regions(&mut c, false);
    let mut session = Session::default();
    session.call(&mut c, 0, get(KEY));
    remove_every_second(&mut c, &mut session, 0);
    assert_not_satisfied(&mut c, &session, 3, get(KEY));
    // Its own region needs no other one, because the session knows all remaining elements.
    assert_shows_the_rest(&session.call(&mut c, 0, get(KEY)));
    assert_not_satisfied(&mut c, &session, 3, get(KEY));
    // The response to a write shows no removed elements either.
    let add = elements(&[&name(1)], &[]).with(with_body());
    assert_eq!(session.clone().call(&mut c, 3, add), changed());

    connect_regions(&mut c, true);
    assert_shows_the_rest(&session.call(&mut c, 3, get(KEY)));
}

/// One request has seen the set before the removals, and the client sends both tokens.
#[test]
#[ignore = "slow"]
fn an_older_token_does_not_undo_removals() {
    let mut c = two_regions(BucketKind::Set);
    fill(&mut c, 0);
    connect_regions(&mut c, false);
    let mut session = Session::default();
    session.call(&mut c, 0, get(KEY));
    let older = session.clone();
    remove_every_second(&mut c, &mut session, 0);
    assert_not_satisfied(&mut c, &session.joined_with(older), 3, get(KEY));
}

#[test]
fn a_session_keeps_the_expiry_times_that_it_has_set() {
    let kinds = [BucketKind::MultiValue, BucketKind::Lww, BucketKind::Set];
    let changes = [
        ExpirySpec::Ms(ms(HOUR)),
        ExpirySpec::Unlimited,
        ExpirySpec::Ms(1_000),
    ];
    for (kind, lifetime) in kinds.into_iter().flat_map(|k| changes.map(|to| (k, to))) {
        let mut c = two_regions(kind);
        let write = match kind {
            BucketKind::Set => elements(&["v"], &[]),
            _ => put(KEY, "v"),
        };
        c.call(0, with_test_ttl(write));
        connect_regions(&mut c, false);
        let mut session = Session::default();
        session.call(&mut c, 0, expire(lifetime));
        assert_not_satisfied(&mut c, &session, 3, get(KEY));

        // The shortest time has passed. The value must not return in the other region.
        c.advance_clocks(2 * SECOND);
        let in_eu = expiry_in(&session.call(&mut c, 0, get(KEY)));
        assert_not_satisfied(&mut c, &session, 3, get(KEY));
        connect_regions(&mut c, true);
        assert_eq!(expiry_in(&session.call(&mut c, 3, get(KEY))), in_eu);
    }
}

/// The delete is later than a put that its region has not received.
#[test]
fn a_session_keeps_a_delete_that_wins_by_its_timestamp() {
    let mut c = two_regions(BucketKind::Lww);
    c.store(0, put(KEY, "first"));
    connect_regions(&mut c, false);
    c.store(3, put(KEY, "second"));
    c.advance_clocks(SECOND);
    let mut session = Session::default();
    session.call(&mut c, 0, delete(KEY));
    assert_eq!(session.call(&mut c, 0, get(KEY)), absent());
    assert_not_satisfied(&mut c, &session, 3, get(KEY));
}

/// The options of a client that has room for a token of this size, as if a header limited it.
fn with_room_for(bytes: u32) -> Options {
    Options::default().and(|options| options.session_bytes_max = Some(bytes))
}

#[test]
#[ignore = "slow"]
fn a_truncated_session_needs_all_replicas() {
    let small = with_room_for(100);
    let mut c = two_regions(BucketKind::Set);
    fill(&mut c, 0);
    connect_regions(&mut c, false);
    let mut session = Session::default();
    remove_every_second(&mut c, &mut session, 0);
    session.call(&mut c, 0, elements(&[&name(1)], &[]).with(small));
    for at in [0, 3] {
        assert_not_satisfied(&mut c, &session, at, get(KEY));
    }
    connect_regions(&mut c, true);
    assert_shows_the_rest(&session.call(&mut c, 3, get(KEY).with(small)));

    // The read has repaired all replicas. So a client with more room gets an exact token again.
    c.run_for(5 * SECOND);
    session.call(&mut c, 3, get(KEY));
    connect_regions(&mut c, false);
    assert_shows_the_rest(&session.call(&mut c, 3, get(KEY)));
}

/// Only the hints of two fallbacks have the put.
#[test]
fn a_truncated_session_finds_its_writes_in_hints() {
    let (mut c, primaries, fallbacks) = with_roles(Cluster::of(5));
    let mut session = Session::default();
    primaries.iter().for_each(|at| c.close_links(*at));
    session.call(&mut c, fallbacks[0], put(KEY, "v").with(with_room_for(1)));
    c.link(primaries[0], primaries[1]);
    c.link(primaries[0], primaries[2]);
    assert_not_satisfied(&mut c, &session, primaries[0], get(KEY));
    c.open_links(primaries[0]);
    assert_eq!(session.call(&mut c, primaries[0], get(KEY)).values(), ["v"]);
}

/// The session has dropped its removals, because all primaries have them. A fallback has not.
#[test]
fn a_converged_session_does_not_trust_hints_alone() {
    let (mut c, primaries, fallbacks) = with_roles(Cluster::of(5));
    let mut session = Session::default();
    c.close_links(primaries[2]);
    c.store(primaries[0], put(KEY, "v").with(w(3)));
    fallbacks.iter().for_each(|at| c.close_links(*at));
    c.link(primaries[0], primaries[2]);
    session.call(&mut c, primaries[0], delete(KEY).with(with_room_for(1)));
    assert_eq!(session.call(&mut c, primaries[0], get(KEY)), absent());
    c.link(fallbacks[0], fallbacks[1]);
    assert_eq!(c.read(fallbacks[0], get(KEY)), ["v"]);
    assert_not_satisfied(&mut c, &session, fallbacks[0], get(KEY));
}
