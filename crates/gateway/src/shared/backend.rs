//! The interface to the store. Both frontends send their requests through a [`Backend`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorate_access::{AuthError, Credential, TokenHash};
use quorate_protocol::{Flow, Header, MissingResource, Rejection, Request, Response};
use quorate_ring::Layout;
use serde::{Deserialize, Serialize};

use super::call::{BackendRequest, Call, RequestSource};

/// A boxed future that can be sent between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Executes requests. Implemented by an in-process node and by a client of a remote cluster.
///
/// The gateway uses a trait object rather than a type parameter, to avoid compiling all its code
/// once per backend.
pub trait Backend: Send + Sync + 'static {
    /// Executes the requests of a call, and sends each response as soon as it is ready. The caller
    /// polls the returned future while it waits for a response. That future may end earlier, if the
    /// backend has passed the requests on.
    ///
    /// The backend must respond within each header's `timeout_ms` (0 means the backend's default),
    /// because the gateway has no timer of its own. If the HTTP client disconnects, the gateway
    /// closes the response channels. The backend should then cancel the requests, which might
    /// otherwise wait for minutes.
    fn call(&self, call: Call) -> BoxFuture<'_, ()>;

    /// Whether the backend would shed a read or a write of this flow. The gateway then sheds it
    /// before it reads the body.
    fn would_shed(&self, _flow: Flow) -> bool {
        false
    }

    /// Records in the metrics that the gateway shed a request before it reached the backend.
    fn count_shed(&self) {}

    /// Attributes an authorized request to its client's credential, for `quorate top`. Called once
    /// per request, even if the gateway then sheds it.
    fn attribute(&self, _credential: Option<&str>, _header: &mut Header, _request: &Request) {}

    /// Whether the backend is sampling requests. If not, a request that is shed before it was
    /// parsed need not be [attributed](Backend::attribute).
    fn is_sampling(&self) -> bool {
        false
    }

    /// The milliseconds that the backend's node adds to the system clock, because its peers
    /// contradict that clock.
    fn clock_correction_ms(&self) -> i64 {
        0
    }

    /// Whether requests can be served now.
    ///
    /// # Errors
    /// A human-readable reason.
    fn ready(&self) -> Result<(), String>;

    /// Starts the `wanted` fault injection experiment, if any. Returns the current experiment.
    ///
    /// # Errors
    /// If the cluster does not support experiments, or if this experiment is impossible.
    fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> BoxFuture<'_, Result<Experiment, Rejection>> {
        let _ = wanted;
        Box::pin(async { Err(experiments_unsupported()) })
    }

    /// The credential that a bearer token belongs to.
    ///
    /// # Errors
    /// The reason why the token is not accepted.
    fn credential(&self, _token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        Err(AuthError::Unknown)
    }

    /// Reloads the credentials. Called when a client sends an unknown token, which may be new.
    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Receives the status of every response, for metrics.
    fn record_response_status(&self, _status: u16) {}
}

impl dyn Backend {
    /// Executes a request that belongs to no client.
    pub async fn call_one(&self, header: Header, request: Request) -> Response {
        let (request, response) = BackendRequest::new(header, request);
        let call = Call {
            origin: RequestSource::default(),
            requests: vec![request],
        };
        self.call(call).await;
        response.await
    }
}

/// The simulated failures of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Experiment {
    /// Names of the stopped nodes.
    pub stopped: Vec<String>,
    /// Names of the isolated regions.
    pub partitioned: Vec<String>,
}

/// Returns the rejection for a cluster that does not support experiments.
#[must_use]
pub fn experiments_unsupported() -> Rejection {
    Rejection::NotFound(MissingResource::Other(
        "failure simulation requires a `quorate dev` cluster".to_owned(),
    ))
}

/// Decodes the layout that a node has sent.
///
/// # Errors
/// A message for the client, if the layout is malformed.
pub(crate) fn parse_layout(json: &[u8]) -> Result<Layout, &'static str> {
    serde_json::from_slice(json).map_err(|error| {
        tracing::error!(%error, "failed to decode layout");
        "internal error: failed to decode layout."
    })
}

/// Returns the time since the Unix epoch, with the backend's clock correction.
pub(crate) fn unix_time(backend: &dyn Backend) -> Duration {
    let system = UNIX_EPOCH.elapsed().unwrap_or_default();
    let correction_ms = backend.clock_correction_ms();
    let correction = Duration::from_millis(correction_ms.unsigned_abs());
    if correction_ms < 0 {
        system.saturating_sub(correction)
    } else {
        system + correction
    }
}
