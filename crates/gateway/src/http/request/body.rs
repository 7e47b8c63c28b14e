//! Buffers a request body, with limits on its size and memory, and a minimum transfer rate.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use quorate_protocol::Rejection;
use tokio::time::{Instant, timeout_at};

use super::decompression::BodyReader;
use crate::http::problem::{Problem, ProblemKind};
use crate::shared::limits::Limits;
use crate::shared::min_rate;
use crate::shared::resource_pool::ResourcePermit;

/// How many bytes of a rejected body are read and discarded before the connection is closed. If the
/// gateway closed a socket with unread bytes, the connection would be reset. Many clients would
/// then report the reset instead of the rejection.
const LINGER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum time for which a rejected body is read and discarded.
const LINGER_TIME_MAX: Duration = Duration::from_secs(2);

/// Reads a body to its end, and decompresses it if its headers say so. The caller must keep the
/// returned share for as long as it keeps the bytes.
///
/// If the announced length is too large, the body is rejected before it is read. Bytes count
/// towards the memory limit only when they arrive. Otherwise a client could use up the limit by
/// announcing large bodies that it never sends. All limits apply to the decompressed bytes.
pub(crate) async fn read(
    headers: &HeaderMap,
    body: &mut Body,
    limits: &Limits,
    mut share: ResourcePermit,
) -> Result<(Bytes, ResourcePermit), Problem> {
    let limit = limits.value_bytes_max;
    let mut content = BodyReader::of(headers, body)?;
    let announced = content.announced();
    if let Some(size) = announced.filter(|size| *size > limit as u64) {
        return Err(Rejection::TooLarge {
            size,
            limit: limit as u64,
        }
        .into());
    }
    let decoder_bytes = content.decoder_bytes();
    if decoder_bytes > 0 && !share.grow(decoder_bytes) {
        return Err(Rejection::Overloaded.into());
    }

    let bytes_min = min_rate::bytes_in(limits.rate_window, limits.bytes_per_second_min);
    let mut buffer = BodyBuffer::default();
    let (mut began, mut until) = (0, Instant::now() + limits.rate_window);
    loop {
        let data = match timeout_at(until, content.next()).await {
            Ok(Some(Ok(data))) => data,
            Ok(Some(Err(error))) => {
                return Err(ended_early(buffer.len(), announced, &error));
            }
            Ok(None) => break,
            Err(_) if buffer.len() - began >= bytes_min.max(1) => {
                (began, until) = (buffer.len(), Instant::now() + limits.rate_window);
                continue;
            }
            Err(_) => return Err(stalled(buffer.len() - began, limits)),
        };
        if data.len() > limit - buffer.len() {
            return Err(Problem::new(
                ProblemKind::TooLarge,
                format!("value too large (limit {limit} bytes); the write was not applied."),
            )
            .with("limit", limit));
        }
        if !share.grow(data.len()) {
            return Err(Rejection::Overloaded.into());
        }
        buffer.push(data);
    }
    if announced.is_some_and(|size| size != buffer.len() as u64) {
        return Err(ended_early(
            buffer.len(),
            announced,
            "shorter than Content-Length",
        ));
    }
    share.shrink(decoder_bytes);
    Ok((buffer.finish(), share))
}

/// Whether a body ends within `patience`, without any bytes. A body in chunks has no announced
/// length, so this reads its beginning.
pub(crate) async fn is_empty(body: &mut Body, patience: Duration) -> bool {
    if body.is_end_stream() || body.size_hint().lower() > 0 {
        return body.is_end_stream();
    }
    let ends = async {
        loop {
            match next_data(body).await {
                Some(Ok(data)) if data.is_empty() => {}
                next => return next.is_none(),
            }
        }
    };
    tokio::time::timeout(patience, ends).await.unwrap_or(false)
}

