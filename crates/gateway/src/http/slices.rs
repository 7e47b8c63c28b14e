//! Cooperative yielding: processes a large body in slices, because the node shares the thread.

use axum::body::HttpBody;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::BodyExt as _;

/// The data of a body, in slices of at most `size` bytes. After every `size` bytes, other requests
/// are handled.
pub(crate) fn slices<B>(body: B, size: usize) -> impl Stream<Item = Result<Bytes, B::Error>>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let state = (body, Bytes::new(), 0);
    let slices = stream::unfold(
        state,
        move |(mut body, mut rest, mut since_pause)| async move {
            if since_pause >= size {
                tokio::task::yield_now().await;
                since_pause = 0;
            }
            while rest.is_empty() {
                match body.frame().await? {
                    Ok(frame) => rest = frame.into_data().unwrap_or_default(),
                    Err(error) => return Some((Err(error), (body, rest, since_pause))),
                }
            }
            let slice = rest.split_to(rest.len().min(size));
            since_pause += slice.len();
            Some((Ok(slice), (body, rest, since_pause)))
        },
    );
    // Some readers ask again after the end.
    slices.fuse()
}
