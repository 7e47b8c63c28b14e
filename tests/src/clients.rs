//! HTTP clients that put, get and delete while faults happen, and record what they did and saw.
//!
//! The history has the simulator's format, and the simulator's oracle checks it. Every value is the
//! number of the put that wrote it. If a client receives no response, the outcome is *unknown*. If
//! the response says that nothing was written, the client records that, and the oracle finds out
//! whether it is true.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_sim::history::{Condition, Kind, Operation, Outcome};
use quorate_sim::sessions::Session;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::Value as Json;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body, RequestBuilder};

use crate::cluster::Cluster;

/// The bucket that all clients use.
pub const BUCKET: &str = "faults";
/// The number of replicas of every key, which is the default for buckets.
pub const REPLICAS: usize = 3;

/// The timeout that a node gets for a request. It is shorter than most faults, so that clients
/// receive errors.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// The timeout in tests in which no request may fail. A starved machine may delay one for seconds.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer than the timeout a client waits for a response of any kind, including an error.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// How many contexts a client remembers for one key. It keeps several so that some writes use an
/// old context.
const CONTEXTS_KEPT: usize = 4;
/// The number of keys in use at the same time.
const KEYS: u64 = 24;
/// How long a set of keys stays in use. The oracle's cost grows with the square of the operations
/// on one key, so a long run has to use more keys.
const ERA_US: u64 = 10_000_000;

/// Records the operations of all clients of a run.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    next: AtomicU64,
    done: Mutex<Vec<Operation>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder {
            began: Instant::now(),
            next: AtomicU64::new(0),
            done: Mutex::default(),
        }
    }
}

impl Recorder {
    fn now(&self) -> u64 {
        self.at(Instant::now())
    }

    /// Converts an instant to the time scale of the history, which starts when the recorder is
    /// created.
    #[must_use]
    pub fn at(&self, moment: Instant) -> u64 {
        let since = moment.saturating_duration_since(self.began);
        u64::try_from(since.as_micros()).expect("no run takes that long")
    }

    fn done(&self) -> MutexGuard<'_, Vec<Operation>> {
        self.done.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All operations so far, ordered by id.
    #[must_use]
    pub fn history(&self) -> Vec<Operation> {
        let mut history = self.done().clone();
        history.sort_by_key(|op| op.id);
        history
    }
}

/// A client's observation from a response: a context and the values it covers.
#[derive(Clone, Debug)]
struct Observation {
    context: String,
    values: Vec<u64>,
}

/// The quorum parameters of a request.
#[derive(Clone, Copy, Debug)]
pub struct Quorums {
    /// `(w, r)`: how many replicas must acknowledge a write, and how many must respond to a read. A
    /// write that reads first uses both.
    pub all: (usize, usize),
    /// `(pw, pr)`: how many of these replicas must be primaries.
    pub primaries: (usize, usize),
    /// Whether fallbacks may replace primaries.
    pub sloppy: bool,
}

impl Quorums {
    /// Quorums of `w` and `r` replicas without fallbacks.
    #[must_use]
    pub fn of_primaries(w: usize, r: usize) -> Quorums {
        Quorums {
            all: (w, r),
            primaries: (0, 0),
            sloppy: false,
        }
    }

    fn draw(rng: &mut ChaCha8Rng) -> Quorums {
        let all = match rng.random_range(0..10) {
            0 => (1, 3),
            1 => (3, 1),
            2 => (1, 1),
            _ => (2, 2),
        };
        let (primaries, sloppy) = match rng.random_range(0..3) {
            0 => (all, true),
            1 => ((0, 0), true),
            _ => ((0, 0), false),
        };
        Quorums {
            all,
            primaries,
            sloppy,
        }
    }

    /// The minimum number of primaries that take part in a write and in a read.
    fn strict(self, nodes: u16) -> (usize, usize) {
        let fallbacks = if self.sloppy {
            usize::from(nodes).saturating_sub(REPLICAS)
        } else {
            0
        };
        let sure = |all: usize, primaries: usize| primaries.max(all.saturating_sub(fallbacks));
        let ((w, r), (pw, pr)) = (self.all, self.primaries);
        (sure(w, pw), sure(r, pr))
    }

