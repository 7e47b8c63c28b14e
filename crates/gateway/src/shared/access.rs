//! Role-based access control: checks each store request against the token of its client.

use std::sync::Arc;
use std::time::Duration;

use quorate_access::{Credential, Denied, audit};
use quorate_protocol::{Answer, Flow, Get, Header, Options, Refusal, Request};

use super::backend::{Backend, Experiment, Origin};
use super::run_queue::{self, Begun};
use super::shares::{Client, Payer, Shares};

/// A shed request that has not waited in a queue is answered after this time. Otherwise clients
/// that retry at once would keep the thread busy with refusals.
const REFUSAL_DELAY: Duration = Duration::from_millis(20);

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
    pub routes: Routes,
    /// Whether the scripts of Redis clients are refused.
    pub refuses_scripts: bool,
}

/// The routes that an address serves. Every address also serves the public ones. The routes of
/// administrators are `/metrics`, `/v1/cluster` and all below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Routes {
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
pub(crate) struct Sender {
    token: Arc<str>,
    /// The credential's name.
    pub(crate) name: Arc<str>,
}

impl Sender {
    /// The client that has sent this token.
    pub(crate) async fn of(backend: &dyn Backend, token: &str) -> Result<Sender, Denied> {
        let mut found = backend.credential(token);
        if found.as_ref().is_err_and(Denied::may_be_outdated) {
            backend.refresh_credentials().await;
            found = backend.credential(token);
        }
        Ok(Sender {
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
    sender: Option<Sender>,
    /// The requests that the backend handles, over all clients.
    requests: Arc<Shares>,
    client: Option<Client>,
    prefers_backpressure: bool,
}

impl RestrictedBackend {
    /// Access without a token, to all of the backend.
    pub(crate) fn new(backend: Arc<dyn Backend>, requests: Arc<Shares>) -> Self {
        RestrictedBackend {
            backend,
            sender: None,
            requests,
            client: None,
            prefers_backpressure: false,
        }
    }

    /// The same access for clients that rarely retry. See [`Flow::prefers_backpressure`].
    pub(crate) fn with_backpressure(mut self) -> Self {
        self.prefers_backpressure = true;
        self
    }

    /// Access to the same backend for this sender, at this address.
    pub(crate) fn of(&self, sender: Option<Sender>, client: Option<Client>) -> Self {
        RestrictedBackend {
            sender,
            client,
            ..self.clone()
        }
    }

    /// The same access for another sender.
    pub(crate) fn with_sender(&self, sender: Option<Sender>) -> Self {
        RestrictedBackend {
            sender,
            ..self.clone()
        }
    }

    /// Who is charged for the sender's watches and subscriptions.
    pub(crate) fn payer(&self) -> Payer {
        match &self.sender {
            Some(sender) => Payer::Credential(Arc::clone(&sender.name)),
            None => self.client.map_or(Payer::Local, Payer::Address),
        }
    }

    /// Whether requests can be served now. This is public.
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.backend.ready()
    }

    /// Why the sender's token is not accepted now, if it has sent one.
    pub(crate) fn denied(&self) -> Option<Denied> {
        self.backend.credential(&self.sender.as_ref()?.token).err()
    }

    /// Checks that the token allows a request.
    pub(crate) fn check_request(&self, request: &Request) -> Result<(), Refusal> {
        let credential = self.credential()?;
        credential.map_or(Ok(()), |credential| credential.check(request))
    }

    /// Checks that the token allows reading a bucket.
    pub(crate) fn check_reads(&self, bucket: &str) -> Result<(), Refusal> {
        self.check_request(&Request::Get(Get::new(bucket, "", Options::default())))
    }

    fn credential(&self) -> Result<Option<Arc<Credential>>, Refusal> {
        let found = self
            .sender
            .as_ref()
            .map(|sender| self.backend.credential(&sender.token));
        let denied =
            |denied: Denied| Refusal::NotAllowed(format!("the token is not accepted: {denied}"));
        found.transpose().map_err(denied)
    }

    /// Checks a request. Returns the name of its sender, for the audit log.
    fn authorize(&self, header: &mut Header, request: &Request) -> Result<String, Refusal> {
        let Some(credential) = self.credential()? else {
            return Ok("a client without a token".to_owned());
        };
        credential.authorize(header, request)?;
        Ok(credential.name.clone())
    }

    /// Carries out the request, if the token allows it.
    pub(crate) async fn call(&self, mut header: Header, request: Request) -> Answer {
        match self.authorize(&mut header, &request) {
            Ok(sender) => audit(&sender, &request),
            Err(refusal) => return Answer::Refused(refusal),
        }
        // The node answers these even if it is overloaded.
        let is_status = matches!(
            request,
            Request::Status | Request::Layouts | Request::Describe
        );
        // If the client leaves, this future is dropped, and the place is free again.
        let mut place = self.requests.share(self.client);
        if !is_status && !place.grow(1) {
            self.backend.count_shed();
            return Answer::Refused(Refusal::Overloaded);
        }
        let origin = Origin {
            flow: self.flow(),
            frontend_time: run_queue::take_time(),
        };
        let _begun = run_queue::begin(origin.flow);
        self.backend.call_for(origin, header, request).await
    }

    fn flow(&self) -> Flow {
        match &self.sender {
            Some(sender) => Flow::of(&*sender.name, self.prefers_backpressure),
            None => Flow::of(&self.client, self.prefers_backpressure),
        }
    }

    /// Marks the current task as working on a request, until the result is dropped.
    pub(crate) fn begin(&self) -> Begun {
        run_queue::begin(self.flow())
    }

    /// Begins a read or a write of which only the head was read. Returns `None` if it is shed.
    pub(crate) async fn begin_or_shed(&self) -> Option<Begun> {
        let flow = self.flow();
        if !run_queue::sheds(flow) {
            if !self.backend.sheds(flow) {
                return Some(self.begin());
            }
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        self.backend.count_shed();
        None
    }

    /// Begins an experiment, or returns the one under way. A token needs the role `metrics`, as for
    /// the cluster's status.
    pub(crate) async fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> Result<Experiment, Refusal> {
        self.check_metrics()?;
        self.backend.experiment(wanted).await
    }

    /// The metrics, if the token allows reading them.
    pub(crate) fn metrics(&self) -> Result<String, Refusal> {
        self.check_metrics()?;
        self.backend.metrics()
    }

    /// Checks that the token allows reading metrics.
    pub(crate) fn check_metrics(&self) -> Result<(), Refusal> {
        let credential = self.credential()?;
        credential.map_or(Ok(()), |credential| credential.check_metrics())
    }
}
