//! The clients of a seed. Each does one operation at a time, remembers what it read, and records
//! its operations and their responses.

mod mix;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{
    self as protocol, Action, BucketAction, BucketRequest, ExpirySpec, Get, Header, KeyContent,
    KeyResponse, KeyWrite, ListRequest, LiveValue, NewValue, Options, PropertyChanges, Rejection,
    Request, Response, Value, Write,
};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha12Rng;

use crate::history::{Condition, ExpiryUpdate, Kind, Operation, Outcome};
use crate::sessions::Session;

pub(crate) use mix::OperationMix;

/// The bucket of all simulated keys.
pub(crate) const BUCKET: &str = "sim";
/// Maximum difference between two clocks, in microseconds. It is much smaller than in a real
/// cluster, so that nodes can delete expired values while a seed runs.
pub(crate) const SKEW_US: u64 = 1_500_000;
/// The longest timeout of a request, in milliseconds. It is much shorter than in a real cluster, so
/// that tombstones are garbage-collected while a seed runs.
pub(crate) const TIMEOUT_MS_MAX: u32 = 3_000;
/// Maximum TTL of a value that may expire while a seed runs, in milliseconds.
pub(crate) const TTL_MS_MAX: u64 = 30_000;
/// The TTL of a value that does not expire while a seed runs, in milliseconds. It is so long that
/// this holds even if a clock is wrong by a year.
pub(crate) const YEARS_MS: u64 = 3 * 365 * 24 * 3_600_000;
/// The number of replicas among which the oracle counts the quorums `1`, `quorum` and `all`.
pub(crate) const NOMINAL_N: usize = 3;
/// The separator of groups.
const GROUP_BY: &str = "-";
/// Chance that an operation sets `group_by`. Nodes accept this only if it creates an empty bucket.
const REGROUPS: f64 = 0.03;

/// The context and the values of a response.
#[derive(Clone, Debug)]
struct ReadContext {
    context: Bytes,
    /// The values that the response showed, or that the client wrote. The context covers them.
    values: Vec<u64>,
    /// The dots of these values, in the same order. The response to a put has no dots.
    dots: Vec<String>,
}

impl ReadContext {
    /// The values visible in a response with these siblings.
    fn of(siblings: &[LiveValue], context: Bytes) -> Self {
        let number = |s: &LiveValue| std::str::from_utf8(&s.value.data).ok()?.parse().ok();
        ReadContext {
            context,
            values: siblings.iter().filter_map(number).collect(),
            dots: siblings.iter().map(|s| s.dot.clone()).collect(),
        }
    }

    /// The client's view of a key after this response, if it names any value. `own` are the values
    /// that the client wrote.
    fn after(response: &KeyResponse, own: Vec<u64>) -> Option<Self> {
        match response {
            KeyResponse::Written { context } if !context.is_empty() => Some(ReadContext {
                context: context.clone(),
                values: own,
                dots: Vec::new(),
            }),
            KeyResponse::Found(KeyContent::Values { siblings, context }) => {
                Some(ReadContext::of(siblings, context.clone()))
            }
            _ => None,
        }
    }

    /// The context of a client that has seen no value.
    fn nothing() -> Self {
        ReadContext {
            context: Bytes::new(),
            values: Vec::new(),
            dots: Vec::new(),
        }
    }
}

/// The number of replicas of each key, and the number of other nodes.
pub(crate) struct ReplicaCounts {
    pub(crate) n: usize,
    pub(crate) fallbacks: usize,
}

/// One client.
#[derive(Debug)]
pub(crate) struct Client {
    /// The client's number.
    process: usize,
    /// The latest responses that the client got for each key, oldest first.
    contexts: BTreeMap<String, Vec<ReadContext>>,
    /// The operation under way. Its outcome is not known yet.
    pub(crate) busy: Option<Operation>,
    /// Whether that operation asks for an explanation.
    pub(crate) explains: bool,
    /// If that operation is a listing, the page that the client waits for.
    page: Option<ListRequest>,
    /// The keys of that listing with their values, if the client asked for the values.
    listed: Vec<(String, ReadContext)>,
    /// Whether that listing had more than one page.
    has_turned: bool,
    /// Whether the last response was "bucket not found". The client then creates the bucket again.
    lacks_bucket: bool,
    /// The number of values that the operation writes in addition to the first. Each of them counts
    /// as a put, and gets the next operation number.
    pub(crate) extra_values: u64,
    /// The other writes of that operation, if it is a batch.
    pub(crate) batch: Vec<Operation>,
    session: Option<Session<Bytes>>,
}

