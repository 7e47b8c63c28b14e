//! Sends arbitrary bytes to the command parser, both whole and fragmented.
//!
//! - Both give the same commands, and the same error.
//! - The commands and the reader's memory stay within the limits.
//! - A command is read again from its own encoding.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use quorate_redis::{
    ARGUMENT_BYTES, Command, CommandReader, Limits, ProtocolError, Reply, ReplyWriter, Version,
};

type Commands = Vec<Vec<Bytes>>;

fn read(bytes: &[u8], piece_bytes: usize, limits: &Limits) -> (Commands, Option<ProtocolError>) {
    let mut reader = CommandReader::default();
    let mut commands = Vec::new();
    let mut arrived = 0;
    for mut piece in bytes.chunks(piece_bytes) {
        arrived += piece.len();
        loop {
            match reader.read(&mut piece, limits) {
                Ok(Some(argv)) => commands.push(argv),
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
        assert!(piece.is_empty());
        // A buffer that grows has up to twice the size of its content.
        let texts = 2 * arrived.min(limits.bytes_max) + 64;
        assert!(reader.bytes() <= texts + arrived.min(limits.arguments_max) * ARGUMENT_BYTES);
    }
    (commands, None)
}

fuzz_target!(|input: &[u8]| {
    let [piece_bytes, size, bytes @ ..] = input else {
        return;
    };
    let limits = match usize::from(*size) {
        size @ 1..128 => Limits {
            arguments_max: size / 8 + 1,
            bytes_max: size,
        },
        _ => Limits::default(),
    };
    let whole = read(bytes, usize::MAX, &limits);
    assert_eq!(read(bytes, usize::from(*piece_bytes) + 1, &limits), whole);
    for argv in whole.0 {
        assert!(argv.len() <= limits.arguments_max);
        assert!(argv.iter().map(Bytes::len).sum::<usize>() <= limits.bytes_max);
        if let Err(error) = Command::from_argv(&argv) {
            assert!(error.to_string().len() < 2_000);
        }
        let list = Reply::Array(argv.iter().cloned().map(Reply::Bulk).collect());
        let written: Vec<Bytes> = ReplyWriter::new(vec![list], Version::Resp2, false).collect();
        assert_eq!(
            read(&written.concat(), usize::MAX, &limits),
            (vec![argv], None)
        );
    }
});
