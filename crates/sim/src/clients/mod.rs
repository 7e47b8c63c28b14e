//! The clients of the register workload. Each runs one operation at a time, remembers the contexts
//! it has read, and records its operations and their responses.

mod mix;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{
    self as protocol, Action, BucketAction, BucketRequest, ExpirySpec, Get, Header, KeyContent,
    KeyResponse, KeyWrite, ListRequest, LiveValue, NewValue, Options, PropertyChanges, Rejection,
    Request, Response, Value, Write,
};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha12Rng;

use crate::history::{Condition, ExpiryUpdate, Kind, Operation, Outcome};
use crate::sessions::Session;

pub(crate) use mix::OperationMix;

/// The bucket of the register workload.
pub(crate) const BUCKET: &str = "sim";
/// Maximum difference between two clocks, in microseconds. It is much smaller than in a real
/// cluster, so that nodes can delete expired values during a run.
pub(crate) const SKEW_US: u64 = 1_500_000;
/// The maximum request timeout, in milliseconds. It is much shorter than in a real cluster, so that
/// tombstones are garbage-collected during a run.
pub(crate) const TIMEOUT_MS_MAX: u32 = 3_000;
/// Maximum TTL of a value that may expire during a run, in milliseconds.
pub(crate) const TTL_MS_MAX: u64 = 30_000;
/// A TTL that never elapses during a run, even if a clock is off by a year. In milliseconds.
pub(crate) const YEARS_MS: u64 = 3 * 365 * 24 * 3_600_000;
/// The replication factor that the oracle assumes for the quorums `1`, `quorum` and `all`.
pub(crate) const NOMINAL_N: usize = 3;
/// The bucket's `group_by` separator.
const GROUP_BY: &str = "-";
/// Chance that an operation sets the bucket's `group_by`. Nodes accept such a request only if it
/// creates an empty bucket.
const REGROUPS: f64 = 0.03;

/// The context and the values of a response.
#[derive(Clone, Debug)]
struct ReadContext {
    context: Bytes,
    /// The values that the response returned or the client wrote. The context covers them.
    values: Vec<u64>,
    /// The dots of `values`, in the same order. Empty for the response to a put.
    dots: Vec<String>,
}

impl ReadContext {
    /// Parses the numeric values and the dots of a response's siblings.
    fn from_siblings(siblings: &[LiveValue], context: Bytes) -> Self {
        ReadContext {
            context,
            values: siblings
                .iter()
                .filter_map(|sibling| std::str::from_utf8(&sibling.value.data).ok()?.parse().ok())
                .collect(),
            dots: siblings.iter().map(|s| s.dot.clone()).collect(),
        }
    }

    /// Returns the client's view of a key after this response, or `None` if the response has no
    /// context. `written` holds the values that the client wrote.
    fn from_response(response: &KeyResponse, written: Vec<u64>) -> Option<Self> {
        match response {
            KeyResponse::Written { context } if !context.is_empty() => Some(ReadContext {
                context: context.clone(),
                values: written,
                dots: Vec::new(),
            }),
            KeyResponse::Found(KeyContent::Values { siblings, context }) => {
                Some(ReadContext::from_siblings(siblings, context.clone()))
            }
            _ => None,
        }
    }