/// How many responses a client remembers for each key.
const CONTEXTS_KEPT: usize = 4;

impl Client {
    pub(crate) fn new(process: usize, mix: &OperationMix) -> Self {
        let many = mix.clients as f64 * mix.sessions;
        Client {
            session: ((process as f64) < many).then(|| Session::new(0)),
            process,
            contexts: BTreeMap::new(),
            busy: None,
            explains: false,
            page: None,
            listed: Vec::new(),
            has_turned: false,
            lacks_bucket: false,
            extra_values: 0,
            batch: Vec::new(),
        }
    }

    /// Begins the operation `id` at `node`. Returns its request.
    pub(crate) fn begin(
        &mut self,
        id: u64,
        now: u64,
        node: usize,
        replicas: ReplicaCounts,
        mix: &OperationMix,
        rng: &mut ChaCha12Rng,
    ) -> (Header, Request) {
        let ReplicaCounts { n, fallbacks } = replicas;
        let mut key = mix.keys.choose(rng).expect("a seed has keys").clone();
        let majority = n / 2 + 1;
        let quorum = if mix.is_local {
            (majority, majority)
        } else if rng.random_bool(mix.odd_quorums) {
            (rng.random_range(1..=n), rng.random_range(1..=n))
        } else if mix.lopsided {
            (1, n)
        } else {
            (majority, majority)
        };
        let count = |count: usize| Some(mix.quorum(count)).filter(|_| !mix.is_local);
        let primaries = if !mix.is_local && rng.random_bool(mix.primaries) {
            (rng.random_range(0..=n), rng.random_range(0..=n))
        } else {
            (0, 0)
        };
        let (specifies, allows) = mix.sloppiness;
        let sloppy = rng.random_bool(specifies).then(|| rng.random_bool(allows));
        let options = Options {
            r: count(quorum.1),
            w: count(quorum.0),
            pw: count(primaries.0).filter(|_| primaries.0 > 0),
            pr: count(primaries.1).filter(|_| primaries.1 > 0),
            sloppy,
            explain: rng.random_bool(mix.explanations),
            ..Options::default()
        };
        self.explains = options.explain;
        let write_key = |action| KeyWrite::new(BUCKET, &key, action);
        let get = Request::Get(Get::new(BUCKET, key.clone(), options));
        self.page = None;
        self.extra_values = 0;
        let lacks_bucket = std::mem::take(&mut self.lacks_bucket);
        let regroups = mix.has_groups && (id == 0 || lacks_bucket || rng.random_bool(REGROUPS));
        let is_batch = mix.has_groups && mix.keys.len() > 1 && rng.random_bool(mix.batches);
        let (mut ttl_ms, mut expire) = (None, None);
        let (kind, seen, condition, request) = if regroups {
            // Like a drop, this begins a new generation of the bucket.
            let group_by = if id == 0 || rng.random_bool(0.8) {
                GROUP_BY.to_owned()
            } else {
                String::new()
            };
            let request = Request::Bucket(BucketRequest {
                bucket: BUCKET.to_owned(),
                action: BucketAction::Set(PropertyChanges {
                    group_by: Some(group_by),
                    ..PropertyChanges::default()
                }),
            });
            (Kind::Drop, None, None, request)
        } else if rng.random_bool(mix.drops) {
            let request = Request::Bucket(BucketRequest {
                bucket: BUCKET.to_owned(),
                action: BucketAction::Drop,
            });
            (Kind::Drop, None, None, request)
        } else if rng.random_bool(mix.lists) {
            let limit = rng.random_range(1..=mix.keys.len() as u32 + 1);
            let prefix = if mix.has_groups && rng.random_bool(0.7) {
                format!("key{GROUP_BY}")
            } else {
                String::new()
            };
            let reverse = id.is_multiple_of(3);
            // Some listings have two ranges, with this key between them.
            let middle = Some(std::mem::take(&mut key)).filter(|_| rng.random_bool(0.3));
            let (start, end) = if reverse {
                (middle, None)
            } else {
                (None, middle)
            };
            let page = ListRequest {
                bucket: BUCKET.to_owned(),
                prefix,
                start,
                end,
                reverse,
                limit,
                bytes_max: [0, 0, 1, 300][rng.random_range(0..4)],
                options,
                values: id.is_multiple_of(2),
                ..ListRequest::default()
            };
            self.page = Some(page.clone());
            self.has_turned = false;
            (Kind::List(Vec::new()), None, None, Request::List(page))
        } else if rng.random_bool(mix.gets) {
            let expires = mix.expires > 0.0 && self.session.is_none();
            let request = if expires && rng.random_bool(mix.expires) {
                let ttl_ms = match rng.random_range(0..3) {
                    0 => YEARS_MS,
                    _ => rng.random_range(1_000..=TTL_MS_MAX),
                };
                let extend_only = rng.random_bool(0.8);
                expire = Some(ExpiryUpdate {
                    ttl_us: Some(ttl_ms * 1_000).filter(|_| ttl_ms < YEARS_MS),
                    extend_only,
                });
                let lifetime = if rng.random_bool(0.2) && ttl_ms == YEARS_MS {
                    ExpirySpec::Unlimited
                } else if extend_only {
                    ExpirySpec::MsAtLeast(ttl_ms)
                } else {
                    ExpirySpec::Ms(ttl_ms)
                };
                Request::Write(Write {
                    keys: vec![write_key(Action::Expire(lifetime))],
                    options: Options {
                        return_body: true,
                        ..options
                    },
                })
            } else {
                get
            };
            (Kind::Get(Vec::new()), None, None, request)
        } else if rng.random_bool(mix.deletes) {
            let seen = if rng.random_bool(mix.blind_deletes) {
                None
            } else {
                self.recall(&key, mix, rng)
            };
            let condition = self.condition(&key, mix, rng);
            // Send a delete without a context only in seeds with blind deletes. Such a delete may
            // remove any value, so the oracle could find no lost values. Read the key instead.
            if seen.is_none() && condition.is_none() && mix.blind_deletes == 0.0 {
                (Kind::Get(Vec::new()), None, None, get)
            } else {
                let (context, values) = seen.map(|seen| (seen.context, seen.values)).unzip();
                let (condition, precondition) = condition.unzip();
                let write = KeyWrite {
                    context,
                    condition: precondition,
                    ..write_key(Action::Delete)
                };
                let keys = vec![write];
                let request = Request::Write(Write { keys, options });
                (Kind::Delete, values, condition, request)
            }
        } else {
            let seen = if rng.random_bool(mix.blind_puts) {
                None
            } else {
                self.recall(&key, mix, rng)
            };
            let seen = seen.or_else(|| self.context_instead_of_session(&key));
            let keeps_all = seen.is_none() && rng.random_bool(mix.keeps);
            let seen = seen.or_else(|| keeps_all.then(ReadContext::nothing));
            let (context, values) = seen.map(|seen| (seen.context, seen.values)).unzip();
            let (condition, precondition) = self.condition(&key, mix, rng).unzip();
            if rng.random_bool(mix.ttls) {
                ttl_ms = Some(match rng.random_range(0..5) {
                    0 => YEARS_MS,
                    1 | 2 => rng.random_range(1_000..5_000),
                    _ => rng.random_range(1_000..=TTL_MS_MAX),
                });
            }
            let options = Options {
                return_body: rng.random_bool(mix.bodies),
                ..options
            };
            let value = |id: u64| NewValue {
                value: Value {
                    // Replicas delete the data of large values early.
                    meta: match ttl_ms {
                        Some(_) => vec![("large".to_owned(), " ".repeat(256))],
                        None => Vec::new(),
                    },
                    ..Value::new(id.to_string())
                },
                lifetime: ttl_ms.map(ExpirySpec::Ms),
            };
            let restores = mix.restores > 0.0 && rng.random_bool(mix.restores);
            let mut unchanged = None;
            if restores && condition.is_none() {
                self.extra_values = rng.random_range(1..=3);
            } else if mix.exclusive > 0.0 && rng.random_bool(mix.exclusive) {
                // The oracle does not treat this as a condition. The write reads nothing first, and
                // its success proves nothing about other values.
                unchanged = Some(protocol::Condition::Unchanged);
            }
            let values_put = (id..=id + self.extra_values).map(value);
            let write = KeyWrite {
                context,
                condition: precondition.or(unchanged),
                ..write_key(Action::Put(values_put.collect()))
            };
            let keys = vec![write];
            let request = Request::Write(Write { keys, options });
            (Kind::Put, values, condition, request)
        };
        // Fallbacks do not take part in listings and drops.
        let others = match kind {
            Kind::List(_) | Kind::Drop => 0,
            _ if sloppy == Some(false) => 0,
            _ => fallbacks,
        };
        let sure_primaries =
            |all: usize, primaries: usize| primaries.max(all.saturating_sub(others));
        let (key, quorum, strict) = match kind {
            // If a drop is acknowledged, a majority of the replicas of each partition knows of it.
            Kind::Drop => (String::new(), (majority, majority), (majority, majority)),
            _ => (
                key,
                quorum,
                (
                    sure_primaries(quorum.0, primaries.0),
                    sure_primaries(quorum.1, primaries.1),
                ),
            ),
        };
        let is_batch = is_batch && kind == Kind::Put;
        let session = self
            .session
            .as_ref()
            .filter(|_| !is_batch && !matches!(kind, Kind::List(_) | Kind::Drop));
        // In a session, a put without a context replaces what the session has seen. If that is
        // nothing, its coordinator reports what it has replaced.
        let replaces = session.filter(|session| kind == Kind::Put && session.token(&key).is_some());
        let seen = seen.or_else(|| Some(replaces?.replaces(&key).unwrap_or_default()));
        let session_data =
            session.map(|session| session.token(&key).cloned().into_iter().collect());
        self.busy = Some(Operation {
            id,
            process: self.process,
            session: session.map(Session::number),
            key,
            kind,
            seen,
            condition,
            condition_failed: false,
            ttl_us: ttl_ms.map(|ms| ms * 1_000),
            together: None,
            expire,
            ends: ttl_ms
                .filter(|ms| *ms < YEARS_MS)
                .map(|ms| ((now + ms * 1_000).saturating_sub(SKEW_US), u64::MAX)),
            quorum,
            strict,
            region: None,
            start: now,
            end: now,
            outcome: Outcome::Unknown,
            fragile: false,
            copy_lost: None,
            node,
        });
        let request = if is_batch {
            self.make_batch(options, mix, rng)
        } else {
            request
        };
        let header = Header {
            timeout_ms: rng.random_range(200..TIMEOUT_MS_MAX),
            session: session_data,
            ..Header::default()
        };
        (header, request)
    }

