//! Runs commands of the table on one value in memory, with small limits and budgets.
//!
//! - A command that fails or only reads changes nothing.
//! - The value stays within its limits, and a reply within its budget.
//! - Commands, values and replies survive their encodings between nodes, and the decoders accept
//!   any bytes.

#![no_main]

use arbitrary::{Result, Unstructured};
use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use quorate_redis::{
    Arguments, Budget, Command, ExecutionMode, KeyCommand, RedisValue, Reply, ValueBuffer,
    ValueLimits,
};

const ARGS: &str = "a b c 0 1 -1 2 60 -0 01 +1 1.5 * [a-c]? \\ [^ NX XX GT LT GET EX PX EXAT PXAT \
    KEEPTTL PERSIST MATCH COUNT NOVALUES INFO DOCS GETKEYS SET 1800000000 1800000000001 \
    9007199254740992 9223372036854775 9223372036854775807 -9223372036854775808 \
    inf -inf 1e19 -1e-17 1e308 (1 [a - + CH INCR REV BYSCORE BYLEX LIMIT WITHSCORES WITHSCORE \
    WITHVALUES NOSCORES RANK MAXLEN";
const LIMITS: ValueLimits = ValueLimits {
    items_max: 8,
    bytes_max: 300,
    ttl_ms: None,
};
/// The bytes by which a reply may exceed its budget, for a list, cursor, number or error.
const UNCOUNTED_BYTES: usize = 2_000;

fn arg(input: &mut Unstructured<'_>) -> Result<Bytes> {
    if input.ratio(3, 4)? {
        return Ok(Bytes::from(
            input.choose_iter(ARGS.split(' ').collect::<Vec<_>>())?,
        ));
    }
    let len = input.arbitrary::<u8>()?;
    Ok(Bytes::copy_from_slice(input.bytes(len.into())?))
}

fn check(draft: &mut ValueBuffer, command: &KeyCommand, bytes: usize) {
    let state = |draft: &ValueBuffer| {
        (
            draft.value().cloned(),
            draft.expires_ms(),
            draft.changes().clone(),
        )
    };
    let before = state(draft);
    let reply = draft.run(command, &mut Budget::new(bytes));
    if command.only_reads() || reply.error().is_some() {
        assert_eq!(state(draft), before, "{command:?}: {reply:?}");
    }
    assert!(reply.size() <= bytes + UNCOUNTED_BYTES, "{command:?}");
    let replies = [reply];
    assert_eq!(Reply::decode(&Reply::encode(&replies)).unwrap(), replies);

    let mut encoded = BytesMut::new();
    command.encode(&mut encoded);
    assert_eq!(encoded.len(), command.encoded_len());
    assert_eq!(
        KeyCommand::decode(encoded.split().freeze(), 100).unwrap(),
        *command
    );
    let Some(value) = draft.value() else {
        return assert_eq!(draft.expires_ms(), None);
    };
    assert!(
        (1..=LIMITS.items_max).contains(&value.items()),
        "{command:?}"
    );
    assert!(value.bytes() <= LIMITS.bytes_max, "{command:?}");
    value.encode(&mut encoded);
    assert_eq!(RedisValue::decode(encoded.freeze()).unwrap(), *value);
}

fn run(mut input: Unstructured<'_>) -> Result<()> {
    let all: Vec<&Command> = Command::all().collect();
    let ttl_ms = input.arbitrary::<bool>()?.then_some(5_000);
    let limits = ValueLimits { ttl_ms, ..LIMITS };
    let mut draft = ValueBuffer::new(None, None, 1_800_000_000_000).with_limits(limits);
    while !input.is_empty() {
        let bytes = *input.choose(&[100_000, 100_000, 300, 0])?;
        if input.ratio(1, 16)? {
            // A client can also send an encoded command over QUIC.
            let any = arg(&mut input)?;
            let _ = Reply::decode(&any);
            if let Ok(command) = KeyCommand::decode(any, 100) {
                check(&mut draft, &command, bytes);
            }
            continue;
        }
        let mut argv = vec![Bytes::from(input.choose(&all)?.name)];
        for _ in 0..input.int_in_range(0..=9)? {
            argv.push(arg(&mut input)?);
        }
        let Ok(command) = Command::from_argv(&argv) else {
            continue;
        };
        if let ExecutionMode::Keyless(function) = command.run {
            let arguments = Arguments::new(command.name, &argv[1..]);
            let reply = Reply::from(function(arguments, &mut Budget::new(bytes)));
            // The frontend counts these replies afterwards, so they must be small.
            assert!(reply.size() <= 128 << 10, "{argv:?}");
        }
        for (_, on_key) in command.split_by_key(&argv[1..]) {
            check(&mut draft, &on_key.with_seed(input.len() as u64), bytes);
        }
    }
    Ok(())
}

fuzz_target!(|input: &[u8]| {
    let _ = run(Unstructured::new(input));
});
