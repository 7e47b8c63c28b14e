//! Compares the reader with another implementation of the protocol, and sends it broken requests.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_redis::{CommandReader, Limits, ProtocolError};
use resp_rs::resp2::{Frame, frame_to_bytes};

/// A command as another implementation writes it.
fn encoded(argv: &[Vec<u8>]) -> Bytes {
    let argv = argv
        .iter()
        .map(|argument| Frame::BulkString(Some(Bytes::copy_from_slice(argument))));
    frame_to_bytes(&Frame::Array(Some(argv.collect())))
}

proptest! {
    #[test]
    fn commands_arrive_in_pieces(
        commands in prop::collection::vec(
            prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..6),
            1..6,
        ),
        piece in 1usize..40,
    ) {
        let sent: Vec<u8> = commands.iter().flat_map(|argv| encoded(argv)).collect();
        let mut reader = CommandReader::default();
        let mut read = Vec::new();
        for mut received in sent.chunks(piece) {
            while let Some(argv) = reader.read(&mut received, &Limits::default()).unwrap() {
                read.push(argv.iter().map(|argument| argument.to_vec()).collect::<Vec<_>>());
            }
        }
        prop_assert_eq!(read, commands);
        prop_assert!(!reader.has_begun());
    }

    #[test]
    fn no_bytes_make_it_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut reader = CommandReader::default();
        let mut received = &bytes[..];
        while let Ok(Some(_)) = reader.read(&mut received, &Limits::default()) {}
    }
}

#[test]
fn a_client_cannot_announce_more_than_the_limits() {
    let limits = Limits {
        arguments_max: 3,
        bytes_max: 10,
    };
    for (sent, error) in [
        ("*4\r\n", ProtocolError::Count),
        ("*x\r\n", ProtocolError::Count),
        ("*1\r\n$11\r\n", ProtocolError::Length),
        ("*2\r\n$6\r\nabcdef\r\n$5\r\n", ProtocolError::Length),
        ("*1\r\n$-1\r\n", ProtocolError::Length),
        ("*1\r\n:1\r\n", ProtocolError::NoWord(':')),
        ("SET \"a\r\n", ProtocolError::Quotes),
        ("a b c d\r\n", ProtocolError::LongLine),
    ] {
        let result = CommandReader::default().read(&mut sent.as_bytes(), &limits);
        assert_eq!(result, Err(error), "{sent}");
    }
    let endless = "x".repeat(70_000);
    let result = CommandReader::default().read(&mut endless.as_bytes(), &limits);
    assert_eq!(result, Err(ProtocolError::LongLine));
}

#[test]
fn an_announced_argument_takes_no_memory_before_it_arrives() {
    let mut reader = CommandReader::default();
    let read = reader.read(&mut &b"*1\r\n$8000000\r\nabc"[..], &Limits::default());
    assert_eq!(read, Ok(None));
    assert!(reader.bytes() < 100, "{}", reader.bytes());
}

/// The caller can count empty lines, and stop between them.
#[test]
fn an_empty_line_is_a_command_without_arguments() {
    let mut reader = CommandReader::default();
    let mut received = &b"\n*0\r\n \r\n"[..];
    for left in [7, 3, 0] {
        let read = reader.read(&mut received, &Limits::default());
        assert_eq!((read, received.len()), (Ok(Some(Vec::new())), left));
    }
}
