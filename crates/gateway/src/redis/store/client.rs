//! Sends store requests with backpressure: a semaphore bounds the requests in flight, and memory
//! for large responses is reserved in advance.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{Header, Options, Rejection, Request, Response};
use quorate_redis::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::caller::ClientContext;
use super::databases::{BUCKET_RETRY_DELAY, BUCKET_WAIT_MAX};
use super::errors::error_from_rejection;
use super::response_memory::ResponseMemory;
use crate::shared::access::RestrictedBackend;

/// The store request timeout. Some clients resend a command after 5 s without a reply, so a command
/// that has waited this long must not run later.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);

/// A caller's handle to the store. It holds a permit for one request at a time.
pub(crate) struct Store {
    pub(crate) caller: Arc<ClientContext>,
    _permit: OwnedSemaphorePermit,
}

impl Store {
    /// Returns the wall-clock time, in milliseconds since the Unix epoch.
    pub(super) fn now_ms(&self) -> u64 {
        self.caller.backend.unix_time().as_millis() as u64
    }
}

/// The options of gets and listings. For Redis clients, a database without a bucket is empty.
pub(crate) fn read_options() -> Options {
    Options {
        allow_missing_bucket: true,
        ..Options::default()
    }
}

/// Returns a random number that is not cryptographically secure.
pub(crate) fn random_u64() -> u64 {
    RandomState::new().hash_one(())
}

impl ClientContext {
    /// Waits for a permit to use the store.
    pub(crate) async fn acquire_store(self: &Arc<Self>) -> Result<Store, Error> {
        self.acquire_store_before(Instant::now() + TIMEOUT).await
    }

    /// Like [`ClientContext::acquire_store`], but with an explicit deadline.
    pub(crate) async fn acquire_store_before(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Store, Error> {
        let permits = || Arc::clone(&self.context.permits);
        let waiting = async {
            let _gate = self.gate.lock().await;
            permits().acquire_owned().await.ok()
        };
        let permit = match permits().try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => tokio::time::timeout_at(deadline, waiting)
                .await
                .ok()
                .flatten(),
        };
        Ok(Store {
            caller: Arc::clone(self),
            _permit: permit.ok_or_else(|| error_from_rejection(&Rejection::Overloaded, false))?,
        })
    }
}

impl Store {
    pub(crate) async fn call(&self, request: Request) -> Response {
        Store::call_backend(&self.caller.backend, || request.clone()).await
    }

    /// Sends a request, which `request` builds for each attempt.
    async fn call_backend(backend: &RestrictedBackend, request: impl Fn() -> Request) -> Response {
        let deadline = Instant::now() + BUCKET_WAIT_MAX;
        loop {
            let header = Header {
                timeout_ms: TIMEOUT.as_millis() as u32,
                ..Header::default()
            };
            let response = backend.call(header, request()).await;
            // Retry on `BucketChanged`: another client has just created the bucket, and some node
            // still has stale metadata.
            let is_bucket_stale =
                matches!(response, Response::Rejected(Rejection::BucketChanged(_)));
            if !is_bucket_stale || Instant::now() > deadline {
                // Drop the fencing token, because Redis replies cannot carry one.
                return response.split_token().0;
            }
            tokio::time::sleep(BUCKET_RETRY_DELAY).await;
        }
    }

    /// Sends a request whose response may be large. If the store rejects it because the response
    /// exceeds the reserved memory, grows the reservation and retries. `request` builds the request
    /// from the given options.
    pub(super) async fn call_with_response_memory(
        backend: &RestrictedBackend,
        mut options: Options,
        memory: &mut ResponseMemory<'_>,
        request: impl Fn(Options) -> Request,
    ) -> Result<Response, Error> {
        loop {
            let reserved_bytes = memory.bytes_max();
            options.response_bytes_max = Some(reserved_bytes);
            match Store::call_backend(backend, || request(options)).await {
                Response::Rejected(Rejection::TooLarge { size, limit })
                    if limit == u64::from(reserved_bytes) =>
                {
                    // Leave headroom, because the value may grow before the retry.
                    memory.grow(u32::try_from(size + size / 8).unwrap_or(u32::MAX))?;
                }
                response => return Ok(response),
            }
        }
    }
}
