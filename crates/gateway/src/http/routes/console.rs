//! The console: web pages that show the cluster, for people. Their source is in `crates/console`.
//!
//! The pages are the same for everyone, so they need no token. Everything that they show comes from
//! the HTTP API. The browser sends the user's token with each request.

use axum::body::Body;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY};
use axum::http::{HeaderMap, Method};
use axum::response::Response;

use crate::http::problem::{Problem, only_get};
use crate::http::request::request_id::random;

const PAGE: &str = "/";

/// The policy of the page. Stored values have the same origin, so the origin alone must not allow a
/// script or a style. The page names its own with a number that is new in each response.
fn policy(nonce: &str) -> String {
    format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; \
         img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'"
    )
}

/// The media type and the text of a file of the console. `None` if `path` is not one of them.
fn file(path: &str) -> Option<(&'static str, &'static str)> {
    Some(match path {
        PAGE => (
            "text/html; charset=utf-8",
            include_str!("../../../../console/src/index.html"),
        ),
        "/console/console.js" => (
            "text/javascript; charset=utf-8",
            include_str!("../../../../console/dist/console.js"),
        ),
        "/console/icon.svg" => (
            "image/svg+xml",
            include_str!("../../../../console/src/icon.svg"),
        ),
        "/console/console.css" => (
            "text/css; charset=utf-8",
            include_str!("../../../../console/dist/console.css"),
        ),
        _ => return None,
    })
}

pub(crate) fn has(path: &str) -> bool {
    file(path).is_some()
}

/// Answers a request for a file of the console. Returns `None` for any other path.
pub(crate) fn respond(method: &Method, path: &str) -> Option<Result<Response, Problem>> {
    let (media_type, text) = file(path)?;
    if let Err(problem) = only_get(method) {
        return Some(Err(problem));
    }
    let no_referrer = HeaderValue::from_static("no-referrer");
    let mut headers = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static(media_type)),
        (REFERRER_POLICY, no_referrer),
    ]);
    let body = match path {
        PAGE => {
            let nonce = format!("{:016x}{:016x}", random(), random());
            // Letters, digits and punctuation are a valid header value.
            if let Ok(policy) = HeaderValue::try_from(policy(&nonce)) {
                headers.insert(CONTENT_SECURITY_POLICY, policy);
            }
            Body::from(text.replace("NONCE", &nonce))
        }
        _ => Body::from(text),
    };
    let mut response = Response::new(body);
    *response.headers_mut() = headers;
    Some(Ok(response))
}
