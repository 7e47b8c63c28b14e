//! Messages about certificates: their golden bytes, and the rejection of invalid bytes.

use bytes::Bytes;
use quorate_protocol::*;

/// Every message, with its frame in hexadecimal.
fn golden() -> Vec<(CertificateMessage, &'static str)> {
    let ask = |request| CertificateMessage::Request(RequestId(1), request);
    let response = |response| CertificateMessage::Response(RequestId(1), response);
    let bytes = Bytes::from_static(&[7, 8]);
    let times = CertificateValidity {
        since_s: 1,
        until_s: 300,
        renew_s: 200,
        ca_until_s: 400,
    };
    vec![
        (ask(CertificateRequest::Show), "0d9201a453686f77"),
        (ask(CertificateRequest::Prepare), "0d9201a750726570617265"),
        (
            ask(CertificateRequest::Install("pem".into())),
            "0d920181a7496e7374616c6ca370656d",
        ),
        (
            response(CertificateResponse::Current(times)),
            "0e920181a743757272656e749401cd012cccc8cd0190",
        ),
        (
            response(CertificateResponse::Prepared(bytes.clone())),
            "0e920181a85072657061726564c4020708",
        ),
        (
            response(CertificateResponse::Rejected("why".into())),
            "0e920181a852656a6563746564a3776879",
        ),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

#[test]
fn the_encoding_of_certificate_messages_does_not_change() {
    let found: Vec<String> = golden().iter().map(|(m, _)| hex(&m.encode())).collect();
    let expected: Vec<&str> = golden().iter().map(|(_, hex)| *hex).collect();
    assert_eq!(found, expected);
    for (message, _) in golden() {
        let decoded = CertificateMessage::decode(&message.encode());
        assert_eq!(decoded.expect("of this kind").expect("sound"), message);
    }
}

#[test]
fn malformed_certificate_messages_are_rejected() {
    let other = Message::Request(RequestId(1), Header::default(), Request::Describe);
    assert!(CertificateMessage::decode(&other.encode()).is_none());
    assert!(CertificateMessage::decode(&[]).is_none());
    for (message, _) in golden() {
        let frame = message.encode();
        assert!(
            Message::decode(&frame).is_err(),
            "`Message::decode` must reject it"
        );
        for at in 1..frame.len() {
            let cut = CertificateMessage::decode(&frame[..at]);
            assert!(cut.expect("of this kind").is_err(), "cut at {at}");
            for byte in [0, 0x91, 0xc1, 0xdf, 0xff] {
                let mut corrupt = frame.to_vec();
                corrupt[at] = byte;
                let _ = CertificateMessage::decode(&corrupt);
            }
        }
        let longer = [&frame[..], &[0]].concat();
        let decoded = CertificateMessage::decode(&longer);
        assert!(decoded.expect("of this kind").is_err());
    }
}
