//! Shared parts of the `Stream` implementations.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use crate::requests::BoxFuture;

/// A future that a stream stores between polls. The mutex is never locked; it only makes the
/// stream `Sync`.
pub(crate) struct SyncFuture<T>(Mutex<BoxFuture<'static, T>>);

impl<T> SyncFuture<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        SyncFuture(Mutex::new(Box::pin(future)))
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<T> {
        let future = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        future.as_mut().poll(cx)
    }
}

impl<T> fmt::Debug for SyncFuture<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncFuture").finish_non_exhaustive()
    }
}

/// Inherent versions of `StreamExt::next` and `TryStreamExt::try_next`. They shadow the trait
/// methods, so their signatures must match.
macro_rules! stream_methods {
    ($item:ty) => {
        /// Returns the next item, or `None` at the end of the stream. This method is cancel safe.
        pub async fn next(&mut self) -> Option<Result<$item, crate::error::Error>> {
            let mut stream = std::pin::Pin::new(self);
            std::future::poll_fn(|cx| futures_core::Stream::poll_next(stream.as_mut(), cx)).await
        }

        /// Like [`next`](Self::next), but transposed for use with `?`.
        ///
        /// # Errors
        ///
        /// See the [type documentation](Self#errors).
        pub async fn try_next(&mut self) -> Result<Option<$item>, crate::error::Error> {
            self.next().await.transpose()
        }
    };
}

pub(crate) use stream_methods;
