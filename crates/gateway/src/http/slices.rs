//! Reads bodies incrementally. Large ones are processed in slices, with cooperative yielding,
//! because the node runs on the same thread.

use std::future::poll_fn;
use std::pin::Pin;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::BodyExt as _;

/// Returns the next data frame of a body, skipping trailers.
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

/// Streams a body in slices of at most `size` bytes, and yields to other tasks after every `size`
/// bytes.
pub(crate) fn stream_slices<B>(body: B, size: usize) -> impl Stream<Item = Result<Bytes, B::Error>>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let state = (body, Bytes::new(), 0);
    let slices = stream::unfold(
        state,
        move |(mut body, mut rest, mut bytes_since_yield)| async move {
            if bytes_since_yield >= size {
                tokio::task::yield_now().await;
                bytes_since_yield = 0;
            }
            while rest.is_empty() {
                match body.frame().await? {
                    Ok(frame) => rest = frame.into_data().unwrap_or_default(),
                    Err(error) => return Some((Err(error), (body, rest, bytes_since_yield))),
                }
            }
            let slice = rest.split_to(rest.len().min(size));
            bytes_since_yield += slice.len();
            Some((Ok(slice), (body, rest, bytes_since_yield)))
        },
    );
    // Fuse the stream, because some readers poll it again after it has ended.
    slices.fuse()
}
