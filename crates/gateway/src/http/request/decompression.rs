//! Streaming decompression of request bodies, safe against decompression bombs.
//!
//! A few kilobytes can decompress to gigabytes, so a body is decompressed in chunks, and the caller
//! stops reading when it reaches a limit.

use std::io;
use std::pin::Pin;

use async_compression::tokio::bufread::{GzipDecoder, ZstdDecoder};
use async_compression::zstd::DParameter;
use axum::body::{Body, HttpBody as _};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_ENCODING;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::StreamReader;

use crate::http::problem::{Problem, ProblemKind};
use crate::http::slices::{next_data, stream_slices};

/// The maximum size of a decompressed chunk.
const PIECE_BYTES: usize = 64 << 10;

/// How many compressed bytes are fed to the decoder at a time.
const INPUT_SLICE_BYTES: usize = 4 << 10;

/// The memory overhead of a decoder, excluding its output.
const DECODER_BYTES: usize = 512 << 10;

/// The base-2 logarithm of the largest accepted zstd window, which is the amount of output that a
/// decoder retains. RFC 9659 requires at least 8 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

/// Reads a request body, and decompresses it if necessary.
pub(crate) enum BodyReader<'a> {
    /// An uncompressed body.
    Plain(&'a mut Body),
    /// A decoder for a compressed body, and a buffer for one chunk of output.
    Decoded(Pin<Box<dyn AsyncRead + Send + 'a>>, Vec<u8>),
}

impl<'a> BodyReader<'a> {
    /// Creates a reader for the body's `Content-Encoding`.
    pub(crate) fn new(headers: &HeaderMap, body: &'a mut Body) -> Result<Self, Problem> {
        let codings: Vec<String> = headers
            .get_all(CONTENT_ENCODING)
            .iter()
            .flat_map(|value| value.to_str().unwrap_or("?").split(','))
            .map(|coding| coding.trim().to_ascii_lowercase())
            .filter(|coding| !coding.is_empty() && coding != "identity")
            .collect();
        let codings = codings.join(", ");
        if codings.is_empty() {
            return Ok(BodyReader::Plain(body));
        }
        // The decoder is fed small slices, because even input that decompresses to nothing, such as
        // empty gzip members, costs CPU time.
        let slices = Box::pin(stream_slices(body, INPUT_SLICE_BYTES).map_err(io::Error::other));
        let compressed = StreamReader::new(slices);
        let decoder: Pin<Box<dyn AsyncRead + Send>> = match codings.as_str() {
            "gzip" | "x-gzip" => {
                let mut decoder = GzipDecoder::new(compressed);
                // A gzip stream may have several members. By default, the decoder drops all but the
                // first.
                decoder.multiple_members(true);
                Box::pin(decoder)
            }
            "zstd" => {
                let window = DParameter::window_log_max(ZSTD_WINDOW_LOG_MAX);
                let mut decoder = ZstdDecoder::with_params(compressed, &[window]);
                decoder.multiple_members(true);
                Box::pin(decoder)
            }
            _ => {
                return Err(Problem::new(
                    ProblemKind::UnsupportedEncoding,
                    format!(
                        "unsupported content encoding '{codings}'; use gzip, zstd or no encoding."
                    ),
                ));
            }
        };
        Ok(BodyReader::Decoded(decoder, vec![0; PIECE_BYTES]))
    }

    /// Returns the length that the client declared, if the body is uncompressed.
    pub(crate) fn declared_length(&self) -> Option<u64> {
        match self {
            BodyReader::Plain(body) => body.size_hint().exact(),
            BodyReader::Decoded(..) => None,
        }
    }

    /// Returns the decoder's memory overhead, or 0 for an uncompressed body.
    pub(crate) fn decoder_bytes(&self) -> usize {
        match self {
            BodyReader::Plain(_) => 0,
            BodyReader::Decoded(..) => DECODER_BYTES,
        }
    }

    /// Returns the next chunk or an error message, or `None` at the end of the body.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, String>> {
        match self {
            BodyReader::Plain(body) => {
                let data = next_data(body).await?;
                Some(data.map_err(|error| error.to_string()))
            }
            BodyReader::Decoded(decoder, piece) => {
                // A decoder can produce many chunks without waiting for the network. Yield between
                // them, because the node runs on this thread.
                tokio::task::yield_now().await;
                match decoder.read(piece).await {
                    Ok(0) => None,
                    Ok(length) => Some(Ok(Bytes::copy_from_slice(&piece[..length]))),
                    Err(error) => Some(Err(format!("decompression failed: {error}"))),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use async_compression::tokio::write::{GzipEncoder, ZstdEncoder};
    use axum::http::HeaderValue;
    use futures_util::stream;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    async fn gzip(data: &[u8]) -> Vec<u8> {
        let mut encoder = GzipEncoder::new(Vec::new());
        encoder.write_all(data).await.unwrap();
        encoder.shutdown().await.unwrap();
        encoder.into_inner()
    }

    async fn zstd(data: &[u8]) -> Vec<u8> {
        let mut encoder = ZstdEncoder::new(Vec::new());
        encoder.write_all(data).await.unwrap();
        encoder.shutdown().await.unwrap();
        encoder.into_inner()
    }

    /// Reads a body that arrives in three-byte frames.
    async fn read(coding: &'static str, body: Vec<u8>) -> Result<Vec<u8>, String> {
        let pieces: Vec<_> = body.chunks(3).map(Bytes::copy_from_slice).collect();
        let mut body = Body::from_stream(stream::iter(pieces.into_iter().map(Ok::<_, io::Error>)));
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
        let mut content =
            BodyReader::new(&headers, &mut body).map_err(|e| e.detail().to_owned())?;
        let mut all = Vec::new();
        while let Some(piece) = content.next().await {
            all.extend_from_slice(&piece?);
        }
        Ok(all)
    }

    #[tokio::test]
    async fn all_members_of_a_body_are_decompressed() {
        let one = vec![b'1'; 100_000];
        let two = b"two".to_vec();
        let both = [one.clone(), two.clone()].concat();
        for (coding, first, second) in [
            ("gzip", gzip(&one).await, gzip(&two).await),
            ("X-GZIP", gzip(&one).await, gzip(&two).await),
            ("identity, zstd", zstd(&one).await, zstd(&two).await),
        ] {
            let read = read(coding, [first, second].concat()).await;
            assert!(read.as_ref() == Ok(&both), "{coding}: {:?}", read.err());
        }
        assert_eq!(read("Identity", two.clone()).await, Ok(two));
    }

    #[tokio::test]
    async fn damaged_bodies_are_rejected() {
        for (coding, whole) in [
            ("gzip", gzip(b"value").await),
            ("zstd", zstd(b"value").await),
        ] {
            let half = whole[..whole.len() / 2].to_vec();
            let trailing = b"garbage".to_vec();
            for damaged in [
                Vec::new(),
                half,
                b"value".to_vec(),
                [whole, trailing].concat(),
            ] {
                let error = read(coding, damaged.clone()).await.unwrap_err();
                assert!(
                    error.contains("decompression failed"),
                    "{coding} {damaged:?}: {error}"
                );
            }
        }
    }

    #[tokio::test]
    async fn unknown_and_repeated_encodings_are_rejected() {
        for coding in ["br", "gzip, gzip", "gzip, zstd"] {
            let error = read(coding, Vec::new()).await.unwrap_err();
            assert!(error.contains(coding), "{error}");
        }
    }

    /// Without the window limit, a few bytes of input could make a decoder allocate up to 2 GiB.
    #[tokio::test]
    async fn a_zstd_frame_with_a_huge_window_is_rejected() {
        // The magic number, a descriptor without content size, and a window of 2^31 bytes.
        let frame = [0x28, 0xb5, 0x2f, 0xfd, 0x00, 21 << 3, 0x01, 0x00, 0x00];
        let error = read("zstd", frame.to_vec()).await.unwrap_err();
        assert!(error.contains("decompression failed"), "{error}");
    }
}
