//! The typed clients: clients of counters, sets, maps and last-writer-wins buckets.
//!
//! Half of the seeds have typed clients. They use a separate random stream. So a seed without typed
//! clients makes the same random choices as if this module did not exist.

mod clients;

use std::rc::Rc;

use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketAction, BucketEntry, BucketKind, BucketRequest, Change, Condition, KeyWrite,
    PropertyChanges, Write, placed_by,
};
use quorate_ring::ReplicaSet;

use super::combinations::Combinations;
use super::regions::HOME;
use super::*;
use crate::history::Outcome;
use crate::sessions::Session;
use crate::types::{
    Event as TypedEvent, KINDS, Names, SLOTS, Seen, Timing, What, amount, flatten, judge,
};

/// The lowest caller id of the typed clients' requests.
const TYPED_CALLERS: u64 = 1 << 47;

/// The next step of the typed clients.
pub(super) enum Step {
    /// An operator creates a bucket.
    Create(BucketKind),
    /// A client begins its next operation.
    Begin(usize),
    /// A client or an operator gets the answer to the request with this caller id. `None` means a
    /// timeout.
    Answered(u64, Option<Answer>),
}

/// A request that waits for its answer. A client that retries an operation sends a new request.
struct PendingRequest {
    /// The client. `None` if an operator creates a bucket.
    client: Option<usize>,
    request: Request,
}

#[derive(Default)]
struct Client {
    /// The operation under way.
    busy: Option<TypedEvent>,
    /// The latest reads: the key, the context and the result of each.
    reads: Vec<(String, Bytes, Rc<Seen>)>,
    session: Option<Session<Bytes>>,
}

/// The typed clients, and their operations.
pub(crate) struct TypedClients {
    rng: ChaCha12Rng,
    clients: Vec<Client>,
    /// The mean pause between two operations of a client, in microseconds.
    think_us: u64,
    /// Whether fallbacks may take part.
    sloppy: bool,
    /// Whether only one node's clock jumps in this seed. Then the stamps of the other nodes are
    /// correct.
    one_clock_jumps: bool,
    /// The buckets that have been created, by kind.
    created: Vec<BucketKind>,
    /// The requests without an answer, by caller id.
    asked: BTreeMap<u64, PendingRequest>,
    next_caller: u64,
    next_id: u64,
    /// How many increments each counter has had.
    slots: BTreeMap<String, u32>,
    /// The number of the current key for each kind of bucket. The checks can distinguish only a
    /// limited number of increments of one counter. After that, the clients use a new key.
    key_number: BTreeMap<BucketKind, u32>,
    /// The finished operations.
    done: Vec<TypedEvent>,
    /// The results of the reads after the replicas have converged.
    at_rest: BTreeMap<String, Names>,
}

pub(super) fn bucket_of(kind: BucketKind) -> String {
    format!("sim-{kind}")
}

impl Client {
    /// Every second client has a session.
    fn new(client: usize) -> Self {
        Client {
            session: (client % 2 == 1).then(|| Session::new(client << 16)),
            ..Client::default()
        }
    }
}

impl TypedClients {
    /// Creates the typed clients, if the seed has any.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(1);
        let clients = rng.random_range(1..=3);
        rng.random_bool(0.5).then(|| TypedClients {
            clients: (0..clients).map(Client::new).collect(),
            think_us: rng.random_range(10_000..300_000),
            sloppy: rng.random_bool(0.5),
            one_clock_jumps: rng.random_bool(0.8),
            created: Vec::new(),
            asked: BTreeMap::new(),
            next_caller: TYPED_CALLERS,
            next_id: 0,
            slots: BTreeMap::new(),
            key_number: BTreeMap::new(),
            done: Vec::new(),
            at_rest: BTreeMap::new(),
            rng,
        })
    }

    /// Chooses the node whose clock jumps next. This is `victim`, unless only one clock may jump in
    /// this seed and another clock has already jumped.
    pub(super) fn node_to_jump(&self, victim: usize, jumped: &BTreeSet<usize>) -> usize {
        let before = jumped.first().filter(|_| self.one_clock_jumps);
        before.copied().unwrap_or(victim)
    }

    fn options(&self) -> Options {
        Options {
            sloppy: Some(self.sloppy),
            ..Options::default()
        }
    }

    /// All keys that were ever used, with their buckets.
    fn keys(&self) -> Vec<(String, String)> {
        let keys = KINDS.into_iter().flat_map(|kind| {
            let last = self.key_number.get(&kind).copied().unwrap_or(0);
            let is_created = self.created.contains(&kind);
            let keys = (0..=last).filter(move |_| is_created);
            keys.map(move |i| (bucket_of(kind), format!("{kind}-{i}")))
        });
        keys.collect()
    }
}

