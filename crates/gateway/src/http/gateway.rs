//! The context of a request handler: the backend, and the client's memory and rate limits.

use std::sync::Arc;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, EXPECT};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_notify::{Target, Watch, WatchRegistry};
use quorate_protocol::{Explanation, Header, KeyContent, KeyResponse, Request, Response};

use super::connection_memory::ConnectionMemory;
use super::problem::{Problem, ProblemKind};
use super::request::params::Params;
use super::request::{body, session, trace};
use super::response::memory::ResponseMemory;
use super::response::{degraded, explain, fencing};
use crate::shared::access::{RequestCredential, RestrictedBackend};
use crate::shared::backend::Backend;
use crate::shared::limits::Limits;
use crate::shared::notify::{WatchAccount, WatchUsageTracker, cluster_of};
use crate::shared::quotas::Quotas;
use crate::shared::resource_pool::{ResourcePermit, ResourcePool};

/// The gateway as one client sees it.
#[derive(Clone)]
pub(crate) struct Gateway {
    pub(crate) backend: RestrictedBackend,
    pub(crate) limits: Limits,
    /// The memory for unfinished bodies, over all connections.
    in_flight: Arc<ResourcePool>,
    pub(crate) quotas: Arc<Quotas>,
    /// The name of the client's credential, if it has one.
    credential: Option<Arc<str>>,
    /// The memory for responses, over all connections.
    responses: Arc<ResourcePool>,
    watches: Arc<WatchRegistry>,
    accounts: Arc<WatchUsageTracker>,
}

/// A request extension that signals frontend shutdown to streaming responses.
#[derive(Clone)]
pub(crate) struct ShutdownSignal(pub(crate) tokio::sync::watch::Receiver<bool>);

impl ShutdownSignal {
    /// Waits until the frontend closes. Returns `None` if the request has no frontend.
    pub(crate) async fn wait(closing: Option<ShutdownSignal>) -> Option<()> {
        let ShutdownSignal(mut receiver) = closing?;
        receiver.wait_for(|closes| *closes).await.ok().map(drop)
    }
}

/// Marks a response with values. The client was charged when they were read, so the response is not
/// charged again.
#[derive(Clone, Copy)]
pub(crate) struct QuotaChargedMarker;

/// Additional information that came with a response.
#[derive(Default)]
pub(crate) struct ResponseMetadata {
    pub(crate) explanation: Option<Explanation>,
    /// The new session token, which says what the client's session has seen of the key.
    seen: Option<Bytes>,
    /// Whether the response is that of a single replica, because the quorum could not be reached.
    pub(crate) is_degraded: bool,
    /// The fencing token of a write to a linearizable bucket.
    pub(crate) token: Option<u64>,
}

impl ResponseMetadata {
    /// Adds all of it to the response.
    pub(crate) fn attach(
        &self,
        mut response: Result<HttpResponse, Problem>,
    ) -> Result<HttpResponse, Problem> {
        if let Ok(response) = &mut response {
            response.extensions_mut().insert(QuotaChargedMarker);
            fencing::attach(response, self.token);
        }
        let response = explain::attach(response, self.explanation.as_ref());
        let response = session::attach(response, self.seen.as_ref());
        if self.is_degraded {
            degraded::mark(response)
        } else {
            response
        }
    }
}

impl Gateway {
    pub(crate) fn new(backend: Arc<dyn Backend>, limits: Limits) -> Gateway {
        Gateway {
            watches: WatchRegistry::new(cluster_of(&backend)),
            accounts: Arc::new(WatchUsageTracker::new(&limits)),
            backend: RestrictedBackend::new(backend, limits.requests()),
            in_flight: limits.bodies(),
            quotas: Quotas::new(&limits),
            credential: None,
            responses: limits.responses(),
            limits,
        }
    }

    /// The same gateway for the client with this credential.
    pub(crate) fn restrict(&self, sender: Option<RequestCredential>, parts: &Parts) -> Gateway {
        // Bodies share the listener's pool with the buffers of its connections.
        let connection = parts.extensions.get::<Arc<ConnectionMemory>>();
        Gateway {
            in_flight: Arc::clone(connection.map_or(&self.in_flight, |memory| memory.pool())),
            credential: sender.as_ref().map(|sender| Arc::clone(&sender.name)),
            backend: self.backend.of(sender, parts.extensions.get().copied()),
            ..self.clone()
        }
    }

    /// Charges the client for more requests than the one that it has sent.
    pub(crate) fn charge_requests(&self, count: usize) -> Result<(), Problem> {
        let Some(credential) = &self.credential else {
            return Ok(());
        };
        let charged = self.quotas.charge_requests(credential, count);
        charged.map_err(|exceeded| Problem::too_many_requests(credential, exceeded))
    }

