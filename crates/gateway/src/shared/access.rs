//! Role-based access control: checks each store request against the token of its client.

use std::sync::Arc;
use std::time::Duration;

use quorate_access::audit::{Actor, Protocol};
use quorate_access::{AuthError, Credential};
use quorate_protocol::{Flow, Get, Header, Options, Rejection, Request, Response};

use super::backend::{Backend, Experiment, RequestSource};
use super::resource_pool::{ClientAddress, QuotaKey, ResourcePermit, ResourcePool};
use super::run_queue::{self, InFlightGuard};

/// Response delay for a request that is shed without queueing. Without it, clients that retry
/// immediately would keep the thread busy with rejections.
const REJECTION_DELAY: Duration = Duration::from_millis(20);

/// Who may use a gateway.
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

/// The routes that an address serves. Every address also serves the public ones. The routes of
/// administrators are `/metrics`, `/v1/cluster` and all below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RouteScope {
    /// All routes.
    #[default]
    All,
    /// All but those of administrators.
    Clients,
    /// Only those of administrators.
    Administrators,
}

/// The credential of a request.
#[derive(Clone)]
pub(crate) struct RequestCredential {
    token: Arc<str>,
    /// The credential's name.
    pub(crate) name: Arc<str>,
}

impl RequestCredential {
    /// The client that has sent this token.
    pub(crate) async fn of(
        backend: &dyn Backend,
        token: &str,
    ) -> Result<RequestCredential, AuthError> {
        let mut found = backend.credential(token);
        if found.as_ref().is_err_and(AuthError::may_be_outdated) {
            backend.refresh_credentials().await;
            found = backend.credential(token);
        }
        Ok(RequestCredential {
            token: token.into(),
            name: found?.name.as_str().into(),
        })
    }
}

/// Passes requests to a backend if the sender's token allows them. Routes have no other access to
/// the backend, so none of them can forget the check. Each call looks up the token again, so that a
/// revocation also ends a long listing.
#[derive(Clone)]
pub(crate) struct RestrictedBackend {
    backend: Arc<dyn Backend>,
    /// `None` allows every request.
    sender: Option<RequestCredential>,
    /// The requests that the backend handles, over all clients.
    requests: Arc<ResourcePool>,
    client: Option<ClientAddress>,
    prefers_backpressure: bool,
    protocol: Protocol,
}

impl RestrictedBackend {
    /// Access without a token, to all of the backend.
    pub(crate) fn new(backend: Arc<dyn Backend>, requests: Arc<ResourcePool>) -> Self {
        RestrictedBackend {
            backend,
            sender: None,
            requests,
            client: None,
            prefers_backpressure: false,
            protocol: Protocol::Http,
        }
    }

    /// The same access for Redis clients, which rarely retry. See [`Flow::prefers_backpressure`].
    pub(crate) fn for_redis(mut self) -> Self {
        self.protocol = Protocol::Redis;
        self.prefers_backpressure = true;
        self
    }

    /// Access to the same backend for this sender, at this address.
    pub(crate) fn of(
        &self,
        sender: Option<RequestCredential>,
        client: Option<ClientAddress>,
    ) -> Self {
        RestrictedBackend {
            sender,
            client,
            ..self.clone()
        }
    }

    /// The same access for another sender.
    pub(crate) fn with_sender(&self, sender: Option<RequestCredential>) -> Self {
        RestrictedBackend {
            sender,
            ..self.clone()
        }
    }

    /// Who is charged for the sender's watches and subscriptions.
    pub(crate) fn quota_key(&self) -> QuotaKey {
        match &self.sender {
            Some(sender) => QuotaKey::Credential(Arc::clone(&sender.name)),
            None => self.client.map_or(QuotaKey::Local, QuotaKey::Address),
        }
    }

    /// An empty share of a resource, for the sender's address and credential.
    pub(crate) fn share_of(&self, resource: &Arc<ResourcePool>) -> ResourcePermit {
        resource.share_at(self.client, self.sender.as_ref().map(|sender| &sender.name))
    }