/// Adds the contents of a key, as an answer shows them, to `into`. Returns the context of the
/// answer.
fn show(key: &str, answer: Option<Answer>, into: &mut BTreeMap<String, Names>) -> Option<Bytes> {
    let Ok(KeyAnswer::Found(content)) = answer?.of_key() else {
        return None;
    };
    match &content {
        KeyContent::Typed(typed) => {
            let value = Value::decode(&typed.value).ok()?;
            flatten(key, &value, into);
        }
        KeyContent::Values { siblings, .. } => {
            let text = |s: &quorate_protocol::FoundValue| {
                String::from_utf8_lossy(&s.value.data).into_owned()
            };
            let names = siblings.iter().map(|s| (text(s), 1)).collect();
            into.insert(key.to_owned(), names);
        }
    }
    Some(content.context().clone())
}

impl World {
    /// Plans the first steps of the typed clients, if there are any.
    pub(super) fn plan_typed(&mut self) {
        let Some(typed) = &mut self.typed_clients else {
            return;
        };
        let first: Vec<(u64, usize)> = (0..typed.clients.len())
            .map(|client| {
                (
                    1_000_000 + typed.rng.random_range(0..typed.think_us),
                    client,
                )
            })
            .collect();
        for kind in KINDS {
            if kind != BucketKind::Register {
                self.plan(300_000, Happening::Typed(Box::new(Step::Create(kind))));
            }
        }
        for (delay, client) in first {
            self.plan(delay, Happening::Typed(Box::new(Step::Begin(client))));
        }
    }

    pub(super) fn typed_step(&mut self, step: Step) {
        let (now, healing) = (self.now, self.healing);
        let Some(typed) = &mut self.typed_clients else {
            return;
        };
        match step {
            Step::Create(kind) => {
                let changes = PropertyChanges {
                    kind: Some(kind),
                    regions: (self.profile.regions > 1).then(|| vec![HOME.to_owned()]),
                    ..PropertyChanges::default()
                };
                let request = Request::Bucket(BucketRequest {
                    bucket: bucket_of(kind),
                    action: BucketAction::Set(changes),
                });
                if !typed.created.contains(&kind) && !healing {
                    self.typed_ask(None, request);
                    self.plan(3_000_000, Happening::Typed(Box::new(Step::Create(kind))));
                }
            }
            Step::Begin(client) => {
                if healing {
                    return;
                }
                if typed.created.is_empty() {
                    return self.typed_pause(client);
                }
                let (done, request) = typed.begin(client, now);
                typed.clients[client].busy = Some(done);
                self.typed_ask(Some(client), request);
            }
            Step::Answered(caller, answer) => {
                let Some(PendingRequest { client, request }) = typed.asked.remove(&caller) else {
                    return; // The request has its answer already.
                };
                let Some(client) = client else {
                    if let Some(Answer::Bucket(bucket)) = answer
                        && let Ok(kind) = bucket.kind.parse()
                        && !typed.created.contains(&kind)
                    {
                        typed.created.push(kind);
                    }
                    return;
                };
                match typed.on_answer(client, request, now, answer) {
                    Some(again) if !healing => {
                        *self.accidents.entry("sent again").or_default() += 1;
                        self.typed_ask(Some(client), again);
                    }
                    Some(_) => {}
                    None => self.typed_pause(client),
                }
            }
        }
    }

    fn typed_pause(&mut self, client: usize) {
        if let Some(typed) = &mut self.typed_clients {
            let pause = typed.rng.random_range(0..typed.think_us * 2);
            self.plan(pause, Happening::Typed(Box::new(Step::Begin(client))));
        }
    }

    /// Sends a request to a random node.
    fn typed_ask(&mut self, client: Option<usize>, request: Request) {
        let nodes = self.slots.len();
        let Some(typed) = &mut self.typed_clients else {
            return;
        };
        typed.next_caller += 1;
        let caller = typed.next_caller;
        let node = typed.rng.random_range(0..nodes);
        let timeout_ms = typed.rng.random_range(200..TIMEOUT_MS_MAX);
        let session = client.and_then(|client| typed.clients[client].session.as_ref());
        let key = request.target().map_or("", |(_, key)| key);
        let header = Header {
            timeout_ms,
            session: session.map(|session| session.told(key).cloned().into_iter().collect()),
            ..Header::default()
        };
        let asked = PendingRequest {
            client,
            request: request.clone(),
        };
        typed.asked.insert(caller, asked);
        if self.slots[node].node.is_none() {
            // The node is down. The client learns at once that its request failed.
            let refused = Some(Answer::Refused(Refusal::Draining));
            let told = Happening::Typed(Box::new(Step::Answered(caller, refused)));
            return self.plan(100, told);
        }
        let timeout = u64::from(timeout_ms) * 1_000 + CLIENT_SLACK_US;
        self.plan(
            timeout,
            Happening::Typed(Box::new(Step::Answered(caller, None))),
        );
        let delay = self.delay();
        self.send_request(delay, node, Caller(caller), header, request);
    }

