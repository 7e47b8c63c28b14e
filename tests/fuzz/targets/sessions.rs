//! Treats each input as a session: the client's text form, the bytes inside that text, and the
//! history that a node finds in an authenticated token. Tokens are sealed like contexts, so the
//! target `contexts` covers their MAC.
//!
//! - Each layer survives a round trip.
//! - Reads, writes and merges with any history produce a history that nodes can decode.

#![no_main]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use quorate_client::Session;
use quorate_fuzz::{NOW_MS, SAMPLES, write_seeds};
use quorate_node::fuzzing::{check_session, sample_sessions};

/// A client's session in MessagePack: two tokens for the key `k` of the bucket `b`.
const CLIENT_SESSION: &[u8] = b"\x81\xa1b\x81\xa1k\x92\xc4\x03one\xc4\x03two";

fn seeds() -> Vec<Bytes> {
    let text = URL_SAFE_NO_PAD.encode(CLIENT_SESSION);
    assert_eq!(text.parse::<Session>().unwrap().to_string(), text);
    let mut seeds = vec![CLIENT_SESSION.into(), text.into()];
    for sample in SAMPLES.iter() {
        seeds.extend(sample_sessions(sample.kind.rules(), &sample.record, NOW_MS));
    }
    seeds
}

fn check_text(text: &str) {
    let Ok(session) = text.parse::<Session>() else {
        return;
    };
    session.forget("b", "k");
    let text = session.to_string();
    assert_eq!(text.parse::<Session>().unwrap().to_string(), text);
}

fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    quorate_fuzz::mutate(data, size, size_max, seed)
});

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    if let Ok(text) = str::from_utf8(input) {
        check_text(text);
    }
    check_text(&URL_SAFE_NO_PAD.encode(input));
    // One sample per input keeps the target fast.
    let sum: usize = input.iter().map(|byte| usize::from(*byte)).sum();
    let sample = &SAMPLES[sum % SAMPLES.len()];
    check_session(input, sample.kind.rules(), &sample.record, NOW_MS);
});
