//! Session guarantees: a client never reads older data than it has already seen in its session.

use std::time::Duration;

use bytes::Bytes;
use quorate_node::Caller;
use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Header, Options, Refusal, Request,
};

use crate::buckets::created;
use crate::harness::{Cluster, With, absent, changed, delete, found, get, put, r, w, written};
use crate::maintenance::with_gc;
use crate::rollback::lose_record;
use crate::typed;

/// The session tokens of one client for the key.
#[derive(Default)]
pub(crate) struct Session(Vec<Bytes>);

impl Session {
    pub(crate) fn ask(&self, c: &mut Cluster, at: usize, request: Request) -> Caller {
        let header = Header {
            session: Some(self.0.clone()),
            ..Header::default()
        };
        c.ask_as(at, header, request)
    }

    /// Takes the client's answer, and stores its session token.
    pub(crate) fn receive(&mut self, c: &Cluster, caller: Caller) -> Answer {
        match c.answer_to(caller) {
            Some(Answer::InSession(told)) => {
                let (answer, told) = told.clone().open().expect("it can be opened");
                self.0 = vec![told];
                answer
            }
            other => panic!("client {} was told {other:?}", caller.0),
        }
    }

    /// Sends a request to a node that is disconnected from all others.
    fn ask_alone(&mut self, c: &mut Cluster, at: usize, request: Request) -> Answer {
        let caller = self.ask(c, at, request);
        for other in 0..c.nodes.len() {
            c.lose(at, other);
        }
        c.settle();
        self.receive(c, caller)
    }
}

fn values(answer: &Answer) -> Vec<String> {
    if *answer == absent() {
        return Vec::new();
    }
    let (siblings, _) = found(answer.clone());
    siblings
        .iter()
        .map(|s| String::from_utf8_lossy(&s.value.data).into_owned())
        .collect()
}

/// One replica has all values that the session has seen, but sends only its digest. The records of
/// the other replicas lack some of these values. So the coordinator cannot answer yet.
#[test]
fn a_single_digest_does_not_satisfy_a_session() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.ask(1, put("k", "old").with(w(3)));
    c.settle();
    let read = session.ask(&mut c, 0, get("k").with(r(1)));
    c.settle();
    assert_eq!(values(&session.receive(&c, read)), ["old"]);
    // n0 replaces the value twice, and no other node receives that.
    session.ask_alone(&mut c, 0, put("k", "new").with(w(1)));
    let before = Session(session.0.clone());
    session.ask_alone(&mut c, 0, put("k", "newest").with(w(1)));

    let read = before.ask(&mut c, 1, get("k").with(r(2)));
    c.deliver(1, 0);
    c.deliver(0, 1);
    // The digest differs, so the coordinator asks n0 for the record. That request is lost.
    c.lose(1, 0);
    c.pass(Duration::from_millis(200));
    while c.wire.iter().any(|e| e.from != 0 && e.to != 0) {
        let at = c.wire.iter().position(|e| e.from != 0 && e.to != 0);
        c.deliver_nth(at.expect("there is one"));
    }
    assert_eq!(
        c.answer_to(read),
        None,
        "two of three have only 'old', and the session has seen more"
    );
    c.pass(Duration::from_secs(10));
    assert_eq!(
        c.answer_to(read),
        Some(&Answer::Refused(Refusal::SessionNotSatisfied))
    );
}

#[test]
fn a_read_asks_other_replicas_for_values_that_the_session_saw() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    session.ask_alone(&mut c, 0, put("k", "v").with(w(1)));
    let read = session.ask(&mut c, 1, get("k").with(r(1)));
    assert_eq!(c.answer_to(read), None);
    c.settle();
    assert_eq!(values(&session.receive(&c, read)), ["v"]);
    // A client without a session gets the answer of that one replica.
    let read = c.ask(2, get("k").with(r(1)));
    assert_eq!(c.shown(read), Vec::<String>::new());
}

