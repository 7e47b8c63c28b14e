//! An in-memory store as a backend for the gateway, and helpers for HTTP requests to it.
// Each test binary uses only some of these items.
#![allow(dead_code)]

mod document;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::body::Body;
use axum::http::{HeaderMap, Request as HttpRequest, StatusCode};
use bytes::Bytes;
use quorate_access::{AccessTable, AuthError, Credential, Grant, TokenHash};
use quorate_gateway::{
    AccessRules, Backend, BoxFuture, Call, ConnectionStats, HttpFrontend, Limits, MetricsFormat,
    NodeSet, Probe, Router, router,
};
use quorate_protocol::{
    Action, BucketAction, BucketDescription, BucketKind, BucketRequest, Condition, Consistency,
    DescribeResponse, ExplainResponse, Explanation, Header, KeyContent, KeyResponse, KeyWrite,
    Listing, LiveValue, LockOutcome, Options, Quorum, QuorumTimeout, Rejection, RepairRequest,
    RepairSummary, ReplicaTrace, Request, Response, TypedValue, Value,
};
use serde_json::Value as Json;
use tower::ServiceExt as _;

use document::Document;

/// The time of day at which tokens are checked.
const NOW_S: u64 = 1_000;

/// Behaves like one real replica: it has dots, exact contexts that are bound to their key, and
/// siblings.
#[derive(Clone, Default)]
pub(crate) struct Store(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    keys: BTreeMap<(String, String), Vec<(u64, Value)>>,
    last_dot: u64,
    calls: Vec<(Header, Request)>,
    /// The number of requests in each call.
    call_lengths: Vec<usize>,
    scripted: Option<Response>,
    /// Once this many requests have arrived, every response is this one.
    scripted_after: Option<(usize, Response)>,
    unready: Option<String>,
    /// The layout that it returns, as JSON.
    layout: Option<Bytes>,
    /// The credentials of its clients.
    access: AccessTable,
}

impl Store {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// All requests so far.
    pub(crate) fn calls(&self) -> Vec<(Header, Request)> {
        self.state().calls.clone()
    }

    pub(crate) fn call_lengths(&self) -> Vec<usize> {
        self.state().call_lengths.clone()
    }

    /// The last request.
    pub(crate) fn last_call(&self) -> (Header, Request) {
        self.state()
            .calls
            .last()
            .cloned()
            .expect("nothing was asked")
    }

    /// The last request, which must be a write of one key.
    pub(crate) fn last_write(&self) -> (KeyWrite, Options) {
        match self.last_call() {
            (_, Request::Write(mut write)) if write.keys.len() == 1 => {
                (write.keys.remove(0), write.options)
            }
            (_, other) => panic!("{other:?}"),
        }
    }

    /// The number of keys that have a value.
    pub(crate) fn len(&self) -> usize {
        self.state().keys.values().filter(|v| !v.is_empty()).count()
    }

    /// The values of a key, read without HTTP.
    pub(crate) fn values(&self, bucket: &str, key: &str) -> Vec<Value> {
        let at = (bucket.to_owned(), key.to_owned());
        let state = self.state();
        let values = state.keys.get(&at).into_iter().flatten();
        values.map(|(_, value)| value.clone()).collect()
    }

    /// From now on, responds to every request with this response.
    pub(crate) fn script(&self, response: Response) {
        self.state().scripted = Some(response);
    }

    /// After this many requests in total, responds to every request with this response.
    pub(crate) fn script_after(&self, calls: usize, response: Response) {
        self.state().scripted_after = Some((calls, response));
    }

    /// From now on, returns this layout.
    pub(crate) fn lay_out(&self, layout: Vec<u8>) {
        self.state().layout = Some(layout.into());
    }

    /// Creates a bearer token.
    pub(crate) fn token(&self, name: &str, grant: Grant) -> String {
        let random = [self.state().access.all().len() as u8; 32];
        let added = self.state().access.add_token(name, grant, 0, None, random);
        added.unwrap()
    }