    /// Replaces the put that was begun by a batch. Returns its request.
    fn make_batch(
        &mut self,
        options: Options,
        mix: &OperationMix,
        rng: &mut ChaCha12Rng,
    ) -> Request {
        let first = self.busy.take().expect("a put was begun");
        let count = rng.random_range(2..=mix.keys.len());
        let mut keys = mix.keys.clone();
        keys.shuffle(rng);
        keys.truncate(count);
        let (mut operations, mut writes) = (Vec::new(), Vec::new());
        for (id, key) in (first.id..).zip(keys) {
            let seen = if rng.random_bool(mix.blind_puts) {
                None
            } else {
                self.recall(&key, mix, rng)
            };
            let is_delete = seen.is_some() && rng.random_bool(mix.deletes);
            let (context, values) = seen.map(|seen| (seen.context, seen.values)).unzip();
            let (condition, precondition) = self.condition(&key, mix, rng).unzip();
            operations.push(Operation {
                id,
                key: key.clone(),
                kind: if is_delete { Kind::Delete } else { Kind::Put },
                seen: values,
                condition,
                ttl_us: None,
                together: Some(first.id),
                ends: None,
                ..first.clone()
            });
            let action = if is_delete {
                Action::Delete
            } else {
                Action::put(Value::new(id.to_string()))
            };
            writes.push(KeyWrite {
                context,
                condition: precondition,
                ..KeyWrite::new(BUCKET, key, action)
            });
        }
        self.extra_values = count as u64 - 1;
        self.batch = operations.split_off(1);
        self.busy = operations.pop();
        Request::Write(Write {
            keys: writes,
            options,
        })
    }

