//! Serves HTTP/2 connections, with an idle timeout and detection of stalled streams.
//!
//! HTTP/2 has per-stream flow control, so a client can stop reading a single response. The socket
//! then has nothing to write, and `MinRateStream` does not notice the slow client. This module
//! therefore tracks the progress of each response.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response as HttpResponse};
use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::Watcher;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use super::connection_memory::ConnectionMemory;
use super::gateway::discard_body;
use super::http2_input::PacedInput;
use super::problem::{Problem, ProblemKind};
use crate::shared::resource_pool::ResourcePermit;
use crate::shared::run_queue;

/// The maximum total size of a request's headers.
pub(super) const HEADER_BYTES_MAX: u32 = 64 << 10;

/// The maximum number of headers per request, as for HTTP/1.1.
const HEADERS_MAX: usize = 100;

/// The memory overhead of a decoded header, excluding its name and value.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// Queued requests with headers up to this size are not charged to the request memory pool, so that
/// a full pool does not reject health probes and ordinary reads.
const FREE_HEAD_BYTES: usize = 4 << 10;

/// The maximum number of concurrent requests per connection. Each may hold a response in memory.
const STREAMS_MAX: u32 = 32;

/// The chunk size for sending responses. A client must read one chunk per `idle_max` to count as
/// making progress.
const PIECE_BYTES: usize = 64 << 10;

/// Spawns each request's task on its connection's run queue.
#[derive(Clone)]
struct StreamExecutor {
    memory: Arc<ConnectionMemory>,
    /// The tasks of pending unauthenticated streams, which are aborted with the connection.
    unauthenticated: Weak<Mutex<JoinSet<()>>>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, future: F) {
        if self.memory.is_authenticated() {
            tokio::spawn(run_queue::schedule_in_current_connection(future));
            return;
        }
        let Some(streams) = self.unauthenticated.upgrade() else {
            return;
        };
        let mut streams = streams.lock().unwrap_or_else(PoisonError::into_inner);
        while streams.try_join_next().is_some() {}
        if streams.is_empty() {
            self.memory.record_input_consumed();
        }
        // Poll the stream once without going through the run queue, because the first poll usually
        // rejects or authenticates the request.
        let mut future = Box::pin(future);
        if future.as_mut().now_or_never().is_some() {
            return;
        }
        if self.memory.is_authenticated() {
            tokio::spawn(run_queue::schedule_in_current_connection(future));
        } else {
            streams.spawn(run_queue::schedule_in_current_connection(future));
            self.memory.record_streams(streams.len());
        }
    }
}

/// The reason for rejecting a request before it is queued.
enum HeadRejection {
    TooManyHeaders,
    OutOfMemory,
}

impl HeadRejection {
    fn into_response(self) -> HttpResponse {
        match self {
            Self::TooManyHeaders => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.into_response(),
            Self::OutOfMemory => Problem::new(
                ProblemKind::Overloaded,
                "request memory limit reached for this node or client; retry later.",
            )
            .into_response(),
        }
    }
}

/// Validates a request's headers and reserves memory for them. The caller must hold the returned
/// permit while the request is in the run queue.
fn admit_headers(
    request: &hyper::Request<Incoming>,
    memory: &ConnectionMemory,
) -> Result<Option<ResourcePermit>, HeadRejection> {
    if request.headers().len() > HEADERS_MAX {
        return Err(HeadRejection::TooManyHeaders);
    }
    let uri = request.uri();
    let mut bytes = uri.path_and_query().map_or(0, |path| path.as_str().len());
    bytes += uri.authority().map_or(0, |host| host.as_str().len());
    bytes += request.method().as_str().len();
    for (name, value) in request.headers() {
        bytes += HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len();
    }
    memory.record_header_bytes(bytes);
    if bytes <= FREE_HEAD_BYTES || !memory.is_authenticated() {
        return Ok(None);
    }
    let permit = memory.reserve(bytes).ok_or(HeadRejection::OutOfMemory)?;
    Ok(Some(permit))
}

/// Tracks the requests on a connection, for stall detection.
#[derive(Default)]
struct ConnectionActivity {
    /// The requests that were in flight at the last stall check, or have started since.
    requests: Mutex<Vec<Weak<RequestState>>>,
}

/// The state of one request.
#[derive(Default)]
struct RequestState {
    /// Whether the request is waiting for the node rather than for the client.
    is_waiting: AtomicBool,
    /// Whether the request has made progress since the last stall check.
    has_progress: AtomicBool,
}

