//! Sends store requests with backpressure: a semaphore bounds the requests in flight, and a large
//! response needs its memory in advance.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_protocol::{Header, Options, Rejection, Request, Response};
use quorate_redis::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::caller::ClientContext;
use super::databases::{BUCKET_MAX, BUCKET_PAUSE};
use super::errors::error_of_rejection;
use super::response_memory::ResponseMemory;
use crate::shared::access::RestrictedBackend;

/// The time for one request of the store. Some clients send a command again if they have no reply
/// after 5 s. So a command that has waited this long must not run later.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);

/// The store, for a caller that has a permit. The permit is for one request at a time.
pub(crate) struct Store {
    pub(crate) caller: Arc<ClientContext>,
    _permit: OwnedSemaphorePermit,
}

/// The time of day, in milliseconds since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| now.as_millis() as u64)
}

/// A random number, which need not be secret.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(())
}

impl ClientContext {
    /// Waits for a permit to use the store.
    pub(crate) async fn enter(self: &Arc<Self>) -> Result<Store, Error> {
        self.enter_before(Instant::now() + TIMEOUT).await
    }

    /// Like [`ClientContext::enter`], but waits only until this time.
    pub(crate) async fn enter_before(self: &Arc<Self>, deadline: Instant) -> Result<Store, Error> {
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
            _permit: permit.ok_or_else(|| error_of_rejection(&Rejection::Overloaded, false))?,
        })
    }
}

impl Store {
    pub(crate) async fn call(&self, request: Request) -> Response {
        Store::call_through(&self.caller.backend, request).await
    }

    async fn call_through(backend: &RestrictedBackend, request: Request) -> Response {
        let header = Header {
            timeout_ms: TIMEOUT.as_millis() as u32,
            ..Header::default()
        };
        let until = Instant::now() + BUCKET_MAX;
        loop {
            let response = backend.call(header.clone(), request.clone()).await;
            // Another client has just created the bucket, and a node does not know it yet.
            let is_early = matches!(response, Response::Rejected(Rejection::BucketChanged(_)));
            if !is_early || Instant::now() > until {
                // Redis replies have no place for a fencing token.
                return response.split_token().0;
            }
            tokio::time::sleep(BUCKET_PAUSE).await;
        }
    }

    /// Sends a request whose response may be large. The store rejects it if the response needs more
    /// memory than the frontend has taken. `request` builds it with these options.
    pub(super) async fn call_with_reservation(
        backend: &RestrictedBackend,
        mut options: Options,
        memory: &mut ResponseMemory<'_>,
        request: impl Fn(Options) -> Request,
    ) -> Result<Response, Error> {
        loop {
            let room = memory.bytes_max();
            options.response_bytes_max = Some(room);
            match Store::call_through(backend, request(options)).await {
                Response::Rejected(Rejection::TooLarge { size, limit })
                    if limit == u64::from(room) =>
                {
                    // The value may grow in the meantime.
                    memory.grow(u32::try_from(size + size / 8).unwrap_or(u32::MAX))?;
                }
                response => return Ok(response),
            }
        }
    }
}
