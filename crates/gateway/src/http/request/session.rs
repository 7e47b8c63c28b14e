//! The session token in `Quorate-Session`, for read-your-writes and monotonic reads of a key.

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response as HttpResponse};
use bytes::Bytes;

use super::headers::{decode, encode_context};
use crate::http::problem::{Problem, ProblemKind};

/// The header with a session token, in base64url without padding.
pub(crate) const SESSION: HeaderName = HeaderName::from_static("quorate-session");

/// The maximum length of the header. Common clients accept 16 to 64 KiB for all headers of a
/// response together.
const HEADER_BYTES_MAX: usize = 16 * 1024;

/// The size of the largest token that fits into the header.
pub(crate) const TOKEN_BYTES_MAX: u32 = HEADER_BYTES_MAX as u32 / 4 * 3;

/// The value in a request whose session has not seen the key yet.
const NEW: &str = "new";

/// Reads the session tokens of a request. `None` if the request has no session. After concurrent
/// requests a client has several tokens. It then sends all of them, separated by commas or in
/// several headers.
pub(crate) fn of(headers: &HeaderMap) -> Result<Option<Vec<Bytes>>, Problem> {
    let mut given = headers.get_all(&SESSION).iter().peekable();
    if given.peek().is_none() {
        return Ok(None);
    }
    let mut tokens = Vec::new();
    for value in given {
        for part in value.as_bytes().split(|byte| *byte == b',') {
            let part = part.trim_ascii();
            if part.is_empty() {
                return Err(Problem::new(
                    ProblemKind::BadContext,
                    format!(
                        "invalid header '{SESSION}': empty token; send '{NEW}' to start a \
                         session."
                    ),
                ));
            }
            if part != NEW.as_bytes() {
                tokens.push(decode("header 'quorate-session'", part)?);
            }
        }
    }
    Ok(Some(tokens))
}

/// Adds the session's new token to the response, even if the key has no value.
pub(crate) fn attach(
    response: Result<HttpResponse, Problem>,
    seen: Option<&Bytes>,
) -> Result<HttpResponse, Problem> {
    let Some(seen) = seen.map(|seen| encode_context(seen)) else {
        return response;
    };
    let mut response = response.unwrap_or_else(IntoResponse::into_response);
    // Base64url has only letters, digits, hyphens and underscores.
    let seen = HeaderValue::from_str(&seen);
    let seen = seen.expect("base64 is a valid header value");
    response.headers_mut().insert(SESSION, seen);
    Ok(response)
}