    /// Whether requests can be served now. This is public.
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.backend.ready()
    }

    /// The sender, for the audit log.
    pub(crate) fn actor(&self) -> Actor<'_> {
        Actor {
            credential: self.sender.as_ref().map(|sender| &*sender.name),
            address: self.client.map(ClientAddress::address),
            protocol: self.protocol,
        }
    }

    /// Why the sender's token is not accepted now, if it has sent one. Logs the failure.
    pub(crate) fn denied(&self) -> Option<AuthError> {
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

    /// Whether the token would allow a request that the client has not asked for. A missing role is
    /// not logged.
    pub(crate) fn allows(&self, request: &Request) -> bool {
        let found = self.credential();
        found.is_ok_and(|found| found.is_none_or(|credential| credential.check(request).is_ok()))
    }

    /// Like [`Self::allows`], for reading a bucket.
    pub(crate) fn allows_reads(&self, bucket: &str) -> bool {
        self.allows(&Request::Get(Get::new(bucket, "", Options::default())))
    }

    fn credential(&self) -> Result<Option<Arc<Credential>>, Rejection> {
        let found = self
            .sender
            .as_ref()
            .map(|sender| self.backend.credential(&sender.token));
        found.transpose().map_err(|denied| {
            self.actor().credential_denied(&denied);
            Rejection::PermissionDenied(format!("authentication failed: {denied}"))
        })
    }

    fn authorize(&self, header: &mut Header, request: &Request) -> Result<(), Rejection> {
        let Some(credential) = self.credential()? else {
            return Ok(());
        };
        let checked = credential.authorize(header, request);
        checked.inspect_err(|rejection| self.actor().request_rejected(request, rejection))
    }

    /// Carries out the request, if the token allows it.
    pub(crate) async fn call(&self, mut header: Header, request: Request) -> Response {
        if let Err(rejection) = self.authorize(&mut header, &request) {
            return Response::Rejected(rejection);
        }
        // The node responds to these even if it is overloaded.
        let is_status = matches!(
            request,
            Request::Status | Request::Layouts | Request::Describe
        );
        // If the client leaves, this future is dropped, and the place is free again.
        let mut place = self.share_of(&self.requests);
        if !is_status && !place.grow(1) {
            self.backend.count_shed();
            self.actor()
                .request_rejected(&request, &Rejection::Overloaded);
            return Response::Rejected(Rejection::Overloaded);
        }
        let origin = RequestSource {
            flow: self.flow(),
            frontend_time: run_queue::take_time(),
        };
        let _begun = run_queue::begin(origin.flow);
        let audit = self.actor().begin(&request);
        let mut response = self.backend.call_for(origin, header, request).await;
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

    fn flow(&self) -> Flow {
        match &self.sender {
            Some(sender) => Flow::of(&*sender.name, self.prefers_backpressure),
            None => Flow::of(&self.client, self.prefers_backpressure),
        }
    }

    /// Marks the current task as working on a request, until the result is dropped.
    pub(crate) fn begin(&self) -> InFlightGuard {
        run_queue::begin(self.flow())
    }

    /// Begins a read or a write of which only the head was read. Returns `None` if it is shed.
    pub(crate) async fn begin_or_shed(&self) -> Option<InFlightGuard> {
        let flow = self.flow();
        if !run_queue::sheds(flow) {
            if !self.backend.sheds(flow) {
                return Some(self.begin());
            }
            tokio::time::sleep(REJECTION_DELAY).await;
        }
        self.backend.count_shed();
        None
    }

    /// Begins an experiment, or returns the one under way. A token needs the role `metrics`, as for
    /// the cluster's status.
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

    /// The metrics, if the token allows reading them.
    pub(crate) fn metrics(&self) -> Result<String, Rejection> {
        self.check_metrics()?;
        self.backend.metrics()
    }

    /// Checks that the token allows reading metrics.
    fn check_metrics(&self) -> Result<(), Rejection> {
        let credential = self.credential()?;
        let checked = credential.map_or(Ok(()), |credential| credential.check_metrics());
        checked.inspect_err(|rejection| self.actor().authorization_failed("metrics", rejection))
    }
}
