//! Property tests with random steps in any order: requests, late, repeated and lost messages,
//! disconnects, disk errors, restarts and timeouts.
//!
//! The tests check these properties. No node panics. Every request gets exactly one response,
//! before its deadline. A rejected write never takes effect. An acknowledged write is on as many
//! disks as the client asked for. At the end, no node has a request or a timer left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_causal::Record;
use quorate_node::{Caller, Time};
use quorate_protocol::{
    Action, Condition, KeyResponse, Message, Options, Quorum, Rejection, ReplicaReply, Request,
    RequestId, Response, Value,
};

use crate::harness::*;

const NODES: usize = 4;
const KEYS: [&str; 3] = ["milk", "eggs", "flour"];

/// One step. Large numbers select one of the existing items, modulo their number.
#[derive(Clone, Debug)]
enum Step {
    Put(RequestSpec),
    Get(RequestSpec),
    Delete(RequestSpec),
    Deliver(usize),
    /// A message arrives, and will arrive once more.
    Duplicate(usize),
    Lose(usize),
    Write(usize),
    Sync(usize),
    FailSync(usize),
    Up(usize, usize),
    Down(usize, usize),
    AdvanceTime(u64),
    Restart(usize, usize),
    /// A node sends a message that is false or that no other node expects.
    Forge(usize, usize, usize, ForgedMessage),
}

#[derive(Clone, Debug)]
struct RequestSpec {
    at: usize,
    key: usize,
    /// Selects one of the contexts that clients received for the key.
    context: Option<usize>,
    /// `r`, `w` and `dw`.
    quorums: (Option<u8>, Option<u8>, Option<u8>),
    timeout_ms: u32,
    return_body: bool,
    /// The condition of a write.
    condition: Option<Condition>,
    explain: bool,
}

#[derive(Clone, Debug)]
enum ForgedMessage {
    Merged(bool),
    Digest([u8; 16]),
    Record(Vec<u8>),
    ValidRecord,
    Rejected,
    Response,
    Merge(Vec<u8>),
    ValidMerge,
}

fn request_spec() -> impl Strategy<Value = RequestSpec> {
    let count = || prop::option::weighted(0.5, 1..=3u8);
    let context = prop::option::weighted(0.7, any::<usize>());
    let quorums = (count(), count(), prop::option::weighted(0.2, 0..=3u8));
    let deadline = prop_oneof![1 => Just(0u32), 4 => 1..400u32];
    let condition = prop_oneof![
        Just(Condition::Absent),
        Just(Condition::Present),
        Just(Condition::Dots(vec!["00000000:1".to_owned()])),
    ];
    (
        0..NODES,
        0..KEYS.len(),
        context,
        quorums,
        deadline,
        prop::bool::weighted(0.1),
        prop::option::weighted(0.3, condition),
        prop::bool::weighted(0.2),
    )
        .prop_map(
            |(at, key, context, quorums, timeout_ms, return_body, condition, explain)| {
                RequestSpec {
                    at,
                    key,
                    context,
                    quorums,
                    timeout_ms,
                    return_body,
                    condition,
                    explain,
                }
            },
        )
}

fn forged() -> impl Strategy<Value = Step> {
    let node = || 0..NODES;
    let bytes = || prop::collection::vec(any::<u8>(), 0..40);
    let forgery = prop_oneof![
        any::<bool>().prop_map(ForgedMessage::Merged),
        any::<[u8; 16]>().prop_map(ForgedMessage::Digest),
        bytes().prop_map(ForgedMessage::Record),
        Just(ForgedMessage::ValidRecord),
        Just(ForgedMessage::Rejected),
        Just(ForgedMessage::Response),
        bytes().prop_map(ForgedMessage::Merge),
        Just(ForgedMessage::ValidMerge),
    ];
    (node(), node(), any::<usize>(), forgery)
        .prop_map(|(from, to, id, what)| Step::Forge(from, to, id, what))
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 0..NODES;
    let which = || any::<usize>();
    prop_oneof![
        6 => request_spec().prop_map(Step::Put),
        4 => request_spec().prop_map(Step::Get),
        2 => request_spec().prop_map(Step::Delete),
        30 => which().prop_map(Step::Deliver),
        3 => which().prop_map(Step::Duplicate),
        2 => which().prop_map(Step::Lose),
        4 => node().prop_map(Step::Write),
        10 => node().prop_map(Step::Sync),
        1 => node().prop_map(Step::FailSync),
        3 => (node(), node()).prop_map(|(a, b)| Step::Up(a, b)),
        2 => (node(), node()).prop_map(|(a, b)| Step::Down(a, b)),
        3 => prop_oneof![1..150u64, 1..2_000u64].prop_map(Step::AdvanceTime),
        1 => (node(), which()).prop_map(|(a, keep)| Step::Restart(a, keep)),
    ]
}

