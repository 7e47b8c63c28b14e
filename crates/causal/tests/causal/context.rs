//! Sealed contexts: `open` returns exactly what was sealed, and rejects everything else.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_causal::{Actor, Context, ContextError, ContextKey, Dot, DotRange};

fn cluster() -> ContextKey {
    ContextKey::new(&[7; 32])
}

fn range(actor: u128, after: u64, counter: u64) -> DotRange {
    DotRange {
        dot: Dot {
            actor: Actor(actor),
            counter,
        },
        after,
    }
}

const BODY: &[u8] = b"what was read";

fn any_context() -> impl Strategy<Value = Context> {
    let counter = prop_oneof![1..200u64, 1..=u64::MAX];
    let range = (0..4u128, counter.clone(), counter)
        .prop_map(|(actor, a, b)| range(actor, a.min(b) - 1, a.max(b)));
    prop::collection::vec(range, 0..12).prop_map(Context::new)
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn a_sealed_context_opens_to_the_same_body(
        body in prop::collection::vec(any::<u8>(), 0..60),
        bucket in ".{0,8}",
        key in prop::collection::vec(any::<u8>(), 0..16),
    ) {
        let sealed = cluster().seal(&bucket, &key, &body);
        prop_assert_eq!(cluster().open(&bucket, &key, &sealed).unwrap(), body);
    }

    #[test]
    fn dots_are_sorted_and_unique(context in any_context()) {
        let dots: Vec<Dot> = context.ranges().iter().map(|s| s.dot).collect();
        prop_assert!(dots.is_sorted_by(|a, b| a < b));
        prop_assert_eq!(context.is_empty(), dots.is_empty());
        prop_assert_eq!(Context::new(context.ranges().iter().rev().copied()), context);
    }

    #[test]
    fn random_bytes_are_no_context(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
        prop_assert!(cluster().open("b", b"k", &bytes).is_err());
    }

    #[test]
    fn a_forged_body_with_a_valid_header_is_rejected(
        bytes in prop::collection::vec(any::<u8>(), 0..120),
    ) {
        let mut forged = cluster().seal("b", b"k", &[])[..5].to_vec();
        forged.extend(bytes);
        prop_assert!(cluster().open("b", b"k", &forged).is_err());
    }
}

#[test]
fn every_flipped_bit_is_detected() {
    for body in [&[], BODY] {
        let sealed = cluster().seal("bucket", b"key", body);
        for at in 0..sealed.len() {
            for bit in 0..8 {
                let mut altered = sealed.to_vec();
                altered[at] ^= 1 << bit;
                let expected = match at {
                    0 => ContextError::UnsupportedFormat(altered[0]),
                    1..=4 => ContextError::Foreign,
                    _ => ContextError::Forged,
                };
                assert_eq!(
                    cluster().open("bucket", b"key", &altered),
                    Err(expected),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }
}

#[test]
fn every_truncation_and_extension_is_rejected() {
    for body in [&[], BODY] {
        let sealed = cluster().seal("bucket", b"key", body);
        for len in 0..sealed.len() {
            let rejected = cluster()
                .open("bucket", b"key", &sealed[..len])
                .unwrap_err();
            assert!(
                matches!(rejected, ContextError::Malformed | ContextError::Forged),
                "{len}: {rejected:?}"
            );
            assert!(
                cluster()
                    .open("bucket", b"key", &sealed[sealed.len() - len..])
                    .is_err()
            );
        }
        for more in 1..40 {
            for byte in [0, 1, 0xff] {
                let mut longer = sealed.to_vec();
                longer.resize(sealed.len() + more, byte);
                assert_eq!(
                    cluster().open("bucket", b"key", &longer),
                    Err(ContextError::Forged)
                );
            }
        }
    }
}

#[test]
fn a_context_is_valid_only_for_its_own_key_and_cluster() {
    let sealed = cluster().seal("bucket", b"key", BODY);
    for (bucket, key) in [
        ("bucket", &b"kez"[..]),
        ("bucket", b"other"),
        ("bucket", b""),
        ("buckeu", b"key"),
        ("other", b"key"),
    ] {
        assert_eq!(
            cluster().open(bucket, key, &sealed),
            Err(ContextError::Forged)
        );
    }
    let foreign = ContextKey::new(&[8; 32]);
    assert_eq!(
        foreign.open("bucket", b"key", &sealed),
        Err(ContextError::Foreign)
    );
}

#[test]
fn the_hash_separates_the_bucket_from_the_key() {
    let sealed = cluster().seal("ab", b"c", BODY);
    assert_eq!(
        cluster().open("a", b"bc", &sealed),
        Err(ContextError::Forged)
    );
    assert_eq!(
        cluster().open("abc", b"", &sealed),
        Err(ContextError::Forged)
    );
    assert_eq!(
        cluster().open("", b"abc", &sealed),
        Err(ContextError::Forged)
    );
}

#[test]
fn the_hash_separates_the_key_from_the_body() {
    // The hash covers the key and then the body. A key that ends like the start of a body must not
    // move the boundary between the two.
    let sealed = cluster().seal("b", b"k", BODY);
    for cut in 1..sealed.len() - 22 {
        let mut key = b"k".to_vec();
        key.extend(&sealed[..cut]);
        assert!(cluster().open("b", &key, &sealed[cut..]).is_err());
    }
}

#[test]
fn a_repeated_dot_keeps_its_longest_range() {
    let context = Context::new([range(1, 8, 9), range(1, 4, 9), range(1, 7, 9)]);
    assert_eq!(context.ranges(), [range(1, 4, 9)]);
}

#[test]
fn a_secret_is_not_printed() {
    let printed = format!("{:?}", ContextKey::new(&[0x5a; 32]));
    assert!(printed.starts_with("ContextKey(["), "{printed}");
    for secret in ["5a, 5a", "90, 90", "5a5a"] {
        assert!(!printed.contains(secret), "{printed}");
    }
}

#[test]
fn errors_mention_the_context() {
    for rejection in [
        ContextError::Malformed,
        ContextError::UnsupportedFormat(2),
        ContextError::Foreign,
        ContextError::Forged,
    ] {
        assert!(rejection.to_string().contains("context"), "{rejection}");
    }
}

#[test]
fn the_encoding_of_a_sealed_context_does_not_change() {
    // A client may keep a context while the cluster is upgraded, so a later version must open these
    // bytes with the same meaning, or reject them by their format.
    let golden = concat!(
        "01",                               // format
        "a6aeddc0",                         // id of the secret
        "77686174207761732072656164",       // body
        "039e59c8e7b4232fed2eaac7638c6b48", // keyed hash
    );
    let sealed = cluster().seal("bucket", b"key", BODY);
    assert_eq!(hex(&sealed), golden);
    assert_eq!(
        cluster().open("bucket", b"key", &bytes(golden)).unwrap(),
        BODY
    );
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn bytes(hex: &str) -> Bytes {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}
