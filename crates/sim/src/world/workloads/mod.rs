//! The workloads of a seed, and what they share. A workload is a group of clients with its own
//! buckets and checks.
//!
//! Almost every seed has [`Registers`]. Each other workload is in some of the seeds. It has a
//! random stream of its own, so a seed without it runs as if it did not exist.

mod collections;
mod combinations;
mod contenders;
pub(super) mod crdt;
mod creations;
mod degraded;
pub(super) mod expiring;
pub(super) mod flood;
pub(super) mod lifecycle;
pub(super) mod linearizable;
mod redis;
mod registers;
mod replica_sets;
pub(super) mod retirements;
mod sequences;
mod transfers;
mod watchers;

use quorate_protocol::{BucketAction, BucketKind, BucketRequest, KeyWrite, PropertyChanges, Write};

use self::collections::Collections;
use self::combinations::Fuzzer;
use self::crdt::CrdtClients;
use self::creations::Creations;
use self::expiring::ExpiryClient;
use self::redis::RedisClients;
use self::registers::Registers;
use self::sequences::Sequences;
use self::transfers::Transfers;
use self::watchers::Watchers;
use super::*;
use crate::history::Outcome;

/// When clients create their buckets, in microseconds.
pub(super) const START_US: u64 = 300_000;
/// How long a client waits after it has asked for a bucket, in microseconds.
pub(super) const CREATE_US: u64 = 500_000;

/// A group of clients.
pub(super) trait Workload {
    /// The lowest caller id of its requests. It also identifies the workload.
    fn callers(&self) -> u64;

    /// Plans the first requests.
    fn start(&mut self, world: &mut World) {
        world.schedule(START_US, Event::Begin(self.callers(), 0));
    }

    /// A client begins its next operation.
    fn begin(&mut self, world: &mut World, client: usize);

    /// A node has answered a request.
    fn on_answer(&mut self, _: &mut World, _: NodeAnswer) {}

    /// A client that [waits](World::call) gets its answer, or gives up if there is none.
    fn on_return(&mut self, _: &mut World, _caller: u64, _: Option<Answer>) {}

    /// A node sends a message to another node.
    fn on_message(&mut self, _now: u64, _: &Message) {}

    /// A node is about to get a message. Only the workload of linearizable buckets is told.
    fn on_delivery(&mut self, _: &mut World, _from: usize, _to: usize, _: &mut Message) {}

    /// Whether the run must allow for this.
    fn needs(&self, _: Need) -> bool {
        false
    }

    /// The buckets and keys whose replicas must be equal at rest.
    fn keys(&self) -> Vec<(String, String)>;

    /// Checks the values at rest. All clients have ended by then.
    fn check(&mut self, _: &mut World) {}
}

/// What the checks of a workload need from a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The clock of only one node jumps.
    OneWrongClock,
    /// The faults go on, because the clients have not ended.
    TimeToWork,
    /// The operator waits, because the first buckets do not exist yet.
    TimeToCreate,
    /// After the faults, the operator has time to apply its last layout.
    TimeToApply,
    /// After the faults, nodes have time to drop expired values.
    TimeToExpire,
    /// After the faults, nodes have time to compare their bucket tables.
    TimeToCompareTables,
    /// At rest, watchers have time to read without a notification.
    TimeToWatch,
}

/// An answer at the moment when it leaves its node.
pub(super) struct NodeAnswer {
    pub(super) node: usize,
    pub(super) caller: u64,
    pub(super) answer: Answer,
    /// When the node got the request, if that was a write.
    pub(super) written_at: Option<u64>,
}