    /// Draws whether the next write has a condition, and which. Returns it in two forms: for the
    /// history, and for the request.
    fn condition(
        &self,
        key: &str,
        mix: &OperationMix,
        rng: &mut ChaCha12Rng,
    ) -> Option<(Condition, protocol::Condition)> {
        if !rng.random_bool(mix.conditions) {
            return None;
        }
        let known = self.contexts.get(key).map_or(&[][..], Vec::as_slice);
        let shown: Vec<(u64, String)> = known
            .iter()
            .flat_map(|seen| seen.values.iter().copied().zip(seen.dots.iter().cloned()))
            .collect();
        let named: Vec<(u64, String)> = match rng.random_range(0..5) {
            0 | 1 => Vec::new(),
            2 => shown.iter().rev().take(2).cloned().collect(),
            _ => shown.last().cloned().into_iter().collect(),
        };
        Some(if !named.is_empty() {
            let (values, dots) = named.into_iter().unzip();
            (Condition::One(values), protocol::Condition::Dots(dots))
        } else if rng.random_bool(0.3) {
            (Condition::Present, protocol::Condition::Present)
        } else {
            (Condition::Absent, protocol::Condition::Absent)
        })
    }

    /// Adds a page of a listing to the operation under way. Returns the request for the next page,
    /// if there is one.
    pub(crate) fn turn_page(&mut self, response: Option<&Response>) -> Option<Request> {
        let Some(Response::Listed(listing)) = response else {
            return None;
        };
        let (Some(page), Some(op)) = (&mut self.page, &mut self.busy) else {
            return None;
        };
        let Kind::List(keys) = &mut op.kind else {
            return None;
        };
        keys.extend(listing.keys.iter().cloned());
        for (key, content) in listing.keys.iter().zip(&listing.contents) {
            let KeyContent::Values { siblings, context } = content else {
                continue;
            };
            let seen = ReadContext::of(siblings, context.clone());
            self.listed.push((key.clone(), seen));
        }
        let ranges = (page.reverse, &page.start, &page.end);
        match (&listing.next, ranges) {
            (Some(next), _) => page.after = Some(next.clone()),
            // The listing has two ranges, and this was the first.
            (None, (false, None, Some(end))) => {
                (page.start, page.end, page.after) = (Some(end.clone()), None, None);
            }
            (None, (true, Some(start), None)) => {
                (page.start, page.end, page.after) = (None, Some(start.clone()), None);
            }
            (None, (is_reverse, ..)) => {
                // The history has the keys in ascending order.
                if is_reverse {
                    keys.reverse();
                }
                return None;
            }
        }
        self.has_turned = true;
        Some(Request::List(page.clone()))
    }

