//! The one deadline that all operations of a batch share.

use std::time::Duration;

use axum::http::request::Parts;
use quorate_protocol::{QuorumTimeout, Request, Response, TIMEOUT_DEFAULT};

use crate::http::gateway::{Gateway, ResponseMetadata};
use crate::http::problem::Problem;
use crate::http::request::params::Params;

/// How long after the deadline the batch still waits for the backend, whose response names the
/// cause. It must be shorter than the half second that the Python client waits.
const GRACE: Duration = Duration::from_millis(200);

/// No operation starts in the last 2% of the timeout. It would rarely finish, and "not applied" is
/// more useful to the client than "outcome unknown".
const LAST_PART: u32 = 50;

/// The time that a batch has left. It passes only through [`Deadline::spend`], so the time that the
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
    pub(super) fn is_near(self) -> bool {
        self.left <= self.timeout / LAST_PART
    }

    /// Like [`Gateway::send_request`], within the time that is left. If the backend responds too
    /// late, the outcome is unknown.
    pub(super) async fn send_request(
        self,
        gateway: &Gateway,
        parts: &Parts,
        params: &Params,
        request: Request,
    ) -> Result<(Response, ResponseMetadata), Problem> {
        // With `degraded=one`, a get that times out needs time for a second attempt. A write
        // that may have happened has none.
        let is_repeatable = params.degraded && !request.is_write();
        let attempts = if is_repeatable { 2 } else { 1 };
        let mut params = params.clone();
        params.timeout_ms = (self.left / attempts).as_micros().div_ceil(1_000).max(1) as u32;
        let unknown = QuorumTimeout::no_response(true, request.is_write());
        let pending = gateway.send_request(parts, &params, request);
        let responded = tokio::time::timeout(self.left + GRACE, pending).await;
        responded.unwrap_or_else(|_| {
            Ok((
                Response::QuorumTimeout(unknown),
                ResponseMetadata::default(),
            ))
        })
    }
}
