//! The gateway sheds the reads and writes of a flow whose queue in the backend is full.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use quorate_access::{AuthError, Credential, TokenHash};
use quorate_gateway::{AccessRules, Backend, BoxFuture, Call, Limits, router};
use quorate_protocol::{Flow, Header, Request, Response};

use crate::common::{Store, TestGateway, quorum_timeout, ready_node};

const KEY: &str = "/v1/buckets/b/keys/k";

/// A store that sheds all flows.
#[derive(Default)]
struct OverloadedStore {
    store: Store,
    shed: AtomicUsize,
    sampled: Mutex<Vec<Request>>,
}

impl Backend for OverloadedStore {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        self.store.call(call)
    }

    fn would_shed(&self, _flow: Flow) -> bool {
        true
    }

    fn count_shed(&self) {
        self.shed.fetch_add(1, Ordering::Relaxed);
    }

    fn attribute(&self, _credential: Option<&str>, _header: &mut Header, request: &Request) {
        self.sampled.lock().unwrap().push(request.clone());
    }

    fn is_sampling(&self) -> bool {
        true
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }

    fn credential(&self, token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        self.store.credential(token)
    }
}

fn overloaded() -> (TestGateway, Arc<OverloadedStore>) {
    let backend = Arc::new(OverloadedStore::default());
    let http = TestGateway {
        store: backend.store.clone(),
        router: router(
            backend.clone(),
            ready_node(),
            Limits::default(),
            AccessRules::default(),
        ),
    };
    (http, backend)
}

#[tokio::test]
async fn reads_and_writes_are_shed_without_a_call_of_the_backend() {
    let (http, backend) = overloaded();
    let requests = [
        ("GET", KEY, ""),
        ("PUT", KEY, "v"),
        ("DELETE", KEY, ""),
        ("GET", "/v1/buckets/b/keys", ""),
        // The gateway does not parse these bodies.
        ("POST", "/v1/buckets/b/crdt/k", "no JSON"),
        ("POST", "/v1/batch", "no JSON"),
    ];
    for (method, path, body) in requests {
        let reply = http.send_request(method, path, &[], body).await;
        reply.problem(503, "overloaded");
        assert_eq!(reply.header("retry-after"), "1", "{method} {path}");
    }
    assert!(http.store.calls().is_empty());
    assert_eq!(backend.shed.load(Ordering::Relaxed), requests.len());
}

#[tokio::test]
async fn shed_requests_are_sampled() {
    let (http, backend) = overloaded();
    for method in ["GET", "PUT"] {
        let reply = http.send_request(method, KEY, &[], "").await;
        reply.problem(503, "overloaded");
    }
    let sampled = backend.sampled.lock().unwrap();
    let seen: Vec<_> = sampled.iter().map(|r| (r.target(), r.is_write())).collect();
    assert_eq!(seen, [(Some(("b", "k")), false), (Some(("b", "k")), true)]);
}

#[tokio::test]
async fn operators_and_bad_tokens_are_not_shed() {
    let (http, backend) = overloaded();
    http.get("/healthz").await.is(200);
    http.get("/metrics").await.is(200);
    // Only the backend gives this response.
    let timeout = Response::QuorumTimeout(quorum_timeout(false));
    http.store.script(timeout);
    http.get("/v1/cluster").await.problem(504, "quorum-timeout");

    let reply = http.get_with(KEY, ("authorization", "Bearer x")).await;
    reply.problem(401, "unauthenticated");
    assert_eq!(backend.shed.load(Ordering::Relaxed), 0);
}