    /// The gets that are equivalent to a listing with values.
    fn gets_of_listing(&mut self, list: &Operation) -> Vec<Operation> {
        let mut gets = Vec::new();
        for (key, seen) in std::mem::take(&mut self.listed) {
            if list.outcome == Outcome::Ok {
                gets.push(Operation {
                    key: key.clone(),
                    kind: Kind::Get(seen.values.clone()),
                    together: Some(list.id).filter(|_| !self.has_turned),
                    ..list.clone()
                });
                self.remember(&key, seen);
            }
        }
        gets
    }

    /// The latest context of a key, if the client has a session but cannot determine which values
    /// that session has seen. A put then needs this context, because the oracle must know which
    /// values it replaces.
    fn context_instead_of_session(&self, key: &str) -> Option<ReadContext> {
        let session = self.session.as_ref()?;
        let last = self.contexts.get(key).and_then(|known| known.last());
        last.filter(|_| session.replaces(key).is_none()).cloned()
    }

    /// One of the latest responses for a key. It is mostly the last one.
    fn recall(&self, key: &str, mix: &OperationMix, rng: &mut ChaCha12Rng) -> Option<ReadContext> {
        let known = self.contexts.get(key)?;
        if rng.random_bool(mix.stale_contexts) {
            known.choose(rng).cloned()
        } else {
            known.last().cloned()
        }
    }

