//! The fencing token of a write to a linearizable bucket, in `Quorate-Fencing-Token`.

use axum::http::header::{HeaderName, HeaderValue};
use axum::response::Response as HttpResponse;

/// The header with a fencing token, as a decimal number.
pub(crate) const FENCING_TOKEN: HeaderName = HeaderName::from_static("quorate-fencing-token");

/// Adds the token to the response, if there is one.
pub(crate) fn attach(response: &mut HttpResponse, token: Option<u64>) {
    if let Some(token) = token {
        let value = HeaderValue::from(token);
        response.headers_mut().insert(FENCING_TOKEN, value);
    }
}
