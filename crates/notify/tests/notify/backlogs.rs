//! The backlogs of one node.

use std::time::Duration;

use bytes::Bytes;
use quorate_notify::BacklogTable;
use quorate_protocol::{
    LongPoll, Notification, Notifications, NotifyAction, NotifyCursor, Rejection, Response, Topic,
};

const MEMORY: usize = 1 << 20;

/// A node with a clock. Waiters are names.
struct Node {
    backlogs: BacklogTable<&'static str>,
    now: Duration,
}

/// A listener, with its next long poll.
struct Listener(LongPoll);

impl Node {
    fn new(run: u64) -> Node {
        let backlogs = BacklogTable::new(run, MEMORY);
        let now = Duration::ZERO;
        Node { backlogs, now }
    }

    fn responses(&mut self) -> Vec<(&'static str, Response)> {
        self.backlogs.take_responses(self.now, 1, |_| 0)
    }

    fn wait(&mut self, seconds: u64) -> Vec<(&'static str, Response)> {
        self.now += Duration::from_secs(seconds);
        self.responses()
    }

    fn send(&mut self, bucket: &str, text: &str) {
        let payload = Bytes::from(text.to_owned());
        let channel = Bytes::new();
        let append = NotifyAction::Append(
            bucket.to_owned(),
            Notification::Message { channel, payload },
        );
        self.backlogs.submit(self.now, "publisher", append);
    }

    fn publish(&mut self, bucket: &str, text: &str) -> Response {
        self.send(bucket, text);
        self.responses().remove(0).1
    }
}

impl Listener {
    fn new(topic: Topic, buckets: &[&str]) -> Listener {
        Listener(LongPoll {
            listener: 1,
            topic,
            buckets: buckets.iter().map(|&name| name.to_owned()).collect(),
            position: None,
            age_ms: 0,
            wait_ms: 1_000,
        })
    }

    fn submit(&self, node: &mut Node) {
        let poll = NotifyAction::LongPoll(self.0.clone());
        node.backlogs.submit(node.now, "listener", poll);
    }

    fn take(&mut self, mut responses: Vec<(&str, Response)>) -> Notifications {
        let ("listener", Response::Notifications(notifications)) = responses.remove(0) else {
            panic!("notifications are disabled");
        };
        self.0.position = Some(notifications.position);
        notifications
    }

    /// Polls notifications that the node has already.
    fn poll(&mut self, node: &mut Node) -> Notifications {
        self.submit(node);
        self.take(node.responses())
    }
}

fn texts(notifications: &Notifications) -> Vec<String> {
    let text = |bucket: &str, item: &Notification| match item {
        Notification::Changed(key) => format!("{bucket}/{key}"),
        Notification::Message { payload, .. } => format!("{bucket}:{}", payload.escape_ascii()),
        other => panic!("{other:?}"),
    };
    let texts = notifications
        .items
        .iter()
        .flat_map(|(bucket, items)| items.iter().map(move |item| text(bucket, item)));
    texts.collect()
}

#[test]
fn a_poll_waits_for_at_most_three_seconds_without_a_gap() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Changes, &["a"]);
    listener.0.wait_ms = u32::MAX;
    listener.poll(&mut node);
    for _ in 0..2 {
        listener.submit(&mut node);
        assert!(node.wait(2).is_empty());
        assert!(listener.take(node.wait(1)).gaps.is_empty());
    }
}

#[test]
fn a_poll_waits_for_notifications_of_its_buckets_or_for_a_second() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    assert!(listener.poll(&mut node).gaps.is_empty());
    listener.submit(&mut node);
    assert_eq!(node.publish("other", "x"), Response::Appended(0));
    assert!(node.responses().is_empty());
    assert!(texts(&listener.take(node.wait(1))).is_empty());

    listener.submit(&mut node);
    node.send("a", "hello");
    let mut responses = node.responses();
    assert_eq!(responses.remove(0), ("publisher", Response::Appended(1)));
    assert_eq!(texts(&listener.take(responses)), ["a:hello"]);
}

#[test]
fn messages_of_several_buckets_keep_their_order() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["b", "a"]);
    listener.poll(&mut node);
    for (bucket, text) in [("a", "1"), ("b", "2"), ("c", "3"), ("a", "4"), ("a", "5")] {
        node.publish(bucket, text);
    }
    assert_eq!(
        texts(&listener.poll(&mut node)),
        ["a:1", "b:2", "a:4", "a:5"]
    );
}

