//! Buffers a request body, with limits on its size and memory, and a minimum transfer rate.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use quorate_protocol::{Rejection, format_duration};
use tokio::time::{Instant, timeout_at};

use super::decompression::BodyReader;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::slices::next_data;
use crate::shared::limits::Limits;
use crate::shared::min_rate;
use crate::shared::resource_pool::ResourcePermit;

/// How many bytes of a rejected body are drained before the connection is closed. Closing a socket
/// with unread bytes resets the connection, and many clients would then report the reset instead of
/// the rejection.
const LINGER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum time for which a rejected body is read and discarded.
const LINGER_TIME_MAX: Duration = Duration::from_secs(2);

/// Reads a whole body, and decompresses it according to `Content-Encoding`. The caller must hold
/// the returned permit for as long as it holds the bytes.
///
/// A body whose declared length is too large is rejected without being read. Bytes count towards
/// the memory limit only when they arrive, so that a client cannot exhaust the limit by declaring
/// large bodies that it never sends. All limits apply to the decompressed bytes.
pub(crate) async fn read(
    headers: &HeaderMap,
    body: &mut Body,
    limits: &Limits,
    mut permit: ResourcePermit,
) -> Result<(Bytes, ResourcePermit), Problem> {
    let limit = limits.value_bytes_max;
    let mut reader = BodyReader::new(headers, body)?;
    let declared_length = reader.declared_length();
    if let Some(size) = declared_length.filter(|size| *size > limit as u64) {
        return Err(Rejection::TooLarge {
            size,
            limit: limit as u64,
        }
        .into());
    }
    let decoder_bytes = reader.decoder_bytes();
    if decoder_bytes > 0 && !permit.grow(decoder_bytes) {
        return Err(Rejection::Overloaded.into());
    }

    let bytes_min = min_rate::min_bytes_per_window(limits.rate_window, limits.bytes_per_second_min);
    let mut buffer = BodyBuffer::default();
    let mut window_start_bytes = 0;
    let mut window_end = Instant::now() + limits.rate_window;
    loop {
        let data = match timeout_at(window_end, reader.next()).await {
            Ok(Some(Ok(data))) => data,
            Ok(Some(Err(error))) => {
                return Err(incomplete_body_problem(
                    buffer.len(),
                    declared_length,
                    &error,
                ));
            }
            Ok(None) => break,
            Err(_) if buffer.len() - window_start_bytes >= bytes_min.max(1) => {
                window_start_bytes = buffer.len();
                window_end = Instant::now() + limits.rate_window;
                continue;
            }
            Err(_) => {
                return Err(body_timeout_problem(
                    buffer.len() - window_start_bytes,
                    limits,
                ));
            }
        };
        if data.len() > limit - buffer.len() {
            return Err(Problem::new(
                ProblemKind::TooLarge,
                format!("value too large (limit {limit} bytes); the write was not applied."),
            )
            .with_member("limit", limit));
        }
        if !permit.grow(data.len()) {
            return Err(Rejection::Overloaded.into());
        }
        buffer.push(data);
    }
    if declared_length.is_some_and(|size| size != buffer.len() as u64) {
        return Err(incomplete_body_problem(
            buffer.len(),
            declared_length,
            "shorter than Content-Length",
        ));
    }
    permit.shrink(decoder_bytes);
    Ok((buffer.finish(), permit))
}

/// Whether a body ends within `wait_max` without any data. A chunked body has no declared length,
/// so this reads its beginning.
pub(crate) async fn is_empty(body: &mut Body, wait_max: Duration) -> bool {
    if body.is_end_stream() || body.size_hint().lower() > 0 {
        return body.is_end_stream();
    }
    let ends_without_data = async {
        loop {
            match next_data(body).await {
                Some(Ok(data)) if data.is_empty() => {}
                next => return next.is_none(),
            }
        }
    };
    tokio::time::timeout(wait_max, ends_without_data)
        .await
        .unwrap_or(false)
}

/// Reads and discards the rest of a body in the background, so that the response is not delayed.
pub(crate) fn drain_in_background(mut body: Body) {
    if body.is_end_stream() {
        return;
    }
    let discard = async move {
        let mut discarded = 0;
        while let Some(Ok(data)) = next_data(&mut body).await {
            discarded += data.len();
            if discarded > LINGER_BYTES_MAX {
                break;
            }
        }
    };
    tokio::spawn(tokio::time::timeout(LINGER_TIME_MAX, discard));
}

/// Accumulates a request body. A body that arrives in a single frame, as small ones do, is not
/// copied.
#[derive(Default)]
struct BodyBuffer {
    first: Bytes,
    all: BytesMut,
}

impl BodyBuffer {
    /// Returns the buffered length. At most one of `first` and `all` is non-empty.
    fn len(&self) -> usize {
        self.first.len() + self.all.len()
    }

