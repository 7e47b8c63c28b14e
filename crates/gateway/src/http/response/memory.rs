//! Limits the memory of responses that clients have not read yet.
//!
//! The HTTP server consumes a whole body, and buffers its bytes until the client has read them. The
//! memory is therefore released when the bytes are dropped, not when the body is.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{Method, StatusCode};
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use http_body_util::BodyExt as _;

use super::render::empty;
use super::{degraded, explain};
use crate::http::connection::Connection;
use crate::http::problem::{Problem, ProblemKind};
use crate::shared::connections::ConnectionStats;
use crate::shared::resource_pool::{ClientAddress, ResourcePermit, ResourcePool};

/// Responses up to this size are not counted, so that errors and health checks reach a client even
/// if its other responses have exhausted its share.
const SMALL_BYTES_MAX: usize = 1024;

/// Marks a response whose body is shared by all clients, and therefore needs no reservation.
#[derive(Clone, Copy)]
pub(crate) struct SharedBody;

/// One client's account in the response memory pool.
#[derive(Clone, Debug)]
pub(crate) struct ResponseMemory {
    shares: Arc<ResourcePool>,
    client: Option<ClientAddress>,
    credential: Option<Arc<str>>,
    /// `None` for requests that did not come over a socket, as in tests.
    stats: Option<Arc<ConnectionStats>>,
}

/// A memory reservation that is released when all clones are dropped. Empty for a small response.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryGuard(Option<Arc<Reservation>>);

#[derive(Debug)]
struct Reservation {
    _share: ResourcePermit,
    size: usize,
    stats: Option<Arc<ConnectionStats>>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(stats) = &self.stats {
            stats.remove_response_bytes(self.size);
        }
    }
}

/// Bytes of a response, with the memory that is reserved for it.
struct GuardedBytes<M> {
    data: Bytes,
    _memory: M,
}

impl<M> AsRef<[u8]> for GuardedBytes<M> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl MemoryGuard {
    /// Ties the reservation to `data`, so that the memory is reserved until the bytes are dropped.
    pub(crate) fn attach_to(&self, data: Bytes) -> Bytes {
        match &self.0 {
            None => data,
            Some(memory) => Bytes::from_owner(GuardedBytes {
                data,
                _memory: Arc::clone(memory),
            }),
        }
    }

    /// Like [`MemoryGuard::attach_to`], for bytes that have several reservations.
    pub(crate) fn attach_all(guards: Vec<MemoryGuard>, data: Bytes) -> Bytes {
        Bytes::from_owner(GuardedBytes {
            data,
            _memory: guards,
        })
    }
}

impl ResponseMemory {
    /// Creates the account in `pool` for the client with this credential and connection.
    pub(crate) fn new(
        pool: &Arc<ResourcePool>,
        credential: Option<Arc<str>>,
        connection: Option<&Connection>,
    ) -> Self {
        ResponseMemory {
            shares: Arc::clone(pool),
            client: connection.map(|connection| connection.client),
            credential,
            stats: connection.map(|connection| Arc::clone(&connection.slot.stats)),
        }
    }

    /// Reserves memory for a response, or for a part of one.
    pub(crate) fn reserve(&self, size: usize) -> Result<MemoryGuard, Problem> {
        if size <= SMALL_BYTES_MAX {
            return Ok(MemoryGuard::default());
        }
        let mut permit = self
            .shares
            .permit_for(self.client, self.credential.as_ref());
        if !permit.grow(size) {
            return Err(Problem::new(
                ProblemKind::Overloaded,
                "response memory limit reached for this node or client; read pending responses \
                 or retry later.",
            ));
        }
        Ok(self.track_reservation(permit, size))
    }

    /// Returns how many bytes the client may use for read-ahead results. See
    /// [`ResourcePool::headroom`].
    pub(crate) fn headroom_bytes(&self) -> usize {
        self.shares.headroom(self.client, self.credential.as_ref())
    }

    /// Reserves memory from the [headroom](Self::headroom_bytes), even for a small result. Returns
    /// `None` if the headroom is insufficient.
    pub(crate) fn reserve_headroom(&self, size: usize) -> Option<MemoryGuard> {
        let mut permit = self
            .shares
            .permit_for(self.client, self.credential.as_ref());
        (size <= self.headroom_bytes() && permit.grow(size))
            .then(|| self.track_reservation(permit, size))
    }

    fn track_reservation(&self, permit: ResourcePermit, size: usize) -> MemoryGuard {
        if let Some(stats) = &self.stats {
            stats.add_response_bytes(size);
        }
        MemoryGuard(Some(Arc::new(Reservation {
            _share: permit,
            size,
            stats: self.stats.clone(),
        })))
    }

    /// Reserves memory for a response until the client has read it. Streaming responses of unknown
    /// length must reserve their own memory.
    pub(crate) fn reserve_for_response(
        &self,
        method: &Method,
        mut response: HttpResponse,
    ) -> Result<HttpResponse, Problem> {
        let is_shared = response.extensions().get::<SharedBody>().is_some();
        let size = content_length(&response).filter(|size| *size > SMALL_BYTES_MAX && !is_shared);
        let Some(size) = size else {
            return Ok(response);
        };
        let memory = match self.reserve(size) {
            Ok(memory) => memory,
            Err(problem) if method.is_safe() => return Err(problem),
            Err(_) => {
                let mut without_body = empty(status_without_body(response.status()));
                for name in [degraded::DEGRADED, explain::EXPLAIN] {
                    if let Some(value) = response.headers_mut().remove(&name) {
                        without_body.headers_mut().insert(name, value);
                    }
                }
                return Ok(without_body);
            }
        };
        let mut response = response.map(|body| {
            Body::new(body.map_frame(move |frame| frame.map_data(|data| memory.attach_to(data))))
        });
        response.headers_mut().insert(CONTENT_LENGTH, size.into());
        Ok(response)
    }
}

/// Returns the status for a write whose response body is dropped for lack of memory. It must not be
/// 503, because the write was executed.
pub(crate) fn status_without_body(status: StatusCode) -> StatusCode {
    match status {
        StatusCode::OK => StatusCode::NO_CONTENT,
        other => other,
    }
}

/// The length of a response in bytes, if it is known.
pub(crate) fn content_length(response: &HttpResponse) -> Option<usize> {
    let length = response.body().size_hint().exact().or_else(|| {
        let declared = response.headers().get(CONTENT_LENGTH)?;
        declared.to_str().ok()?.parse().ok()
    })?;
    Some(usize::try_from(length).unwrap_or(usize::MAX))
}