impl RequestState {
    fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
        self.has_progress.store(true, Ordering::Relaxed);
    }
}

impl ConnectionActivity {
    fn register_request(&self) -> Arc<RequestState> {
        let request = Arc::new(RequestState::default());
        request.set_waiting(true);
        let mut requests = self.lock();
        if requests.len() >= 2 * STREAMS_MAX as usize {
            requests.retain(|request| request.strong_count() > 0);
        }
        requests.push(Arc::downgrade(&request));
        request
    }

    /// Whether the connection has been idle since the last check, or the client has stopped reading
    /// a response.
    fn is_stalled(&self) -> bool {
        let mut requests = self.lock();
        let is_idle = requests.is_empty();
        requests.retain(|request| request.strong_count() > 0);
        is_idle
            || requests.iter().filter_map(Weak::upgrade).any(|request| {
                let has_progress = request.has_progress.swap(false, Ordering::Relaxed);
                !has_progress && !request.is_waiting.load(Ordering::Relaxed)
            })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<RequestState>>> {
        // Nothing panics under this lock.
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A response body that is sent in small chunks, and records when the client consumes each one.
struct TrackedBody {
    body: Body,
    /// The remainder of the current frame.
    rest: Bytes,
    request: Arc<RequestState>,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let polled = Pin::new(&mut self.body).poll_frame(cx);
            self.request.set_waiting(polled.is_pending());
            match polled {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                other => return other,
            }
        }
        self.request.set_waiting(false);
        let length = self.rest.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let hint = self.body.size_hint();
        let rest = self.rest.len() as u64;
        let mut with_rest = SizeHint::new();
        with_rest.set_lower(hint.lower() + rest);
        if let Some(upper) = hint.upper() {
            with_rest.set_upper(upper + rest);
        }
        with_rest
    }
}

/// Serves an HTTP/2 connection. Closes it and returns `false` if it stalls, which means that it is
/// idle or that the client has stopped reading a response. A stall is detected after one to two
/// times `idle_max`.
pub(super) async fn serve<I, R, F>(
    stream: I,
    respond: R,
    memory: Arc<ConnectionMemory>,
    idle_max: Duration,
    watcher: Watcher,
) -> Result<bool, hyper::Error>
where
    I: AsyncRead + AsyncWrite + Unpin + 'static,
    R: Fn(hyper::Request<Incoming>) -> F,
    F: Future<Output = Result<HttpResponse, Infallible>> + Send + 'static,
{
    let activity = Arc::new(ConnectionActivity::default());
    let is_admitted = Arc::new(AtomicBool::new(false));
    let service = {
        let is_admitted = Arc::clone(&is_admitted);
        let activity = Arc::clone(&activity);
        let memory = Arc::clone(&memory);
        service_fn(move |request: hyper::Request<Incoming>| {
            let state = activity.register_request();
            let admitted = match admit_headers(&request, &memory) {
                Ok(permit) => {
                    is_admitted.store(true, Ordering::Relaxed);
                    Ok((permit, respond(request)))
                }
                Err(rejection) => {
                    let (parts, body) = request.into_parts();
                    discard_body(&parts.headers, Body::new(body));
                    Err(rejection)
                }
            };
            async move {
                let response = match admitted {
                    Ok((permit, response)) => {
                        drop(permit);
                        response.await?
                    }
                    Err(rejection) => rejection.into_response(),
                };
                state.set_waiting(false);
                Ok::<_, Infallible>(response.map(|body| TrackedBody {
                    body,
                    rest: Bytes::new(),
                    request: state,
                }))
            }
        })
    };
    let unauthenticated = Arc::new(Mutex::new(JoinSet::new()));
    let executor = StreamExecutor {
        memory: Arc::clone(&memory),
        unauthenticated: Arc::downgrade(&unauthenticated),
    };
    let stream = PacedInput::new(stream, memory, is_admitted);
    let connection = http2::Builder::new(executor)
        .timer(TokioTimer::new())
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(PIECE_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    tokio::select! {
        served = watcher.watch(connection) => served.map(|()| true),
        () = wait_until_stalled(&activity, idle_max) => Ok(false),
    }
}

async fn wait_until_stalled(activity: &ConnectionActivity, idle_max: Duration) {
    loop {
        tokio::time::sleep(idle_max).await;
        if activity.is_stalled() {
            return;
        }
    }
}
