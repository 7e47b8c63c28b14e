//! The session token in `Quorate-Session`, for read-your-writes and monotonic reads of a key.

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response as HttpResponse};
use bytes::Bytes;

use super::headers::{decode_token, encode_context};
use crate::http::problem::{Problem, ProblemKind};

/// The header with a session token, in base64url without padding.
pub(crate) const SESSION: HeaderName = HeaderName::from_static("quorate-session");

/// The maximum length of the header. Common clients accept 16 to 64 KiB for all headers of a
/// response together.
const HEADER_BYTES_MAX: usize = 16 * 1024;

/// The size of the largest token that fits into the header.
pub(crate) const TOKEN_BYTES_MAX: u32 = HEADER_BYTES_MAX as u32 / 4 * 3;

/// The header value that starts a session, sent when the client has no token for the key yet.
const NEW: &str = "new";

/// Parses a request's session tokens, or returns `None` if it has no session. After concurrent
/// requests, a client holds several tokens, and sends them comma-separated or in several headers.
pub(crate) fn parse_tokens(headers: &HeaderMap) -> Result<Option<Vec<Bytes>>, Problem> {
    let mut values = headers.get_all(&SESSION).iter().peekable();
    if values.peek().is_none() {
        return Ok(None);
    }
    let mut tokens = Vec::new();
    for value in values {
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
                tokens.push(decode_token("header 'quorate-session'", part)?);
            }
        }
    }
    Ok(Some(tokens))
}

/// Adds the updated session token to a response, including a "key not found" error.
pub(crate) fn attach(
    response: Result<HttpResponse, Problem>,
    token: Option<&Bytes>,
) -> Result<HttpResponse, Problem> {
    let Some(token) = token.map(|token| encode_context(token)) else {
        return response;
    };
    let mut response = response.unwrap_or_else(IntoResponse::into_response);
    // Base64url has only letters, digits, hyphens and underscores.
    let token = HeaderValue::from_str(&token).expect("base64 is a valid header value");
    response.headers_mut().insert(SESSION, token);
    Ok(response)
}
