//! The HTTP service: applies CORS, and frames the responses of `dispatch`.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use axum::http::{Method, Request as HttpRequest, StatusCode, Version};
use axum::response::Response as HttpResponse;
use futures_util::FutureExt as _;
use tower::{Layer as _, Service, ServiceExt as _, service_fn};
use tower_http::cors::CorsLayer;

use super::connection::Connection;
use super::dispatch::Dispatcher;
use super::gateway::Gateway;
use super::node_set::NodeSet;
use crate::shared::access::AccessRules;
use crate::shared::backend::{Backend, BoxFuture};
use crate::shared::limits::Limits;

/// A node's routes, as a [`Service`]. It needs a tokio runtime with its timer enabled.
#[derive(Clone)]
pub struct Router(Arc<Shared>);

struct Shared {
    dispatcher: Dispatcher,
    /// `None` if no other origin may send requests.
    cors: Option<CorsLayer>,
}

/// Creates a node's routes, served by `backend`, for the clients that `access` allows.
pub fn router(
    backend: Arc<dyn Backend>,
    nodes: Arc<dyn NodeSet>,
    limits: Limits,
    access: AccessRules,
) -> Router {
    Router::new(Dispatcher {
        gateway: Gateway::new(Arc::clone(&backend), limits),
        backend,
        nodes,
        access,
    })
}

impl Router {
    pub(super) fn new(dispatcher: Dispatcher) -> Router {
        let access = &dispatcher.access;
        let cors = (!access.origins.is_empty()).then(|| access.cors_layer());
        Router(Arc::new(Shared { dispatcher, cors }))
    }

    /// Responds to a request. `connection` is `None` if the request did not come over a socket.
    ///
    /// The future is boxed, because hyper keeps space for it even on an idle connection.
    pub(super) fn respond(
        &self,
        connection: Option<Arc<Connection>>,
        request: HttpRequest<Body>,
    ) -> BoxFuture<'static, Result<HttpResponse, Infallible>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let is_head = request.method() == Method::HEAD;
            let version = request.version();
            let dispatcher = &shared.dispatcher;
            let connection = connection.as_ref();
            let mut response = match &shared.cors {
                None => dispatcher.dispatch(connection, request).await,
                Some(cors) => dispatch_with_cors(dispatcher, cors, connection, request).await?,
            };
            insert_content_length(&mut response);
            if is_head {
                *response.body_mut() = Body::empty();
            }
            // Announce the shutdown with `Connection: close`, except on HTTP/2, which has its own
            // mechanism.
            let is_closing = connection.is_some_and(|connection| *connection.is_closing.borrow());
            if is_closing && version < Version::HTTP_2 {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            Ok(response)
        })
    }
}

impl Service<HttpRequest<Body>> for Router {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<HttpResponse, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        self.respond(None, request)
    }
}

/// Responds to a preflight request, or dispatches any other request and adds the CORS headers.
fn dispatch_with_cors<'a>(
    dispatcher: &'a Dispatcher,
    cors: &CorsLayer,
    connection: Option<&'a Arc<Connection>>,
    request: HttpRequest<Body>,
) -> BoxFuture<'a, Result<HttpResponse, Infallible>> {
    let service = service_fn(move |request| dispatcher.dispatch(connection, request).map(Ok));
    Box::pin(cors.layer(service).oneshot(request))
}

/// Declares the length of the body, if it is known and the status allows it (RFC 9110, section
/// 8.6). hyper cannot do this for `HEAD`, whose body it never sees.
fn insert_content_length(response: &mut HttpResponse) {
    if matches!(
        response.status(),
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
    ) {
        return;
    }
    if let Some(length) = response.body().size_hint().exact() {
        let entry = response.headers_mut().entry(CONTENT_LENGTH);
        entry.or_insert_with(|| length.into());
    }
}