    /// Takes an answer if it is for a typed client. Returns whether it is.
    pub(super) fn typed_answered(&mut self, caller: u64, answer: &Answer) -> bool {
        if !(TYPED_CALLERS..OWN_CALLERS).contains(&caller) {
            return false;
        }
        let delay = self.delay();
        let told = Step::Answered(caller, Some(answer.clone()));
        self.plan(delay, Happening::Typed(Box::new(told)));
        true
    }

    /// Lists the keys outside of [`BUCKET`] whose replicas differ, have an invalid record, or keep
    /// a part that has expired. The list is empty once the replicas have converged.
    pub(super) fn typed_differences(&self) -> Vec<String> {
        let typed = self.typed_clients.as_ref();
        let typed = typed.map_or_else(Vec::new, TypedClients::keys).into_iter();
        let combined = self.combinations.iter().flat_map(|_| Combinations::keys());
        let nodes = self.slots.iter().filter_map(|slot| slot.node.as_ref());
        let mut buckets: Vec<BucketEntry> = nodes.flat_map(Node::buckets).collect();
        buckets.sort();
        let mut found = Vec::new();
        for (bucket, key) in typed
            .chain(self.expiring_keys())
            .chain(self.redis_keys())
            .chain(combined)
        {
            let mut first: Option<(usize, Vec<Dot>)> = None;
            for replica in self.replicas_in_bucket(&buckets, &bucket, &key) {
                let Some(node) = &self.slots[replica].node else {
                    continue;
                };
                let record = node.stored(&bucket, &key).map(|b| Record::decode(&b));
                let Ok(record) = record.unwrap_or(Ok(Record::new())) else {
                    found.push(format!("key {key}: node {replica} has an invalid record"));
                    continue;
                };
                // An expired `lww` value hides earlier ones for a day.
                let expired =
                    record.expired(self.clock_ms(replica) - (self.ttl_skew_us + SWEEP_US) / 1_000);
                for range in expired.filter(|_| !bucket.ends_with("lww")) {
                    found.push(format!(
                        "key {key}: at rest node {replica} still has {}, which has expired",
                        range.dot
                    ));
                }
                let dots: Vec<Dot> = record.live().iter().map(|s| s.range.dot).collect();
                match &first {
                    None => first = Some((replica, dots)),
                    Some((other, theirs)) if *theirs != dots => found.push(format!(
                        "key {key}: at rest node {other} holds {theirs:?} and node {replica} \
                         {dots:?}"
                    )),
                    Some(_) => {}
                }
            }
        }
        found
    }

    /// The replicas of a key. Of each bucket, the last of these entries counts.
    fn replicas_in_bucket(&self, buckets: &[BucketEntry], bucket: &str, key: &str) -> Vec<usize> {
        let entry = buckets.iter().rfind(|entry| entry.name == bucket);
        let properties = entry.and_then(|entry| entry.properties.clone());
        let properties = properties.unwrap_or_default();
        let n = properties.n.unwrap_or(self.profile.copies);
        let set = ReplicaSet::new(n, properties.regions).expect("nodes have checked it");
        let (bucket, key) = placed_by(bucket, key, properties.group_by.as_deref());
        let partition = self.settled_layout.partition_of(bucket, key.as_bytes());
        self.replicas_of_set(partition, &set)
    }

