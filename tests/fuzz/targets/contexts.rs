//! Treats each input as a causal context at every layer: its text form, a sealed token, and the
//! body of a token with a valid MAC.
//!
//! - Each layer survives a round trip.
//! - A token opens only if it was sealed for exactly this bucket and key.
//! - A write with any context leaves a record that can be stored and read.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use quorate_causal::{ContextError, ContextKey};
use quorate_client::Context;
use quorate_crdt::{Action, CausalContext};
use quorate_fuzz::{NOW_MS, SAMPLES, round_trip, write_seeds};

fn secret() -> ContextKey {
    ContextKey::new(&[7; 32])
}

fn seeds() -> Vec<Bytes> {
    let mut seeds = Vec::new();
    for sample in SAMPLES.iter() {
        let context = sample.kind.rules().context(&sample.record).unwrap();
        let token = secret().seal("carts", b"ada", &context.encode());
        let text = Context::from(token.clone()).to_string();
        seeds.extend([context.encode(), token, text.into()]);
    }
    seeds
}

fn check_text(text: &str) {
    if let Ok(context) = text.parse::<Context>() {
        assert_eq!(context.to_string(), text);
        check_token(context.as_ref());
    }
}

fn check_token(token: &[u8]) {
    let secret = secret();
    if let Ok(body) = secret.open("carts", b"ada", token) {
        assert_eq!(secret.seal("carts", b"ada", body), token);
        let other_key = secret.open("cart", b"sada", token);
        assert_eq!(other_key, Err(ContextError::Forged));
    }
}

fn check_body(body: &[u8]) {
    let secret = secret();
    let token = secret.seal("carts", b"ada", body);
    assert_eq!(secret.open("carts", b"ada", &token), Ok(body));

    let body = Bytes::copy_from_slice(body);
    let decode = |bytes: &Bytes| CausalContext::decode(bytes);
    let Some(context) = round_trip(&body, decode, CausalContext::encode) else {
        return;
    };
    for sample in SAMPLES.iter() {
        let rules = sample.kind.rules();
        rules
            .is_unchanged(&sample.record, &context, NOW_MS)
            .unwrap();
        sample.write(Action::Delete, Some(context.clone()));
        let last = sample.actions.last().unwrap();
        sample.write(last.clone(), Some(context.clone()));
    }
}

fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    quorate_fuzz::mutate(data, size, size_max, seed)
});

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    if let Ok(text) = str::from_utf8(input) {
        check_text(text);
    }
    check_token(input);
    check_body(input);
});
