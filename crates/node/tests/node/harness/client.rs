//! Sends client requests and looks up their responses.
//!
//! The `submit` methods only pass a request to its node and return a [`Caller`], so the test
//! controls what happens next. The other methods also let the cluster settle, and expect a
//! response.

use bytes::Bytes;
use quorate_node::{Caller, Input};
use quorate_protocol::{
    BucketAction, BucketDescription, BucketKind, Header, ListRequest, Listing, PropertyChanges,
    QuorumTimeout, Rejection, Request, Response,
};

use super::*;

impl Cluster {
    // ---- Submitting requests without delivering messages ----

    /// Submits a client request with the default timeout.
    pub(crate) fn submit(&mut self, at: usize, request: Request) -> Caller {
        self.submit_within(at, 0, request)
    }

    pub(crate) fn submit_within(&mut self, at: usize, timeout_ms: u32, request: Request) -> Caller {
        let header = Header {
            timeout_ms,
            ..Header::default()
        };
        self.submit_as(at, header, request)
    }

    /// Submits a client request with the given header.
    pub(crate) fn submit_as(&mut self, at: usize, header: Header, request: Request) -> Caller {
        let caller = Caller(self.requests.len() as u64 + 1);
        let line = self.request(&request);
        self.note(format!("client {} -> n{at}: {line}", caller.0));
        self.requests.insert(caller, (at, request.clone()));
        self.input(at, Input::Request(caller, header, request));
        caller
    }

    /// Submits a request that the node must reject before it receives any message.
    #[track_caller]
    pub(crate) fn rejected_immediately(&mut self, at: usize, request: Request) -> Rejection {
        let caller = self.submit(at, request);
        self.rejection(caller)
    }

    // ---- Running requests to completion ----

    /// Runs a request, which must complete without advancing time.
    #[track_caller]
    pub(crate) fn call(&mut self, at: usize, request: Request) -> Response {
        self.call_as(at, Header::default(), request)
    }

    #[track_caller]
    pub(crate) fn call_as(&mut self, at: usize, header: Header, request: Request) -> Response {
        let caller = self.submit_as(at, header, request);
        self.settle();
        self.response(caller).clone()
    }

    /// Like [`Cluster::call`], for requests that need time, for example because they scan keys.
    #[track_caller]
    pub(crate) fn call_and_wait(&mut self, at: usize, request: Request) -> Response {
        let caller = self.submit(at, request);
        self.wait_for(caller)
    }

    /// Settles the cluster and advances time until the client receives its response.
    #[track_caller]
    pub(crate) fn wait_for(&mut self, caller: Caller) -> Response {
        for _ in 0..2_000 {
            self.settle();
            if let Some(response) = self.response_to(caller) {
                return response.clone();
            }
            self.pass(MS);
        }
        panic!("client {} is told nothing", caller.0);
    }

    /// Runs a single-key write, which must succeed.
    #[track_caller]
    pub(crate) fn store(&mut self, at: usize, request: Request) -> Response {
        let response = self.call(at, request);
        assert!(response.is_written(), "{response:?}");
        response
    }

    /// Runs a write other than a put, which must succeed.
    #[track_caller]
    pub(crate) fn change(&mut self, at: usize, request: Request) {
        assert_eq!(self.call(at, request).split_token().0, changed());
    }

    /// Runs a request that must be rejected, and returns the rejection.
    #[track_caller]
    pub(crate) fn rejected(&mut self, at: usize, request: Request) -> Rejection {
        self.call(at, request).rejection()
    }

    /// Runs a request and returns the values in its response, as text.
    #[track_caller]
    pub(crate) fn read(&mut self, at: usize, request: Request) -> Vec<String> {
        self.call(at, request).values()
    }

    /// Reads a key through n0 with R = 3, and returns its values in ascending order.
    #[track_caller]
    pub(crate) fn read_all(&mut self, key: &str) -> Vec<String> {
        sorted(self.read(0, get(key).with(r(3))))
    }

    /// Fetches one page of a listing.
    #[track_caller]
    pub(crate) fn page(&mut self, at: usize, list: ListRequest) -> Listing {
        self.call_and_wait(at, Request::List(list)).listing()
    }

    /// Runs an action on [`BUCKET`], which must succeed within 50 ms.
    #[track_caller]
    pub(crate) fn manage(&mut self, at: usize, action: BucketAction) -> BucketDescription {
        let started = self.now;
        let response = self.call_and_wait(at, bucket(BUCKET, action));
        assert!(
            self.now.0 <= started.0 + 50_000,
            "it has waited for a timer"
        );
        response.bucket()
    }