    fn query(self, timeout: Duration, reads: bool, writes: bool) -> String {
        let mut query = format!("?timeout={}ms&sloppy={}", timeout.as_millis(), self.sloppy);
        let ((w, r), (pw, pr)) = (self.all, self.primaries);
        for (name, count, wanted) in [
            ("w", w, writes),
            ("pw", pw, writes && pw > 0),
            ("r", r, reads),
            ("pr", pr, reads && pr > 0),
        ] {
            if wanted {
                query.push_str(&format!("&{name}={count}"));
            }
        }
        query
    }
}

/// A client that runs one operation at a time.
#[derive(Debug)]
pub struct Client<'a> {
    recorder: &'a Recorder,
    /// `http://ADDRESS` of each node.
    nodes: Vec<String>,
    agent: Agent,
    timeout: Duration,
    process: usize,
    contexts: BTreeMap<String, Vec<Observation>>,
    session: Option<Session<String>>,
}

/// The header that carries the session token.
const SESSION: &str = "Quorate-Session";

impl<'a> Client<'a> {
    /// Creates a client of the nodes 1 to `nodes`. Every client needs its own `process` number.
    #[must_use]
    pub fn new(cluster: &Cluster, nodes: u16, process: usize, recorder: &'a Recorder) -> Self {
        Client::with_timeout(cluster, nodes, process, recorder, TIMEOUT)
    }

    /// Like [`Client::new`], with a long timeout. Use it if no request may fail.
    #[must_use]
    pub fn with_long_timeout(
        cluster: &Cluster,
        nodes: u16,
        process: usize,
        recorder: &'a Recorder,
    ) -> Self {
        Client::with_timeout(cluster, nodes, process, recorder, LONG_TIMEOUT)
    }

    fn with_timeout(
        cluster: &Cluster,
        nodes: u16,
        process: usize,
        recorder: &'a Recorder,
        timeout: Duration,
    ) -> Self {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            // Each request gets its own connection. So if the connection is refused, the request
            // was never sent.
            .max_idle_connections(0)
            .timeout_global(Some(timeout + RESPONSE_MARGIN))
            .build();
        Client {
            recorder,
            nodes: (1..=nodes)
                .map(|number| format!("http://{}", cluster.address(number)))
                .collect(),
            agent: config.into(),
            timeout,
            process,
            contexts: BTreeMap::new(),
            // Every other client does all its operations within a session.
            session: (process % 2 == 1).then(|| Session::new(0)),
        }
    }

    /// Runs a random operation on a random key at a random node, with random quorums.
    pub fn act(&mut self, rng: &mut ChaCha8Rng) {
        let quorums = Quorums::draw(rng);
        self.act_with(rng, quorums);
    }

    /// Runs a random operation with the given quorums.
    pub fn act_with(&mut self, rng: &mut ChaCha8Rng, quorums: Quorums) {
        let era = self.recorder.now() / ERA_US;
        // Sometimes use an older key again, which no client has touched for a long time.
        let era = if rng.random_bool(0.1) {
            rng.random_range(0..=era)
        } else {
            era
        };
        let number = rng.random_range(0..KEYS);
        let key = format!("{era}-{number}");
        let node = rng.random_range(1..=self.nodes.len());
        if rng.random_bool(0.3) {
            self.get(node, &key, quorums);
            return;
        }
        // Most writes first read the value that they replace, as clients should. Some use a context
        // that the client remembers, and some use none.
        let seen = match rng.random_range(0..10) {
            0 => None,
            1..=3 => self.recall(&key, rng),
            _ => {
                self.get(node, &key, quorums);
                self.recall(&key, rng)
            }
        };
        // Deletes weaken the check. After a delete without a context, the oracle accepts the loss
        // of all earlier values. After a delete with an unknown outcome, it accepts the loss of any
        // value. So most keys see no such delete.
        let deletes = rng.random_bool(0.4) && (seen.is_some() || number.is_multiple_of(4));
        if deletes {
            self.delete(node, &key, seen, quorums);
            return;
        }
        let creates = seen.is_none() && rng.random_bool(0.2);
        let condition = creates.then_some(Condition::Absent);
        self.put(node, &key, seen, condition, quorums);
    }

    /// Puts a value that replaces nothing. Returns the value's number if the put was acknowledged.
    pub fn create(&mut self, node: usize, key: &str, quorums: Quorums) -> Option<u64> {
        let op = self.put(node, key, None, None, quorums);
        (op.outcome == Outcome::Ok).then_some(op.id)
    }

