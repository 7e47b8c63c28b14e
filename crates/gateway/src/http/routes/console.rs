//! Serves the web console, whose source is in `crates/console`.
//!
//! The files are the same for every user, so they need no token. All data comes from the HTTP API,
//! to which the browser sends the user's token with each request.

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY};
use axum::response::Response as HttpResponse;

use crate::http::request::request_id::random_u64;

const PAGE: &str = "/";

/// Returns the page's content security policy. Stored values share the console's origin, so the
/// origin alone must not authorise a script or style. The page marks its own with a per-response
/// nonce.
fn content_security_policy(nonce: &str) -> String {
    format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; \
         img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'"
    )
}

/// A console file that is embedded in the binary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaticAsset {
    media_type: &'static str,
    text: &'static str,
    is_page: bool,
}

impl StaticAsset {
    /// The file at this path, if there is one.
    pub(crate) fn for_path(path: &str) -> Option<StaticAsset> {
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
            let nonce = format!("{:016x}{:016x}", random_u64(), random_u64());
            // The policy is printable ASCII, so it is always a valid header value.
            if let Ok(policy) = HeaderValue::try_from(content_security_policy(&nonce)) {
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