    /// Creates the bucket with default properties, so that a later drop takes effect at once.
    pub(crate) fn create_bucket(&mut self) {
        self.manage(0, BucketAction::Create(PropertyChanges::default()));
    }

    /// Sets all clocks to [`NOON`], and creates the bucket with this kind.
    pub(crate) fn create_with_kind(&mut self, kind: BucketKind) {
        self.set_clocks(0);
        let created = self.manage(0, BucketAction::Create(with_kind(kind)));
        assert_eq!(created.kind, kind.name());
    }

    /// Applies a new layout, which must be chosen.
    #[track_caller]
    pub(crate) fn apply(&mut self, at: usize, request: Request) {
        let Request::Apply(apply) = &request else {
            panic!("{request:?} is no layout");
        };
        let applied = Response::Applied(apply.version);
        assert_eq!(self.call(at, request), applied);
    }

    /// Submits one request to each node concurrently, and returns how many succeed. The others must
    /// be rejected with a failed condition.
    pub(crate) fn count_successes(&mut self, request: impl Fn(usize) -> Request) -> usize {
        let callers: Vec<Caller> = (0..self.nodes.len())
            .map(|at| self.submit(at, request(at)))
            .collect();
        self.settle();
        callers
            .iter()
            .filter(|caller| match self.response(**caller) {
                Response::Rejected(Rejection::ConditionFailed(_)) => false,
                Response::Keys(_) | Response::FencedKeys { .. } => true,
                other => panic!("{other:?}"),
            })
            .count()
    }

    // ---- Responses to submitted requests ----

    /// The response that a client has received, if any.
    pub(crate) fn response_to(&self, caller: Caller) -> Option<&Response> {
        let found = self.responses.iter().rfind(|(_, c, _)| *c == caller);
        found.map(|(_, _, response)| response)
    }

    /// Returns the client's response. Panics if it has not received one.
    #[track_caller]
    pub(crate) fn response(&self, caller: Caller) -> &Response {
        self.response_to(caller).expect("the client has a response")
    }

    /// Whether a single-key write was acknowledged.
    pub(crate) fn is_written(&self, caller: Caller) -> bool {
        self.response_to(caller).is_some_and(Response::is_written)
    }

    /// Returns the values in the client's response, as text.
    #[track_caller]
    pub(crate) fn returned_values(&self, caller: Caller) -> Vec<String> {
        self.response(caller).values()
    }

    #[track_caller]
    pub(crate) fn rejection(&self, caller: Caller) -> Rejection {
        self.response(caller).rejection()
    }

    #[track_caller]
    pub(crate) fn timeout(&self, caller: Caller) -> QuorumTimeout {
        self.response(caller).timeout()
    }
}

/// The session tokens of one client for one key.
#[derive(Clone, Default)]
pub(crate) struct Session(Vec<Bytes>);

impl Session {
    pub(crate) fn token_bytes(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    /// Merges two sessions, as if one client had issued the requests of both concurrently.
    pub(crate) fn joined_with(mut self, other: Session) -> Session {
        self.0.extend(other.0);
        self
    }

    pub(crate) fn submit(&self, c: &mut Cluster, at: usize, request: Request) -> Caller {
        let header = Header {
            session: Some(self.0.clone()),
            ..Header::default()
        };
        c.submit_as(at, header, request)
    }

    /// Takes the client's response, and stores its session token.
    #[track_caller]
    pub(crate) fn receive(&mut self, c: &Cluster, caller: Caller) -> Response {
        let Response::InSession(session_data) = c.response(caller) else {
            panic!("client {} was told {:?}", caller.0, c.response(caller));
        };
        let (response, token) = session_data.clone().open().expect("it can be opened");
        self.0 = vec![token];
        response
    }

    /// Like [`Cluster::call`], within this session.
    #[track_caller]
    pub(crate) fn call(&mut self, c: &mut Cluster, at: usize, request: Request) -> Response {
        let caller = self.submit(c, at, request);
        c.settle();
        self.receive(c, caller)
    }

    /// Sends a request to a node that is disconnected from all others.
    pub(crate) fn call_isolated(
        &mut self,
        c: &mut Cluster,
        at: usize,
        request: Request,
    ) -> Response {
        let caller = self.submit(c, at, request);
        for other in 0..c.nodes.len() {
            c.lose(at, other);
        }
        c.settle();
        self.receive(c, caller)
    }
}