struct World {
    c: Cluster,
    /// The deadline of each open request. If the node of a request has restarted, no response is
    /// expected.
    open: BTreeMap<Caller, Time>,
    judged: usize,
    contexts: BTreeMap<String, Vec<Bytes>>,
    /// The values of rejected puts, whose clients were told that nothing was written.
    rejected: BTreeSet<(String, Bytes)>,
    /// Whether the nodes leave syncing to the operating system. Then only `dw` guarantees copies on
    /// disk.
    os: bool,
    honest: bool,
}

impl World {
    fn new(os: bool, honest: bool) -> Self {
        World {
            c: Cluster::of(NODES),
            open: BTreeMap::new(),
            judged: 0,
            contexts: BTreeMap::new(),
            rejected: BTreeSet::new(),
            os,
            honest,
        }
    }

    fn submit(&mut self, ask: &RequestSpec, request: fn(&str, &str) -> Request) {
        let key = KEYS[ask.key];
        let value = format!("value {}", self.c.requests.len());
        let known = self.contexts.get(key).map_or(&[][..], Vec::as_slice);
        let mut request = request(key, &value);
        let is_write = request.is_write();
        if let Some(index) = ask.context
            && is_write
            && !known.is_empty()
        {
            request = request.with_context(&known[index % known.len()]);
        }
        let (r, w, dw) = ask.quorums;
        let count = |count: Option<u8>| count.map(Quorum::Count);
        request = request.with(Options {
            r: count(r),
            w: count(w),
            dw: count(dw),
            return_body: ask.return_body,
            explain: ask.explain,
            ..Options::default()
        });
        if is_write && let Some(condition) = ask.condition.clone() {
            request = request.on_condition(condition);
        }
        let ms = match ask.timeout_ms {
            0 => 5_000,
            ms => u64::from(ms),
        };
        let deadline = self.c.now.after(Duration::from_millis(ms));
        let next = Caller(self.c.requests.len() as u64 + 1);
        self.open.insert(next, deadline);
        let caller = self.c.submit_within(ask.at, ask.timeout_ms, request);
        assert_eq!(caller, next);
    }

    fn play(&mut self, step: &Step) {
        let c = &mut self.c;
        let sent = c.wire.len().max(1);
        match step {
            Step::Put(ask) => self.submit(ask, put),
            Step::Get(ask) => self.submit(ask, |key, _| get(key)),
            Step::Delete(ask) => self.submit(ask, |key, _| delete(key)),
            Step::Deliver(which) => {
                if !c.wire.is_empty() {
                    c.deliver_nth(which % sent);
                }
            }
            Step::Duplicate(which) => {
                if let Some(envelope) = c.wire.get(which % sent).cloned() {
                    // A forwarded request uses a stream, which delivers it only once.
                    if !matches!(envelope.message, Message::Request(..)) {
                        c.arrive(envelope);
                    }
                }
            }
            Step::Lose(which) => {
                if !c.wire.is_empty() {
                    c.wire.remove(which % sent);
                }
            }
            Step::Write(at) if self.os => c.write_disk(*at),
            Step::Write(at) | Step::Sync(at) => c.sync(*at),
            Step::FailSync(at) => c.disks[*at].fail_next_sync(),
            Step::Up(a, b) => c.up(*a, *b),
            Step::Down(a, b) => c.down(*a, *b),
            Step::AdvanceTime(ms) => c.pass(Duration::from_millis(*ms)),
            Step::Restart(at, keep) => {
                let pending = c.disks[*at].pending();
                let unsynced = (pending.last.0 - pending.durable_up_to.synced.0) as usize;
                c.restart(*at, keep % (unsynced + 1));
                let asked = &c.requests;
                self.open.retain(|caller, _| asked[caller].0 != *at);
            }
            Step::Forge(from, to, id, what) => self.forge(*from, *to, *id, what),
        }
        self.check_responses();
    }

    fn forge(&mut self, from: usize, to: usize, id: usize, what: &ForgedMessage) {
        // Use the id of a message in flight if there is one.
        let of = |e: &Envelope| match &e.message {
            Message::Request(id, ..)
            | Message::Response(id, _)
            | Message::Replica(id, ..)
            | Message::Reply(id, _) => *id,
            Message::Abandon(ids) => ids[0],
        };
        let c = &mut self.c;
        let id = match c.wire.len() {
            0 => RequestId(id as u64),
            sent => of(&c.wire[id % sent]),
        };
        let record = record_with(&[(foreign_dot(1), "forged")], &[foreign_dot(2)]);
        let key = KEYS[id.0 as usize % KEYS.len()];
        let merge = |bytes| c.merge_bytes(id.0, key, bytes);
        let reply = |reply| Message::Reply(id, reply);
        let message = match what {
            ForgedMessage::Merged(synced) => reply(ReplicaReply::Merged { synced: *synced }),
            ForgedMessage::Digest(digest) => reply(ReplicaReply::Digest(*digest)),
            ForgedMessage::Record(bytes) => reply(ReplicaReply::Record(bytes.clone().into())),
            ForgedMessage::ValidRecord => reply(ReplicaReply::Record(record.encode())),
            ForgedMessage::Rejected => reply(ReplicaReply::Rejected(Rejection::Overloaded)),
            ForgedMessage::Response => Message::Response(id, changed()),
            ForgedMessage::Merge(bytes) => merge(bytes.clone().into()),
            ForgedMessage::ValidMerge => merge(record.encode()),
        };
        c.inject(from, to, message);
    }

