//! The context of a request handler: the backend, and the client's memory and rate limits.

use std::sync::Arc;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, EXPECT};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_notify::{Target, Watch, WatchRegistry};
use quorate_protocol::{Explanation, Header, KeyContent, KeyResponse, Request, Response, Trace};

use super::connection::Connection;
use super::problem::{Problem, ProblemKind};
use super::request::charged_body::charge_body;
use super::request::params::Params;
use super::request::{body, session};
use super::response::memory::ResponseMemory;
use super::response::{degraded, explain, fencing};
use crate::shared::access::{RequestCredential, RestrictedBackend};
use crate::shared::backend::Backend;
use crate::shared::connections::WatchGuard;
use crate::shared::limits::Limits;
use crate::shared::notify::{WatchAccount, WatchUsageTracker, new_cluster_client};
use crate::shared::quotas::Quotas;
use crate::shared::resource_pool::{ResourcePermit, ResourcePool};

/// The backend and the resource limits available to one client's requests.
#[derive(Clone)]
pub(crate) struct Gateway {
    pub(crate) backend: RestrictedBackend,
    pub(crate) limits: Limits,
    pub(crate) quotas: Arc<Quotas>,
    /// The name of the client's credential, if it has one.
    credential: Option<Arc<str>>,
    /// `None` for requests that did not come over a socket, as in tests.
    connection: Option<Arc<Connection>>,
    pools: Arc<Pools>,
    /// The request's trace, which either the client or the gateway started.
    pub(crate) trace: Option<Trace>,
}

/// The resources that all connections share.
struct Pools {
    /// The memory for in-flight request bodies.
    bodies: Arc<ResourcePool>,
    /// The memory for responses.
    responses: Arc<ResourcePool>,
    watches: Arc<WatchRegistry>,
    accounts: Arc<WatchUsageTracker>,
}

/// Metadata that accompanies a backend response.
#[derive(Default)]
pub(crate) struct ResponseMetadata {
    pub(crate) explanation: Option<Explanation>,
    /// The updated session token, which records what the client's session has seen of the key.
    session_token: Option<Bytes>,
    /// Whether the response came from a single replica, because the quorum was unavailable.
    pub(crate) is_degraded: bool,
    /// The fencing token of a write to a linearizable bucket.
    pub(crate) token: Option<u64>,
}

impl ResponseMetadata {
    /// Adds the metadata to an HTTP response.
    pub(crate) fn attach(
        &self,
        mut response: Result<HttpResponse, Problem>,
    ) -> Result<HttpResponse, Problem> {
        if let Ok(response) = &mut response {
            fencing::attach(response, self.token);
        }
        let response = explain::attach(response, self.explanation.as_ref());
        let response = session::attach(response, self.session_token.as_ref());
        if self.is_degraded {
            degraded::mark_response(response)
        } else {
            response
        }
    }
}

impl Gateway {
    pub(crate) fn new(backend: Arc<dyn Backend>, limits: Limits) -> Gateway {
        let pools = Pools {
            bodies: limits.new_body_pool(),
            responses: limits.new_response_pool(),
            watches: WatchRegistry::new(new_cluster_client(&backend)),
            accounts: Arc::new(WatchUsageTracker::new(&limits)),
        };
        Gateway {
            backend: RestrictedBackend::new(backend, limits.new_request_pool()),
            quotas: Quotas::new(&limits),
            credential: None,
            connection: None,
            pools: Arc::new(pools),
            trace: None,
            limits,
        }
    }

    /// Returns the gateway for a request with this credential, connection and trace.
    pub(crate) fn for_request(
        &self,
        sender: Option<RequestCredential>,
        connection: Option<&Arc<Connection>>,
        trace: Trace,
    ) -> Gateway {
        let client = connection.map(|connection| connection.client);
        Gateway {
            credential: sender.as_ref().map(|sender| Arc::clone(&sender.name)),
            backend: self.backend.for_client(sender, client),
            connection: connection.cloned(),
            limits: self.limits.clone(),
            quotas: Arc::clone(&self.quotas),
            pools: Arc::clone(&self.pools),
            trace: Some(trace),
        }
    }