/// One replica, n1, has silently lost the value `old`, and has taken `later` since. A session that
/// has seen `later` reads at n0, which has neither. Regression test for seed 930052631: the read
/// did not return `old`, so the client's next write did not replace it.
#[test]
fn a_read_returns_a_value_that_another_replica_has_lost() {
    let mut c = Cluster::of(3);
    c.ask(1, put("k", "old").with(w(2)));
    c.lose(1, 0);
    c.settle();
    let disk = c.disks[1].clone();
    lose_record(&c, &disk, "k", true);
    let mut session = Session::default();
    session.ask_alone(&mut c, 1, put("k", "later").with(w(1)));
    let read = session.ask(&mut c, 0, get("k").with(r(1)));
    for node in [2, 1] {
        c.deliver(0, node);
        c.deliver(node, 0);
    }
    let mut found = values(&session.receive(&c, read));
    found.sort();
    assert_eq!(found, ["later", "old"], "{}", c.log);
}

/// One replica has silently lost a value that the session wrote, another one never had it, and the
/// third one is down. The value was not deleted, because all replicas see a delete before they
/// forget it. Another cause of the failure in seed 930052631.
#[test]
fn a_value_that_one_replica_never_saw_does_not_count_as_deleted() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    let write = session.ask(&mut c, 1, put("k", "v").with(w(2)));
    c.lose(1, 0);
    c.settle();
    session.receive(&c, write);
    let disk = c.disks[1].clone();
    lose_record(&c, &disk, "k", true);
    c.down(0, 2);
    let read = session.ask(&mut c, 0, get("k").with(r(1)));
    c.settle();
    c.pass(Duration::from_secs(10));
    assert_eq!(
        c.answer_to(read),
        Some(&Answer::Refused(Refusal::SessionNotSatisfied)),
        "{}",
        c.log
    );
    c.up(0, 2);
    let read = session.ask(&mut c, 0, get("k").with(r(1)));
    c.settle();
    assert_eq!(values(&session.receive(&c, read)), ["v"]);
}

#[test]
fn a_value_seen_as_deleted_is_not_shown_again() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
    let read = session.ask(&mut c, 0, get("k"));
    c.settle();
    let (_, context) = found(session.receive(&c, read));
    session.ask_alone(&mut c, 0, delete("k").having_seen(&context).with(w(1)));
    let (read, other) = (
        session.ask(&mut c, 1, get("k").with(r(1))),
        c.ask(1, get("k").with(r(1))),
    );
    c.settle();
    assert_eq!(c.shown(other), ["v"]);
    assert_eq!(session.receive(&c, read), absent());
}

/// The answer to a put must not contain a removed value either, although it shows the record of the
/// node that accepted the put. Regression test for seed 8865845.
#[test]
fn a_put_does_not_return_a_value_seen_as_deleted() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.ask(0, put("k", "old").with(w(3)));
    c.settle();
    let read = session.ask(&mut c, 0, get("k"));
    c.settle();
    session.receive(&c, read);
    session.ask_alone(&mut c, 0, put("k", "new").with(w(1)));
    let options = Options {
        return_body: true,
        ..w(1)
    };
    let beside = session.ask_alone(&mut c, 1, put("k", "newest").with(options));
    assert_eq!(values(&beside), ["newest"]);
}

/// Without a context, a put in a session replaces only what the session has seen. A delete removes
/// everything.
#[test]
fn a_delete_removes_values_that_its_session_has_not_seen() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    let write = session.ask(&mut c, 0, put("k", "seen").with(w(3)));
    c.settle();
    session.receive(&c, write);
    c.ask(1, put("k", "unseen").keeping_all().with(w(3)));
    c.settle();
    let removal = session.ask(&mut c, 0, delete("k"));
    c.settle();
    assert_eq!(session.receive(&c, removal), changed());
    let read = c.ask(2, get("k").with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), Vec::<String>::new());
}

