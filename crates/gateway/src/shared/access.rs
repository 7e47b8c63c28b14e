//! Role-based access control: checks each store request against the token of its client.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_access::audit::{Actor, Protocol};
use quorate_access::{AuthError, Credential, TokenHash};
use quorate_protocol::{Flow, Get, Header, Options, Rejection, Request, Response};

use super::backend::{Backend, BoxFuture, Experiment, unix_time};
use super::call::{BackendRequest, Call, RequestSource};
use super::resource_pool::{ClientAddress, QuotaKey, ResourcePermit, ResourcePool};
use super::run_queue::{self, InFlightGuard};

/// Response delay for a request that is shed without queueing. Without it, clients that retry
/// immediately would keep the thread busy with rejections.
pub const REJECTION_DELAY: Duration = Duration::from_millis(20);

/// The access policy of a gateway.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessRules {
    /// Whether every request needs a bearer token, except those for `/healthz`, `/readyz`,
    /// `/openapi.json` and the console's files.
    pub requires_token: bool,
    /// The host names by which clients without a token may address the gateway. IP addresses and
    /// `localhost` are always allowed.
    pub hosts: Vec<String>,
    /// The origins of web pages that may send requests, such as `https://shop.example.org`.
    pub origins: Vec<String>,
    /// Which routes this address serves.
    pub routes: RouteScope,
    /// Whether the scripts of Redis clients are rejected.
    pub rejects_scripts: bool,
}

/// The routes that an address serves, in addition to the public ones. The admin routes are
/// `/metrics`, `/v1/cluster` and everything below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RouteScope {
    /// All routes.
    #[default]
    All,
    /// All except the admin routes.
    Clients,
    /// Only the admin routes.
    Administrators,
}

/// The credential of a request.
#[derive(Clone)]
pub(crate) struct RequestCredential {
    token: Arc<TokenHash>,
    /// The credential's name.
    pub(crate) name: Arc<str>,
}

impl RequestCredential {
    /// Authenticates a token, reloading the credentials once if they may be outdated.
    pub(crate) async fn authenticate(
        backend: &dyn Backend,
        token: &str,
    ) -> Result<RequestCredential, AuthError> {
        let token = Arc::new(TokenHash::new(token));
        let mut found = backend.credential(&token);
        if found.as_ref().is_err_and(AuthError::may_be_outdated) {
            backend.refresh_credentials().await;
            found = backend.credential(&token);
        }
        Ok(RequestCredential {
            token,
            name: found?.name.as_str().into(),
        })
    }
}

/// Passes requests to a backend if the sender's token allows them. Routes have no other access to
/// the backend, so none can skip the check. Each call looks up the token again, so that a
/// revocation also stops a long-running listing.
#[derive(Clone)]
pub(crate) struct RestrictedBackend {
    backend: Arc<dyn Backend>,
    /// The client's credential. If `None`, every request is allowed.
    sender: Option<RequestCredential>,
    /// Limits the requests in flight at the backend, across all clients.
    requests: Arc<ResourcePool>,
    client: Option<ClientAddress>,
    flow: Flow,
    protocol: Protocol,
}

/// The authorized requests of a call that has not been sent.
#[derive(Default)]
struct OpenCall {
    /// The sender's credential, which is looked up once per call.
    credential: Option<Arc<Credential>>,
    requests: Vec<BackendRequest>,
}

/// The requests that one poll of [`RestrictedBackend::combine_calls`] has collected.
struct CombinedCall {
    /// Identifies the handle whose requests are collected. Others may have another sender.
    owner: *const RestrictedBackend,
    call: Cell<OpenCall>,
}

tokio::task_local! {
    static COMBINED: CombinedCall;
}

/// Returns the flow of a client, which is identified by its credential or else by its address.
fn flow_of(
    sender: Option<&RequestCredential>,
    client: Option<ClientAddress>,
    prefers_backpressure: bool,
) -> Flow {
    match sender {
        Some(sender) => Flow::for_client(&*sender.name, prefers_backpressure),
        None => Flow::for_client(&client, prefers_backpressure),
    }
}

impl RestrictedBackend {
    /// Creates a handle without a token, which allows every request.
    pub(crate) fn new(backend: Arc<dyn Backend>, requests: Arc<ResourcePool>) -> Self {
        RestrictedBackend {
            backend,
            sender: None,
            requests,
            client: None,
            flow: flow_of(None, None, false),
            protocol: Protocol::Http,
        }
    }

    /// Configures the handle for Redis clients, which rarely retry. See
    /// [`Flow::prefers_backpressure`].
    pub(crate) fn for_redis(mut self) -> Self {
        self.protocol = Protocol::Redis;
        self.flow.prefers_backpressure = true;
        self
    }

    /// Returns a handle to the same backend for the given credential and client address.
    pub(crate) fn for_client(
        &self,
        sender: Option<RequestCredential>,
        client: Option<ClientAddress>,
    ) -> Self {
        RestrictedBackend {
            backend: Arc::clone(&self.backend),
            flow: flow_of(sender.as_ref(), client, self.flow.prefers_backpressure),
            sender,
            requests: Arc::clone(&self.requests),
            client,
            protocol: self.protocol,
        }
    }

