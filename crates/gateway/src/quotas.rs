//! Limits the rates of requests and of bytes for each credential.
//!
//! Each credential has two *allowances*. They fill up continuously, and hold at most what fills up
//! in one second. A request is refused while one of them is used up.
//!
//! Values are charged when they were read, and other bodies when they are transferred, because
//! their size is not known before. So an allowance can go below zero, and a value larger than the
//! limit still gets through. General rate limiters, such as the crate `governor`, must know the
//! cost before the transfer.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use crate::Limits;
use crate::problem::Problem;

/// The rate limits, and what each credential may still use.
#[derive(Debug)]
pub(crate) struct Quotas {
    requests: Rate,
    bytes: Rate,
    /// Each credential by its name. Only valid credentials get here, so their number is limited.
    left: Mutex<HashMap<String, Remaining>>,
}

/// A rate per second. `None` means no limit.
#[derive(Clone, Copy, Debug)]
struct Rate(Option<f64>);

/// What one credential may still use.
#[derive(Debug)]
struct Remaining {
    requests: f64,
    bytes: f64,
    /// When both numbers were last updated.
    at: Instant,
}

impl Rate {
    /// 0 means no limit.
    fn new(per_second: usize) -> Rate {
        Rate((per_second > 0).then_some(per_second as f64))
    }

    /// What is left of an allowance after some more time.
    fn refill(self, left: f64, passed: Duration) -> f64 {
        self.0.map_or(left, |rate| {
            (left + rate * passed.as_secs_f64()).min(rate.max(1.0))
        })
    }

    /// How long until the allowance covers one request or byte. `None` if it already does.
    fn wait(self, left: f64) -> Option<Duration> {
        self.0
            .filter(|_| left < 1.0)
            .map(|rate| Duration::from_secs_f64((1.0 - left) / rate))
    }
}

impl Quotas {
    pub(crate) fn new(limits: &Limits) -> Arc<Quotas> {
        Arc::new(Quotas {
            requests: Rate::new(limits.requests_per_second_max),
            bytes: Rate::new(limits.bytes_per_second_max),
            left: Mutex::default(),
        })
    }

    /// Charges one request. Refuses it if the credential has used up an allowance.
    pub(crate) fn admit(&self, credential: &str) -> Result<(), Problem> {
        let taken = self.take(credential);
        taken.map_err(|(rate, wait)| exceeded(credential, rate, wait))
    }

    /// Charges one request. Returns false if the credential has used up an allowance.
    pub(crate) fn try_admit(&self, credential: &str) -> bool {
        self.take(credential).is_ok()
    }