    /// Creates a bearer token that has expired.
    pub(crate) fn expired_token(&self, grant: Grant) -> String {
        let access = &mut self.state().access;
        let added = access.add_token("expired", grant, 0, Some(NOW_S - 1), [255; 32]);
        added.unwrap()
    }

    /// Revokes a token.
    pub(crate) fn revoke(&self, name: &str) {
        assert_eq!(self.state().access.revoke(name, 0), 1);
    }

    /// From now on, it is not ready.
    pub(crate) fn unready(&self, why: &str) {
        self.state().unready = Some(why.to_owned());
    }
}

fn context_of(bucket: &str, key: &str, dots: &[u64]) -> Bytes {
    serde_json::to_vec(&(bucket, key, dots)).unwrap().into()
}

fn dots_of(bucket: &str, key: &str, context: Option<&Bytes>) -> Result<Vec<u64>, Rejection> {
    let Some(context) = context else {
        return Ok(Vec::new());
    };
    let bad = |why: &str| Rejection::BadContext(why.to_owned());
    let (b, k, dots): (String, String, Vec<u64>) =
        serde_json::from_slice(context).map_err(|_| bad("the context was altered"))?;
    if (b.as_str(), k.as_str()) != (bucket, key) {
        return Err(bad("the context is of another key"));
    }
    Ok(dots)
}

fn show(bucket: &str, key: &str, values: &[(u64, Value)]) -> KeyResponse {
    if values.is_empty() {
        return KeyResponse::Absent;
    }
    let dots: Vec<u64> = values.iter().map(|(dot, _)| *dot).collect();
    KeyResponse::Found(KeyContent::Values {
        siblings: values
            .iter()
            .map(|(dot, value)| LiveValue {
                dot: format!("00000001:{dot}"),
                value: value.clone(),
                expires_ms: None,
            })
            .collect(),
        context: context_of(bucket, key, &dots),
    })
}

/// Whether a condition holds. `seen` are the dots in the context. If the key has siblings, no dot
/// matches.
fn check(
    condition: Option<&Condition>,
    seen: &[u64],
    values: &[(u64, Value)],
) -> Result<(), Rejection> {
    let live: Vec<String> = values
        .iter()
        .map(|(dot, _)| format!("00000001:{dot}"))
        .collect();
    let holds = match (condition, &live[..]) {
        (None, _) => true,
        (Some(Condition::Unchanged), _) => values.iter().all(|(dot, _)| seen.contains(dot)),
        (Some(Condition::Absent), live) => live.is_empty(),
        (Some(Condition::Present), live) => !live.is_empty(),
        (Some(Condition::Dots(dots)), [only]) => dots.contains(only),
        (Some(Condition::Dots(_)), _) => false,
    };
    if holds {
        Ok(())
    } else {
        Err(Rejection::ConditionFailed(format!(
            "the key holds {live:?}"
        )))
    }
}

/// One of the two needed replicas has responded in time.
pub(crate) fn quorum_timeout(may_have_written: bool) -> QuorumTimeout {
    QuorumTimeout {
        needed: 2,
        responded: 1,
        timed_out: true,
        may_have_written,
        regions: Vec::new(),
        rejected_for: None,
    }
}

/// A counter. Its context is `AQL_` in base64url.
pub(crate) fn counter(total: i128) -> TypedValue {
    TypedValue {
        kind: BucketKind::Counter,
        value: quorate_crdt::Value::Counter(total).encode(),
        context: vec![1, 2, 255].into(),
        expires_ms: None,
        read_ms: None,
        partial_expiry_ms: None,
    }
}

/// The response to a get of this value.
pub(crate) fn found(value: TypedValue) -> Response {
    KeyResponse::Found(KeyContent::Crdt(value)).into()
}

/// The partition that cannot be repaired.
pub(crate) const BUSY: u16 = 5;

