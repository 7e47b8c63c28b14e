//! Key listings: one page as a JSON document, or the whole bucket as newline-delimited JSON.
//!
//! `GET /v1/buckets/B/keys` returns `{"keys": [...], "next": "..."}`. `next` is the `after` of the
//! next request, or null at the end (see `cursor`).
//!
//! With `Accept: application/x-ndjson` it returns a line `{"key":"..."}` for each key, to the end
//! of the bucket or to `limit`. The gateway requests a page only when the client has read the
//! previous one, so a slow reader costs one page of memory. That page is reserved before the stream
//! begins.
//!
//! With `values=true`, the response includes each key's values, in the same format as batch
//! results. A page is then `{"items": [{"key": "...", "context": "...", "siblings": [...]}],
//! "next": "..."}`, and a stream has one item per line.
//!
//! Once a stream has started, an error can no longer change the HTTP status, so the last line is
//! `{"error":{...}}` with the problem document. The gateway also aborts the connection, so that
//! even clients that ignore this line do not mistake the listing for a complete one.

use std::io;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::{
    BUCKET_BYTES_MAX, Backoff, Header, KEY_BYTES_MAX, KeyContent, LIST_KEYS_DEFAULT, LIST_KEYS_MAX,
    ListRequest, Listing, Request, Response, Trace,
};
use serde::Serialize;

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::decode_segment;
use crate::http::request::params::{self, Operation, ParamError, Params};
use crate::http::request::{accept, cursor};
use crate::http::response::crdt;
use crate::http::response::memory::{MemoryGuard, ResponseMemory};
use crate::http::response::render::{JSON, NDJSON};
use crate::http::response::siblings::{self, SegmentedBody};
use crate::shared::access::RestrictedBackend;

/// The number of attempts per page before the stream is aborted. With exponential backoff, they
/// outlast a brief overload or a node failure.
const ATTEMPTS_MAX: u32 = 5;
const BACKOFF: Backoff = Backoff::from_millis(50, 400);

/// The memory reserved for a stream: one page of maximum-length keys. A page with larger values
/// reserves more.
const PAGE_BYTES_MAX: usize = LIST_KEYS_DEFAULT as usize * KEY_BYTES_MAX;

/// The default size limit for the values in one page, in bytes.
const VALUE_BYTES_DEFAULT: u32 = 1024 * 1024;

/// The parameters of a listing.
pub(super) struct ListingRequest {
    header: Header,
    list: ListRequest,
    /// How many keys are still to be returned. For a stream, this may be more than one page.
    remaining: u64,
}

