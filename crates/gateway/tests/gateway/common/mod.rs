//! An in-memory store as a backend for the gateway, and helpers for HTTP requests to it.
// Each test binary uses only some of these items.
#![allow(dead_code)]

mod document;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request as HttpRequest, StatusCode};
use bytes::Bytes;
use quorate_access::{AccessTable, Credential, Denied, Grant};
use quorate_gateway::{AccessRules, Backend, BoxFuture, Limits, router};
use quorate_protocol::{
    Action, Answer, BucketAction, BucketDescription, BucketKind, BucketRequest, Condition,
    Consistency, Description, Explained, ExplainedReplica, Explanation, FoundValue, Header,
    KeyAnswer, KeyContent, KeyWrite, Listing, LockOutcome, Options, Quorum, QuorumTimeout, Refusal,
    Repair, Repaired, Request, TypedValue, Value,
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
    scripted: Option<Answer>,
    /// Once this many requests have arrived, every answer is this one.
    scripted_after: Option<(usize, Answer)>,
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

    /// From now on, answers every request with this answer.
    pub(crate) fn script(&self, answer: Answer) {
        self.state().scripted = Some(answer);
    }

    /// After this many requests in total, answers every request with this answer.
    pub(crate) fn script_after(&self, calls: usize, answer: Answer) {
        self.state().scripted_after = Some((calls, answer));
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

fn dots_of(bucket: &str, key: &str, context: Option<&Bytes>) -> Result<Vec<u64>, Refusal> {
    let Some(context) = context else {
        return Ok(Vec::new());
    };
    let bad = |why: &str| Refusal::BadContext(why.to_owned());
    let (b, k, dots): (String, String, Vec<u64>) =
        serde_json::from_slice(context).map_err(|_| bad("the context was altered"))?;
    if (b.as_str(), k.as_str()) != (bucket, key) {
        return Err(bad("the context is of another key"));
    }
    Ok(dots)
}

fn show(bucket: &str, key: &str, values: &[(u64, Value)]) -> KeyAnswer {
    if values.is_empty() {
        return KeyAnswer::Absent;
    }
    let dots: Vec<u64> = values.iter().map(|(dot, _)| *dot).collect();
    KeyAnswer::Found(KeyContent::Values {
        siblings: values
            .iter()
            .map(|(dot, value)| FoundValue {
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
) -> Result<(), Refusal> {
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
        Err(Refusal::ConditionFailed(format!("the key holds {live:?}")))
    }
}

/// One of the two needed replicas has answered in time.
pub(crate) fn quorum_timeout(may_have_written: bool) -> QuorumTimeout {
    QuorumTimeout {
        needed: 2,
        answered: 1,
        timed_out: true,
        may_have_written,
        regions: Vec::new(),
        refused_for: None,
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

/// The answer to a get of this value.
pub(crate) fn found(value: TypedValue) -> Answer {
    KeyAnswer::Found(KeyContent::Crdt(value)).into()
}

/// The partition that cannot be repaired.
pub(crate) const BUSY: u16 = 5;

/// An explanation like that of a real coordinator.
pub(crate) fn explanation() -> Explanation {
    Explanation {
        coordinator: "node-1".to_owned(),
        needed: vec!["r=2 of 3".to_owned()],
        replicas: vec![ExplainedReplica {
            node: "node-1".to_owned(),
            region: "\u{e9}t\u{e9}".to_owned(),
            up: true,
            ..ExplainedReplica::default()
        }],
        replica_set: "default".to_owned(),
        home: Some("eu".to_owned()),
        ..Explanation::default()
    }
}

impl State {
    fn write(&mut self, write: KeyWrite, options: Options) -> Result<KeyAnswer, Refusal> {
        let (bucket, key) = (write.bucket, write.key);
        // Tests of counters, sets and maps check only the request, or set the answer themselves.
        let done = |context| Ok(KeyAnswer::Written { context });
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
            Action::Expire(_) if values.is_empty() => return Ok(KeyAnswer::Absent),
            Action::Expire(_) | Action::Change(_) | Action::Lock(_) => {}
        }
        if options.return_body {
            Ok(show(&bucket, &key, values))
        } else {
            done(context)
        }
    }

    fn answer(&mut self, request: Request) -> Result<Answer, Refusal> {
        match request {
            Request::Write(write)
                if write
                    .keys
                    .iter()
                    .any(|key| matches!(key.action, Action::Lock(_))) =>
            {
                Ok(Answer::Lock(LockOutcome::Done))
            }
            Request::Write(write) => {
                let before = self.keys.clone();
                let options = write.options;
                let answers = write.keys.into_iter().map(|key| self.write(key, options));
                let answers = answers.collect::<Result<_, _>>();
                answers
                    .map(Answer::Keys)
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
                        KeyAnswer::Found(content) => content,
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
                let contents = found.iter().filter(|_| list.values).map(content);
                Ok(Answer::Listed(Listing {
                    contents: contents.collect(),
                    keys: found,
                    next,
                    ..Listing::default()
                }))
            }
            // In partition P, P keys differ. For one partition, the backend is overloaded.
            Request::Repair(Repair { partition: BUSY }) => Err(Refusal::Overloaded),
            Request::Repair(repair) => Ok(Answer::Repaired(Repaired {
                exchanges: 2,
                keys: repair.partition.into(),
                ..Repaired::default()
            })),
            Request::Describe if self.layout.is_some() => Ok(Answer::Described(Description {
                node: "node-1".to_owned(),
                not_ready: None,
                layout: self.layout.clone().unwrap_or_default(),
            })),
            Request::Bucket(BucketRequest {
                bucket,
                action: BucketAction::Show,
            }) => Ok(Answer::Bucket(Box::new(BucketDescription {
                name: bucket,
                generation: 0,
                version: 1,
                created: true,
                accepts_writes: true,
                kind: BucketKind::Register.to_string(),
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
                group_by: None,
                consistency: Consistency::Eventual,
                replica_set: "default".to_owned(),
                replica_set_id: quorate_ring::ReplicaSetId(1),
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
            | Request::Notify(_)
            | Request::Apply(_) => Err(Refusal::Malformed("not over HTTP".to_owned())),
        }
    }
}

impl Backend for Store {
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            // A real backend answers later, so the handler must not rely on an immediate answer.
            tokio::task::yield_now().await;
            let mut state = self.state();
            state.calls.push((header, request.clone()));
            let late = state.scripted_after.clone();
            let late = late.filter(|(calls, _)| state.calls.len() > *calls);
            match late.map(|(_, answer)| answer).or(state.scripted.clone()) {
                Some(answer) => answer,
                None => {
                    let explains = request.explains();
                    let answer = state.answer(request).unwrap_or_else(Answer::Refused);
                    if explains {
                        Answer::Explained(Explained::new(&answer, explanation()))
                    } else {
                        answer
                    }
                }
            }
        })
    }

    fn credential(&self, token: &str) -> Result<Arc<Credential>, Denied> {
        let state = self.state();
        let found = state.access.holder_of_token(token, NOW_S)?;
        Ok(Arc::new(found.clone()))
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
pub(crate) struct Http {
    pub(crate) store: Store,
    pub(crate) router: Router,
}

pub(crate) const VALUE_BYTES_MAX: usize = 1000;

impl Http {
    pub(crate) fn new() -> Self {
        Http::with(Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            ..Limits::default()
        })
    }

    pub(crate) fn with(limits: Limits) -> Self {
        Http::with_rules(limits, AccessRules::default())
    }

    pub(crate) fn with_rules(limits: Limits, rules: AccessRules) -> Self {
        let store = Store::default();
        let router = router(Arc::new(store.clone()), limits, rules);
        Http { store, router }
    }

    /// Sends a request, and compares the answer with the OpenAPI document.
    pub(crate) async fn send(&self, request: HttpRequest<Body>) -> Reply {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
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

    pub(crate) async fn ask(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Reply {
        let mut request = HttpRequest::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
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
        self.ask("GET", path, &[], "").await
    }

    pub(crate) async fn get_with(&self, path: &str, header: (&str, &str)) -> Reply {
        self.ask("GET", path, &[header], "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &str) -> Reply {
        self.ask("POST", path, &[], body).await
    }

    pub(crate) async fn put(&self, path: &str, body: &str) -> Reply {
        self.ask("PUT", path, &[], body).await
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