#[test]
fn a_large_backlog_comes_in_several_responses_and_each_message_once() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    node.backlogs = BacklogTable::new(1, 8 * MEMORY);
    listener.poll(&mut node);
    let sent: Vec<String> = (0..30).map(|n| format!("{n:0>50000}").repeat(2)).collect();
    for text in &sent {
        node.publish("a", text);
    }
    let responses = [(); 3].map(|()| texts(&listener.poll(&mut node)));
    assert_eq!(responses.each_ref().map(Vec::len), [11, 11, 8]);
    let sent: Vec<String> = sent.iter().map(|text| format!("a:{text}")).collect();
    assert!(responses.concat() == sent);
}

#[test]
fn a_busy_bucket_has_a_gap_and_a_quiet_one_has_none() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["busy", "quiet"]);
    listener.poll(&mut node);
    node.publish("quiet", "kept");
    for _ in 0..1_000 {
        node.publish("busy", &"x".repeat(10_000));
        assert!(node.backlogs.stats().bytes <= MEMORY);
    }
    let notifications = listener.poll(&mut node);
    assert_eq!(notifications.gaps, ["busy"]);
    assert_eq!(texts(&notifications)[0], "quiet:kept");
    assert_eq!(node.backlogs.stats().gaps, 1);
    let too_large = node.publish("busy", &"x".repeat(MEMORY / 2));
    assert!(matches!(
        too_large,
        Response::Rejected(Rejection::TooLarge { .. })
    ));
}

#[test]
fn a_listener_that_was_cut_off_gets_the_messages_of_a_minute() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    listener.poll(&mut node);
    node.publish("a", "in time");
    node.wait(59);
    let notifications = listener.poll(&mut node);
    assert_eq!(
        (texts(&notifications), notifications.gaps.len()),
        (vec!["a:in time".to_owned()], 0)
    );

    node.publish("a", "too late");
    node.wait(61);
    assert_eq!(node.backlogs.stats().bytes, 0);
    assert_eq!(listener.poll(&mut node).gaps, ["a"]);
}

#[test]
fn a_listener_that_finds_a_node_late_gets_the_messages_since_it_began_to_listen() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    node.publish("a", "before");
    node.wait(10);
    node.publish("a", "after");
    node.wait(2);
    listener.0.age_ms = 5_000;
    assert_eq!(texts(&listener.poll(&mut node)), ["a:after"]);
}

#[test]
fn a_planned_restart_is_no_gap_and_a_crash_is_one() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    listener.poll(&mut node);
    node.publish("a", "last");
    node.backlogs.set_closed(true);
    node.send("a", "rejected");
    assert!(
        node.responses().is_empty(),
        "the publisher could overtake its last message"
    );
    assert!(!node.backlogs.is_drained());
    assert_eq!(texts(&listener.poll(&mut node)), ["a:last"]);
    assert!(!node.backlogs.is_drained(), "the response may be lost");
    listener.submit(&mut node);
    let mut responses = node.responses();
    assert_eq!(
        responses.remove(1),
        ("publisher", Response::Rejected(Rejection::Draining))
    );
    assert!(texts(&listener.take(responses)).is_empty() && node.backlogs.is_drained());

    let mut node = Node::new(2);
    node.publish("a", "first");
    let notifications = listener.poll(&mut node);
    assert_eq!(
        (texts(&notifications), notifications.gaps.len()),
        (vec!["a:first".to_owned()], 0)
    );
    assert_eq!(listener.poll(&mut Node::new(3)).gaps, ["a"]);
}

#[test]
fn a_listener_that_never_confirms_delays_a_stop_by_three_seconds() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["a"]);
    listener.poll(&mut node);
    node.backlogs.set_closed(true);
    for _ in 0..3 {
        assert!(!node.backlogs.is_drained());
        listener.submit(&mut node);
        node.wait(1);
    }
    assert!(node.backlogs.is_drained());
    assert!(listener.poll(&mut node).gaps.is_empty());
}

#[test]
fn the_responses_of_one_iteration_are_bounded_however_many_polls_wait() {
    let first_iteration = |polls| {
        let mut node = Node::new(1);
        let mut listener = Listener::new(Topic::Messages, &["a"]);
        listener.poll(&mut node);
        node.publish("a", &"x".repeat(MEMORY / 4));
        (0..polls).for_each(|_| listener.submit(&mut node));
        let iterations: Vec<usize> = (0..100).map(|_| node.responses().len()).collect();
        assert_eq!(iterations.iter().sum::<usize>(), polls);
        iterations[0]
    };
    assert_eq!(first_iteration(100), first_iteration(1_600));
}