    /// Ends the operation under way with this response, or without one if it is `None`. Returns the
    /// finished operations. A restore of several values counts as several puts. Either all of them
    /// happened, or none.
    pub(crate) fn end(&mut self, now: u64, response: Option<Response>) -> Vec<Operation> {
        let Some(mut op) = self.busy.take() else {
            return Vec::new();
        };
        let own = op.id..=op.id + self.extra_values;
        let batch = std::mem::take(&mut self.batch);
        op.end = now;
        let is_get = !op.kind.is_write();
        let (response, session_data) = match response {
            Some(Response::InSession(session_data)) => {
                let (response, session_data) =
                    session_data.open().expect("the simulator opened it before");
                (Some(response), Some(session_data))
            }
            response => (response, None),
        };
        let mut found = None;
        op.outcome = match response {
            Some(Response::Keys(responses)) => {
                for (write, response) in [&op].into_iter().chain(&batch).zip(&responses) {
                    let values = if batch.is_empty() {
                        own.clone().collect()
                    } else {
                        vec![write.id]
                    };
                    if let Some(seen) = ReadContext::after(response, values) {
                        let is_shown = matches!(response, KeyResponse::Found(_));
                        found = is_shown.then(|| seen.values.clone());
                        self.remember(&write.key, seen);
                    }
                }
                if let Kind::Get(shown) = &mut op.kind {
                    *shown = found.take().unwrap_or_default();
                }
                match &responses[..] {
                    // The get has changed the expiry time. Then the coordinator's own copy failed,
                    // so it could not show the values.
                    [KeyResponse::Written { .. }] if is_get => Outcome::Fail,
                    _ => Outcome::Ok,
                }
            }
            // The bucket has changed, but no new generation has begun.
            Some(Response::Bucket(bucket)) if bucket.version > 0 => Outcome::Fail,
            Some(Response::Bucket(_) | Response::Listed(_)) => Outcome::Ok,
            Some(Response::Rejected(rejection)) => {
                self.lacks_bucket =
                    op.kind != Kind::Drop && matches!(rejection, Rejection::NotFound(_));
                // Of several conditions, the client does not know which one did not hold.
                let conditions = batch.iter().filter(|op| op.condition.is_some()).count();
                op.condition_failed = matches!(rejection, Rejection::ConditionFailed(_))
                    && conditions == 0
                    && (batch.is_empty() || op.condition.is_some());
                // The context may belong to an earlier generation of the bucket, for example.
                // Forget it, so that the client reads the key again.
                if matches!(rejection, Rejection::BadContext(_)) {
                    self.contexts.remove(&op.key);
                    if let Some(session) = &mut self.session {
                        session.forgot(&op.key);
                    }
                }
                if let Some(session) = &mut self.session
                    && rejection == Rejection::SessionNotSatisfied
                {
                    session.was_rejected();
                }
                Outcome::Fail
            }
            Some(Response::QuorumTimeout(timeout)) if !timeout.may_have_written => Outcome::Fail,
            // A failed read has no effect, and proves nothing about any value.
            _ if is_get => Outcome::Fail,
            _ => Outcome::Unknown,
        };
        if let (Outcome::Ok, Some(ttl), Some((_, hidden))) = (op.outcome, op.ttl_us, &mut op.ends) {
            *hidden = now + ttl + SKEW_US;
        }
        if !batch.is_empty() {
            let (end, outcome) = (op.end, op.outcome);
            let others = batch.into_iter().map(|other| Operation {
                end,
                outcome,
                ..other
            });
            return [op].into_iter().chain(others).collect();
        }
        let mut ops: Vec<Operation> = own.map(|id| Operation { id, ..op.clone() }).collect();
        ops.extend(self.gets_of_listing(&op));
        if let (Some(session), Some(session_data)) = (&mut self.session, session_data) {
            for op in &ops {
                session.took(op, session_data.clone(), found.as_deref());
            }
        }
        ops
    }

    fn remember(&mut self, key: &str, seen: ReadContext) {
        let known = self.contexts.entry(key.to_owned()).or_default();
        known.push(seen);
        if known.len() > CONTEXTS_KEPT {
            known.remove(0);
        }
    }
}