    /// The context of a client that has seen no value.
    fn empty() -> Self {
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

/// A simulated client, with at most one operation in flight.
#[derive(Debug)]
pub(crate) struct Client {
    /// The client's index in the history.
    process: usize,
    /// The most recent read contexts per key, oldest first.
    contexts: BTreeMap<String, Vec<ReadContext>>,
    /// The operation in flight, whose outcome is not yet known.
    pub(crate) busy: Option<Operation>,
    /// Whether the operation in flight has the `explain` option.
    pub(crate) explains: bool,
    /// The pending page request, if the operation in flight is a listing.
    page: Option<ListRequest>,
    /// The keys and values that the current listing has returned, if values were requested.
    listed: Vec<(String, ReadContext)>,
    /// Whether the current listing has more than one page.
    has_turned: bool,
    /// Whether the last response was "bucket not found". The client then creates the bucket again.
    lacks_bucket: bool,
    /// The number of additional values, if the operation in flight writes several. The history
    /// records each as a separate put with the next operation id.
    pub(crate) extra_values: u64,
    /// The remaining writes of the operation in flight, if it is a batch.
    pub(crate) batch: Vec<Operation>,
    session: Option<Session<Bytes>>,
}

/// How many read contexts a client remembers per key.
const CONTEXTS_KEPT: usize = 4;

impl Client {
    pub(crate) fn new(process: usize, mix: &OperationMix) -> Self {
        let session_clients = mix.clients as f64 * mix.sessions;
        Client {
            session: ((process as f64) < session_clients).then(|| Session::new(0)),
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
        let to_quorum = |count: usize| (!mix.is_local).then(|| mix.quorum(count));
        let primaries = if !mix.is_local && rng.random_bool(mix.primaries) {
            (rng.random_range(0..=n), rng.random_range(0..=n))
        } else {
            (0, 0)
        };
        let (specifies, allows) = mix.sloppiness;
        let sloppy = rng.random_bool(specifies).then(|| rng.random_bool(allows));
        let options = Options {
            r: to_quorum(quorum.1),
            w: to_quorum(quorum.0),
            pw: if primaries.0 > 0 {
                to_quorum(primaries.0)
            } else {
                None
            },
            pr: if primaries.1 > 0 {
                to_quorum(primaries.1)
            } else {
                None
            },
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
        let mut ttl_ms = None;
        let mut expire = None;
        let (kind, seen, condition, request) = if regroups {
            // Like a bucket drop, setting `group_by` begins a new generation of the bucket.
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
            // Some listings are split into two ranges at this key.
            let split_key = std::mem::take(&mut key);
            let middle = rng.random_bool(0.3).then_some(split_key);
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
                    ttl_us: (ttl_ms < YEARS_MS).then_some(ttl_ms * 1_000),
                    extend_only,
                });
                let expiry = if rng.random_bool(0.2) && ttl_ms == YEARS_MS {
                    ExpirySpec::Unlimited
                } else if extend_only {
                    ExpirySpec::MsAtLeast(ttl_ms)
                } else {
                    ExpirySpec::Ms(ttl_ms)
                };
                Request::Write(Write {
                    keys: vec![write_key(Action::Expire(expiry))],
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
                self.pick_context(&key, mix, rng)
            };
            let condition = self.draw_condition(&key, mix, rng);
            // In runs without blind deletes, read the key instead. A delete without a context may
            // remove any value, so the oracle could no longer detect lost values.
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
                self.pick_context(&key, mix, rng)
            };
            let seen = seen.or_else(|| self.explicit_context_for_session(&key));
            let keeps_all = seen.is_none() && rng.random_bool(mix.keeps);
            let seen = seen.or_else(|| keeps_all.then(ReadContext::empty));
            let (context, values) = seen.map(|seen| (seen.context, seen.values)).unzip();
            let (condition, precondition) = self.draw_condition(&key, mix, rng).unzip();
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
                    // Pad values that have a TTL, to exercise the early deletion of large values on
                    // replicas.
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
                // The oracle does not treat `Unchanged` as a condition, because the write reads
                // nothing first, and its success proves nothing about other values.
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
        // Fallbacks alone acknowledge only plain puts.
        let needs_primary = kind == Kind::Delete || condition.is_some();
        let primaries = (primaries.0.max(usize::from(needs_primary)), primaries.1);
        let sure_primaries =
            |all: usize, primaries: usize| primaries.max(all.saturating_sub(others));
        let (key, quorum, strict) = match kind {
            // An acknowledged drop is known to a majority of each partition's replicas.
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
        let uses_session = !is_batch && !matches!(kind, Kind::List(_) | Kind::Drop);
        let session = if uses_session {
            self.session.as_ref()
        } else {
            None
        };
        // In a session, a put without a context replaces the values that the session has seen. If
        // there are none, the coordinator reports which values it replaced.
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

    /// Turns the put in flight into a batch, and returns the batch's request.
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
        let mut operations = Vec::new();
        let mut writes = Vec::new();
        for (id, key) in (first.id..).zip(keys) {
            let seen = if rng.random_bool(mix.blind_puts) {
                None
            } else {
                self.pick_context(&key, mix, rng)
            };
            let is_delete = seen.is_some() && rng.random_bool(mix.deletes);
            let (context, values) = seen.map(|seen| (seen.context, seen.values)).unzip();
            let (condition, precondition) = self.draw_condition(&key, mix, rng).unzip();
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

    /// Draws an optional condition for the next write. Returns both its history and its protocol
    /// representation.
    fn draw_condition(
        &self,
        key: &str,
        mix: &OperationMix,
        rng: &mut ChaCha12Rng,
    ) -> Option<(Condition, protocol::Condition)> {
        if !rng.random_bool(mix.conditions) {
            return None;
        }
        let known = self.contexts.get(key).map_or(&[][..], Vec::as_slice);
        let observed: Vec<(u64, String)> = known
            .iter()
            .flat_map(|seen| seen.values.iter().copied().zip(seen.dots.iter().cloned()))
            .collect();
        let named: Vec<(u64, String)> = match rng.random_range(0..5) {
            0 | 1 => Vec::new(),
            2 => observed.iter().rev().take(2).cloned().collect(),
            _ => observed.last().cloned().into_iter().collect(),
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

    /// Appends a page to the listing in flight. Returns the request for the next page, if any.
    pub(crate) fn next_page_request(&mut self, response: Option<&Response>) -> Option<Request> {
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
            let seen = ReadContext::from_siblings(siblings, context.clone());
            self.listed.push((key.clone(), seen));
        }
        let ranges = (page.reverse, &page.start, &page.end);
        match (&listing.next, ranges) {
            (Some(next), _) => page.after = Some(next.clone()),
            // The listing is split into two key ranges, and the first one is complete.
            (None, (false, None, Some(end))) => {
                (page.start, page.end, page.after) = (Some(end.clone()), None, None);
            }
            (None, (true, Some(start), None)) => {
                (page.start, page.end, page.after) = (None, Some(start.clone()), None);
            }
            (None, (is_reverse, ..)) => {
                // The history stores listed keys in ascending order.
                if is_reverse {
                    keys.reverse();
                }
                return None;
            }
        }
        self.has_turned = true;
        Some(Request::List(page.clone()))
    }

    /// Converts a listing with values into one get per key, for the history.
    fn listing_to_gets(&mut self, list: &Operation) -> Vec<Operation> {
        let mut gets = Vec::new();
        for (key, seen) in std::mem::take(&mut self.listed) {
            if list.outcome == Outcome::Ok {
                gets.push(Operation {
                    key: key.clone(),
                    kind: Kind::Get(seen.values.clone()),
                    together: (!self.has_turned).then_some(list.id),
                    ..list.clone()
                });
                self.remember_context(&key, seen);
            }
        }
        gets
    }

    /// Returns the key's latest context, if the client has a session but cannot tell which values
    /// that session has seen. The put must then send this context, so that the oracle knows which
    /// values the put replaces.
    fn explicit_context_for_session(&self, key: &str) -> Option<ReadContext> {
        let session = self.session.as_ref()?;
        if session.replaces(key).is_some() {
            return None;
        }
        self.contexts.get(key)?.last().cloned()
    }

    /// Picks one of a key's remembered contexts, usually the latest.
    fn pick_context(
        &self,
        key: &str,
        mix: &OperationMix,
        rng: &mut ChaCha12Rng,
    ) -> Option<ReadContext> {
        let known = self.contexts.get(key)?;
        if rng.random_bool(mix.stale_contexts) {
            known.choose(rng).cloned()
        } else {
            known.last().cloned()
        }
    }

    /// Completes the operation in flight, with `None` if there was no response. Returns its history
    /// entries. A restore of several values is recorded as several puts with the same outcome.
    pub(crate) fn end(&mut self, now: u64, response: Option<Response>) -> Vec<Operation> {
        let Some(mut op) = self.busy.take() else {
            return Vec::new();
        };
        let ids = op.id..=op.id + self.extra_values;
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
                        ids.clone().collect()
                    } else {
                        vec![write.id]
                    };
                    if let Some(seen) = ReadContext::from_response(response, values) {
                        let has_values = matches!(response, KeyResponse::Found(_));
                        found = has_values.then(|| seen.values.clone());
                        self.remember_context(&write.key, seen);
                    }
                }
                if let Kind::Get(values) = &mut op.kind {
                    *values = found.take().unwrap_or_default();
                }
                match &responses[..] {
                    // The get updated the expiry time, but the coordinator's local write failed, so
                    // the response has no values.
                    [KeyResponse::Written { .. }] if is_get => Outcome::Fail,
                    _ => Outcome::Ok,
                }
            }
            // The request only updated an existing bucket. It began no new generation, so record it
            // as a failed drop.
            Some(Response::Bucket(bucket)) if bucket.version > 0 => Outcome::Fail,
            Some(Response::Bucket(_) | Response::Listed(_)) => Outcome::Ok,
            Some(Response::Rejected(rejection)) => {
                self.lacks_bucket =
                    op.kind != Kind::Drop && matches!(rejection, Rejection::NotFound(_));
                // Record a failed condition only if it is unambiguous. With several conditions, the
                // client cannot tell which one failed.
                let conditions = batch.iter().filter(|op| op.condition.is_some()).count();
                op.condition_failed = matches!(rejection, Rejection::ConditionFailed(_))
                    && conditions == 0
                    && (batch.is_empty() || op.condition.is_some());
                // Forget a rejected context, so that the client reads the key again. The context
                // may belong to an earlier generation of the bucket, for example.
                if matches!(rejection, Rejection::BadContext(_)) {
                    self.contexts.remove(&op.key);
                    if let Some(session) = &mut self.session {
                        session.on_contexts_invalidated(&op.key);
                    }
                }
                if let Some(session) = &mut self.session
                    && rejection == Rejection::SessionNotSatisfied
                {
                    session.record_rejection();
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
            let end = op.end;
            let outcome = op.outcome;
            let others = batch.into_iter().map(|other| Operation {
                end,
                outcome,
                ..other
            });
            return [op].into_iter().chain(others).collect();
        }
        let mut ops: Vec<Operation> = ids.map(|id| Operation { id, ..op.clone() }).collect();
        ops.extend(self.listing_to_gets(&op));
        if let (Some(session), Some(session_data)) = (&mut self.session, session_data) {
            for op in &ops {
                session.record_response(op, session_data.clone(), found.as_deref());
            }
        }
        ops
    }

    fn remember_context(&mut self, key: &str, seen: ReadContext) {
        let known = self.contexts.entry(key.to_owned()).or_default();
        known.push(seen);
        if known.len() > CONTEXTS_KEPT {
            known.remove(0);
        }
    }
}
