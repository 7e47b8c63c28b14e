//! Charges transferred body bytes to a credential's quota.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use crate::shared::quotas::Quotas;

/// Charges the bytes of a body as they are transferred.
pub(crate) fn charge_body(quotas: &Arc<Quotas>, credential: &Arc<str>, body: Body) -> Body {
    if !quotas.has_bandwidth_limit() {
        return body;
    }
    Body::new(MeteredBody {
        body,
        quotas: Arc::clone(quotas),
        credential: Arc::clone(credential),
    })
}

/// A body whose bytes are charged as they are transferred.
struct MeteredBody {
    body: Body,
    quotas: Arc<Quotas>,
    credential: Arc<str>,
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.quotas.charge_bytes(&self.credential, data.len());
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::BodyExt as _;

    use super::*;
    use crate::shared::limits::Limits;

    fn quotas(bytes_per_second_max: usize) -> Arc<Quotas> {
        Quotas::new(&Limits {
            requests_per_second_max: 0,
            bytes_per_second_max,
            ..Limits::default()
        })
    }

    #[tokio::test]
    async fn a_large_body_is_charged_when_it_is_transferred() {
        let quotas = quotas(100);
        let name = Arc::from("a");
        let body = charge_body(&quotas, &name, Body::from(vec![0; 1000]));
        assert_eq!(body.size_hint().exact(), Some(1000));
        assert!(quotas.admit("a").is_ok(), "it is only announced");
        body.collect().await.unwrap();
        assert!(quotas.admit("a").is_err());
        quotas.advance_time("a", Duration::from_secs(8));
        assert!(quotas.admit("a").is_err());
        quotas.advance_time("a", Duration::from_secs(2));
        assert!(quotas.admit("a").is_ok());
    }

    #[tokio::test]
    async fn streams_are_charged_as_they_flow() {
        let quotas = quotas(100);
        let name = Arc::from("a");
        let chunk = |size| Ok::<_, std::io::Error>(Bytes::from(vec![0; size]));
        let stream = futures_util::stream::iter([chunk(60), chunk(6000)]);
        let stream = Body::from_stream(stream);
        let mut stream = charge_body(&quotas, &name, stream);
        stream.frame().await.unwrap().unwrap();
        assert!(quotas.admit("a").is_ok());
        stream.frame().await.unwrap().unwrap();
        assert!(quotas.admit("a").is_err());
    }
}
