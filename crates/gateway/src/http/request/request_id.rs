//! Assigns each request an id, for finding it in the logs of all participating nodes.
//!
//! Between nodes, a request is identified by its trace (W3C Trace Context), so the default request
//! id is the client's trace id, or a new one. If a client supplies its own request id, the response
//! echoes it, and the gateway logs both ids.

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorate_protocol::Trace;

use super::trace;
use crate::http::problem::Problem;

/// The request id header. Every response has it, and clients may supply their own id of 1 to 64
/// letters, digits, dots, underscores and hyphens.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("quorate-request-id");

const LENGTH_MAX: usize = 64;

/// Returns the request's id and its trace. The id is the client's own if it is valid, otherwise the
/// id of the trace.
pub(crate) fn id_and_trace(headers: &HeaderMap) -> (HeaderValue, Trace) {
    let client_id = headers.get(REQUEST_ID).filter(|id| is_valid(id.as_bytes()));
    let trace = trace::from_headers(headers).unwrap_or_else(|| Trace {
        trace_id: client_id
            .and_then(as_trace_id)
            .unwrap_or_else(generate_trace_id),
        span_id: 0,
        flags: 0,
    });
    let id = match client_id {
        Some(client_id) => client_id.clone(),
        None => to_request_id(trace.trace_id),
    };
    (id, trace)
}

/// Formats a trace id as 32 hexadecimal digits.
fn to_request_id(trace_id: u128) -> HeaderValue {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = trace_id.to_be_bytes().map(|byte| {
        [
            DIGITS[usize::from(byte >> 4)],
            DIGITS[usize::from(byte & 15)],
        ]
    });
    HeaderValue::from_bytes(digits.as_flattened()).expect("digits are a valid header value")
}

/// Rejects an invalid client-supplied id. The error response carries a generated id instead.
pub(crate) fn check(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(REQUEST_ID) {
        Some(id) if !is_valid(id.as_bytes()) => Err(Problem::malformed(format!(
            "invalid header '{REQUEST_ID}': expected 1 to {LENGTH_MAX} letters, digits, dots, \
             underscores or hyphens."
        ))),
        _ => Ok(()),
    }
}

/// Parses a request id as a trace id, if it has that format.
fn as_trace_id(id: &HeaderValue) -> Option<u128> {
    let text = id.to_str().ok().filter(|text| text.len() == 32)?;
    if !text
        .bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    {
        return None;
    }
    u128::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

fn is_valid(id: &[u8]) -> bool {
    (1..=LENGTH_MAX).contains(&id.len())
        && id
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte))
}

/// Generates a trace id from 64 random per-process bits and 64 bits that differ on every call.
fn generate_trace_id() -> u128 {
    static PROCESS: OnceLock<u64> = OnceLock::new();
    static COUNTER: AtomicU64 = AtomicU64::new(1);
    let process = PROCESS.get_or_init(random_u64);
    let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
    (u128::from(*process | 1) << 64) | u128::from(mix_bits(counter))
}

/// Scrambles a number bijectively (the finaliser of splitmix64, Steele et al., 2014). Tracers
/// sample by the low bits of an id, which a plain counter would not distribute evenly.
fn mix_bits(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns 64 unpredictable bits, derived from the standard library's randomly seeded hasher. That
/// is sufficient for ids and multipart boundaries.
pub(crate) fn random_u64() -> u64 {
    static DRAWS: AtomicU64 = AtomicU64::new(0);
    RandomState::new().hash_one(DRAWS.fetch_add(1, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign_request_id(id: &'static [u8]) -> HeaderValue {
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID, HeaderValue::from_bytes(id).unwrap());
        id_and_trace(&headers).0
    }

    #[test]
    fn a_valid_request_id_is_kept() {
        assert_eq!(assign_request_id(b"job-7.retry_2"), "job-7.retry_2");
    }

    #[test]
    fn an_invalid_request_id_is_replaced() {
        assert_ne!(assign_request_id(b"two words"), "two words");
        assert_ne!(assign_request_id(b""), "");
        assert_ne!(assign_request_id("ü".as_bytes()).as_bytes(), "ü".as_bytes());
        let long: &'static [u8] = &[b'a'; 65];
        assert_ne!(assign_request_id(long).as_bytes(), long);
    }

    #[test]
    fn new_request_ids_are_unique() {
        assert_ne!(generate_trace_id(), generate_trace_id());
        let (id, trace) = id_and_trace(&HeaderMap::new());
        assert!(is_valid(id.as_bytes()));
        assert_eq!(id, format!("{:032x}", trace.trace_id));
        assert!(trace.trace_id != 0 && trace.span_id == 0);
    }

    #[test]
    fn request_id_and_trace_id_are_equal_if_possible() {
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", HeaderValue::from_static(trace));
        let (id, traced) = id_and_trace(&headers);
        assert_eq!(id, "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(Some(traced), trace::from_headers(&headers));
        // The client's own id is kept, and so is its trace.
        headers.insert(REQUEST_ID, HeaderValue::from_static("job-7"));
        assert_eq!(
            id_and_trace(&headers),
            (HeaderValue::from_static("job-7"), traced)
        );
        // A client's id that has the form of a trace id becomes the trace id.
        headers.remove("traceparent");
        headers.insert(
            REQUEST_ID,
            HeaderValue::from_static("4bf92f3577b34da6a3ce929d0e0e4736"),
        );
        assert_eq!(id_and_trace(&headers).1.trace_id, traced.trace_id);
        headers.insert(REQUEST_ID, HeaderValue::from_static("job-7"));
        assert_ne!(id_and_trace(&headers).1.trace_id, traced.trace_id);
    }
}