/// An explanation like that of a real coordinator.
pub(crate) fn explanation() -> Explanation {
    Explanation {
        coordinator: "node-1".to_owned(),
        needed: vec!["r=2 of 3".to_owned()],
        replicas: vec![ReplicaTrace {
            node: "node-1".to_owned(),
            region: "\u{e9}t\u{e9}".to_owned(),
            up: true,
            ..ReplicaTrace::default()
        }],
        keyspace: "default".to_owned(),
        home: Some("eu".to_owned()),
        ..Explanation::default()
    }
}

impl State {
    fn write(&mut self, write: KeyWrite, options: Options) -> Result<KeyResponse, Rejection> {
        let bucket = write.bucket;
        let key = write.key;
        // Tests of counters, sets and maps check only the request, or set the response themselves.
        let done = |context| Ok(KeyResponse::Written { context });
        if let Action::Change(_) = write.action {
            return done(Bytes::new());
        }
        let seen = dots_of(&bucket, &key, write.context.as_ref())?;
        let values = self.keys.entry((bucket.clone(), key.clone())).or_default();
        check(write.condition.as_ref(), &seen, values)?;
        let mut context = Bytes::new();
        match write.action {
            Action::Put(mut new) => {
                assert_eq!(new.len(), 1);
                self.last_dot += 1;
                context = context_of(&bucket, &key, &[self.last_dot]);
                values.retain(|(dot, _)| write.condition.is_none() && !seen.contains(dot));
                values.push((self.last_dot, new.remove(0).value));
            }
            Action::Delete => {
                values.retain(|(dot, _)| write.context.is_some() && !seen.contains(dot));
            }
            Action::Expire(_) if values.is_empty() => return Ok(KeyResponse::Absent),
            Action::Expire(_) | Action::Change(_) | Action::Lock(_) => {}
        }
        if options.return_body {
            Ok(show(&bucket, &key, values))
        } else {
            done(context)
        }
    }

    fn respond(&mut self, request: Request) -> Result<Response, Rejection> {
        match request {
            Request::Write(write)
                if write
                    .keys
                    .iter()
                    .any(|key| matches!(key.action, Action::Lock(_))) =>
            {
                Ok(Response::Lock(LockOutcome::Done))
            }
            Request::Write(write) => {
                let before = self.keys.clone();
                let options = write.options;
                let responses = write
                    .keys
                    .into_iter()
                    .map(|key| self.write(key, options))
                    .collect::<Result<_, _>>();
                responses
                    .map(Response::Keys)
                    .inspect_err(|_| self.keys = before)
            }
            Request::Get(get) => {
                let at = (get.bucket.clone(), get.key.clone());
                let values = self.keys.get(&at).map_or(&[][..], Vec::as_slice);
                Ok(show(&get.bucket, &get.key, values).into())
            }
            Request::List(list) => {
                let after = list.after.unwrap_or_default();
                let content = |key: &String| {
                    let values = &self.keys[&(list.bucket.clone(), key.clone())];
                    match show(&list.bucket, key, values) {
                        KeyResponse::Found(content) => content,
                        other => panic!("{other:?}"),
                    }
                };
                let mut keys = self.keys.iter().filter(|((bucket, key), values)| {
                    *bucket == list.bucket
                        && key.starts_with(&list.prefix)
                        && *key > after
                        && !values.is_empty()
                });
                let most = list.limit as usize;
                let found: Vec<String> = keys
                    .by_ref()
                    .take(most)
                    .map(|((_, key), _)| key.clone())
                    .collect();
                let next = keys.next().and_then(|_| found.last().cloned());
                let contents = if list.values {
                    found.iter().map(content).collect()
                } else {
                    Vec::new()
                };
                Ok(Response::Listed(Listing {
                    contents,
                    keys: found,
                    next,
                    ..Listing::default()
                }))
            }
            // In partition P, P keys differ. For one partition, the backend is overloaded.
            Request::Repair(RepairRequest { partition: BUSY }) => Err(Rejection::Overloaded),
            Request::Repair(repair) => Ok(Response::Repaired(RepairSummary {
                exchanges: 2,
                keys: repair.partition.into(),
                ..RepairSummary::default()
            })),
            Request::Describe if self.layout.is_some() => {
                Ok(Response::Described(DescribeResponse {
                    node: "node-1".to_owned(),
                    not_ready: None,
                    layout: self.layout.clone().unwrap_or_default(),
                    can_sample: None,
                    time_ms: None,
                }))
            }
            Request::Bucket(BucketRequest {
                bucket,
                action: BucketAction::Show,
            }) => Ok(Response::Bucket(Box::new(BucketDescription {
                name: bucket,
                generation: 0,
                version: 1,
                created: true,
                accepts_writes: true,
                restore: None,
                kind: BucketKind::MultiValue.to_string(),
                n: 3,
                regions: None,
                r: Quorum::Majority.to_string(),
                w: Quorum::Majority.to_string(),
                pr: Quorum::Count(0).to_string(),
                pw: Quorum::Count(0).to_string(),
                dw: Quorum::Count(0).to_string(),
                max_siblings: 64,
                ttl_ms: None,
                sloppy: true,
                local_conditions: false,
                non_atomic_multi: None,
                group_by: None,
                consistency: Consistency::Eventual,
                keyspace: "default".to_owned(),
                keyspace_id: quorate_ring::KeyspaceId(1),
                home: Some("eu".to_owned()),
            }))),
            Request::Bucket(_)
            | Request::Buckets
            | Request::Status
            | Request::Describe
            | Request::Layouts
            | Request::SetThrottle(_)
            | Request::Revocations
            | Request::Revoke(_)
            | Request::Top(_)
            | Request::Erase(_)
            | Request::Notify(_)
            | Request::Apply(_) => Err(Rejection::Malformed("not over HTTP".to_owned())),
        }
    }
}

