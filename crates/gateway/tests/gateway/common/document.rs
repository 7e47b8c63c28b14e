//! Compares responds with the OpenAPI document of the gateway.

use axum::body::Body;
use axum::http::{Method, Request};
use serde_json::Value as Json;
use tokio::sync::OnceCell;
use tower::ServiceExt as _;

use super::{Reply, TestGateway};

/// The document, as any gateway returns it.
pub(crate) struct Document(Json);

impl Document {
    pub(crate) async fn get() -> &'static Document {
        static DOCUMENT: OnceCell<Document> = OnceCell::const_new();
        let fetch = || async {
            let request = Request::get("/openapi.json").body(Body::empty()).unwrap();
            let response = TestGateway::new().router.oneshot(request).await.unwrap();
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
            Document(serde_json::from_slice(&body.unwrap()).unwrap())
        };
        DOCUMENT.get_or_init(fetch).await
    }

    /// Checks that the document has the operation, and the response's status, media type, headers
    /// and kind of problem.
    pub(crate) fn check(&self, method: &Method, path: &str, reply: &Reply) {
        // These requests used no operation: browsers send OPTIONS to ask for permission. Status 500
        // reports a defect, which some tests provoke.
        let is_other = method == Method::OPTIONS || matches!(reply.status.as_u16(), 405 | 500);
        // The console is not part of the API.
        let is_console = path == "/" || path.starts_with("/console/");
        if is_other || is_console || reply.is_problem("no-such-route") {
            return;
        }
        let asked = format!("{method} {path} was answered with {}, but", reply.status);
        let Some(template) = self.template(path) else {
            // All paths have the first response without a valid token, and the second one at an
            // address that serves only the routes of administrators.
            assert!(
                matches!(reply.status.as_u16(), 401 | 403),
                "{asked} the OpenAPI document has no such path"
            );
            return;
        };
        let operation = &self.0["paths"][template][method.as_str().to_lowercase()];
        let response = self.resolve(&operation["responses"][reply.status.as_str()]);
        let lacks = format!("{asked} the OpenAPI document lacks, for {method} {template},");
        assert!(response.is_object(), "{lacks} this status");

        let described: Vec<String> = match response["headers"].as_object() {
            Some(headers) => headers.keys().map(|name| name.to_lowercase()).collect(),
            None => Vec::new(),
        };
        for name in reply.headers.keys().map(|name| name.as_str()) {
            let is_own = name.starts_with("quorate-") && !name.starts_with("quorate-meta-");
            if is_own || ["etag", "retry-after", "www-authenticate"].contains(&name) {
                assert!(
                    described.iter().any(|known| known == name),
                    "{lacks} the header {name}"
                );
            }
        }
        if method == Method::HEAD || reply.body.is_empty() {
            return;
        }
        let media_type = reply.header("content-type").split(';').next().unwrap();
        // The document describes this stream in a sentence. If it were another type of the
        // response, generated clients could not tell what a listing returns.
        if media_type == "application/x-ndjson" {
            return;
        }
        let content = &response["content"];
        let is_described = content.get(media_type).or(content.get("*/*")).is_some();
        assert!(is_described, "{lacks} the media type {media_type}");
        if media_type == "application/problem+json" {
            let kinds = &self.0["components"]["schemas"]["Problem"]["properties"]["type"]["enum"];
            let kind = &reply.json()["type"];
            let is_known = kinds.as_array().is_some_and(|kinds| kinds.contains(kind));
            assert!(
                is_known,
                "{lacks} the problem {kind}: add it to ProblemKind::ALL"
            );
        }
    }

    /// The most specific path of the document that fits.
    fn template(&self, path: &str) -> Option<&String> {
        self.0["paths"]
            .as_object()
            .unwrap()
            .keys()
            .filter(|template| fits(template, path))
            .max_by_key(|template| template.len())
    }

    fn resolve<'a>(&'a self, value: &'a Json) -> &'a Json {
        match value["$ref"].as_str() {
            Some(reference) => self.0.pointer(&reference[1..]).unwrap(),
            None => value,
        }
    }
}

/// Whether a path has the form of a template. A parameter ends at the next slash, except a key,
/// which may contain slashes.
fn fits(template: &str, path: &str) -> bool {
    let Some((before, rest)) = template.split_once('{') else {
        return template == path;
    };
    let Some(path) = path.strip_prefix(before) else {
        return false;
    };
    let (name, after) = rest.split_once('}').unwrap();
    match path.find('/') {
        _ if name == "key" => true,
        Some(end) => fits(after, &path[end..]),
        None => after.is_empty(),
    }
}
