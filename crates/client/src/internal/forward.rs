//! Requests on behalf of other clients, for gateways.

use std::time::Duration;

use quorate_protocol::{
    Answer, Explained, Header, QuorumTimeout, Refusal, Request, TIMEOUT_DEFAULT,
};
use quorate_ring::NodeId;

use crate::client::Client;
use crate::error::Error;
use crate::routing::LinkStatus;

#[doc(hidden)]
impl Client {
    /// Passes on the request of another client, such as one that speaks HTTP. Returns the answer
    /// that a node would give: refusals and missed quorums are answers here, not errors.
    ///
    /// The node receives the whole `header`, with the remaining time and the layout version of this
    /// client.
    pub async fn forward(&self, header: Header, request: Request) -> Answer {
        if let Request::Notify(notify) = &request {
            return self.ask_node(notify.node, header, request).await;
        }
        let timeout = Duration::from_millis(header.timeout_ms.into());
        let timeout = if timeout.is_zero() {
            TIMEOUT_DEFAULT
        } else {
            timeout
        };
        let timer = self.begin(&request);
        let explained = self.execute(request, timeout, header).await;
        timer.finish(&explained.result);
        let answer = explained.result.unwrap_or_else(|error| {
            match self.own_revocation().filter(|_| !error.may_have_happened()) {
                Some(reason) => Answer::Refused(Refusal::NotAllowed(reason)),
                None => answer_of(error),
            }
        });
        match explained.explanation {
            Some(explanation) => Answer::Explained(Explained::new(&answer, explanation.0)),
            None => answer,
        }
    }

    /// Sends a request to this node and to no other, once and without a timeout.
    async fn ask_node(&self, node: NodeId, header: Header, request: Request) -> Answer {
        let view = self.view();
        if !view.links.contains_key(&node) {
            self.refresh(view.layout.version()).await;
        }
        let unknown = QuorumTimeout::unanswered(false, request.is_write());
        if let Some(link) = self.view().links.get(&node)
            // A publisher goes on to the next node, and does not wait for another dial.
            && !(request.is_write() && link.status() == LinkStatus::Failing)
            && let Ok(open) = link.connect(&self.shared.transport).await
            && let Ok(mut sent) = open.send(header, request)
        {
            return sent
                .answer()
                .await
                .unwrap_or(Answer::QuorumTimeout(unknown));
        }
        Answer::Refused(Refusal::NO_NODE)
    }
}

/// The answer of a node that corresponds to an error.
fn answer_of(error: Error) -> Answer {
    let may_have_written = error.may_have_happened();
    match error {
        Error::Refused { refusal, .. } => Answer::Refused(refusal),
        Error::QuorumTimeout { timeout, .. } => Answer::QuorumTimeout(timeout),
        Error::Unreachable { .. } => Answer::Refused(Refusal::NO_NODE),
        error => {
            tracing::debug!(%error, "a request for another client has failed");
            let timed_out = matches!(error, Error::TimedOut { .. });
            Answer::QuorumTimeout(QuorumTimeout::unanswered(timed_out, may_have_written))
        }
    }
}