    /// Reads a key. Returns the sorted values if the read succeeded.
    pub fn read(&mut self, node: usize, key: &str, quorums: Quorums) -> Option<Vec<u64>> {
        let op = self.get(node, key, quorums);
        match op.kind {
            Kind::Get(mut shown) if op.outcome == Outcome::Ok => {
                shown.sort_unstable();
                Some(shown)
            }
            _ => None,
        }
    }

    fn recall(&self, key: &str, rng: &mut ChaCha8Rng) -> Option<Observation> {
        let known = self.contexts.get(key)?;
        if rng.random_bool(0.2) {
            known.choose(rng).cloned()
        } else {
            known.last().cloned()
        }
    }

    fn remember(&mut self, key: &str, seen: Observation) {
        let known = self.contexts.entry(key.to_owned()).or_default();
        known.push(seen);
        if known.len() > CONTEXTS_KEPT {
            known.remove(0);
        }
    }

    fn get(&mut self, node: usize, key: &str, quorums: Quorums) -> Operation {
        let mut op = self.begin(node, key, Kind::Get(Vec::new()), quorums);
        let url = self.url(node, key, &quorums.query(self.timeout, true, false));
        let response = self.within(key, self.agent.get(&url)).call();
        let received = response.as_ref().ok().map(status_and_token);
        // A failed get proves nothing about any value.
        op.outcome = Outcome::Fail;
        if let Ok(response) = response
            && let Some(seen) = read_values(response)
        {
            op.outcome = Outcome::Ok;
            op.kind = Kind::Get(seen.values.clone());
            if !seen.values.is_empty() {
                self.remember(key, seen);
            }
            self.keep(&op, received);
        }
        self.end(op)
    }

    /// Adds the session token for this key to a request.
    fn within<B>(&self, key: &str, request: RequestBuilder<B>) -> RequestBuilder<B> {
        match &self.session {
            Some(session) => {
                let token = session.token(key).map_or("new", String::as_str);
                request.header(SESSION, token)
            }
            None => request,
        }
    }

    fn keep(&mut self, op: &Operation, received: Option<(StatusCode, Option<String>)>) {
        match (&mut self.session, received) {
            (Some(session), Some((StatusCode::SERVICE_UNAVAILABLE, _))) => {
                session.record_rejection();
            }
            (Some(session), Some((_, Some(token)))) => session.record_response(op, token, None),
            _ => {}
        }
    }

    fn put(
        &mut self,
        node: usize,
        key: &str,
        seen: Option<Observation>,
        condition: Option<Condition>,
        quorums: Quorums,
    ) -> Operation {
        let mut op = self.begin(node, key, Kind::Put, quorums);
        let url = self.url(
            node,
            key,
            &quorums.query(self.timeout, condition.is_some(), true),
        );
        let mut request = self.within(key, self.agent.put(&url));
        let knows_key = |session: &Session<String>| session.token(key).is_some();
        if let Some(seen) = &seen {
            request = request.header("Quorate-Context", &seen.context);
        } else if !self.session.as_ref().is_some_and(knows_key) {
            // Without this header, the put would replace the values that its coordinator has. The
            // oracle does not know these.
            request = request.header("Quorate-Context", "none");
        }
        if condition.is_some() {
            request = request.header("If-None-Match", "*");
        }
        // A put without a context replaces the values that its session has seen.
        let replaces = self.session.as_ref().map(|session| {
            let values = session.replaces(key);
            values.expect("the client knows the values that it replaces")
        });
        op.seen = seen.map(|seen| seen.values).or(replaces);
        op.condition = condition;
        let response = request.send(op.id.to_string());
        let received = response.as_ref().ok().map(status_and_token);
        if let Ok(response) = &response
            && response.status() == StatusCode::NO_CONTENT
        {
            let own = Observation {
                context: context(response).expect("the response to a put has a context"),
                values: vec![op.id],
            };
            self.remember(key, own);
        }
        self.set_outcome(&mut op, response);
        self.keep(&op, received);
        self.end(op)
    }

