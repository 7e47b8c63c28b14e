//! Compresses responses for clients that accept gzip or zstd.
//!
//! The node handles all requests on one thread. Compression is much slower than everything else
//! that a response needs. So another thread compresses, one slice of one response at a time. A
//! client that requests much text delays only other compressed responses.

use std::io::{self, Write as _};

use axum::body::Body;
use axum::http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
    HeaderValue, VARY,
};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::Semaphore;

use super::memory::{self, ResponseMemory, SharedBody};
use super::render::EVENT_STREAM;
use crate::http::slices::slices;
use crate::http::tags::TAG_END;

/// Smaller responses are not compressed. The encoder would cost more than the network gains.
const SIZE_MIN: usize = 16 << 10;

/// How many bytes are compressed at a time. This takes about a millisecond, after which other
/// responses have their turn.
const SLICE_BYTES: usize = 64 << 10;

/// The memory of a zstd encoder, which needs more than a gzip encoder. It stays in use until the
/// client has read the response.
const ENCODER_BYTES: usize = 3 << 19;

/// A task needs the permit to compress a slice. There is only one permit, so compression uses at
/// most one processor core.
static PERMIT: Semaphore = Semaphore::const_new(1);

/// Compresses a response if that is worth it and the client accepts it. `request_headers` are the
/// headers of the request.
pub(crate) fn compress(
    request_headers: &HeaderMap,
    mut response: HttpResponse,
    memory: &ResponseMemory,
) -> HttpResponse {
    if !is_worthwhile(&response) {
        return response;
    }
    let headers = response.headers_mut();
    headers.append(VARY, HeaderValue::from_static("accept-encoding"));
    let Some((coding, encoder)) = Encoder::accepted(request_headers) else {
        return response;
    };
    // Without memory for an encoder, the response is sent as it is.
    let Ok(memory) = memory.reserve(ENCODER_BYTES) else {
        return response;
    };
    let tag = headers.get(ETAG).and_then(|tag| tag.to_str().ok());
    let tag = tag.and_then(|tag| tag.strip_suffix('"'));
    if let Some(Ok(tag)) = tag.map(|tag| HeaderValue::try_from(format!("{tag}{TAG_END}\""))) {
        headers.insert(ETAG, tag);
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    response.map(|body| {
        let compressed = compressed(slices(body, SLICE_BYTES), encoder);
        Body::from_stream(compressed.map(move |data| data.map(|data| memory.keep(data))))
    })
}

/// An encoder, with the compressed bytes that were not taken yet.
enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    /// The encoder for the best coding that the client accepts, and the name of this coding. With
    /// weights (`gzip;q=0`), the client may prefer another coding, so it gets the response as it
    /// is.
    fn accepted(request_headers: &HeaderMap) -> Option<(&'static str, Encoder)> {
        let accepted = request_headers.get_all(ACCEPT_ENCODING).iter();
        let accepted: Vec<&str> = accepted.filter_map(|value| value.to_str().ok()).collect();
        let accepted = accepted.join(",").to_ascii_lowercase();
        if accepted.contains(';') {
            return None;
        }
        if accepted.contains("zstd") {
            let encoder = zstd::Encoder::new(Vec::new(), 1).ok()?;
            return Some(("zstd", Encoder::Zstd(encoder)));
        }
        let gzip = || GzEncoder::new(Vec::new(), flate2::Compression::fast());
        accepted
            .contains("gzip")
            .then(|| ("gzip", Encoder::Gzip(gzip())))
    }

    /// Compresses a slice, so that the client can decompress all of it at once. After the last
    /// slice, `None` ends the stream. Returns the compressed bytes, and the encoder for the next
    /// slice.
    fn encode(self, slice: Option<Bytes>) -> io::Result<(Vec<u8>, Option<Encoder>)> {
        match (self, slice) {
            (Encoder::Gzip(mut encoder), Some(slice)) => {
                encoder.write_all(&slice)?;
                encoder.flush()?;
                let data = std::mem::take(encoder.get_mut());
                Ok((data, Some(Encoder::Gzip(encoder))))
            }
            (Encoder::Zstd(mut encoder), Some(slice)) => {
                encoder.write_all(&slice)?;
                encoder.flush()?;
                let data = std::mem::take(encoder.get_mut());
                Ok((data, Some(Encoder::Zstd(encoder))))
            }
            (Encoder::Gzip(encoder), None) => Ok((encoder.finish()?, None)),
            (Encoder::Zstd(encoder), None) => Ok((encoder.finish()?, None)),
        }
    }
}

/// Compresses the slices of a body on another thread.
fn compressed(
    slices: impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
    encoder: Encoder,
) -> impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static {
    let state = (Box::pin(slices), Some(encoder));
    stream::try_unfold(state, async |(mut slices, encoder)| {
        let Some(encoder) = encoder else {
            return Ok(None);
        };
        let slice = slices.next().await.transpose()?;
        let permit = PERMIT.acquire().await.map_err(axum::Error::new)?;
        let encoded = tokio::task::spawn_blocking(move || encoder.encode(slice)).await;
        drop(permit);
        let encoded = encoded.map_err(axum::Error::new)?;
        let (data, encoder) = encoded.map_err(axum::Error::new)?;
        Ok(Some((Bytes::from(data), (slices, encoder))))
    })
}

fn is_worthwhile(response: &HttpResponse) -> bool {
    response.extensions().get::<SharedBody>().is_none()
        && matches!(
            response.status(),
            StatusCode::OK | StatusCode::MULTIPLE_CHOICES
        )
        && memory::length(response).is_none_or(|length| length >= SIZE_MIN)
        && is_text(response.headers())
        // An encoder holds events back, and needs much memory for as long as the watch lasts.
        && response.headers().get(CONTENT_TYPE) != Some(&EVENT_STREAM)
}

/// Whether the content type is text. Images, archives and the like are compressed already, and
/// nothing is known about values without a content type.
fn is_text(headers: &HeaderMap) -> bool {
    let content_type = headers
        .get(CONTENT_TYPE)
        .and_then(|text| text.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next());
    let media_type = media_type.unwrap_or_default().trim().to_ascii_lowercase();
    let kinds = ["json", "xml", "javascript", "yaml", "urlencoded", "text"];
    media_type.starts_with("text/") || kinds.iter().any(|kind| media_type.ends_with(kind))
}
