//! Watches of a key or a prefix, as server-sent events.
//!
//! | event | data |
//! |---|---|
//! | `value` | the key's values, in the format of a listing item |
//! | `absent` | `{"key":"..."}`: the key has no value |
//! | `ready` | `{}`: all current values have been sent |
//! | `problem` | a problem document; the stream ends |
//!
//! An event's id contains the session tokens of the most recently changed keys. A reconnecting
//! client sends it as `Last-Event-ID`, and then never receives an older state of those keys.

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

use super::listing::render_item;
use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, decode_segment};
use crate::http::request::params;
use crate::http::response::memory::ResponseMemory;
use crate::http::response::render::EVENT_STREAM;
use crate::shared::connections::WatchGuard;
use crate::shared::notify::{ReadinessCheck, TOKEN_CHECK_INTERVAL, WatchAccount};
use crate::shared::resource_pool::ResourcePermit;

/// How long the response waits for the first event, so that an early failure gets an HTTP status.
const FIRST_EVENT_TIME: Duration = Duration::from_secs(2);
/// The approximate interval at which an idle stream sends an SSE comment, so that proxies keep it
/// open and clients detect a lost connection.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// How long a stream pauses when its client has exhausted its response memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(100);
/// The size in bytes at which no more events are added to a chunk.
const CHUNK_BYTES: usize = 32 << 10;
/// The fixed cost of sending a chunk, in the work units of the watch's CPU throttle. Each byte sent
/// costs one more unit.
const CHUNK_STEPS: usize = 16 << 10;
/// The fixed cost of each event in a chunk, in the work units of the watch's CPU throttle.
const EVENT_STEPS: usize = 256;
/// The cost of encoding one byte of an event, in the work units of the watch's CPU throttle.
const ENCODING_STEPS: usize = 8;
/// A stream yields to other tasks after encoding this many bytes of one value.
const ENCODING_SLICE_BYTES: usize = 256 << 10;
/// The maximum number of session tokens in an event id, because proxies limit header sizes.
const ID_SESSIONS_MAX: usize = 4;
/// The maximum size of an event id, because proxies limit header sizes.
const ID_BYTES_MAX: usize = 4 << 10;

/// Watches the key in the path.
pub(crate) async fn watch_key(
    gateway: &Gateway,
    parts: &Parts,
    path: KeyPath<'_>,
) -> Result<HttpResponse, Problem> {
    let target = path.decode()?;
    parse_prefix(parts, &[])?;
    respond(gateway, parts, target.bucket, Target::Key(target.key)).await
}

