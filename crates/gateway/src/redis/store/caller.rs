//! The identity behind a command, with its authorization checks and its rate limit.

use std::sync::Arc;

use quorate_protocol::{Action, KeyWrite, Request, Write};
use quorate_redis::Error;
use tokio::sync::Mutex;

use super::context::StoreContext;
use super::databases::BUCKET_NAMES;
use super::errors::error_from_rejection;
use super::watched::Watch;
use crate::shared::access::RestrictedBackend;
use crate::shared::resource_pool::ClientAddress;

/// A client of the frontend, with its token and its database.
#[derive(Clone)]
pub(crate) struct ClientContext {
    pub(crate) context: Arc<StoreContext>,
    pub(crate) backend: RestrictedBackend,
    /// The name of the client's credential.
    pub(crate) credential: Option<Arc<str>>,
    /// The database chosen with `SELECT`.
    pub(crate) database: u16,
    /// The client's watched keys.
    pub(crate) watch: Option<Arc<Watch>>,
    /// Lets only one request per connection wait for a store permit, so that connections get
    /// permits in round-robin order.
    pub(super) gate: Arc<Mutex<()>>,
    /// Serializes a connection's optimistic commits that create
    /// [padding](crate::redis::budget::PaddingBudget), such as the zeros of a `SETRANGE`.
    pub(crate) padding_gate: Arc<Mutex<()>>,
}

impl ClientContext {
    pub(crate) fn new(context: &Arc<StoreContext>, client: ClientAddress) -> ClientContext {
        ClientContext {
            context: Arc::clone(context),
            backend: context.restricted.for_client(None, Some(client)),
            credential: None,
            database: 0,
            watch: None,
            gate: Arc::default(),
            padding_gate: Arc::default(),
        }
    }

    pub(crate) fn bucket(&self) -> String {
        BUCKET_NAMES[usize::from(self.database)].clone()
    }

    /// Returns the value size limit, in bytes.
    pub(crate) fn value_bytes_max(&self) -> usize {
        self.context.limits.value_bytes_max
    }

    /// Checks that the token allows reading the database.
    pub(crate) fn check_reads(&self) -> Result<(), Error> {
        let checked = self.backend.check_reads(&self.bucket());
        checked.map_err(|rejection| error_from_rejection(&rejection, false))
    }

    /// Checks that the token allows changing the database.
    pub(crate) fn check_writes(&self) -> Result<(), Error> {
        self.check_request(&self.build_placeholder_write())
    }

    /// Whether the token would allow changing the database. A missing role is not logged.
    pub(crate) fn allows_writes(&self) -> bool {
        self.backend.allows(&self.build_placeholder_write())
    }

    fn build_placeholder_write(&self) -> Request {
        Request::Write(Write::one(KeyWrite::new(self.bucket(), "", Action::Delete)))
    }

    /// Checks that the token allows a request.
    pub(crate) fn check_request(&self, request: &Request) -> Result<(), Error> {
        let checked = self.backend.check_request(request);
        checked.map_err(|rejection| error_from_rejection(&rejection, false))
    }

    /// Charges one request to the credential's rate limit. Returns false if the request must wait.
    pub(crate) fn try_charge_request(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|name| self.context.quotas.admit(name).is_ok())
    }

    /// Waits until the credential's rate limit admits one request, and charges it.
    pub(crate) async fn wait_for_quota(&self) {
        if let Some(name) = &self.credential {
            self.context.quotas.wait(name).await;
        }
    }

    pub(crate) fn charge_bytes(&self, count: usize) {
        if let Some(name) = &self.credential {
            self.context.quotas.charge_bytes(name, count);
        }
    }
}
