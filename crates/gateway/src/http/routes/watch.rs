//! Watches of a key or a prefix, as server-sent events.
//!
//! | event | data |
//! |---|---|
//! | `value` | what a key holds, like an item of a listing with values |
//! | `absent` | `{"key":"..."}`: the key has no value |
//! | `ready` | `{}`: the events so far are the present values |
//! | `problem` | a problem document; the stream ends |
//!
//! The id of an event has the sessions of the keys that changed last. A client that reconnects
//! sends it as `Last-Event-ID`, and then gets no older state of these keys.

use std::convert::{Infallible, identity};
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_notify::{Event, Snapshot, Target, Watch, WatchError, Watcher};
use quorate_protocol::{BUCKET_BYTES_MAX, KEY_BYTES_MAX, Rejection};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::listing::item;
use crate::http::gateway::{Gateway, ShutdownSignal};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, bounded};
use crate::http::request::params;
use crate::http::response::memory::ResponseMemory;
use crate::http::response::render::EVENT_STREAM;
use crate::shared::connections::WatchGuard;
use crate::shared::notify::{ReadinessCheck, TOKEN_CHECK_INTERVAL, WatchAccount};
use crate::shared::resource_pool::ResourcePermit;

/// How long the response waits for the first event. A problem within this time gets an HTTP status.
const FIRST_EVENT_TIME: Duration = Duration::from_secs(2);
/// A quiet stream sends a comment about this often. So proxies keep it open, and clients notice
/// its loss.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// The pause of a stream whose client has used up its memory for responses.
const MEMORY_PAUSE: Duration = Duration::from_millis(100);
/// A chunk takes no more events once it has this size, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// The steps for sending a chunk, and for each of its events. Each byte takes one more step.
const CHUNK_STEPS: usize = 16 << 10;
const EVENT_STEPS: usize = 256;
/// The steps for encoding one byte of an event.
const ENCODING_STEPS: usize = 8;
/// A stream lets other tasks run after encoding so many bytes of one value.
const ENCODING_SLICE_BYTES: usize = 256 << 10;
/// The id of an event has at most this many sessions, and this many bytes. Proxies limit the size
/// of headers.
const ID_SESSIONS_MAX: usize = 4;
const ID_BYTES_MAX: usize = 4 << 10;

/// Watches the key in the path.
pub(crate) async fn on_key(
    gateway: &Gateway,
    parts: &Parts,
    path: KeyPath<'_>,
) -> Result<HttpResponse, Problem> {
    let target = path.decode()?;
    prefix_in(parts, &[])?;
    respond(gateway, parts, target.bucket, Target::Key(target.key)).await
}

