//! Limits on the messages that a client can make a node decode.

use quorate_protocol::*;

use crate::common;

#[test]
fn a_client_may_only_send_and_abandon_requests() {
    for (name, message) in common::specimens() {
        let frame = message.encode();
        match (&message, Message::decode_request(&frame)) {
            (Message::Request(..) | Message::Abandon(_), Ok(read)) => {
                assert_eq!(read, message, "{name}");
            }
            (Message::Request(..) | Message::Abandon(_), Err(error)) => panic!("{name}: {error}"),
            (_, Err(DecodeError::OnlyForNodes(kind))) => assert_eq!(kind, frame[0], "{name}"),
            (_, other) => panic!("{name}: {other:?}"),
        }
    }
    let empty = Message::decode_request(&[]);
    assert!(matches!(empty, Err(DecodeError::Empty)));
}

fn write(key: KeyWrite) -> Message {
    let request = Request::Write(Write::one(key));
    Message::Request(RequestId(1), Header::default(), request)
}

fn delete_if(dots: usize) -> Message {
    write(KeyWrite {
        condition: Some(Condition::Dots(vec![String::new(); dots])),
        ..KeyWrite::new("b", "k", Action::Delete)
    })
}

#[test]
fn lists_in_a_request_are_bounded() {
    // A request has a few dozen values other than its dots.
    let most = delete_if(REQUEST_VALUES_MAX - 100);
    assert_eq!(Message::decode_request(&most.encode()).unwrap(), most);

    let value = Value {
        meta: vec![(String::new(), String::new()); REQUEST_VALUES_MAX],
        ..Value::default()
    };
    let put = write(KeyWrite::new("b", "k", Action::put(value)));
    for (what, message) in [("dots", delete_if(REQUEST_VALUES_MAX)), ("metadata", put)] {
        match Message::decode_request(&message.encode()) {
            Err(DecodeError::Body { why, .. }) => {
                assert_eq!(
                    why, "too many values in one request (limit 32768)",
                    "{what}"
                );
            }
            other => panic!("{what}: {other:?}"),
        }
    }
}

#[test]
fn the_largest_writes_are_accepted() {
    let value = Value {
        content_type: Some("text/plain".to_owned()),
        ..Value::new("v")
    };
    let new = NewValue {
        value,
        lifetime: Some(ExpirySpec::Ms(1_000)),
    };
    let put = |key: usize, values| KeyWrite {
        context: Some("context".into()),
        condition: Some(Condition::Unchanged),
        ..KeyWrite::new("b", key.to_string(), Action::Put(vec![new.clone(); values]))
    };
    let many_keys = Write {
        keys: (0..WRITE_KEYS_MAX).map(|key| put(key, 1)).collect(),
        options: Options::default(),
    };
    for write in [many_keys, Write::one(put(1, PUT_VALUES_MAX))] {
        let message = Message::Request(RequestId(1), Header::default(), Request::Write(write));
        assert_eq!(Message::decode_request(&message.encode()).unwrap(), message);
    }
}

#[test]
fn messages_about_certificates_are_small() {
    let install = |bytes: usize| {
        let request = CertificateRequest::Install("x".repeat(bytes));
        CertificateMessage::Request(RequestId(1), request)
    };
    let small = install(CERTIFICATE_BYTES_MAX - 100);
    let read = CertificateMessage::decode(&small.encode()).unwrap();
    assert_eq!(read.unwrap(), small);
    let large = CertificateMessage::decode(&install(CERTIFICATE_BYTES_MAX).encode());
    let error = large.unwrap().unwrap_err().to_string();
    assert!(error.ends_with("bytes (limit 32768)"), "{error}");
}