    fn push(&mut self, data: Bytes) {
        if self.len() == 0 {
            self.first = data;
            return;
        }
        let first = std::mem::take(&mut self.first);
        self.all.extend_from_slice(&first);
        self.all.extend_from_slice(&data);
    }

    fn finish(self) -> Bytes {
        if self.all.is_empty() {
            self.first
        } else {
            self.all.freeze()
        }
    }
}

fn incomplete_body_problem(read: usize, declared_length: Option<u64>, reason: &str) -> Problem {
    let of_total = declared_length.map_or_else(String::new, |size| format!(" of {size}"));
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "incomplete request body: read {read}{of_total} bytes ({reason}); the write was not \
             applied."
        ),
    )
}

fn body_timeout_problem(received: usize, limits: &Limits) -> Problem {
    Problem::new(
        ProblemKind::BodyTimeout,
        format!(
            "request body timeout: received {received} bytes in {} (minimum {} bytes per \
             second); the write was not applied.",
            format_duration(limits.rate_window),
            limits.bytes_per_second_min
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{StreamExt as _, stream};

    fn limits() -> Limits {
        Limits {
            value_bytes_max: 8,
            body_bytes_max: 12,
            rate_window: Duration::from_millis(20),
            bytes_per_second_min: 100,
            ..Limits::default()
        }
    }

    fn chunked_body(pieces: &[&'static str]) -> Body {
        let pieces: Vec<_> = pieces
            .iter()
            .map(|piece| Ok::<_, std::io::Error>(Bytes::from_static(piece.as_bytes())))
            .collect();
        Body::from_stream(stream::iter(pieces))
    }

    async fn read(
        mut body: Body,
        permit: ResourcePermit,
    ) -> Result<(Bytes, ResourcePermit), Problem> {
        super::read(&HeaderMap::new(), &mut body, &limits(), permit).await
    }

    async fn rejection_kind(body: Body) -> ProblemKind {
        let pool = limits().new_body_pool();
        let problem = read(body, pool.permit_for_address(None)).await.unwrap_err();
        assert_eq!(pool.taken(), 0);
        problem.kind()
    }

    #[tokio::test]
    async fn chunks_are_concatenated() {
        let pool = limits().new_body_pool();
        for (given, expected) in [
            (&[][..], &b""[..]),
            (&["12345678"], b"12345678"),
            (&["1", "", "23", "45678"], b"12345678"),
            (&["", "1"], b"1"),
        ] {
            let permit = pool.permit_for_address(None);
            let (bytes, permit) = read(chunked_body(given), permit).await.unwrap();
            assert_eq!(bytes, expected);
            assert_eq!(pool.taken(), expected.len());
            drop(permit);
            assert_eq!(pool.taken(), 0);
        }
    }

    #[tokio::test]
    async fn bodies_over_the_limit_are_rejected() {
        assert_eq!(
            rejection_kind(Body::from("123456789")).await,
            ProblemKind::TooLarge
        );
        assert_eq!(
            rejection_kind(chunked_body(&["1234", "56789"])).await,
            ProblemKind::TooLarge
        );
        assert_eq!(
            rejection_kind(chunked_body(&["123456789"])).await,
            ProblemKind::TooLarge
        );
    }

    #[tokio::test]
    async fn broken_and_stalled_bodies_are_rejected() {
        let broken = stream::iter([
            Ok(Bytes::from_static(b"12")),
            Err(std::io::Error::other("gone")),
        ]);
        assert_eq!(
            rejection_kind(Body::from_stream(broken)).await,
            ProblemKind::BadBody
        );
        let stalled = stream::pending::<Result<Bytes, std::io::Error>>();
        assert_eq!(
            rejection_kind(Body::from_stream(stalled)).await,
            ProblemKind::BodyTimeout
        );
    }

    #[tokio::test]
    async fn a_stalled_body_is_rejected_even_if_much_arrived_before() {
        let most = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"123456"))]);
        let body = Body::from_stream(most.chain(stream::pending()));
        let permit = limits().new_body_pool().permit_for_address(None);
        let problem = read(body, permit).await.unwrap_err();
        assert_eq!(problem.kind(), ProblemKind::BodyTimeout);
        // The first rate window met the minimum rate, so the timeout occurs in the second window,
        // in which nothing arrived.
        let detail = problem.detail();
        assert!(
            detail.starts_with("request body timeout: received 0 bytes in 20ms"),
            "{detail}"
        );
    }

    #[tokio::test]
    async fn unfinished_bodies_have_a_memory_limit() {
        let pool = limits().new_body_pool();
        let first = read(chunked_body(&["1234567"]), pool.permit_for_address(None)).await;
        let (_, permit) = first.unwrap();
        let six_bytes = || chunked_body(&["1234", "56"]);
        let rejected = read(six_bytes(), pool.permit_for_address(None)).await;
        assert_eq!(rejected.unwrap_err().kind(), ProblemKind::Overloaded);
        drop(permit);
        let accepted = read(six_bytes(), pool.permit_for_address(None)).await;
        assert!(accepted.is_ok());
    }
}