/// Responds to a listing of the bucket in the path.
pub(crate) async fn list_keys(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_segment("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let params = params::parse(Operation::List, parts.uri.query())?;
    let is_stream = accept::wants_ndjson(&parts.headers);
    let request = ListingRequest::new(bucket, params, is_stream, gateway.trace)?;
    if is_stream {
        let memory = gateway.response_memory();
        let reservation = memory.reserve(PAGE_BYTES_MAX)?;
        respond_with_stream(gateway.backend.clone(), request, memory, reservation).await
    } else {
        respond_with_page(&gateway.backend, request).await
    }
}

impl ListingRequest {
    /// `is_stream` is whether the listing may have more than one page.
    pub(super) fn new(
        bucket: String,
        params: Params,
        is_stream: bool,
        trace: Option<Trace>,
    ) -> Result<Self, Problem> {
        let no_effect = |name, reason| Err(ParamError::NoEffect { name, why: reason }.into());
        if params.max_bytes > 0 && !params.values {
            return no_effect("max_bytes", "requires values=true");
        }
        if params.options.sloppy == Some(true) {
            return no_effect("sloppy", "sloppy quorums are not supported for listings");
        }
        let remaining = match params.limit {
            None if is_stream => u64::MAX,
            None => u64::from(LIST_KEYS_DEFAULT),
            Some(limit) if !is_stream && limit > u64::from(LIST_KEYS_MAX) => {
                return Err(ParamError::InvalidArgument {
                    name: "limit",
                    value: limit.to_string(),
                    why: format!(
                        "maximum page size is {LIST_KEYS_MAX} keys; paginate with after= or \
                         stream with Accept: application/x-ndjson"
                    ),
                }
                .into());
            }
            Some(limit) => limit,
        };
        Ok(ListingRequest {
            header: Header {
                timeout_ms: params.timeout_ms,
                trace,
                ..Header::default()
            },
            list: ListRequest {
                bucket,
                prefix: params.prefix,
                start: params.start,
                end: params.end,
                reverse: params.reverse,
                after: params.after,
                limit: 0,
                bytes_max: match params.max_bytes {
                    0 => VALUE_BYTES_DEFAULT,
                    bytes => bytes,
                },
                options: params.options,
                values: params.values,
                partition: None,
            },
            remaining,
        })
    }

    /// Fetches the next page, with at most `keys_max` keys.
    async fn next_page(
        &mut self,
        backend: &RestrictedBackend,
        keys_max: u32,
    ) -> Result<Listing, Problem> {
        self.list.limit = u32::try_from(self.remaining)
            .unwrap_or(u32::MAX)
            .min(keys_max);
        let request = Request::List(self.list.clone());
        match backend.call(self.header.clone(), request).await {
            Response::Listed(listing) => {
                self.remaining = self.remaining.saturating_sub(listing.keys.len() as u64);
                self.list.after = listing.next.clone().or(self.list.after.take());
                if listing.next.is_none() {
                    self.remaining = 0;
                }
                Ok(listing)
            }
            Response::Rejected(rejection) => Err(rejection.into()),
            Response::QuorumTimeout(timeout) => Err(timeout.into()),
            response => {
                tracing::error!(
                    response = response.name(),
                    "unexpected backend response to list request"
                );
                Err(Problem::new(
                    ProblemKind::Internal,
                    "internal error: unexpected backend response.",
                ))
            }
        }
    }

    /// Like [`ListingRequest::next_page`], but retries after transient errors.
    pub(super) async fn next_page_with_retries(
        &mut self,
        backend: &RestrictedBackend,
        keys_max: u32,
    ) -> Result<Listing, Problem> {
        for retries in 0..ATTEMPTS_MAX - 1 {
            match self.next_page(backend, keys_max).await {
                Err(problem) if problem.is_transient() => {
                    tokio::time::sleep(BACKOFF.delay(retries)).await
                }
                result => return result,
            }
        }
        self.next_page(backend, keys_max).await
    }
}

/// Responds with a single page as a JSON document.
async fn respond_with_page(
    backend: &RestrictedBackend,
    mut request: ListingRequest,
) -> Result<HttpResponse, Problem> {
    let listing = request.next_page(backend, LIST_KEYS_MAX).await?;
    let next = to_json(&listing.next.as_deref().map(cursor::encode));
    let mut body = if request.list.values {
        let mut body = b"{\"items\":[".to_vec();
        for (index, item) in render_items(listing)?.into_iter().enumerate() {
            if index > 0 {
                body.push(b',');
            }
            item.append_to(&mut body);
        }
        body.push(b']');
        body
    } else {
        format!("{{\"keys\":{}", to_json(&listing.keys)).into_bytes()
    };
    body.extend(format!(",\"next\":{next}}}").into_bytes());
    let mut response = HttpResponse::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, JSON);
    headers.insert(VARY, HeaderValue::from_static("accept"));
    headers.insert(CONTENT_LENGTH, body.len().into());
    *response.body_mut() = Body::from(body);
    Ok(response)
}

/// Renders each listed key and its values as JSON.
fn render_items(listing: Listing) -> Result<Vec<SegmentedBody>, Problem> {
    let contents = listing.keys.into_iter().zip(listing.contents);
    contents
        .map(|(key, content)| render_item(key, content))
        .collect()
}

/// Renders a key and its values as single-line JSON.
pub(super) fn render_item(key: String, content: KeyContent) -> Result<SegmentedBody, Problem> {
    match content {
        KeyContent::Values { siblings, context } => {
            let opening = format!("{{\"key\":{},", to_json(&key));
            Ok(siblings::json(&opening, siblings, &context, None))
        }
        KeyContent::Crdt(crdt) => {
            let mut document = crdt::to_document(&crdt)?;
            document["key"] = key.into();
            Ok(SegmentedBody::from_json(document.to_string()))
        }
    }
}