/// Reads and discards the rest of a body in the background, so that the response is not delayed.
pub(crate) fn linger(mut body: Body) {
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

/// The next bytes. Trailers are skipped.
pub(crate) async fn next_data(body: &mut Body) -> Option<Result<Bytes, axum::Error>> {
    loop {
        match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await? {
            Ok(frame) => {
                if let Ok(data) = frame.into_data() {
                    return Some(Ok(data));
                }
            }
            Err(error) => return Some(Err(error)),
        }
    }
}

/// The bytes read so far. A body that arrives in one piece, as small ones do, is not copied.
#[derive(Default)]
struct BodyBuffer {
    first: Bytes,
    all: BytesMut,
}

impl BodyBuffer {
    /// At most one of the two fields is not empty.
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

fn ended_early(read: usize, announced: Option<u64>, why: &str) -> Problem {
    let of = announced.map_or_else(String::new, |size| format!(" of {size}"));
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "incomplete request body: read {read}{of} bytes ({why}); the write was not applied."
        ),
    )
}

fn stalled(received: usize, limits: &Limits) -> Problem {
    Problem::new(
        ProblemKind::BodyTimeout,
        format!(
            "request body timeout: received {received} bytes in {} (minimum {} bytes per \
             second); the write was not applied.",
            humantime::format_duration(limits.rate_window),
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

    fn pieces(pieces: &[&'static str]) -> Body {
        let pieces: Vec<_> = pieces
            .iter()
            .map(|piece| Ok::<_, std::io::Error>(Bytes::from_static(piece.as_bytes())))
            .collect();
        Body::from_stream(stream::iter(pieces))
    }

    async fn read(
        mut body: Body,
        share: ResourcePermit,
    ) -> Result<(Bytes, ResourcePermit), Problem> {
        super::read(&HeaderMap::new(), &mut body, &limits(), share).await
    }

    async fn kind(body: Body) -> ProblemKind {
        let in_flight = limits().bodies();
        let problem = read(body, in_flight.share(None)).await.unwrap_err();
        assert_eq!(in_flight.taken(), 0);
        problem.kind()
    }

    #[tokio::test]
    async fn pieces_are_joined() {
        let in_flight = limits().bodies();
        for (given, expected) in [
            (&[][..], &b""[..]),
            (&["12345678"], b"12345678"),
            (&["1", "", "23", "45678"], b"12345678"),
            (&["", "1"], b"1"),
        ] {
            let share = in_flight.share(None);
            let (bytes, share) = read(pieces(given), share).await.unwrap();
            assert_eq!(bytes, expected);
            assert_eq!(in_flight.taken(), expected.len());
            drop(share);
            assert_eq!(in_flight.taken(), 0);
        }
    }

    #[tokio::test]
    async fn bodies_over_the_limit_are_rejected() {
        assert_eq!(kind(Body::from("123456789")).await, ProblemKind::TooLarge);
        assert_eq!(
            kind(pieces(&["1234", "56789"])).await,
            ProblemKind::TooLarge
        );
        assert_eq!(kind(pieces(&["123456789"])).await, ProblemKind::TooLarge);
    }

    #[tokio::test]
    async fn broken_and_stalled_bodies_are_rejected() {
        let broken = stream::iter([
            Ok(Bytes::from_static(b"12")),
            Err(std::io::Error::other("gone")),
        ]);
        assert_eq!(kind(Body::from_stream(broken)).await, ProblemKind::BadBody);
        let stalled = stream::pending::<Result<Bytes, std::io::Error>>();
        assert_eq!(
            kind(Body::from_stream(stalled)).await,
            ProblemKind::BodyTimeout
        );
    }

    #[tokio::test]
    async fn a_stalled_body_is_rejected_even_if_much_arrived_before() {
        let most = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"123456"))]);
        let body = Body::from_stream(most.chain(stream::pending()));
        let share = limits().bodies().share(None);
        let problem = read(body, share).await.unwrap_err();
        assert_eq!(problem.kind(), ProblemKind::BodyTimeout);
        // Enough bytes came in the first window to get a second one. Nothing came in that.
        let detail = problem.detail();
        assert!(
            detail.starts_with("request body timeout: received 0 bytes in 20ms"),
            "{detail}"
        );
    }

    #[tokio::test]
    async fn unfinished_bodies_have_a_memory_limit() {
        let in_flight = limits().bodies();
        let first = read(pieces(&["1234567"]), in_flight.share(None)).await;
        let (_, share) = first.unwrap();
        let six = || pieces(&["1234", "56"]);
        let rejected = read(six(), in_flight.share(None)).await;
        assert_eq!(rejected.unwrap_err().kind(), ProblemKind::Overloaded);
        drop(share);
        let taken = read(six(), in_flight.share(None)).await;
        assert!(taken.is_ok());
    }
}
