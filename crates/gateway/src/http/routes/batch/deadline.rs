//! The deadline shared by all operations in a batch.

use std::time::Duration;

use axum::http::request::Parts;
use quorate_protocol::{QuorumTimeout, Request, Response, TIMEOUT_DEFAULT};

use crate::http::gateway::{Gateway, ResponseMetadata};
use crate::http::problem::Problem;
use crate::http::request::params::Params;

/// The grace period after the deadline in which the batch still waits for the backend, whose
/// response reports the cause of the timeout. It must be shorter than the Python client's grace
/// period of half a second.
const GRACE: Duration = Duration::from_millis(200);

/// No operation starts in the last `1 / FINAL_FRACTION_DIVISOR` (2%) of the batch timeout. It would
/// rarely finish, and "not applied" is more useful to the client than "outcome unknown".
const FINAL_FRACTION_DIVISOR: u32 = 50;

/// The remaining time budget of a batch. Only [`Deadline::spend`] reduces it, so the time that the
/// client takes to read results does not count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    timeout: Duration,
    left: Duration,
}

impl Deadline {
    pub(super) fn new(params: &Params) -> Deadline {
        let timeout = match params.timeout_ms {
            0 => TIMEOUT_DEFAULT,
            ms => Duration::from_millis(ms.into()),
        };
        Deadline {
            timeout,
            left: timeout,
        }
    }

    pub(super) fn spend(&mut self, time: Duration) {
        self.left = self.left.saturating_sub(time);
    }

    /// Whether it is too late to begin an operation.
    pub(super) fn is_nearly_expired(self) -> bool {
        self.left <= self.timeout / FINAL_FRACTION_DIVISOR
    }

    /// Like [`Gateway::send_request`], but limited to the remaining time. If the backend responds
    /// too late, the outcome is unknown.
    pub(super) async fn send_request(
        self,
        gateway: &Gateway,
        parts: &Parts,
        params: &Params,
        request: Request,
    ) -> Result<(Response, ResponseMetadata), Problem> {
        // With `degraded=one`, reserve time for retrying a get that times out. A write that may
        // have been applied is not retried.
        let is_repeatable = params.degraded && !request.is_write();
        let attempts = if is_repeatable { 2 } else { 1 };
        let mut params = params.clone();
        params.timeout_ms = (self.left / attempts).as_micros().div_ceil(1_000).max(1) as u32;
        let unknown_outcome = QuorumTimeout::no_response(true, request.is_write());
        let pending = gateway.send_request(parts, &params, request);
        let responded = tokio::time::timeout(self.left + GRACE, pending).await;
        responded.unwrap_or_else(|_| {
            Ok((
                Response::QuorumTimeout(unknown_outcome),
                ResponseMetadata::default(),
            ))
        })
    }
}