    /// Returns a handle with a different credential and the same client address.
    pub(crate) fn with_sender(&self, sender: Option<RequestCredential>) -> Self {
        self.for_client(sender, self.client)
    }

    /// Returns the time since the Unix epoch, with the backend's clock correction.
    pub(crate) fn unix_time(&self) -> Duration {
        unix_time(&*self.backend)
    }

    /// Returns the key to which the sender's watches and subscriptions are charged.
    pub(crate) fn quota_key(&self) -> QuotaKey {
        match &self.sender {
            Some(sender) => QuotaKey::Credential(Arc::clone(&sender.name)),
            None => self.client.map_or(QuotaKey::Local, QuotaKey::Address),
        }
    }

    /// Returns an empty permit that is charged to the sender's address and credential.
    pub(crate) fn new_permit(&self, resource: &Arc<ResourcePool>) -> ResourcePermit {
        resource.permit_for(self.client, self.sender.as_ref().map(|sender| &sender.name))
    }

    /// Checks whether the backend can serve requests. This requires no role.
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.backend.ready()
    }

    fn credential_name(&self) -> Option<&str> {
        self.sender.as_ref().map(|sender| &*sender.name)
    }

    /// The sender, for the audit log.
    pub(crate) fn actor(&self) -> Actor<'_> {
        Actor {
            credential: self.credential_name(),
            address: self.client.map(ClientAddress::address),
            protocol: self.protocol,
        }
    }

    /// Revalidates the sender's token, if any. Logs and returns the error if it is no longer
    /// accepted.
    pub(crate) fn token_error(&self) -> Option<AuthError> {
        let denied = self.backend.credential(&self.sender.as_ref()?.token).err();
        denied.inspect(|denied| self.actor().credential_denied(denied))
    }

    /// Checks that the token allows a request, and logs a failure.
    pub(crate) fn check_request(&self, request: &Request) -> Result<(), Rejection> {
        let credential = self.credential()?;
        let checked = credential.map_or(Ok(()), |credential| credential.check(request));
        checked.inspect_err(|rejection| self.actor().request_rejected(request, rejection))
    }

    /// Checks that the token allows reading a bucket, and logs a failure.
    pub(crate) fn check_reads(&self, bucket: &str) -> Result<(), Rejection> {
        self.check_request(&Request::Get(Get::new(bucket, "", Options::default())))
    }

    /// Whether the token would allow a request. A missing role is not logged, because the client
    /// did not send this request.
    pub(crate) fn allows(&self, request: &Request) -> bool {
        let found = self.credential();
        found.is_ok_and(|found| found.is_none_or(|credential| credential.check(request).is_ok()))
    }

    /// Like [`Self::allows`], for reading a bucket.
    pub(crate) fn allows_reads(&self, bucket: &str) -> bool {
        self.allows(&Request::Get(Get::new(bucket, "", Options::default())))
    }

    /// Looks up the sender's credential. `None` if the sender has no token.
    pub(crate) fn credential(&self) -> Result<Option<Arc<Credential>>, Rejection> {
        let found = self
            .sender
            .as_ref()
            .map(|sender| self.backend.credential(&sender.token));
        found.transpose().map_err(|denied| {
            self.actor().credential_denied(&denied);
            Rejection::PermissionDenied(format!("authentication failed: {denied}"))
        })
    }

    /// Authorizes and executes a request. The request starts at once, so that the future, which
    /// every caller moves and stores, need not hold it.
    pub(crate) fn call(
        &self,
        header: Header,
        request: Request,
    ) -> impl Future<Output = Response> + Send {
        let is_combined = COMBINED.try_with(|combined| std::ptr::eq(combined.owner, self));
        let is_combined = is_combined.unwrap_or(false);
        let mut call = if is_combined {
            COMBINED.with(|combined| combined.call.take())
        } else {
            OpenCall::default()
        };
        let response = self.add_to_call(&mut call, header, request);
        let execution = if is_combined {
            COMBINED.with(|combined| combined.call.set(call));
            None
        } else {
            self.send_call(call)
        };
        async move {
            if let Some(execution) = execution {
                execution.await;
            }
            response.await
        }
    }

    /// Runs `future`, and sends all requests that it makes through this handle in one poll as a
    /// single [`Call`]. Each key thus keeps its own future, with its own retries and deadline, and
    /// no request waits for another to arrive.
    pub(crate) fn combine_calls<F: Future + Unpin>(
        &self,
        mut future: F,
    ) -> impl Future<Output = F::Output> {
        // Created on demand, because a node's own backend ends its part of a call at once.
        let mut executions: Option<FuturesUnordered<BoxFuture<'_, ()>>> = None;
        poll_fn(move |cx| {
            if let Some(executions) = &mut executions {
                while executions.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            }
            let combined = CombinedCall {
                owner: self,
                call: Cell::default(),
            };
            let (polled, call) = COMBINED.sync_scope(combined, || {
                let polled = future.poll_unpin(cx);
                (polled, COMBINED.with(|combined| combined.call.take()))
            });
            if let Some(mut execution) = self.send_call(call)
                && execution.poll_unpin(cx).is_pending()
            {
                executions.get_or_insert_default().push(execution);
            }
            polled
        })
    }

    /// Adds a request to a call, unless it is rejected. Returns the future of its response.
    fn add_to_call<'a>(
        &'a self,
        call: &mut OpenCall,
        mut header: Header,
        request: Request,
    ) -> impl Future<Output = Response> + Send + use<'a> {
        let admitted = self.admit(call, &mut header, &request).map(|permit| {
            let audit = self.actor().begin(&request);
            let (request, response) = BackendRequest::new(header, request);
            call.requests.push(request);
            (response, audit, (permit, self.mark_in_flight()))
        });
        async move {
            // If the client disconnects, this future is dropped, which releases the guards.
            let (response, audit, _guards) = match admitted {
                Ok(admitted) => admitted,
                Err(rejection) => return Response::Rejected(rejection),
            };
            let mut response = response.await;
            if let Response::Status(status) = &mut response {
                status.redact_keys(|bucket| self.allows_reads(bucket));
            }
            if let Some(entry) = audit {
                entry.finish(&response);
            } else if let Response::Rejected(Rejection::PermissionDenied(reason)) = &response {
                self.actor().authorization_failed("request", reason);
            }
            response
        }
    }

    /// Checks a request against the sender's token and request limit.
    fn admit(
        &self,
        call: &mut OpenCall,
        header: &mut Header,
        request: &Request,
    ) -> Result<ResourcePermit, Rejection> {
        if call.credential.is_none() {
            call.credential = self.credential()?;
        }
        if let Some(credential) = &call.credential {
            let checked = credential.authorize(header, request);
            checked.inspect_err(|rejection| self.actor().request_rejected(request, rejection))?;
        }
        self.backend
            .attribute(self.credential_name(), header, request);
        // Exempt status requests from the request limit, so that an overloaded node still responds
        // to them.
        let is_status = matches!(
            request,
            Request::Status | Request::Layouts | Request::Describe
        );
        let mut permit = self.new_permit(&self.requests);
        if !is_status && !permit.grow(1) {
            self.backend.count_shed();
            self.actor()
                .request_rejected(request, &Rejection::Overloaded);
            return Err(Rejection::Overloaded);
        }
        Ok(permit)
    }

    /// Passes a call to the backend, unless it is empty.
    fn send_call(&self, call: OpenCall) -> Option<BoxFuture<'_, ()>> {
        let requests = call.requests;
        if requests.is_empty() {
            return None;
        }
        let origin = RequestSource {
            flow: self.flow,
            frontend_time: run_queue::take_response_time(),
        };
        Some(self.backend.call(Call { origin, requests }))
    }

    /// Marks the current task as having a request in flight, until the guard is dropped.
    pub(crate) fn mark_in_flight(&self) -> InFlightGuard {
        run_queue::mark_in_flight(self.flow)
    }

    /// Admission control for a read or write whose body has not been read yet. Returns `None` if
    /// the request is shed.
    pub(crate) async fn begin_or_shed(&self) -> Option<InFlightGuard> {
        let flow = self.flow;
        if !run_queue::should_shed(flow) {
            if !self.backend.would_shed(flow) {
                return Some(self.mark_in_flight());
            }
            tokio::time::sleep(REJECTION_DELAY).await;
        }
        self.backend.count_shed();
        None
    }

    /// Adds a request that [`Self::begin_or_shed`] has shed to the backend's samples, if the token
    /// allows it. `parse` is called only while the backend is sampling.
    pub(crate) fn sample_shed_request(&self, parse: impl FnOnce() -> Option<Request>) {
        if self.backend.is_sampling()
            && let Some(request) = parse()
            && self.allows(&request)
        {
            let credential = self.credential_name();
            self.backend
                .attribute(credential, &mut Header::default(), &request);
        }
    }

    /// Starts the fault injection experiment in `wanted`. If `wanted` is `None`, returns the
    /// current experiment. Like the cluster status, this requires the `metrics` role.
    pub(crate) async fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> Result<Experiment, Rejection> {
        self.check_metrics()?;
        if wanted.is_none() {
            return self.backend.experiment(None).await;
        }
        let entry = self.actor().begin_action("experiment.set");
        let result = self.backend.experiment(wanted).await;
        entry.finish_action(result.as_ref().err());
        result
    }

    /// Checks that the token allows reading metrics.
    pub(crate) fn check_metrics(&self) -> Result<(), Rejection> {
        let credential = self.credential()?;
        let checked = credential.map_or(Ok(()), |credential| credential.check_metrics());
        checked.inspect_err(|rejection| self.actor().authorization_failed("metrics", rejection))
    }
}