    /// Checks the responses since the last call.
    fn check_responses(&mut self) {
        let c = &self.c;
        for (at, caller, response) in &c.responses[self.judged..] {
            let (asked_at, request) = &c.requests[caller];
            assert_eq!(at, asked_at);
            let waited = self.open.remove(caller);
            assert!(waited.is_some(), "client {} expects no response", caller.0);
            let (_, key) = request.target().expect("a key");
            let opened = match response {
                Response::Explained(explained) => {
                    assert!(
                        request.wants_explanation(),
                        "the client asked for no explanation"
                    );
                    explained.response().expect("it can be opened")
                }
                other => other.clone(),
            };
            let response = &opened;
            if let (true, Some(value)) = (response.nothing_happened(), value_put(request)) {
                let value = payload(std::str::from_utf8(&value.data).expect("text"));
                self.rejected.insert((key.to_owned(), value));
            }
            if let Ok(reply) = response.clone().into_key_response()
                && !reply.context().is_empty()
            {
                let known = self.contexts.entry(key.to_owned()).or_default();
                known.push(reply.context().clone());
            }
            if self.honest {
                copies(c, self.os, request, response);
            }
        }
        self.judged = c.responses.len();
        for (caller, deadline) in &self.open {
            // Time advances in steps. A node that was woken has responded to all requests whose
            // deadline has passed.
            assert!(
                *deadline > c.now,
                "client {} got no response before its deadline",
                caller.0
            );
        }
    }

    fn end(mut self) {
        // Wait for the longest timeout of a request, and then for the work that its response
        // causes.
        self.c.pass(6 * SECOND);
        self.check_responses();
        assert_eq!(self.open, BTreeMap::new());
        // The handoff of hints takes several rounds.
        for _ in 0..4 {
            self.c.settle();
            self.c.pass(6 * SECOND);
            self.check_responses();
        }
        // A restarted node loads its Merkle trees in the background, one step per wake-up.
        self.c.run_in_steps(200 * MS, 10 * MS);
        self.check_responses();
        for (i, node) in self.c.nodes.iter().enumerate() {
            assert_eq!(node.in_flight(), 0, "n{i}");
            // If the disk of a target has failed, its hints are sent again and again.
            let hints = node.pending_hints();
            assert!(node.inspect().is_idle() || !hints.is_empty(), "n{i}");
            for (key, value) in &self.rejected {
                let record = self.c.record(i, key);
                let found = record.live().iter().find(|s| s.payload == *value);
                assert_eq!(found, None, "n{i} has a value that was rejected");
            }
        }
    }
}

/// The value of a put.
fn value_put(request: &Request) -> Option<&Value> {
    match request {
        Request::Write(write) => match &write.keys[0].action {
            Action::Put(values) => Some(&values[0].value),
            _ => None,
        },
        _ => None,
    }
}

/// Asserts that an acknowledged put is on the disks of as many replicas as its client asked for.
fn copies(c: &Cluster, os: bool, request: &Request, response: &Response) {
    let (Some(_), Ok(KeyResponse::Written { context })) =
        (value_put(request), response.clone().into_key_response())
    else {
        return;
    };
    let (_, key) = request.target().expect("a key");
    let options = request.options().expect("options");
    let asked = |quorum, default| match quorum {
        Some(Quorum::Count(count)) => usize::from(count),
        _ => default,
    };
    let w = asked(options.w, 2);
    let dw = asked(options.dw, 0);
    let synced = if os { dw } else { w.max(dw) };
    let own = c.context_dots(key, &context);
    let holds = |record: Record| {
        record.live().iter().any(|s| own.contains(s.range.dot)) || record.tombstones().covers(&own)
    };
    // A copy counts on a primary and as a hint.
    let found = |on: fn(&Cluster, usize, &str) -> Record| {
        let nodes = 0..c.nodes.len();
        nodes.filter(|at| holds(on(c, *at, key))).count()
    };
    assert!(found(Cluster::on_disk) >= synced);
    // After a restart, data that was written but not synced may be missing.
    if !os {
        assert!(found(Cluster::record) >= w);
    }
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(1_000))]

    #[test]
    #[ignore = "slow"]
    fn every_request_gets_exactly_one_correct_response(
        steps in prop::collection::vec(step(), 1..150),
        os: bool,
    ) {
        let mut world = World::new(os, true);
        steps.iter().for_each(|step| world.play(step));
        world.end();
    }

    #[test]
    #[ignore = "slow"]
    fn forged_messages_do_not_break_a_node(
        steps in prop::collection::vec(prop_oneof![8 => step(), 1 => forged()], 1..150),
        os: bool,
    ) {
        let mut world = World::new(os, false);
        // Forged acknowledgements can make a node's response wrong. The node still has to respond
        // exactly once.
        steps.iter().for_each(|step| world.play(step));
        world.rejected.clear();
        world.end();
    }
}
