//! A call: the requests of one client that a frontend passes to its backend together.

use std::future::Future;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, TryFutureExt as _};
use quorate_protocol::{Flow, Header, QuorumTimeout, Request, Response};
use tokio::sync::oneshot;

use super::backend::BoxFuture;

/// The client of a request, for fair queueing.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestSource {
    /// The fair-queueing flow to which the client's requests belong.
    pub flow: Flow,
    /// The time that the frontend has spent on the client's connection since its previous call,
    /// for example to encode the response.
    pub frontend_time: Duration,
}

/// Independent requests of one client. Each has its own deadline and its own response, and they may
/// run in any order. A single request is a list of one.
#[derive(Debug)]
pub struct Call {
    /// The client.
    pub origin: RequestSource,
    /// The requests.
    pub requests: Vec<BackendRequest>,
}

/// One request of a [`Call`].
#[derive(Debug)]
pub struct BackendRequest {
    /// The request's own header, because authorization and queueing change it.
    pub header: Header,
    /// The request.
    pub request: Request,
    /// Dropping it reports an unknown outcome. It closes when the client stops waiting.
    pub response_to: oneshot::Sender<Response>,
}

impl BackendRequest {
    /// Returns a request, and the future of its response.
    pub fn new(
        header: Header,
        request: Request,
    ) -> (BackendRequest, impl Future<Output = Response> + Send) {
        let is_write = request.is_write();
        let (response_to, response) = oneshot::channel();
        let response = response.unwrap_or_else(move |_| {
            Response::QuorumTimeout(QuorumTimeout::no_response(false, is_write))
        });
        let request = BackendRequest {
            header,
            request,
            response_to,
        };
        (request, response)
    }

    /// Sends the response, unless the client has stopped waiting.
    pub fn respond(self, response: Response) {
        let _ = self.response_to.send(response);
    }
}

impl Call {
    /// Runs `execute` on all requests concurrently, for a backend that takes them one by one.
    pub fn execute_each<'a, F>(
        self,
        mut execute: impl FnMut(Header, Request) -> F,
    ) -> BoxFuture<'a, ()>
    where
        F: Future<Output = Response> + Send + 'a,
    {
        let responses = self.requests.into_iter().map(|item| {
            let response = execute(item.header, item.request);
            let mut response_to = item.response_to;
            async move {
                tokio::select! {
                    biased;
                    response = response => drop(response_to.send(response)),
                    () = response_to.closed() => {}
                }
            }
        });
        Box::pin(join_all(responses).map(drop))
    }
}
