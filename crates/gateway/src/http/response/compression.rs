//! Compresses responses for clients that accept gzip or zstd.
//!
//! The node handles all requests on one thread, and compression is by far the slowest part of a
//! response. It therefore runs on another thread, one slice of one response at a time, so a client
//! that requests a lot of text delays only other compressed responses.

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
use crate::http::slices::stream_slices;
use crate::http::tags::COMPRESSED_SUFFIX;

/// The minimum size of a response to compress, in bytes. For smaller ones, encoding would cost more
/// than it saves.
const SIZE_MIN: usize = 16 << 10;

/// How many bytes are compressed at a time. A slice takes about a millisecond, which keeps
/// compression fair between responses.
const SLICE_BYTES: usize = 64 << 10;

/// The memory reserved per encoder until the client has read the response. It is sized for zstd,
/// which needs more than gzip.
const ENCODER_BYTES: usize = 3 << 19;

/// Limits compression to one CPU core: a task must hold the only permit to compress a slice.
static PERMIT: Semaphore = Semaphore::const_new(1);

/// Compresses a response if that is worthwhile and the client accepts it.
pub(crate) fn compress(
    request_headers: &HeaderMap,
    mut response: HttpResponse,
    memory: &ResponseMemory,
) -> HttpResponse {
    if !should_compress(&response) {
        return response;
    }
    let headers = response.headers_mut();
    headers.append(VARY, HeaderValue::from_static("accept-encoding"));
    let Some((coding, encoder)) = Encoder::negotiate(request_headers) else {
        return response;
    };
    // If no memory is available for an encoder, the response is sent uncompressed.
    let Ok(memory) = memory.reserve(ENCODER_BYTES) else {
        return response;
    };
    let unterminated_tag = headers
        .get(ETAG)
        .and_then(|tag| tag.to_str().ok())
        .and_then(|tag| tag.strip_suffix('"'));
    if let Some(tag) = unterminated_tag
        && let Ok(tag) = HeaderValue::try_from(format!("{tag}{COMPRESSED_SUFFIX}\""))
    {
        headers.insert(ETAG, tag);
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    response.map(|body| {
        let compressed = compress_slices(stream_slices(body, SLICE_BYTES), encoder);
        Body::from_stream(compressed.map(move |data| data.map(|data| memory.attach_to(data))))
    })
}

/// An encoder that buffers its output until [`Encoder::encode`] returns it.
enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    /// Returns the name of the best encoding that the client accepts, and an encoder for it. If the
    /// header has weights (`gzip;q=0`), the client may prefer another encoding, so nothing is
    /// compressed.
    fn negotiate(request_headers: &HeaderMap) -> Option<(&'static str, Encoder)> {
        let accepted: Vec<&str> = request_headers
            .get_all(ACCEPT_ENCODING)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect();
        let accepted = accepted.join(",").to_ascii_lowercase();
        if accepted.contains(';') {
            return None;
        }
        if accepted.contains("zstd") {
            let encoder = zstd::Encoder::new(Vec::new(), 1).ok()?;
            return Some(("zstd", Encoder::Zstd(encoder)));
        }
        if accepted.contains("gzip") {
            let encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            return Some(("gzip", Encoder::Gzip(encoder)));
        }
        None
    }

    /// Compresses and flushes a slice, so that the client can decompress it immediately. `None`
    /// ends the stream. Returns the compressed bytes, and the encoder for the next slice.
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
fn compress_slices(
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

fn should_compress(response: &HttpResponse) -> bool {
    response.extensions().get::<SharedBody>().is_none()
        && matches!(
            response.status(),
            StatusCode::OK | StatusCode::MULTIPLE_CHOICES
        )
        && memory::content_length(response).is_none_or(|length| length >= SIZE_MIN)
        && is_text(response.headers())
        // Event streams are not compressed: an encoder would delay events, and hold a lot of memory
        // for the duration of the watch.
        && response.headers().get(CONTENT_TYPE) != Some(&EVENT_STREAM)
}

/// Whether the content type is text, which is worth compressing. Images and archives are already
/// compressed, and a value without a content type has an unknown format.
fn is_text(headers: &HeaderMap) -> bool {
    let content_type = headers
        .get(CONTENT_TYPE)
        .and_then(|text| text.to_str().ok());
    let media_type = content_type
        .and_then(|text| text.split(';').next())
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let kinds = ["json", "xml", "javascript", "yaml", "urlencoded", "text"];
    media_type.starts_with("text/") || kinds.iter().any(|kind| media_type.ends_with(kind))
}
