//! Gives every request an id, by which it can be found in the logs of all nodes that took part in
//! it.
//!
//! Between nodes, a request is identified by its trace (W3C Trace Context). So the request id is
//! the id of the client's trace, or that of a new trace. If a client sends a request id of its own,
//! the response has that id, and the gateway's log contains both ids.

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorate_protocol::Trace;

use super::trace;
use crate::http::problem::Problem;

/// The header with a request's id. It is in every response, and clients may send it. A client's id
/// has 1 to 64 letters, digits, dots, underscores and hyphens.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("quorate-request-id");

const LENGTH_MAX: usize = 64;

/// Returns the request's id and its trace. The id is the client's own if it is valid, otherwise the
/// id of the trace.
pub(crate) fn of(headers: &HeaderMap) -> (HeaderValue, Trace) {
    let given = headers.get(REQUEST_ID);
    let given = given.filter(|id| is_valid(id.as_bytes()));
    let trace = trace::given(headers).unwrap_or_else(|| Trace {
        trace_id: given.and_then(as_trace_id).unwrap_or_else(fresh),
        span_id: 0,
        flags: 0,
    });
    let id = match given {
        Some(given) => given.clone(),
        // Hexadecimal digits are always a valid header value.
        None => HeaderValue::from_str(&format!("{:032x}", trace.trace_id))
            .unwrap_or(HeaderValue::from_static("unknown")),
    };
    (id, trace)
}

/// Rejects an invalid id. The rejection has an id of the gateway.
pub(crate) fn check(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(REQUEST_ID) {
        Some(id) if !is_valid(id.as_bytes()) => Err(Problem::malformed(format!(
            "invalid header '{REQUEST_ID}': expected 1 to {LENGTH_MAX} letters, digits, dots, \
             underscores or hyphens."
        ))),
        _ => Ok(()),
    }
}

/// If the client's id has the form of a trace id, it becomes the trace id.
fn as_trace_id(id: &HeaderValue) -> Option<u128> {
    let text = id.to_str().ok().filter(|text| text.len() == 32)?;
    let lower_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let id = text.bytes().all(lower_hex).then_some(text)?;
    u128::from_str_radix(id, 16).ok().filter(|id| *id != 0)
}

fn is_valid(id: &[u8]) -> bool {
    (1..=LENGTH_MAX).contains(&id.len())
        && id
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte))
}

/// 64 bits that are random for each process, and 64 bits that differ with every call.
fn fresh() -> u128 {
    static PROCESS: OnceLock<u64> = OnceLock::new();
    static COUNTER: AtomicU64 = AtomicU64::new(1);
    let process = PROCESS.get_or_init(random);
    let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
    (u128::from(*process | 1) << 64) | u128::from(mix_bits(counter))
}

/// Maps each number to a different one (the finaliser of splitmix64, Steele et al., 2014). Tracers
/// sample by the last bits of an id, and a plain counter would not distribute these evenly.
fn mix_bits(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// 64 bits that outsiders cannot guess. The standard library seeds its hash tables from the
/// system's randomness. That is good enough for ids and boundaries.
pub(crate) fn random() -> u64 {
    static DRAWS: AtomicU64 = AtomicU64::new(0);
    RandomState::new().hash_one(DRAWS.fetch_add(1, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(id: &'static [u8]) -> HeaderValue {
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID, HeaderValue::from_bytes(id).unwrap());
        of(&headers).0
    }

    #[test]
    fn a_valid_request_id_is_kept() {
        assert_eq!(given(b"job-7.retry_2"), "job-7.retry_2");
    }

    #[test]
    fn an_invalid_request_id_is_replaced() {
        assert_ne!(given(b"two words"), "two words");
        assert_ne!(given(b""), "");
        assert_ne!(given("ü".as_bytes()).as_bytes(), "ü".as_bytes());
        let long: &'static [u8] = &[b'a'; 65];
        assert_ne!(given(long).as_bytes(), long);
    }

    #[test]
    fn new_request_ids_are_unique() {
        assert_ne!(fresh(), fresh());
        let (id, trace) = of(&HeaderMap::new());
        assert!(is_valid(id.as_bytes()));
        assert_eq!(id, format!("{:032x}", trace.trace_id));
        assert!(trace.trace_id != 0 && trace.span_id == 0);
    }

    #[test]
    fn request_id_and_trace_id_are_equal_if_possible() {
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", HeaderValue::from_static(trace));
        let (id, traced) = of(&headers);
        assert_eq!(id, "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(Some(traced), trace::given(&headers));
        // The client's own id is kept, and so is its trace.
        headers.insert(REQUEST_ID, HeaderValue::from_static("job-7"));
        assert_eq!(of(&headers), (HeaderValue::from_static("job-7"), traced));
        // A client's id that has the form of a trace id becomes the trace id.
        headers.remove("traceparent");
        headers.insert(
            REQUEST_ID,
            HeaderValue::from_static("4bf92f3577b34da6a3ce929d0e0e4736"),
        );
        assert_eq!(of(&headers).1.trace_id, traced.trace_id);
        headers.insert(REQUEST_ID, HeaderValue::from_static("job-7"));
        assert_ne!(of(&headers).1.trace_id, traced.trace_id);
    }
}