    /// Checks the typed clients' keys after the faults. Waits until the replicas have converged.
    /// Then reads each key from all replicas, and lists the keys of each bucket.
    pub(super) fn judge_typed(&mut self) {
        let Some(keys) = self.typed_clients.as_ref().map(TypedClients::keys) else {
            return;
        };
        // The replicas may differ for a moment, because they remove expired receipts at different
        // times.
        let until = self.now + CONVERGE_US;
        while self.now < until && !self.typed_differences().is_empty() {
            self.run_for(HOST_STATS_US);
        }
        let found = self.typed_differences();
        self.violations.extend(found);
        let all = Options {
            r: Some(Quorum::All),
            ..Options::default()
        };
        let mut listed: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (bucket, key) in keys {
            let answer =
                self.ask_and_wait(Request::Get(Get::new(bucket.clone(), key.clone(), all)));
            let is_there = answer
                .as_ref()
                .is_some_and(|answer| answer.name() == "Found");
            // If nodes were lost for good, the remaining nodes may not know the bucket or its kind.
            // Then they cannot answer the read.
            let is_refused = matches!(
                answer,
                Some(Answer::Refused(Refusal::Impossible(_)) | Answer::QuorumTimeout(_))
            );
            let is_gone = self.disaster.is_some() && is_refused;
            let keys = listed.entry(bucket.clone()).or_default();
            if is_there {
                keys.push(key.clone());
            } else if answer != Some(KeyAnswer::Absent.into()) && !is_gone {
                self.violations.push(format!(
                    "key {key}: at rest, a read of all replicas gave {answer:?}"
                ));
            }
            // The remaining nodes may not know that this is an `lww` bucket. Then they keep
            // siblings.
            let mut found = BTreeMap::new();
            show(&key, answer, &mut found);
            let has_siblings =
                bucket == bucket_of(BucketKind::Lww) && found.values().any(|names| names.len() > 1);
            if self.disaster.is_some() && has_siblings {
                continue;
            }
            if let Some(typed) = &mut self.typed_clients {
                typed.at_rest.extend(found);
            }
        }
        for (bucket, mut keys) in listed {
            keys.sort_unstable();
            let list = Request::List(List {
                bucket: bucket.clone(),
                prefix: String::new(),
                after: None,
                limit: 1_000,
                options: all,
                ..List::default()
            });
            let answer = self.ask_and_wait(list);
            // The remaining nodes may know the bucket only from writes, and not know its kind.
            let is_unknown = matches!(answer, Some(Answer::QuorumTimeout(_))) && keys.is_empty();
            if self.disaster.is_some() && is_unknown {
                continue;
            }
            if !matches!(&answer, Some(Answer::Listed(listing)) if listing.keys == keys) {
                self.violations.push(format!(
                    "at rest a listing of {bucket} gives {answer:?}, but the keys with values are \
                     {keys:?}"
                ));
            }
        }
        self.close_typed();
        if let Some(typed) = &self.typed_clients {
            for done in &typed.done {
                let what = match (&done.what, done.outcome) {
                    (_, Outcome::Fail) => "typed: refused",
                    (_, Outcome::Unknown) => "typed: unknown",
                    (What::Read(_), _) => "typed: read",
                    (What::Add(_), _) => "typed: added",
                    (What::Remove(_, None), _) => "typed: removed without context",
                    (What::Remove(_, Some(_)), _) => "typed: removed",
                };
                *self.accidents.entry(what).or_default() += 1;
            }
            let timing = Timing {
                clocks_jumped: self.clocks_jumped.len(),
                // A write reaches its coordinator in two messages: from the client to a node, and
                // from that node to the coordinator. Each message can take `late_us`.
                late_us: 2 * self.late_us,
                has_lost_data: !self.losses.is_empty() || !self.lost_disks.is_empty(),
            };
            let found = judge(&typed.done, &typed.at_rest, timing);
            self.violations.extend(found);
        }
    }

    /// Ends all operations under way, and marks the operations for which guarantees are waived
    /// because disks lost data or nodes were lost for good.
    fn close_typed(&mut self) {
        let Some(typed) = &mut self.typed_clients else {
            return;
        };
        for client in &mut typed.clients {
            if let Some(mut done) = client.busy.take() {
                done.end = u64::MAX;
                typed.done.push(done);
            }
        }
        let has_lost_data = !self.losses.is_empty() || !self.lost_disks.is_empty();
        // With several regions, only two replicas hold these buckets. If one of them has lost a
        // record and the other one its latest state, no vote can tell whether the data was deleted.
        let may_lose_both = self.profile.regions > 1 && self.events.contains_key(&Event::LossFound);
        for done in &mut typed.done {
            let key = crate::types::root(&done.object);
            let was_under_way = self.losses.iter().any(|loss| {
                let affects_key = loss.key.as_deref().is_none_or(|lost| lost == key);
                affects_key && done.start <= loss.at && (loss.at <= done.end || may_lose_both)
            });
            done.fragile = was_under_way || self.disaster.is_some();
            done.strict &= !has_lost_data;
            if let What::Read(seen) | What::Remove(_, Some(seen)) = &mut done.what
                && has_lost_data
            {
                *seen = Rc::new(Seen {
                    strict: false,
                    session: None,
                    ..Seen::clone(seen)
                });
            }
        }
    }
}