/// A write to an `lww` bucket wins over every value that its session has seen, even if the
/// coordinator's clock is behind, and even if the client sends a context. Regression test for seeds
/// 8896280 and 8898470.
#[test]
fn an_lww_write_is_later_than_all_that_its_session_has_seen() {
    let mut c = typed::cluster(3, BucketKind::Lww);
    let mut session = Session::default();
    let read = session.ask(&mut c, 0, put("k", "first"));
    c.settle();
    let context = written(session.receive(&c, read));
    typed::set_clock(&mut c, 0, 60_000);
    session.ask_alone(&mut c, 0, put("k", "second").with(w(1)));
    // n1 knows only the first value, and the client's context covers only that one.
    session.ask_alone(
        &mut c,
        1,
        put("k", "third").having_seen(&context).with(w(1)),
    );
    let read = session.ask(&mut c, 0, get("k").with(r(3)));
    c.settle();
    assert_eq!(values(&session.receive(&c, read)), ["third"]);
}

#[test]
fn a_session_shows_no_values_from_before_a_drop() {
    let mut c = Cluster::of(3);
    created(&mut c);
    let mut session = Session::default();
    session.ask_alone(&mut c, 0, put("k", "v").with(w(1)));
    let bucket = "b".to_owned();
    let action = BucketAction::Drop;
    c.ask(0, Request::Bucket(BucketRequest { bucket, action }));
    // n2 does not learn of the drop.
    c.lose(0, 2);
    c.deliver(0, 1);
    c.sync(0);
    c.sync(1);
    c.settle();
    let read = session.ask(&mut c, 0, get("k").with(r(1)));
    c.settle();
    assert_eq!(session.receive(&c, read), absent());
}

/// Two replicas that agree that a value was deleted are enough. The read does not wait for a third
/// one that does not respond.
#[test]
fn a_majority_confirms_a_delete_whose_tombstone_was_purged() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.run_for(Duration::from_secs(2));
    let mut session = Session::default();
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
    let read = session.ask(&mut c, 0, get("k"));
    c.settle();
    let (_, context) = found(session.receive(&c, read));
    c.ask(0, put("k", "other").having_seen(&context).with(w(3)));
    c.run_for(Duration::from_secs(20));
    assert!(c.record(1, "k").tombstones().is_empty(), "it was collected");

    let read = session.ask(&mut c, 1, get("k").with(r(1)));
    c.lose(1, 2);
    while c.wire.iter().any(|e| e.to != 2 && e.from != 2) {
        let at = c.wire.iter().position(|e| e.to != 2 && e.from != 2);
        c.deliver_nth(at.expect("there is one"));
    }
    assert_eq!(values(&session.receive(&c, read)), ["other"]);
}

/// A node has missed a drop, and the client's session contains a later value. The node rejects the
/// read, requests the bucket table, and answers the next read.
#[test]
fn a_node_learns_of_a_missed_drop_from_a_session() {
    let mut c = Cluster::of(3);
    created(&mut c);
    let mut session = Session::default();
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
    c.down(0, 2);
    c.down(1, 2);
    let bucket = crate::harness::BUCKET.to_owned();
    let action = BucketAction::Drop;
    c.ask(0, Request::Bucket(BucketRequest { bucket, action }));
    c.settle();
    session.ask_alone(&mut c, 0, put("k", "new").with(w(1)));
    c.compares_tables = true;
    let other = c.ask(2, get("k").with(r(1)));
    assert_eq!(c.shown(other), ["v"]);
    let read = session.ask(&mut c, 2, get("k").with(r(1)));
    assert_eq!(
        c.answer_to(read),
        Some(&Answer::Refused(Refusal::SessionNotSatisfied))
    );
    c.settle();
    let read = session.ask(&mut c, 2, get("k").with(r(1)));
    c.settle();
    assert_eq!(values(&session.receive(&c, read)), ["new"]);
}

#[test]
fn a_session_of_another_key_is_refused() {
    let mut c = Cluster::of(1);
    let mut session = Session::default();
    session.ask_alone(&mut c, 0, put("k", "v"));
    let other = session.ask(&mut c, 0, get("other"));
    assert!(
        matches!(
            c.answer_to(other),
            Some(Answer::Refused(Refusal::BadContext(_)))
        ),
        "{:?}",
        c.answer_to(other)
    );
}