impl Store {
    pub(crate) async fn execute(&self, header: Header, request: Request) -> Response {
        <dyn Backend>::call_one(self, header, request).await
    }
}

impl Backend for Store {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        self.state().call_lengths.push(call.requests.len());
        call.execute_each(|header, request| async move {
            // A real backend is asynchronous, so the handler must not rely on an immediate
            // response.
            tokio::task::yield_now().await;
            let mut state = self.state();
            state.calls.push((header, request.clone()));
            let late = state
                .scripted_after
                .clone()
                .filter(|(calls, _)| state.calls.len() > *calls);
            match late
                .map(|(_, response)| response)
                .or(state.scripted.clone())
            {
                Some(response) => response,
                None => {
                    let explains = request.wants_explanation();
                    let response = state.respond(request).unwrap_or_else(Response::Rejected);
                    if explains {
                        Response::Explained(ExplainResponse::new(&response, explanation()))
                    } else {
                        response
                    }
                }
            }
        })
    }

    fn credential(&self, token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        let state = self.state();
        let found = state
            .access
            .authenticate(token, &Default::default(), NOW_S)?;
        Ok(Arc::clone(found))
    }

    fn ready(&self) -> Result<(), String> {
        match &self.state().unready {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        }
    }
}

/// A gateway with small limits in front of a store.
#[derive(Clone)]
pub(crate) struct TestGateway {
    pub(crate) store: Store,
    pub(crate) router: Router,
}

pub(crate) const VALUE_BYTES_MAX: usize = 1000;