/// Watches the keys of the bucket in the path that have the prefix in the query.
pub(crate) async fn on_keys(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = bounded("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let prefix = prefix_in(parts, &["prefix"])?;
    if prefix.len() > KEY_BYTES_MAX {
        let why = format!("prefix too long (limit {KEY_BYTES_MAX} bytes).");
        return Err(Problem::new(ProblemKind::BadParameter, why));
    }
    respond(gateway, parts, bucket, Target::Prefix(prefix)).await
}

/// Reads the query. It may have only these parameters, although the route has others.
fn prefix_in(parts: &Parts, known: &[&'static str]) -> Result<String, Problem> {
    let prefix = params::at_most_one(parts.uri.query(), known);
    let prefix =
        prefix.map_err(|problem| problem.within("invalid watch request (text/event-stream)"))?;
    Ok(prefix.unwrap_or_default())
}

async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    bucket: String,
    target: Target,
) -> Result<HttpResponse, Problem> {
    let sessions = sessions_of(&parts.headers)?;
    gateway.backend.check_reads(&bucket)?;
    gateway.backend.ready().map_err(not_ready)?;
    let (mut watch, account) = gateway.watch(&bucket, target);
    if let Some(sessions) = sessions {
        gateway.charge_requests(sessions.len())?;
        watch.resume(sessions).await;
    }
    let open = WatchGuard::new(parts.extensions.get());
    let first = timeout(FIRST_EVENT_TIME, watch.next()).await.ok();
    let events = EventStream {
        next: first.transpose().inspect_err(|_| open.count_failure())?,
        open,
        watch,
        account,
        readiness: ReadinessCheck::default(),
        bucket,
        gateway: gateway.clone(),
        memory: gateway.response_memory(parts),
        closing: parts.extensions.get().cloned(),
    };
    let chunks = stream::unfold(Some(Box::new(events)), async |events| {
        let mut events = events?;
        // A client can keep the server from polling this body. A task is always polled, so streams
        // waiting on its throttle or encoding still make progress.
        let task = tokio::spawn(async move { (events.next_chunk().await, events) });
        let (chunk, events) = AbortOnDropHandle::new(task).await.ok()?;
        Some(match chunk? {
            Ok(chunk) => (chunk, Some(events)),
            Err(problem) => {
                events.open.count_failure();
                // `EventSource` always reconnects.
                let retry_ms = if problem.is_transient() {
                    1_000
                } else {
                    60_000
                };
                let text = format!(
                    "retry: {retry_ms}\nevent: problem\ndata: {}\n\n",
                    json!(problem)
                );
                (vec![text.into()], None)
            }
        })
    });
    let chunks = chunks.flat_map(stream::iter);
    let chunks = stream::iter([Bytes::from_static(b"retry: 1000\n\n")]).chain(chunks);
    let mut response = HttpResponse::new(Body::from_stream(chunks.map(Ok::<_, Infallible>)));
    let out = response.headers_mut();
    out.insert(CONTENT_TYPE, EVENT_STREAM);
    out.insert(VARY, HeaderValue::from_static("accept"));
    // Otherwise nginx holds events back until its buffer is full.
    out.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

fn not_ready(why: String) -> Problem {
    let why = format!("node is not ready: {why}; retry the watch on another node.");
    Problem::new(ProblemKind::NotReady, why)
}

/// The id of an event: the keys that changed last and their sessions.
fn id_of(watcher: &Watcher) -> String {
    let mut parts = Vec::new();
    let mut length = 0;
    for (key, session) in watcher.sessions().take(ID_SESSIONS_MAX) {
        let part = [key.as_bytes(), session].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let part = part.join(".");
        if length + part.len() < ID_BYTES_MAX {
            length += part.len() + 1;
            parts.push(part);
        }
    }
    parts.join(",")
}

/// The keys and sessions in `Last-Event-ID`. `None` if the request has no id.
fn sessions_of(headers: &HeaderMap) -> Result<Option<Vec<(String, Bytes)>>, Problem> {
    let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    let parse = |part: &str| {
        let (key, session) = part.split_once('.')?;
        let [key, session] = [key, session].map(|text| URL_SAFE_NO_PAD.decode(text).ok());
        Some((String::from_utf8(key?).ok()?, session?.into()))
    };
    let parts = id.to_str().unwrap_or_default().splitn(ID_SESSIONS_MAX, ',');
    let sessions: Option<Vec<_>> = parts.map(parse).collect();
    sessions.map(Some).ok_or_else(|| {
        Problem::malformed(
            "invalid header 'last-event-id'; pass the id of a previous event unchanged.",
        )
    })
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Problem {
        let is_transient = error == WatchError::NoMemory;
        let problem = Problem::from(Rejection::from(error));
        if is_transient {
            Problem::new(ProblemKind::Overloaded, problem.detail())
        } else {
            problem
        }
    }
}

/// An encoded value that all streams of a watcher send, with its memory.
struct CachedPayload {
    text: Bytes,
    _memory: ResourcePermit,
}

impl AsRef<[u8]> for CachedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// The stream of one client.
struct EventStream {
    watch: Watch,
    account: WatchAccount,
    readiness: ReadinessCheck,
    open: WatchGuard,
    /// An event that was taken from the watch, and not sent yet.
    next: Option<Event>,
    bucket: String,
    gateway: Gateway,
    memory: ResponseMemory,
    closing: Option<ShutdownSignal>,
}

impl EventStream {
    /// Waits for the next part of the response. `None` if the frontend closes.
    async fn next_chunk(&mut self) -> Option<Result<Vec<Bytes>, Problem>> {
        let closes = ShutdownSignal::wait(self.closing.clone());
        tokio::select! {
            biased;
            Some(()) = closes => None,
            chunk = self.wait_for_chunk() => Some(chunk),
        }
    }

    async fn wait_for_chunk(&mut self) -> Result<Vec<Bytes>, Problem> {
        let (began, interval) = (Instant::now(), TOKEN_CHECK_INTERVAL);
        loop {
            if self.next.is_none() {
                self.next = timeout(interval, self.watch.next())
                    .await
                    .ok()
                    .transpose()?;
            }
            let may_send = self.next.is_some()
                && timeout(interval, self.gateway.wait_for_quota())
                    .await
                    .is_ok();
            self.gateway.backend.check_reads(&self.bucket)?;
            let ready = self.readiness.check(&self.gateway.backend);
            ready.map_err(not_ready)?;
            if let Some(event) = self.next.as_ref().filter(|_| may_send) {
                self.account.throttle.admit(CHUNK_STEPS).await;
                if let Ok(estimate) = self.memory.reserve(text_bytes(event) + 2 * CHUNK_BYTES) {
                    let pieces = self.chunk().await?;
                    let size = pieces.iter().map(Bytes::len).sum();
                    self.account.throttle.charge(size);
                    // The chunk keeps only the memory that it needs.
                    drop(estimate);
                    let memory = self.memory.reserve(size)?;
                    return Ok(pieces.into_iter().map(|piece| memory.keep(piece)).collect());
                }
                sleep(MEMORY_PAUSE).await;
            }
            if began.elapsed() + interval > HEARTBEAT {
                return Ok(vec![Bytes::from_static(b":\n\n")]);
            }
        }
    }

    /// The next event, and the small ones that are ready behind it. A large value is not copied.
    async fn chunk(&mut self) -> Result<Vec<Bytes>, Problem> {
        let (mut pieces, mut text) = (Vec::new(), Vec::new());
        while let Some(event) = self.next.take() {
            self.account.throttle.charge(EVENT_STEPS);
            match event {
                Event::Key(key, Some(snapshot)) => {
                    text.extend(b"event: value\ndata: ");
                    let data = self.encode_once(&key, &snapshot).await?;
                    if data.len() > CHUNK_BYTES {
                        pieces.extend([Bytes::from(std::mem::take(&mut text)), data]);
                    } else {
                        text.extend_from_slice(&data);
                    }
                }
                Event::Key(key, None) => {
                    text.extend(format!("event: absent\ndata: {}", json!({ "key": *key })).bytes());
                }
                Event::Ready => text.extend(b"event: ready\ndata: {}"),
            }
            self.next = self.watch.try_next()?;
            let fits = |next: &Event| text.len() + text_bytes(next) <= CHUNK_BYTES;
            if !pieces.is_empty() || !self.next.as_ref().is_some_and(fits) {
                break;
            }
            text.extend(b"\n\n");
        }
        text.extend(format!("\nid: {}\n\n", self.watch.inspect(id_of)?).bytes());
        pieces.push(text.into_boxed_slice().into());
        Ok(pieces)
    }

    /// The data of a `value` event. The first stream keeps it for the others, if it has the memory.
    async fn encode_once(&self, key: &str, snapshot: &Snapshot) -> Result<Bytes, Problem> {
        // The error is the result that is not kept.
        let keep = || async move {
            let text = self.encode(key, snapshot).await.map_err(Err)?;
            let mut _memory = self.account.cache_share();
            if self.watch.is_shared() && _memory.grow(size_of::<CachedPayload>() + text.len()) {
                Ok(Bytes::from_owner(CachedPayload { text, _memory }))
            } else {
                Err(Ok(text))
            }
        };
        let kept = snapshot.encoded.get_or_try_init(keep).await;
        kept.cloned().or_else(identity)
    }

    async fn encode(&self, key: &str, snapshot: &Snapshot) -> Result<Bytes, Problem> {
        let (mut text, mut yielded_at) = (Vec::new(), 0);
        for piece in item(key.to_owned(), snapshot.content.clone())?.into_bytes() {
            text.extend_from_slice(&piece);
            self.account.throttle.charge(piece.len() * ENCODING_STEPS);
            if text.len() > yielded_at + ENCODING_SLICE_BYTES {
                yielded_at = text.len();
                tokio::task::yield_now().await;
            }
        }
        Ok(text.into_boxed_slice().into())
    }
}

/// The size of the value in an event, in bytes. Before it is encoded, this is an estimate.
fn text_bytes(event: &Event) -> usize {
    let Event::Key(_, Some(snapshot)) = event else {
        return 0;
    };
    let encoded = snapshot.encoded.get();
    encoded.map_or(2 * snapshot.content.bytes(), Bytes::len)
}
