//! Messages survive encoding and decoding, and invalid bytes are rejected safely.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::*;

use crate::common;

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(1_000)
    })]

    #[test]
    fn any_bytes_are_harmless(frame in prop::collection::vec(any::<u8>(), 0..120)) {
        is_harmless(&frame);
        let _ = decode_value(&Bytes::from(frame));
    }

    #[test]
    fn any_bytes_after_a_known_kind_are_harmless(
        kind in prop::sample::select(&KINDS[..]),
        rest in prop::collection::vec(any::<u8>(), 0..120),
    ) {
        let mut frame = vec![kind];
        frame.extend(rest);
        is_harmless(&frame);
    }
}

/// Any message that can be decoded, from any bytes, can be encoded and decoded again.
fn is_harmless(frame: &[u8]) {
    if let Ok(message) = Message::decode(frame) {
        assert_eq!(Message::decode(&message.encode()).unwrap(), message);
    }
}

#[test]
fn any_single_trailing_byte_is_rejected() {
    // The byte may be a nil, the marker of a missing array, or the reserved c1. Some decoders would
    // take one of these for the end.
    for (name, message) in common::specimens() {
        for byte in 0..=u8::MAX {
            let mut frame = message.encode().to_vec();
            frame.push(byte);
            match Message::decode(&frame) {
                Err(DecodeError::Body { kind, why }) => {
                    assert_eq!((kind, &why[..]), (frame[0], "trailing bytes"), "{name}");
                }
                other => panic!("{name} and {byte:02x}: {other:?}"),
            }
        }
    }
    let payload = encode_value(&Value::new("v"));
    for byte in 0..=u8::MAX {
        let longer = Bytes::from([&payload[..], &[byte]].concat());
        assert!(
            decode_value(&longer)
                .unwrap_err()
                .contains("trailing bytes"),
            "{byte:02x}"
        );
    }
}

#[test]
fn every_truncation_of_a_message_is_rejected() {
    for (name, message) in common::specimens() {
        let frame = message.encode();
        for len in 0..frame.len() {
            assert!(
                Message::decode(&frame[..len]).is_err(),
                "the first {len} bytes of {name}"
            );
        }
    }
}

const KINDS: [u8; 32] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28,
    31, 32, 33, 34, 35, 36,
];

#[test]
fn responses_cannot_be_nested_too_deeply() {
    let absent = Response::from(KeyResponse::Absent);
    let inner = ExplainResponse::new(&absent, Explanation::default());
    assert_eq!(inner.clone().open().unwrap().0, absent);
    let nested = ExplainResponse::new(&Response::Explained(inner.clone()), Explanation::default());
    assert!(nested.open().is_err());
    // An explained response may contain a response within a session. Any other nesting is rejected.
    let seen = || bytes::Bytes::from_static(b"seen");
    let in_session = SessionResponse::new(&absent, seen());
    let (response, told) = in_session.clone().open().unwrap();
    assert_eq!((response, told), (absent, seen()));
    let explained = ExplainResponse::new(
        &Response::InSession(in_session.clone()),
        Explanation::default(),
    );
    assert!(explained.open().is_ok());
    for nested in [Response::Explained(inner), Response::InSession(in_session)] {
        assert!(SessionResponse::new(&nested, seen()).open().is_err());
    }
}

/// The rejection of an unreadable request goes back to its sender.
#[test]
fn a_rejection_does_not_repeat_a_long_text() {
    let action = "x".repeat(1 << 20);
    let write = rmp_serde::to_vec(&(1, Header::default(), ([("b", "k", action)],))).unwrap();
    let frame = [&[1][..], &write].concat();
    let error = Message::decode(&frame).unwrap_err();
    assert!(
        error.to_string().contains("unknown variant `xxx"),
        "{error}"
    );
    let rejection = Message::failure(&frame, &error).expect("a rejection");
    assert!(matches!(
        rejection,
        Message::Response(RequestId(1), Response::Rejected(_))
    ));
    assert!(rejection.encode().len() < 500);
}

#[test]
fn unknown_kinds_are_rejected() {
    assert!(matches!(Message::decode(&[]), Err(DecodeError::Empty)));
    for kind in 0..=u8::MAX {
        let rejected = Message::decode(&[kind, 0xc0]).unwrap_err();
        if KINDS.contains(&kind) {
            assert!(
                matches!(rejected, DecodeError::Body { kind: k, .. } if k == kind),
                "{rejected}"
            );
        } else {
            assert!(
                matches!(rejected, DecodeError::Kind(k) if k == kind),
                "{rejected}"
            );
        }
    }
}

#[test]
fn deep_nesting_is_rejected_with_little_stack() {
    // Arrays in arrays, maps in maps, and options of enums, a hundred thousand levels deep. None of
    // the message types is recursive.
    for kind in KINDS {
        for nested in [
            &[0x91][..],
            &[0x92, 0x00],
            &[0x81],
            &[0x81, 0xa1, b'x'],
            &[0x93, 0x07, 0x96],
        ] {
            let frame = [&[kind][..], &nested.repeat(100_000)].concat();
            assert!(Message::decode(&frame).is_err());
        }
        // The same after a complete message.
        let (_, message) = common::specimens().swap_remove(usize::from(kind) % 4);
        let frame = [&message.encode()[..], &[0x91].repeat(100_000)].concat();
        assert!(Message::decode(&frame).is_err());
    }
}

#[test]
fn values_of_every_length_class_survive() {
    for len in [0, 1, 255, 256, 65_535, 65_536, 1 << 20] {
        let value = Value::new(vec![0xa5; len]);
        let payload = encode_value(&value);
        let decoded = decode_value(&payload).unwrap();
        assert_eq!(decoded, value);
        let is_slice = payload.as_ptr_range().contains(&decoded.data.as_ptr());
        assert!(is_slice || len == 0, "the value was copied");
        assert!(
            payload.len() <= len + 8,
            "{len} bytes became {}",
            payload.len()
        );
        let found = KeyResponse::Found(KeyContent::Values {
            siblings: vec![LiveValue {
                dot: "d".to_owned(),
                value,
                expires_ms: None,
            }],
            context: Bytes::new(),
        });
        let message = Message::Response(RequestId(u64::MAX), found.into());
        assert_eq!(Message::decode(&message.encode()).unwrap(), message);
    }
}

#[test]
fn numbers_of_128_bits_survive() {
    for number in [0, 1, u128::from(u64::MAX), 1 << 64, 1 << 127, u128::MAX] {
        let header = Header {
            trace: Some(Trace {
                trace_id: number,
                span_id: u64::MAX,
                flags: 0xff,
            }),
            ..Header::default()
        };
        let message = Message::Request(RequestId(0), header, Request::Describe);
        assert_eq!(Message::decode(&message.encode()).unwrap(), message);
    }
}

#[test]
fn sixteen_bytes_are_not_encoded_as_numbers() {
    // An array of numbers would take up to 35 bytes and twice the time.
    let message = Message::Reply(RequestId(0), ReplicaReply::Digest([0xff; 16]));
    let with_digest = message.encode();
    assert!(
        with_digest
            .windows(18)
            .any(|w| w[..2] == [0xc4, 16] && w[2..] == [0xff; 16])
    );
}