#[test]
fn changes_are_recorded_only_while_there_is_a_listener() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Changes, &["a"]);
    let listened = |node: &mut Node| node.backlogs.take_watched_buckets().map(|all| all.count());
    assert_eq!(listened(&mut node), None);
    assert_eq!(
        listener.poll(&mut node).gaps,
        ["a"],
        "earlier changes are unknown"
    );
    assert_eq!(listened(&mut node), Some(1));
    node.backlogs.record_change(node.now, "a", "k".to_owned());
    let notifications = listener.poll(&mut node);
    assert_eq!(
        (texts(&notifications), notifications.gaps.len()),
        (vec!["a/k".to_owned()], 0)
    );

    node.wait(4);
    assert_eq!(
        (listened(&mut node), node.backlogs.stats().bytes),
        (Some(0), 0)
    );
    assert_eq!(listener.poll(&mut node).gaps, ["a"]);
}

#[test]
fn hostile_polls_are_rejected_or_harmless() {
    let mut node = Node::new(1);
    let rejection = |node: &mut Node, listener: Listener| {
        listener.submit(node);
        matches!(node.responses()[..], [(_, Response::Rejected(_))])
    };
    assert!(rejection(
        &mut node,
        Listener::new(Topic::Changes, &["a"; 17])
    ));
    assert!(rejection(
        &mut node,
        Listener::new(Topic::Changes, &[&"a".repeat(129)])
    ));
    let names = (0..5_000).map(|number| number.to_string());
    let rejected =
        names.filter(|name| rejection(&mut node, Listener::new(Topic::Changes, &[name])));
    assert_eq!(rejected.count(), 5_000 - 4_096);

    let mut listener = Listener::new(Topic::Messages, &["a"]);
    let run = 1;
    let next = u64::MAX;
    let is_end = true;
    (listener.0.position, listener.0.age_ms) = (Some(NotifyCursor { run, next, is_end }), u64::MAX);
    listener.submit(&mut node);
    assert!(texts(&listener.take(node.wait(1))).is_empty());
}

#[test]
fn a_credential_gets_a_share_of_backlogs_polls_and_listeners() {
    // The number of buckets and of listener ids, whether the polls wait, and the share.
    for (buckets, listeners, waits, share) in [
        (5_000, 1, false, 1_024),
        (1, 1, true, 8_192),
        (32, u64::MAX, false, 16_384),
    ] {
        let mut node = Node::new(1);
        let is_rejected = |node: &mut Node, credential: &str, number: u64| {
            let bucket = format!("{credential}-{}", number % buckets);
            let Listener(mut poll) = Listener::new(Topic::Messages, &[&bucket]);
            poll.listener = number % listeners;
            if !waits {
                node.responses();
            }
            let poll = NotifyAction::LongPoll(poll);
            node.backlogs
                .submit_with_credential(node.now, Some(credential), "", poll)
        };
        let first = (0..20_000).find(|number| is_rejected(&mut node, "greedy", *number));
        assert_eq!(first, Some(share));
        node.backlogs
            .submit_with_credential(node.now, Some("shop"), "", append("shop", 1));
        assert_eq!(
            node.responses()
                .iter()
                .filter(|(_, a)| *a == Response::Appended(0))
                .count(),
            1
        );
        node.wait(10);
        assert!(!is_rejected(&mut node, "greedy", share), "it is released");
    }
}

fn append(bucket: &str, bytes: usize) -> NotifyAction {
    let channel = Bytes::new();
    let payload = Bytes::from(vec![b'x'; bytes]);
    let message = Notification::Message { channel, payload };
    NotifyAction::Append(bucket.to_owned(), message)
}

#[test]
fn many_small_backlogs_of_one_credential_do_not_evict_those_of_another() {
    let mut node = Node::new(1);
    let mut listener = Listener::new(Topic::Messages, &["shop"]);
    listener.poll(&mut node);
    node.publish("shop", &"x".repeat(MEMORY / 8));
    for number in 0..200 {
        let action = append(&number.to_string(), MEMORY / 64);
        node.backlogs
            .submit_with_credential(node.now, Some("greedy"), "", action);
    }
    node.responses();
    assert_eq!(texts(&listener.poll(&mut node)).len(), 1);
}