impl TestGateway {
    pub(crate) fn new() -> Self {
        TestGateway::with(Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            ..Limits::default()
        })
    }

    pub(crate) fn with(limits: Limits) -> Self {
        TestGateway::with_rules(limits, AccessRules::default())
    }

    pub(crate) fn with_rules(limits: Limits, rules: AccessRules) -> Self {
        let store = Store::default();
        let nodes = Arc::new(OneNode(store.clone()));
        let router = router(Arc::new(store.clone()), nodes, limits, rules);
        TestGateway { store, router }
    }

    /// Returns a frontend of the same store, for tests with sockets.
    pub(crate) fn frontend(
        &self,
        limits: Limits,
        rules: AccessRules,
        stats: Arc<ConnectionStats>,
    ) -> HttpFrontend {
        HttpFrontend::new(Arc::new(self.store.clone()), limits, rules, stats)
    }

    /// Sends a request, and compares the response with the OpenAPI document.
    pub(crate) async fn send(&self, request: HttpRequest<Body>) -> Reply {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        assert!(parts.headers.contains_key("quorate-request-id"));
        let reply = Reply {
            status: parts.status,
            headers: parts.headers,
            body,
        };
        let document = Document::get().await;
        document.check(&method, &path, &reply);
        reply
    }

    pub(crate) async fn send_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Reply {
        let mut request = HttpRequest::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        // These routes take JSON.
        let takes_json = method == "POST" || !path.contains("/keys/");
        if takes_json && headers.iter().all(|(name, _)| *name != "content-type") {
            request = request.header("content-type", "application/json");
        }
        self.send(request.body(Body::from(body.to_owned())).unwrap())
            .await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send_request("GET", path, &[], "").await
    }

    pub(crate) async fn get_with(&self, path: &str, header: (&str, &str)) -> Reply {
        self.send_request("GET", path, &[header], "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &str) -> Reply {
        self.send_request("POST", path, &[], body).await
    }

    pub(crate) async fn put(&self, path: &str, body: &str) -> Reply {
        self.send_request("PUT", path, &[], body).await
    }
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    #[track_caller]
    pub(crate) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value
            .unwrap_or_else(|| panic!("no {name} in {self:?}"))
            .to_str()
            .unwrap()
    }

    /// Whether it is a problem document of this kind.
    pub(crate) fn is_problem(&self, slug: &str) -> bool {
        let document = serde_json::from_slice::<Json>(&self.body);
        document.is_ok_and(|json| json["type"] == format!("urn:quorate:problem:{slug}"))
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Checks the status and type of a problem. Returns the whole document.
    #[track_caller]
    pub(crate) fn problem(&self, status: u16, slug: &str) -> Json {
        assert_eq!(self.status.as_u16(), status, "{self:?}");
        assert_eq!(self.header("content-type"), "application/problem+json");
        let json = self.json();
        assert_eq!(
            json["type"],
            format!("urn:quorate:problem:{slug}"),
            "{json}"
        );
        assert_eq!(json["status"], status);
        assert!(json["title"].as_str().is_some_and(|t| !t.is_empty()));
        assert!(json["detail"].as_str().is_some_and(|t| !t.is_empty()));
        json
    }

    /// Checks that the detail of a problem contains this text.
    #[track_caller]
    pub(crate) fn says(&self, text: &str) -> &Self {
        let json = self.json();
        let detail = json["detail"].as_str().unwrap();
        assert!(detail.contains(text), "{text:?} is not in {json}");
        self
    }

    #[track_caller]
    pub(crate) fn is(&self, status: u16) -> &Self {
        assert_eq!(self.status.as_u16(), status, "{self:?}");
        self
    }
}

/// A set of one node, which is ready if its store is.
pub(crate) struct OneNode(Store);

impl NodeSet for OneNode {
    fn probe(&self, probe: Probe) -> Result<(), String> {
        match probe {
            Probe::NoneHangs => Ok(()),
            Probe::AnyReady | Probe::ProcessReady => self.0.ready(),
        }
    }

    fn metrics(&self, _: MetricsFormat) -> BoxFuture<'_, Result<String, Rejection>> {
        Box::pin(async { Ok("quorate_ready 1\n# EOF\n".to_owned()) })
    }
}

pub(crate) fn ready_node() -> Arc<OneNode> {
    Arc::new(OneNode(Store::default()))
}
