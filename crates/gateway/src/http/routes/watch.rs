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

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_news::{Event, Target, Watch, WatchError, Watcher};
use quorate_protocol::{BUCKET_BYTES_MAX, KEY_BYTES_MAX, Refusal};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::listing::item;
use crate::http::gateway::{Closing, Gateway};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, bounded};
use crate::http::request::params;
use crate::http::response::answers::EVENT_STREAM;
use crate::http::response::memory::ResponseMemory;
use crate::shared::connections::OpenWatch;
use crate::shared::news::TOKEN_CHECK_INTERVAL;

/// How long the response waits for the first event. A problem within this time gets an HTTP status.
const FIRST_EVENT_TIME: Duration = Duration::from_secs(2);
/// A quiet stream sends a comment about this often. So proxies keep it open, and clients notice
/// its loss.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// The pause of a stream whose client has used up its memory for responses.
const MEMORY_PAUSE: Duration = Duration::from_millis(100);
/// A chunk takes no more events once it has this size, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// The id of an event has at most this many sessions, and this many bytes. Proxies limit the size
/// of headers.
const ID_SESSIONS_MAX: usize = 4;
const ID_BYTES_MAX: usize = 4 << 10;

/// Watches the key in the path.
pub(crate) async fn on_key(
    gateway: &Gateway,
    parts: &Parts,
    path: KeyPath<'_>,
) -> Result<Response, Problem> {
    let target = path.decode()?;
    prefix_in(parts, &[])?;
    respond(gateway, parts, target.bucket, Target::Key(target.key)).await
}

/// Watches the keys of the bucket in the path that have the prefix in the query.
pub(crate) async fn on_keys(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<Response, Problem> {
    let bucket = bounded("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let prefix = prefix_in(parts, &["prefix"])?;
    if prefix.len() > KEY_BYTES_MAX {
        let why = format!("A prefix has at most {KEY_BYTES_MAX} bytes.");
        return Err(Problem::new(ProblemKind::BadParameter, why));
    }
    respond(gateway, parts, bucket, Target::Prefix(prefix)).await
}

/// Reads the query. It may have only these parameters, although the route has others.
fn prefix_in(parts: &Parts, known: &[&'static str]) -> Result<String, Problem> {
    let prefix = params::at_most_one(parts.uri.query(), known);
    let prefix = prefix.map_err(|problem| problem.within("In a watch (text/event-stream)"))?;
    Ok(prefix.unwrap_or_default())
}

async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    bucket: String,
    target: Target,
) -> Result<Response, Problem> {
    gateway.backend.check_reads(&bucket)?;
    let mut watch = gateway.watch(parts, &bucket, target);
    if let Some(sessions) = sessions_of(&parts.headers) {
        gateway.charge_requests(sessions.len())?;
        watch.resume(sessions).await;
    }
    let open = OpenWatch::new(parts.extensions.get().cloned().unwrap_or_default());
    let first = timeout(FIRST_EVENT_TIME, watch.next()).await.ok();
    let events = Events {
        next: first.transpose().inspect_err(|_| open.count_failure())?,
        open,
        watch,
        bucket,
        gateway: gateway.clone(),
        memory: gateway.response_memory(parts),
        closing: parts.extensions.get().cloned(),
    };
    let chunks = stream::unfold(Some(Box::new(events)), async |events| {
        let mut events = events?;
        Some(match events.next_chunk().await? {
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
                (text.into(), None)
            }
        })
    });
    let chunks = stream::iter([Bytes::from_static(b"retry: 1000\n\n")]).chain(chunks);
    let mut response = Response::new(Body::from_stream(chunks.map(Ok::<_, Infallible>)));
    let out = response.headers_mut();
    out.insert(CONTENT_TYPE, EVENT_STREAM);
    out.insert(VARY, HeaderValue::from_static("accept"));
    // Otherwise nginx holds events back until its buffer is full.
    out.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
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

/// The keys and sessions in `Last-Event-ID`. `None` if the request has no id of this form.
fn sessions_of(headers: &HeaderMap) -> Option<Vec<(String, Bytes)>> {
    let id = headers.get("last-event-id")?.to_str().ok()?;
    let parse = |part: &str| {
        let (key, session) = part.split_once('.')?;
        let [key, session] = [key, session].map(|text| URL_SAFE_NO_PAD.decode(text).ok());
        Some((String::from_utf8(key?).ok()?, session?.into()))
    };
    id.split(',').take(ID_SESSIONS_MAX).map(parse).collect()
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Problem {
        let is_transient = error == WatchError::NoMemory;
        let problem = Problem::from(Refusal::from(error));
        match is_transient {
            true => Problem::new(ProblemKind::Overloaded, problem.detail()),
            false => problem,
        }
    }
}

/// The stream of one client.
struct Events {
    watch: Watch,
    open: OpenWatch,
    /// An event that was taken from the watch, and not sent yet.
    next: Option<Event>,
    bucket: String,
    gateway: Gateway,
    memory: ResponseMemory,
    closing: Option<Closing>,
}

impl Events {
    /// Waits for the next part of the response. `None` if the port closes.
    async fn next_chunk(&mut self) -> Option<Result<Bytes, Problem>> {
        let mut closing = self.closing.clone();
        let closes = async {
            closing
                .as_mut()?
                .0
                .wait_for(|closes| *closes)
                .await
                .ok()
                .map(drop)
        };
        tokio::select! {
            biased;
            Some(()) = closes => None,
            chunk = self.wait_for_chunk() => Some(chunk),
        }
    }

    async fn wait_for_chunk(&mut self) -> Result<Bytes, Problem> {
        let began = Instant::now();
        let interval = match self.gateway.has_credential() {
            true => TOKEN_CHECK_INTERVAL,
            false => HEARTBEAT,
        };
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
            if let Some(event) = self.next.as_ref().filter(|_| may_send) {
                // The text of a value may have twice its size. The chunk keeps only what it needs.
                let size = match event {
                    Event::Key(_, Some(content)) => 2 * content.bytes(),
                    _ => 0,
                };
                if self.memory.reserve(size + 2 * CHUNK_BYTES).is_ok() {
                    let chunk = self.chunk()?;
                    return Ok(self.memory.reserve(chunk.len())?.keep(chunk));
                }
                sleep(MEMORY_PAUSE).await;
            }
            if began.elapsed() >= HEARTBEAT {
                return Ok(Bytes::from_static(b":\n\n"));
            }
        }
    }

    /// The next event, and the small ones that are ready behind it.
    fn chunk(&mut self) -> Result<Bytes, Problem> {
        let mut text = Vec::new();
        while let Some(event) = self.next.take() {
            match event {
                Event::Key(key, Some(content)) => {
                    text.extend(b"event: value\ndata: ");
                    let item = item(key.to_string(), Arc::unwrap_or_clone(content))?;
                    item.into_bytes()
                        .for_each(|bytes| text.extend_from_slice(&bytes));
                }
                Event::Key(key, None) => {
                    text.extend(format!("event: absent\ndata: {}", json!({ "key": *key })).bytes());
                }
                Event::Ready => text.extend(b"event: ready\ndata: {}"),
            }
            self.next = self.watch.try_next()?;
            let size = match &self.next {
                Some(Event::Key(_, Some(content))) => content.bytes(),
                Some(_) => 0,
                None => break,
            };
            if text.len() + size > CHUNK_BYTES {
                break;
            }
            text.extend(b"\n\n");
        }
        text.extend(format!("\nid: {}\n\n", self.watch.inspect(id_of)?).bytes());
        Ok(text.into_boxed_slice().into())
    }
}