    /// Returns a future that completes when the frontend begins to shut down.
    pub(crate) fn wait_for_shutdown(&self) -> impl Future<Output = ()> + use<> {
        let connection = self.connection.as_ref();
        let is_closing = connection.map(|connection| connection.is_closing.clone());
        async move {
            if let Some(mut is_closing) = is_closing
                && is_closing.wait_for(|is_closing| *is_closing).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }

    /// Counts an open watch in the statistics of the connection's frontend.
    pub(crate) fn count_watch(&self) -> WatchGuard {
        WatchGuard::new(self.connection.as_ref().map(|connection| &connection.slot))
    }

    /// Charges a request to the client's rate limit, or rejects it if a limit is exhausted.
    pub(crate) fn admit_request(&self) -> Result<(), Problem> {
        let Some(credential) = &self.credential else {
            return Ok(());
        };
        self.quotas
            .admit(credential)
            .map_err(|exceeded| Problem::too_many_requests(credential, exceeded))
    }

    /// Charges the bytes of a body to the client's rate limit as they are transferred.
    pub(crate) fn charge_body(&self, body: Body) -> Body {
        match &self.credential {
            Some(credential) => charge_body(&self.quotas, credential, body),
            None => body,
        }
    }

    /// Charges `count` additional requests to the client's rate limit.
    pub(crate) fn charge_requests(&self, count: usize) -> Result<(), Problem> {
        let Some(credential) = &self.credential else {
            return Ok(());
        };
        self.quotas
            .charge_requests(credential, count)
            .map_err(|exceeded| Problem::too_many_requests(credential, exceeded))
    }

    /// Waits until the client's rate limit allows another request, and charges it.
    pub(crate) async fn wait_for_quota(&self) {
        if let Some(credential) = &self.credential {
            self.quotas.wait(credential).await;
        }
    }

    /// Starts a watch within the client's budget. Also returns the client's watch account.
    pub(crate) fn watch(&self, bucket: &str, target: Target) -> (Watch, WatchAccount) {
        let account = self.pools.accounts.account_for(&self.backend);
        let budget = || account.budget(&self.backend, &self.quotas);
        (self.pools.watches.watch(bucket, target, budget), account)
    }

    /// Like [`Gateway::watch`], for a lock waiter that has just read the lock.
    pub(crate) fn watch_lock(&self, bucket: &str, target: Target) -> (Watch, WatchAccount) {
        let account = self.pools.accounts.account_for(&self.backend);
        let budget = || account.budget(&self.backend, &self.quotas);
        (
            self.pools.watches.watch_cached(bucket, target, budget),
            account,
        )
    }

    /// Returns an empty permit on the client's share of the request body pool.
    pub(crate) fn body_permit(&self) -> ResourcePermit {
        // Bodies share the listener's pool with the buffers of its connections.
        let pool = match &self.connection {
            Some(connection) => connection.memory.pool(),
            None => &self.pools.bodies,
        };
        self.backend.new_permit(pool)
    }

    /// Returns the client's response memory account.
    pub(crate) fn response_memory(&self) -> ResponseMemory {
        let connection = self.connection.as_deref();
        ResponseMemory::new(&self.pools.responses, self.credential.clone(), connection)
    }

    /// Reads a request body of at most the maximum value size. On failure, discards the remainder.
    pub(crate) async fn read_body(
        &self,
        parts: &Parts,
        mut body: Body,
    ) -> Result<(Bytes, ResourcePermit), Problem> {
        let result = body::read(&parts.headers, &mut body, &self.limits, self.body_permit()).await;
        match (&result, &self.credential) {
            (Err(_), _) => discard_body(&parts.headers, body),
            // Charge the decompressed size, because only the compressed bytes were charged during
            // the transfer.
            (Ok((data, _)), Some(credential)) if parts.headers.contains_key(CONTENT_ENCODING) => {
                self.quotas.charge_bytes(credential, data.len());
            }
            _ => {}
        }
        result
    }

    /// Sends a request to the backend, and returns the response with its metadata. With
    /// `degraded=one`, a request that missed its quorum without taking effect is retried with a
    /// quorum of one.
    pub(crate) async fn send_request(
        &self,
        parts: &Parts,
        params: &Params,
        mut request: Request,
    ) -> Result<(Response, ResponseMetadata), Problem> {
        let header = Header {
            timeout_ms: params.timeout_ms,
            trace: self.trace,
            session: session::parse_tokens(&parts.headers)?,
            ..Header::default()
        };
        if header.session.is_some()
            && let Some(options) = request.options_mut()
        {
            options.session_bytes_max = Some(session::TOKEN_BYTES_MAX);
        }
        let retry = if params.degraded {
            degraded::with_quorum_of_one(&request).map(|retry| Box::new((header.clone(), retry)))
        } else {
            None
        };
        let response = self.backend.call(header, request).await;
        let (response, metadata) = self.open_response(response)?;
        match retry {
            Some(retry) if degraded::is_quorum_failure(&response) => {
                let (header, request) = *retry;
                let response = self.backend.call(header, request).await;
                let (response, mut metadata) = self.open_response(response)?;
                metadata.is_degraded = true;
                Ok((response, metadata))
            }
            _ => Ok((response, metadata)),
        }
    }

    /// Separates a backend response from its metadata, and charges its values to the client.
    fn open_response(&self, response: Response) -> Result<(Response, ResponseMetadata), Problem> {
        let (response, metadata) = split_metadata(response).map_err(|reason| {
            tracing::error!(why = reason, "failed to decode backend response");
            Problem::new(
                ProblemKind::Internal,
                "internal error: failed to decode backend response; outcome unknown.",
            )
        })?;
        // The client is charged for all values that were read, even if the HTTP response omits
        // them, as for HEAD.
        if let Some(credential) = &self.credential {
            self.quotas.charge_bytes(credential, value_bytes(&response));
        }
        Ok((response, metadata))
    }
}

/// The size of all values in a response.
fn value_bytes(response: &Response) -> usize {
    let Response::Keys(keys) = response else {
        return 0;
    };
    let sizes = keys.iter().map(|key| match key {
        KeyResponse::Found(KeyContent::Values { siblings, .. }) => {
            siblings.iter().map(|found| found.value.data.len()).sum()
        }
        KeyResponse::Found(KeyContent::Crdt(crdt)) => crdt.value.len(),
        KeyResponse::Written { .. } | KeyResponse::Absent => 0,
        KeyResponse::Replies(replies) => replies.len(),
    });
    sizes.sum()
}

/// Separates a backend response from its explanation, session token and fencing token.
fn split_metadata(response: Response) -> Result<(Response, ResponseMetadata), String> {
    let mut metadata = ResponseMetadata::default();
    let response = match response {
        Response::Explained(explained) => {
            let (response, explanation) = explained.open()?;
            metadata.explanation = Some(explanation);
            response
        }
        response => response,
    };
    let response = match response {
        Response::InSession(response) => {
            let (response, session_token) = response.open()?;
            metadata.session_token = Some(session_token);
            response
        }
        response => response,
    };
    let (response, token) = response.split_token();
    metadata.token = token;
    Ok((response, metadata))
}

/// Discards the body of a rejected request. With `Expect: 100-continue`, reading would prompt the
/// client to send the body, so nothing is read.
pub(crate) fn discard_body(headers: &HeaderMap, body: Body) {
    if !headers.contains_key(EXPECT) {
        body::drain_in_background(body);
    }
}