/// Watches the keys of the bucket in the path that have the prefix in the query.
pub(crate) async fn watch_prefix(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_segment("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let prefix = parse_prefix(parts, &["prefix"])?;
    if prefix.len() > KEY_BYTES_MAX {
        let detail = format!("prefix too long (limit {KEY_BYTES_MAX} bytes).");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    respond(gateway, parts, bucket, Target::Prefix(prefix)).await
}

/// Parses the `prefix` parameter of a watch. Rejects any parameter that is not in `known`, even if
/// a plain get or listing of the same path accepts it.
fn parse_prefix(parts: &Parts, known: &[&'static str]) -> Result<String, Problem> {
    let prefix = params::parse_single(parts.uri.query(), known)
        .map_err(|problem| problem.prefix_detail("invalid watch request (text/event-stream)"))?;
    Ok(prefix.unwrap_or_default())
}

async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    bucket: String,
    target: Target,
) -> Result<HttpResponse, Problem> {
    let sessions = parse_last_event_id(&parts.headers)?;
    gateway.backend.check_reads(&bucket)?;
    gateway.backend.ready().map_err(not_ready_problem)?;
    let (mut watch, account) = gateway.watch(&bucket, target);
    if let Some(sessions) = sessions {
        gateway.charge_requests(sessions.len())?;
        watch.resume(sessions).await;
    }
    let guard = gateway.count_watch();
    let first = timeout(FIRST_EVENT_TIME, watch.next()).await.ok();
    let events = EventStream {
        next: first.transpose().inspect_err(|_| guard.count_failure())?,
        guard,
        watch,
        account,
        readiness: ReadinessCheck::default(),
        bucket,
        gateway: gateway.clone(),
        memory: gateway.response_memory(),
    };
    let chunks = stream::unfold(Some(Box::new(events)), async |events| {
        let mut events = events?;
        // Produce the chunk in a separate task. A slow client can keep the server from polling this
        // body, which would block other streams that wait for the same throttle or encoded value.
        let task = tokio::spawn(async move { (events.next_chunk().await, events) });
        let (chunk, events) = AbortOnDropHandle::new(task).await.ok()?;
        Some(match chunk? {
            Ok(chunk) => (chunk, Some(events)),
            Err(problem) => {
                events.guard.count_failure();
                // `EventSource` always reconnects, so a permanent error sets a long retry delay.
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
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, EVENT_STREAM);
    headers.insert(VARY, HeaderValue::from_static("accept"));
    // Disable proxy buffering, or nginx would delay events until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

fn not_ready_problem(reason: String) -> Problem {
    let detail = format!("node is not ready: {reason}; retry the watch on another node.");
    Problem::new(ProblemKind::NotReady, detail)
}

/// Builds an event id from the most recently changed keys and their session tokens.
fn build_event_id(watcher: &Watcher) -> String {
    let mut parts = Vec::new();
    let mut length = 0;
    for (key, session) in watcher.sessions().take(ID_SESSIONS_MAX) {
        let part = [key.as_bytes(), session]
            .map(|bytes| URL_SAFE_NO_PAD.encode(bytes))
            .join(".");
        if length + part.len() < ID_BYTES_MAX {
            length += part.len() + 1;
            parts.push(part);
        }
    }
    parts.join(",")
}

/// Parses the keys and session tokens in `Last-Event-ID`. Returns `None` if the request has no id.
fn parse_last_event_id(headers: &HeaderMap) -> Result<Option<Vec<(String, Bytes)>>, Problem> {
    let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    let parts = id.to_str().unwrap_or_default().splitn(ID_SESSIONS_MAX, ',');
    let sessions: Option<Vec<_>> = parts.map(parse_key_and_session).collect();
    sessions.map(Some).ok_or_else(|| {
        Problem::malformed(
            "invalid header 'last-event-id'; pass the id of a previous event unchanged.",
        )
    })
}

fn parse_key_and_session(part: &str) -> Option<(String, Bytes)> {
    let (key, session) = part.split_once('.')?;
    let key = URL_SAFE_NO_PAD.decode(key).ok()?;
    let session = URL_SAFE_NO_PAD.decode(session).ok()?;
    Some((String::from_utf8(key).ok()?, session.into()))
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

/// An encoded value shared by all streams of a watcher, with its memory reservation.
struct CachedPayload {
    text: Bytes,
    _memory: ResourcePermit,
}

impl AsRef<[u8]> for CachedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// The server-sent event stream of one client.
struct EventStream {
    watch: Watch,
    account: WatchAccount,
    readiness: ReadinessCheck,
    guard: WatchGuard,
    /// An event that was taken from the watch, and not sent yet.
    next: Option<Event>,
    bucket: String,
    gateway: Gateway,
    memory: ResponseMemory,
}

impl EventStream {
    /// Waits for the next chunk of the response. Returns `None` when the frontend shuts down.
    async fn next_chunk(&mut self) -> Option<Result<Vec<Bytes>, Problem>> {
        let shutdown = self.gateway.wait_for_shutdown();
        tokio::select! {
            biased;
            () = shutdown => None,
            chunk = self.wait_for_chunk() => Some(chunk),
        }
    }

    async fn wait_for_chunk(&mut self) -> Result<Vec<Bytes>, Problem> {
        let started = Instant::now();
        let interval = TOKEN_CHECK_INTERVAL;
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
            ready.map_err(not_ready_problem)?;
            if may_send && let Some(event) = &self.next {
                self.account.throttle.acquire_time_slice(CHUNK_STEPS).await;
                if let Ok(estimate) = self.memory.reserve(payload_bytes(event) + 2 * CHUNK_BYTES) {
                    let pieces = self.encode_chunk().await?;
                    let size = pieces.iter().map(Bytes::len).sum();
                    self.account.throttle.charge(size);
                    // Replace the estimated reservation with one for the actual size.
                    drop(estimate);
                    let memory = self.memory.reserve(size)?;
                    return Ok(pieces
                        .into_iter()
                        .map(|piece| memory.attach_to(piece))
                        .collect());
                }
                sleep(MEMORY_PAUSE).await;
            }
            if started.elapsed() + interval > HEARTBEAT {
                return Ok(vec![Bytes::from_static(b":\n\n")]);
            }
        }
    }

    /// Encodes the next event, and any small events that are ready after it. Large values are not
    /// copied.
    async fn encode_chunk(&mut self) -> Result<Vec<Bytes>, Problem> {
        let mut pieces = Vec::new();
        let mut text = Vec::new();
        while let Some(event) = self.next.take() {
            self.account.throttle.charge(EVENT_STEPS);
            match event {
                Event::Key(key, Some(snapshot)) => {
                    text.extend(b"event: value\ndata: ");
                    let data = self.encode_cached(&key, &snapshot).await?;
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
            let next_fits = self
                .next
                .as_ref()
                .is_some_and(|next| text.len() + payload_bytes(next) <= CHUNK_BYTES);
            if !pieces.is_empty() || !next_fits {
                break;
            }
            text.extend(b"\n\n");
        }
        text.extend(format!("\nid: {}\n\n", self.watch.inspect(build_event_id)?).bytes());
        pieces.push(text.into_boxed_slice().into());
        Ok(pieces)
    }

    /// Returns the data of a `value` event. The first stream to encode it caches it for the others,
    /// if memory allows.
    async fn encode_cached(&self, key: &str, snapshot: &Snapshot) -> Result<Bytes, Problem> {
        // The cell stores only `Ok` values, so a result that must not be cached is returned as
        // `Err`.
        let encode_for_cache = || async move {
            let text = self.encode(key, snapshot).await.map_err(Err)?;
            let mut _memory = self.account.cache_permit();
            if self.watch.is_shared() && _memory.grow(size_of::<CachedPayload>() + text.len()) {
                Ok(Bytes::from_owner(CachedPayload { text, _memory }))
            } else {
                Err(Ok(text))
            }
        };
        let cached = snapshot.encoded.get_or_try_init(encode_for_cache).await;
        cached.cloned().or_else(identity)
    }

    async fn encode(&self, key: &str, snapshot: &Snapshot) -> Result<Bytes, Problem> {
        let mut text = Vec::new();
        let mut yielded_at = 0;
        for piece in render_item(key.to_owned(), snapshot.content.clone())?.into_bytes() {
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
fn payload_bytes(event: &Event) -> usize {
    let Event::Key(_, Some(snapshot)) = event else {
        return 0;
    };
    let encoded = snapshot.encoded.get();
    encoded.map_or(2 * snapshot.content.bytes(), Bytes::len)
}