/// Draws the workloads of a seed.
pub(super) fn draw(
    seed: u64,
    profile: &Profile,
    first_layout: &Layout,
    mix: &Mix,
    is_calm: bool,
) -> Vec<Box<dyn Workload>> {
    fn boxed(workload: impl Workload + 'static) -> Box<dyn Workload> {
        Box::new(workload)
    }
    if profile.focus == Some(Focus::WrongRegion) {
        let mut all = vec![boxed(Registers::new(mix))];
        all.extend(RedisClients::draw(seed, is_calm, false).map(boxed));
        return all;
    }
    if profile.focus.is_some() {
        return vec![boxed(Registers::new(mix))];
    }
    if profile.lifecycle {
        return vec![
            boxed(lifecycle::Operator::new(seed, first_layout)),
            boxed(Registers::new(mix)),
            boxed(lifecycle::Ledger::new(seed)),
            boxed(linearizable::LinearizableClients::new(seed)),
        ];
    }
    if profile.degraded {
        return vec![boxed(degraded::RecoveryClients::new(seed, first_layout))];
    }
    if profile.linearizable {
        let mut objects = linearizable::LinearizableClients::new(seed);
        if profile.moves || seed.is_multiple_of(2) {
            return vec![boxed(objects)];
        }
        let locks = linearizable::Locks::beside(seed, &mut objects);
        return vec![boxed(objects), boxed(locks)];
    }
    if profile.home_moves {
        return vec![boxed(contenders::Contenders::new(seed))];
    }
    if profile.is_about_alterations() {
        let sets = replica_sets::ReplicaSets::new(seed);
        return vec![boxed(Registers::new(mix)), boxed(sets)];
    }
    if profile.retirements {
        return vec![boxed(retirements::Retirements::new(seed))];
    }
    if profile.overload {
        return vec![boxed(Registers::new(mix)), boxed(flood::Flood::default())];
    }
    // In `updates`, the kind `redis` stands for what the next level adds.
    let has_redis = !profile.updates || profile.mixed;
    let redis = RedisClients::draw(seed, is_calm, profile.restarts).filter(|_| has_redis);
    let transfers = Transfers::draw(seed, is_calm).filter(|_| has_redis);
    let all = [
        Some(boxed(Registers::new(mix))),
        CrdtClients::draw(seed).map(boxed),
        ExpiryClient::draw(seed).map(boxed),
        redis.map(boxed),
        transfers.map(boxed),
        Fuzzer::draw(seed, profile.copies).map(boxed),
        Collections::draw(seed, is_calm)
            .filter(|_| has_redis)
            .map(boxed),
        Creations::draw(seed, profile.copies).map(boxed),
        Sequences::draw(seed, profile.mutant)
            .filter(|_| has_redis)
            .map(boxed),
        Watchers::draw(seed, profile.mutant).map(boxed),
    ];
    all.into_iter().flatten().collect()
}

/// One of the random streams of a seed.
pub(super) fn stream(seed: u64, number: u64) -> ChaCha12Rng {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    rng.set_stream(number);
    rng
}

/// Sets these properties of a bucket, and creates it if necessary.
pub(super) fn set_bucket(bucket: impl Into<String>, changes: PropertyChanges) -> Request {
    let (bucket, action) = (bucket.into(), BucketAction::Set(changes));
    Request::Bucket(BucketRequest { bucket, action })
}

pub(super) fn of_kind(kind: BucketKind) -> PropertyChanges {
    PropertyChanges {
        kind: Some(kind),
        ..PropertyChanges::default()
    }
}

pub(super) fn write_one(key: KeyWrite, options: Options) -> Request {
    let keys = vec![key];
    Request::Write(Write { keys, options })
}

/// The options of a read that waits for this quorum.
pub(super) fn reading(r: Quorum) -> Options {
    Options {
        r: Some(r),
        ..Options::default()
    }
}

/// A request of a client that does not wait for answers. `op` says what it does.
#[derive(Debug)]
pub(super) struct LoggedRequest<T> {
    /// Empty if the request creates a bucket.
    pub(super) key: String,
    pub(super) op: T,
    pub(super) start: u64,
    /// The latest time at which a node may have made the write.
    pub(super) end: u64,
    pub(super) outcome: Outcome,
}

/// The requests of such a client. The position of a request is its number.
pub(super) struct Log<T> {
    callers: u64,
    pub(super) sent: Vec<LoggedRequest<T>>,
}

impl<T> Log<T> {
    pub(super) fn new(callers: u64) -> Self {
        let sent = Vec::new();
        Log { callers, sent }
    }

    /// Sends a request to a node, and records it. Returns its latest end.
    pub(super) fn send(
        &mut self,
        world: &mut World,
        node: usize,
        timeout_ms: u32,
        key: String,
        op: T,
        request: Request,
    ) -> u64 {
        self.send_with(world, node, within(timeout_ms), key, op, request)
    }

    /// Like [`Log::send`], with a header that has the timeout.
    pub(super) fn send_with(
        &mut self,
        world: &mut World,
        node: usize,
        header: Header,
        key: String,
        op: T,
        request: Request,
    ) -> u64 {
        let caller = self.callers + self.sent.len() as u64;
        let end = world.now + patience_us(header.timeout_ms) + 2 * world.late_us;
        self.sent.push(LoggedRequest {
            key,
            op,
            start: world.now,
            end,
            outcome: match world.running_epoch(node) {
                Some(_) => Outcome::Unknown,
                None => Outcome::Fail,
            },
        });
        world.ask(node, caller, header, request);
        end
    }

