//! Requests on behalf of other clients, for gateways.

use std::time::Duration;

use quorate_protocol::{
    ExplainResponse, Header, QuorumTimeout, Rejection, Request, Response, TIMEOUT_DEFAULT,
};
use quorate_ring::NodeId;

use crate::client::Client;
use crate::error::Error;
use crate::routing::LinkStatus;

#[doc(hidden)]
impl Client {
    /// Forwards another client's request, such as an HTTP request. As on a node, rejections and
    /// quorum failures are returned as responses, not errors.
    ///
    /// The `header` is passed on unchanged, except that it carries the remaining timeout and this
    /// client's layout version.
    pub async fn forward(&self, header: Header, request: Request) -> Response {
        if let Request::Notify(notify) = &request {
            return self.send_to_node(notify.node, header, request).await;
        }
        let timeout = Duration::from_millis(header.timeout_ms.into());
        let timeout = if timeout.is_zero() {
            TIMEOUT_DEFAULT
        } else {
            timeout
        };
        let timer = self.record_request_start(&request);
        let explained = self.execute(request, timeout, header).await;
        timer.finish(&explained.result);
        let response = explained
            .result
            .unwrap_or_else(|error| match self.own_revocation() {
                Some(reason) if !error.is_outcome_unknown() => {
                    Response::Rejected(Rejection::PermissionDenied(reason))
                }
                _ => error_to_response(error),
            });
        match explained.explanation {
            Some(explanation) => {
                Response::Explained(ExplainResponse::new(&response, explanation.0))
            }
            None => response,
        }
    }

    /// Sends a request to one specific node, without retries or a timeout.
    async fn send_to_node(&self, node: NodeId, header: Header, request: Request) -> Response {
        let view = self.view();
        if !view.links.contains_key(&node) {
            self.refresh_layout(view.layout.version()).await;
        }
        let unknown = QuorumTimeout::no_response(false, request.is_write());
        if let Some(link) = self.view().links.get(&node)
            // Do not redial a failing node for a write, so that a publisher can move on to the next
            // node without waiting.
            && !(request.is_write() && link.status() == LinkStatus::Failing)
            && let Ok(connection) = link.connect(&self.shared.transport).await
            && let Ok(mut pending) = connection.send(header, request)
        {
            return pending
                .response()
                .await
                .unwrap_or(Response::QuorumTimeout(unknown));
        }
        Response::Rejected(Rejection::NO_NODE)
    }
}

/// Converts a client error into the equivalent node response.
fn error_to_response(error: Error) -> Response {
    let may_have_written = error.is_outcome_unknown();
    match error {
        Error::Rejected { rejection, .. } => Response::Rejected(rejection),
        Error::QuorumTimeout { timeout, .. } => Response::QuorumTimeout(timeout),
        Error::Unreachable { .. } => Response::Rejected(Rejection::NO_NODE),
        error => {
            tracing::debug!(%error, "forwarded request failed");
            let timed_out = matches!(error, Error::TimedOut { .. });
            Response::QuorumTimeout(QuorumTimeout::no_response(timed_out, may_have_written))
        }
    }
}
