//! The console: web pages that show the cluster, for people. Their source is in `crates/console`.
//!
//! The pages are the same for everyone, so they need no token. Everything that they show comes from
//! the HTTP API. The browser sends the user's token with each request.

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY};
use axum::response::Response as HttpResponse;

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

/// A file of the console.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaticAsset {
    media_type: &'static str,
    text: &'static str,
    is_page: bool,
}

impl StaticAsset {
    /// The file at this path, if there is one.
    pub(crate) fn at(path: &str) -> Option<StaticAsset> {
        let (media_type, text) = match path {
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
        };
        Some(StaticAsset {
            media_type,
            text,
            is_page: path == PAGE,
        })
    }

    /// Responds to a request for the file.
    pub(crate) fn respond(self) -> HttpResponse {
        let no_referrer = HeaderValue::from_static("no-referrer");
        let mut headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static(self.media_type)),
            (REFERRER_POLICY, no_referrer),
        ]);
        let body = if self.is_page {
            let nonce = format!("{:016x}{:016x}", random(), random());
            // Letters, digits and punctuation are a valid header value.
            if let Ok(policy) = HeaderValue::try_from(policy(&nonce)) {
                headers.insert(CONTENT_SECURITY_POLICY, policy);
            }
            Body::from(self.text.replace("NONCE", &nonce))
        } else {
            Body::from(self.text)
        };
        let mut response = HttpResponse::new(body);
        *response.headers_mut() = headers;
        response
    }
}