    /// Charges one request, once the rate of the client's credential allows it.
    pub(crate) async fn wait_for_quota(&self) {
        if let Some(credential) = &self.credential {
            self.quotas.wait(credential).await;
        }
    }

    /// Begins a watch within the budget of the client. Also returns the client's account.
    pub(crate) fn watch(&self, bucket: &str, target: Target) -> (Watch, WatchAccount) {
        let account = self.accounts.of(&self.backend);
        let budget = || account.budget(&self.backend, &self.quotas);
        (self.watches.watch(bucket, target, budget), account)
    }

    /// The same for a lock waiter, which has just read the lock.
    pub(crate) fn watch_lock(&self, bucket: &str, target: Target) -> (Watch, WatchAccount) {
        let account = self.accounts.of(&self.backend);
        let budget = || account.budget(&self.backend, &self.quotas);
        (self.watches.watch_cached(bucket, target, budget), account)
    }

    /// A share of the memory for bodies, for the client of this request.
    pub(crate) fn share(&self) -> ResourcePermit {
        self.backend.share_of(&self.in_flight)
    }

    /// The memory for the response to this request.
    pub(crate) fn response_memory(&self, parts: &Parts) -> ResponseMemory {
        self.response_memory_of(self.credential.clone(), parts)
    }

    /// The same for the client with this credential.
    pub(crate) fn response_memory_of(
        &self,
        credential: Option<Arc<str>>,
        parts: &Parts,
    ) -> ResponseMemory {
        ResponseMemory::new(&self.responses, credential, parts)
    }

    /// Reads a body of up to the maximum size of a value. Discards the rest if that fails.
    pub(crate) async fn read(
        &self,
        parts: &Parts,
        mut body: Body,
    ) -> Result<(Bytes, ResourcePermit), Problem> {
        let read = body::read(&parts.headers, &mut body, &self.limits, self.share()).await;
        match (&read, &self.credential) {
            (Err(_), _) => discard(&parts.headers, body),
            // Until now, only the compressed bytes were charged.
            (Ok((data, _)), Some(credential)) if parts.headers.contains_key(CONTENT_ENCODING) => {
                self.quotas.charge_bytes(credential, data.len());
            }
            _ => {}
        }
        read
    }

    /// Sends the request to the backend. Returns its response and the additional information. With
    /// `degraded=one`, it sends the request again for one replica, if the first attempt missed its
    /// quorum and changed nothing.
    pub(crate) async fn send_request(
        &self,
        parts: &Parts,
        params: &Params,
        mut request: Request,
    ) -> Result<(Response, ResponseMetadata), Problem> {
        let header = Header {
            timeout_ms: params.timeout_ms,
            trace: trace::of(parts),
            session: session::of(&parts.headers)?,
            ..Header::default()
        };
        if let Some(options) = request.options_mut().filter(|_| header.session.is_some()) {
            options.session_bytes_max = Some(session::TOKEN_BYTES_MAX);
        }
        let for_one = if params.degraded {
            degraded::for_one_replica(&request)
        } else {
            None
        };
        let (response, extras) = self.send_once(header.clone(), request).await?;
        match for_one {
            Some(request) if degraded::is_quorum_failure(&response) => {
                let (response, mut extras) = self.send_once(header, request).await?;
                extras.is_degraded = true;
                Ok((response, extras))
            }
            _ => Ok((response, extras)),
        }
    }

    async fn send_once(
        &self,
        header: Header,
        request: Request,
    ) -> Result<(Response, ResponseMetadata), Problem> {
        let opened = open(self.backend.call(header, request).await).map_err(|why| {
            tracing::error!(why, "failed to decode backend response");
            Problem::new(
                ProblemKind::Internal,
                "internal error: failed to decode backend response; outcome unknown.",
            )
        })?;
        // The client pays for all values that were read, even if its response has none of them, as
        // for HEAD.
        if let Some(credential) = &self.credential {
            self.quotas.charge_bytes(credential, value_bytes(&opened.0));
        }
        Ok(opened)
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

/// Separates a response from the additional information.
fn open(response: Response) -> Result<(Response, ResponseMetadata), String> {
    let mut extras = ResponseMetadata::default();
    let response = match response {
        Response::Explained(explained) => {
            let (response, explanation) = explained.open()?;
            extras.explanation = Some(explanation);
            response
        }
        response => response,
    };
    let response = match response {
        Response::InSession(response) => {
            let (response, seen) = response.open()?;
            extras.seen = Some(seen);
            response
        }
        response => response,
    };
    let (response, token) = response.split_token();
    extras.token = token;
    Ok((response, extras))
}

/// Discards the body of a rejected request. With `Expect: 100-continue`, reading would prompt the
/// client to send the body, so nothing is read.
pub(crate) fn discard(headers: &HeaderMap, body: Body) {
    if !headers.contains_key(EXPECT) {
        body::linger(body);
    }
}