    /// Records the outcome of a request, and returns the request.
    pub(super) fn answered(
        &mut self,
        now: u64,
        caller: u64,
        answer: &Answer,
    ) -> &mut LoggedRequest<T> {
        let sent = &mut self.sent[(caller - self.callers) as usize];
        sent.outcome = answer.into();
        if sent.outcome != Outcome::Unknown {
            sent.end = now;
        }
        sent
    }

    /// The requests on a key that may have changed it.
    pub(super) fn on<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a LoggedRequest<T>> {
        let sent = self.sent.iter();
        sent.filter(move |sent| sent.key == key && sent.outcome != Outcome::Fail)
    }

    pub(super) fn count(&self, outcome: Outcome) -> u64 {
        self.sent.iter().filter(|s| s.outcome == outcome).count() as u64
    }
}

impl<T> LoggedRequest<T> {
    pub(super) fn is_done(&self) -> bool {
        self.outcome == Outcome::Ok
    }
}

pub(super) fn draw_timeout_ms(rng: &mut ChaCha12Rng) -> u32 {
    rng.random_range(200..TIMEOUT_MS_MAX)
}

/// The header of a request with this timeout.
pub(super) fn within(timeout_ms: u32) -> Header {
    Header {
        timeout_ms,
        ..Header::default()
    }
}

/// How long a client waits for the answer to a request with this timeout.
pub(super) fn patience_us(timeout_ms: u32) -> u64 {
    u64::from(timeout_ms) * 1_000 + CLIENT_SLACK_US
}

impl World {
    /// Lets the workload act to which this caller id belongs. Meanwhile it gets no answers and no
    /// other events. So it may run the world only in `check`, when all its clients have ended.
    pub(super) fn with_workload(
        &mut self,
        caller: u64,
        act: impl FnOnce(&mut dyn Workload, &mut World),
    ) {
        let owns = |callers: u64| callers >> CALLER_BITS == caller >> CALLER_BITS;
        if let Some(at) = self.workloads.iter().position(|w| owns(w.callers())) {
            let mut workload = self.workloads.remove(at);
            act(&mut *workload, self);
            self.workloads.insert(at, workload);
        }
    }

    /// Lets each workload act.
    pub(super) fn with_each_workload(&mut self, act: fn(&mut dyn Workload, &mut World)) {
        for at in 0..self.workloads.len() {
            self.with_workload(self.workloads[at].callers(), act);
        }
    }

    pub(super) fn needs(&self, need: Need) -> bool {
        self.workloads.iter().any(|workload| workload.needs(need))
    }

    /// Sends a client's request to a node.
    pub(super) fn ask(&mut self, node: usize, caller: u64, header: Header, request: Request) {
        let delay = self.delay();
        self.send_request(delay, node, Caller(caller), header, request);
    }

    /// Sends a request whose client waits for `patience_us`. See [`Workload::on_return`].
    pub(super) fn call(
        &mut self,
        node: usize,
        patience_us: u64,
        caller: u64,
        header: Header,
        request: Request,
    ) {
        if self.running_epoch(node).is_none() {
            // The node is down. The client learns at once that its request failed.
            let refused = Some(Answer::Refused(Refusal::Draining));
            return self.schedule(100, Event::Return(caller, refused));
        }
        self.schedule(patience_us, Event::Return(caller, None));
        self.ask(node, caller, header, request);
    }

    /// Sends an answer to the client that waits for it.
    pub(super) fn return_answer(&mut self, caller: u64, answer: Answer) {
        let delay = self.delay();
        self.schedule(delay, Event::Return(caller, Some(answer)));
    }

    /// Reads a key from all replicas, and waits for the answer.
    pub(super) fn read_at_rest(&mut self, bucket: &str, key: &str) -> Option<Answer> {
        self.ask_and_wait(Request::Get(Get::new(bucket, key, reading(Quorum::All))))
    }

    /// Whether the values at rest are unpredictable, because nodes are gone or clocks were wrong.
    pub(super) fn has_lost_track(&self) -> bool {
        self.disaster.is_some() || !self.clocks_jumped.is_empty()
    }
}
