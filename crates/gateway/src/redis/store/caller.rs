//! The identity behind a command, with its authorization checks and its rate limit.

use std::sync::Arc;

use quorate_protocol::{Action, KeyWrite, Request, Write};
use quorate_redis::Error;
use tokio::sync::Mutex;

use super::context::StoreContext;
use super::databases::bucket_of;
use super::errors::error_of_rejection;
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
    /// The number of `SELECT`.
    pub(crate) database: u16,
    /// The client's watched keys.
    pub(crate) watch: Option<Arc<Watch>>,
    /// Only one request of a connection waits for a permit. So connections get permits in turn.
    pub(super) gate: Arc<Mutex<()>>,
    /// The optimistic transactions of a connection store
    /// [padding](crate::redis::budget::PaddingBudget) one after the other.
    pub(crate) padding_gate: Arc<Mutex<()>>,
}

impl ClientContext {
    pub(crate) fn new(context: &Arc<StoreContext>, client: ClientAddress) -> ClientContext {
        ClientContext {
            context: Arc::clone(context),
            backend: context.restricted.of(None, Some(client)),
            credential: None,
            database: 0,
            watch: None,
            gate: Arc::default(),
            padding_gate: Arc::default(),
        }
    }

    pub(crate) fn bucket(&self) -> String {
        bucket_of(self.database)
    }

    /// The limit of a value, in bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        self.context.limits.value_bytes_max
    }

    /// Checks that the token allows reading the database.
    pub(crate) fn check_reads(&self) -> Result<(), Error> {
        let checked = self.backend.check_reads(&self.bucket());
        checked.map_err(|rejection| error_of_rejection(&rejection, false))
    }

    /// Checks that the token allows changing the database.
    pub(crate) fn check_writes(&self) -> Result<(), Error> {
        self.check(&self.any_write())
    }

    /// Whether the token would allow changing the database. A missing role is not logged.
    pub(crate) fn allows_writes(&self) -> bool {
        self.backend.allows(&self.any_write())
    }

    fn any_write(&self) -> Request {
        Request::Write(Write::one(KeyWrite::new(self.bucket(), "", Action::Delete)))
    }

    /// Checks that the token allows a request.
    pub(crate) fn check(&self, request: &Request) -> Result<(), Error> {
        let checked = self.backend.check_request(request);
        checked.map_err(|rejection| error_of_rejection(&rejection, false))
    }

    /// Charges one request to the rate of the credential. Returns false if it must wait.
    pub(crate) fn admit(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|name| self.context.quotas.admit(name).is_ok())
    }

    /// Charges one request, once the rate of the credential allows it.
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