    fn delete(
        &mut self,
        node: usize,
        key: &str,
        seen: Option<Observation>,
        quorums: Quorums,
    ) -> Operation {
        let mut op = self.begin(node, key, Kind::Delete, quorums);
        let url = self.url(
            node,
            key,
            &quorums.query(self.timeout, seen.is_none(), true),
        );
        let mut request = self.within(key, self.agent.delete(&url));
        if let Some(seen) = &seen {
            request = request.header("Quorate-Context", &seen.context);
        }
        op.seen = seen.map(|seen| seen.values);
        let response = request.call();
        let received = response.as_ref().ok().map(status_and_token);
        self.set_outcome(&mut op, response);
        self.keep(&op, received);
        self.end(op)
    }

    fn url(&self, node: usize, key: &str, query: &str) -> String {
        format!(
            "{}/v1/buckets/{BUCKET}/keys/{key}{query}",
            self.nodes[node - 1]
        )
    }

    fn begin(&self, node: usize, key: &str, kind: Kind, quorums: Quorums) -> Operation {
        let start = self.recorder.now();
        Operation {
            ttl_us: None,
            together: None,
            expire: None,
            ends: None,
            id: self.recorder.next.fetch_add(1, Ordering::Relaxed),
            process: self.process,
            session: self.session.as_ref().map(Session::number),
            key: key.to_owned(),
            kind,
            seen: None,
            condition: None,
            condition_failed: false,
            quorum: quorums.all,
            strict: quorums.strict(self.nodes.len() as u16),
            start,
            end: start,
            outcome: Outcome::Unknown,
            fragile: false,
            copy_lost: None,
            region: None,
            node,
        }
    }

    /// Sets the outcome of a write from the response.
    fn set_outcome(&self, op: &mut Operation, response: Result<Response<Body>, ureq::Error>) {
        op.outcome = match response {
            Ok(mut response) => match response.status().as_u16() {
                204 => Outcome::Ok,
                412 => {
                    op.condition_failed = true;
                    Outcome::Fail
                }
                // 408: the node did not receive the body before its timeout. The timeout also runs
                // while the node is stopped.
                408 | 409 | 503 | 507 => Outcome::Fail,
                504 => match problem(&mut response)["may_have_written"].as_bool() {
                    Some(false) => Outcome::Fail,
                    _ => Outcome::Unknown,
                },
                status => panic!(
                    "{op:?}: unexpected status {status}: {}",
                    problem(&mut response)
                ),
            },
            Err(ureq::Error::ConnectionFailed) => Outcome::Fail,
            Err(ureq::Error::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Outcome::Fail
            }
            Err(_) => Outcome::Unknown,
        };
    }

    fn end(&self, mut op: Operation) -> Operation {
        op.end = self.recorder.now();
        self.recorder.done().push(op.clone());
        op
    }
}

/// The status of a response and its session token.
fn status_and_token<B>(response: &Response<B>) -> (StatusCode, Option<String>) {
    let token = response
        .headers()
        .get(SESSION)
        .map(|token| token.to_str().expect("it is base64").to_owned());
    (response.status(), token)
}

fn context<B>(response: &Response<B>) -> Option<String> {
    let header = response.headers().get("quorate-context")?;
    Some(header.to_str().ok()?.to_owned())
}

/// Parses a problem document; `null` if the body was incomplete.
fn problem(response: &mut Response<Body>) -> Json {
    let body = response.body_mut().read_to_string().unwrap_or_default();
    serde_json::from_str(&body).unwrap_or_default()
}

/// The result of a get; `None` if the get failed or the response was cut off.
fn read_values(mut response: Response<Body>) -> Option<Observation> {
    let number = |text: &str| -> u64 {
        let number = text.parse();
        number.unwrap_or_else(|_| panic!("{text:?} is a value that no client wrote"))
    };
    match response.status().as_u16() {
        200 => {
            let body = response.body_mut().read_to_string().ok()?;
            Some(Observation {
                context: context(&response).expect("a value comes with a context"),
                values: vec![number(&body)],
            })
        }
        300 => {
            let body = response.body_mut().read_to_string().ok()?;
            let document: Json = serde_json::from_str(&body).expect("siblings are JSON");
            let siblings = document["siblings"].as_array().expect("a list of siblings");
            let value =
                |sibling: &Json| number(sibling["value"].as_str().expect("values are numbers"));
            Some(Observation {
                context: document["context"].as_str().expect("a context").to_owned(),
                values: siblings.iter().map(value).collect(),
            })
        }
        404 => Some(Observation {
            context: String::new(),
            values: Vec::new(),
        }),
        503 | 504 => None,
        status => panic!("a get is answered with status {status}"),
    }
}