    /// Charges one request, once the allowances of the credential cover it.
    pub(crate) async fn wait(&self, credential: &str) {
        while let Err((_, wait)) = self.take(credential) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Charges one request. If an allowance is used up, returns its name, and how long until it
    /// covers the request.
    fn take(&self, credential: &str) -> Result<(), (&'static str, Duration)> {
        let mut all = self.lock();
        let left = self.remaining_of(&mut all, credential, Instant::now());
        let requests = self.requests.wait(left.requests);
        let bytes = self.bytes.wait(left.bytes);
        if requests.is_none() && bytes.is_none() {
            left.requests -= 1.0;
            return Ok(());
        }
        let (rate, wait) = match bytes > requests {
            true => ("http_bytes_per_second_max", bytes),
            false => ("http_requests_per_second_max", requests),
        };
        Err((rate, wait.unwrap_or_default()))
    }

    /// Charges a batch for every operation but the first, which `admit` has already charged.
    /// Refuses the batch if other requests have used up the allowance since.
    pub(crate) fn charge_requests(&self, credential: &str, count: usize) -> Result<(), Problem> {
        let mut all = self.lock();
        let left = self.remaining_of(&mut all, credential, Instant::now());
        if self.requests.0.is_some() && left.requests < 0.0 {
            let wait = self.requests.wait(left.requests).unwrap_or_default();
            return Err(exceeded(credential, "http_requests_per_second_max", wait));
        }
        left.requests -= count as f64;
        Ok(())
    }

    /// Charges the bytes of a body as they are transferred.
    pub(crate) fn charge_body(self: &Arc<Self>, credential: &Arc<str>, body: Body) -> Body {
        if self.bytes.0.is_none() {
            return body;
        }
        Body::new(ChargedBody {
            body,
            quotas: Arc::clone(self),
            credential: Arc::clone(credential),
        })
    }

    pub(crate) fn charge_bytes(&self, credential: &str, count: usize) {
        let mut all = self.lock();
        self.remaining_of(&mut all, credential, Instant::now())
            .bytes -= count as f64;
    }

    fn remaining_of<'a>(
        &self,
        all: &'a mut HashMap<String, Remaining>,
        credential: &str,
        now: Instant,
    ) -> &'a mut Remaining {
        if !all.contains_key(credential) {
            let full = |rate: Rate| rate.0.unwrap_or_default().max(1.0);
            let left = Remaining {
                requests: full(self.requests),
                bytes: full(self.bytes),
                at: now,
            };
            all.insert(credential.to_owned(), left);
        }
        let left = all.get_mut(credential).expect("it was just added");
        let passed = now.saturating_duration_since(left.at);
        left.requests = self.requests.refill(left.requests, passed);
        left.bytes = self.bytes.refill(left.bytes, passed);
        left.at = now;
        left
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Remaining>> {
        // Nothing panics under this lock.
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn exceeded(credential: &str, rate: &str, wait: Duration) -> Problem {
    let detail = format!(
        "The credential '{credential}' has exceeded its rate limit on this node ({rate}). Nothing \
         was done."
    );
    Problem::too_many_requests(detail, wait)
}

/// A body whose bytes are charged as they are transferred.
struct ChargedBody {
    body: Body,
    quotas: Arc<Quotas>,
    credential: Arc<str>,
}

impl HttpBody for ChargedBody {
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
    use http_body_util::BodyExt as _;

    use super::*;

    fn quotas(requests: usize, bytes: usize) -> Arc<Quotas> {
        Quotas::new(&Limits {
            requests_per_second_max: requests,
            bytes_per_second_max: bytes,
            ..Limits::default()
        })
    }

    /// Moves the credential's last request into the past.
    fn let_pass(quotas: &Quotas, credential: &str, time: Duration) {
        quotas.lock().get_mut(credential).unwrap().at -= time;
    }

    #[test]
    fn each_credential_has_its_own_allowance() {
        let quotas = quotas(2, 0);
        assert!(quotas.admit("a").is_ok() && quotas.admit("a").is_ok());
        assert!(quotas.admit("a").is_err());
        assert!(quotas.admit("b").is_ok());
        let_pass(&quotas, "a", Duration::from_secs(60));
        assert!(quotas.admit("a").is_ok() && quotas.admit("a").is_ok());
        assert!(quotas.admit("a").is_err(), "it holds one second's worth");
    }

    #[tokio::test]
    async fn a_large_body_is_charged_when_it_is_transferred() {
        let quotas = quotas(0, 100);
        let name = Arc::from("a");
        let body = quotas.charge_body(&name, Body::from(vec![0; 1000]));
        assert_eq!(body.size_hint().exact(), Some(1000));
        assert!(quotas.admit("a").is_ok(), "it is only announced");
        body.collect().await.unwrap();
        assert!(quotas.admit("a").is_err());
        let_pass(&quotas, "a", Duration::from_secs(8));
        assert!(quotas.admit("a").is_err());
        let_pass(&quotas, "a", Duration::from_secs(2));
        assert!(quotas.admit("a").is_ok());
    }

    #[tokio::test]
    async fn streams_are_charged_as_they_flow() {
        let quotas = quotas(0, 100);
        let name = Arc::from("a");
        let chunk = |size| Ok::<_, std::io::Error>(Bytes::from(vec![0; size]));
        let stream = futures_util::stream::iter([chunk(60), chunk(6000)]);
        let stream = Body::from_stream(stream);
        let mut stream = quotas.charge_body(&name, stream);
        stream.frame().await.unwrap().unwrap();
        assert!(quotas.admit("a").is_ok());
        stream.frame().await.unwrap().unwrap();
        assert!(quotas.admit("a").is_err());
    }

    #[test]
    fn zero_means_no_limit() {
        let quotas = quotas(0, 0);
        assert!((0..1000).all(|_| quotas.admit("a").is_ok()));
    }
}