/// Serialises a value to JSON, which cannot fail for strings and lists of strings.
fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// The state of a streaming listing.
enum StreamState {
    /// A page has arrived, and its lines can be sent.
    Lines(RestrictedBackend, ListingRequest, Listing),
    /// The lines were sent, and there may be more pages.
    More(RestrictedBackend, ListingRequest),
}

/// Streams all pages as newline-delimited JSON. The first page is fetched before the response
/// begins, so that a rejection gets an HTTP status.
async fn respond_with_stream(
    backend: RestrictedBackend,
    mut request: ListingRequest,
    memory: ResponseMemory,
    reservation: MemoryGuard,
) -> Result<HttpResponse, Problem> {
    let first = request.next_page(&backend, LIST_KEYS_DEFAULT).await?;
    let pages = stream::unfold(
        Some(StreamState::Lines(backend, request, first)),
        async |state| {
            let (backend, mut request, mut listing) = match state? {
                StreamState::Lines(backend, request, listing) => (backend, request, listing),
                StreamState::More(_, ListingRequest { remaining: 0, .. }) => return None,
                StreamState::More(backend, mut request) => {
                    match request
                        .next_page_with_retries(&backend, LIST_KEYS_DEFAULT)
                        .await
                    {
                        Ok(listing) => (backend, request, listing),
                        Err(problem) => return Some((Err(problem), None)),
                    }
                }
            };
            // Skip empty pages, because a response chunk must not be empty. An empty page does not
            // mean that the listing has ended.
            while listing.keys.is_empty() && request.remaining > 0 {
                match request
                    .next_page_with_retries(&backend, LIST_KEYS_DEFAULT)
                    .await
                {
                    Ok(next) => listing = next,
                    Err(problem) => return Some((Err(problem), None)),
                }
            }
            if listing.keys.is_empty() {
                return None;
            }
            let lines = if request.list.values {
                render_items(listing).map(encode_item_lines)
            } else {
                Ok(encode_key_lines(&listing.keys))
            };
            Some((lines, Some(StreamState::More(backend, request))))
        },
    );
    let pages = pages.flat_map(move |lines| {
        let held = lines.and_then(|lines| match lines.len() {
            length if length <= PAGE_BYTES_MAX => Ok(reservation.attach_to(lines)),
            length => Ok(memory.reserve(length)?.attach_to(lines)),
        });
        match held {
            Ok(lines) => stream::iter([Ok(lines)]).left_stream(),
            Err(problem) => abort_stream(&problem).right_stream(),
        }
    });
    let mut response = HttpResponse::new(Body::from_stream(pages));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, NDJSON);
    headers.insert(VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

/// Ends a stream by sending an error line and then aborting the response.
fn abort_stream(problem: &Problem) -> impl futures_util::Stream<Item = io::Result<Bytes>> + use<> {
    tracing::warn!("listing aborted");
    stream::iter([Ok(encode_error_line(problem))]).chain(stream::once(async {
        // Yield so that the server sends the error line before the response is aborted.
        tokio::task::yield_now().await;
        Err(io::Error::other(
            "listing aborted; see the last line of the response",
        ))
    }))
}

fn encode_key_lines(keys: &[String]) -> Bytes {
    #[derive(Serialize)]
    struct JsonLine<'a> {
        key: &'a str,
    }
    let size = keys.iter().map(|key| key.len() + 12).sum();
    let mut lines = Vec::with_capacity(size);
    for key in keys {
        append_json_line(&mut lines, &JsonLine { key });
    }
    lines.into()
}

fn encode_item_lines(items: Vec<SegmentedBody>) -> Bytes {
    let mut lines = Vec::new();
    for item in items {
        item.append_to(&mut lines);
        lines.push(b'\n');
    }
    lines.into()
}

fn encode_error_line(problem: &Problem) -> Bytes {
    #[derive(Serialize)]
    struct JsonLine<'a> {
        error: &'a Problem,
    }
    let mut lines = Vec::new();
    append_json_line(&mut lines, &JsonLine { error: problem });
    lines.into()
}

fn append_json_line(lines: &mut Vec<u8>, value: &impl Serialize) {
    // Writing to memory cannot fail, and strings always serialise.
    let _ = serde_json::to_writer(&mut *lines, value);
    lines.push(b'\n');
}
