//! Shared test helpers.

use std::time::Duration;

use bytes::Bytes;
use quorate_redis::{Error, Reply};
use quorate_script::{Failure, Owner, Pool, Script, Settings};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate-script-test-child");
pub(crate) const ENDLESS: &str = "while true do end";

/// Settings with a deadline that a busy machine does not reach.
pub(crate) fn settings() -> Settings {
    Settings {
        program: PROGRAM.into(),
        time_max: Duration::from_secs(120),
        ..Settings::default()
    }
}

pub(crate) fn owner(credential: &str) -> Owner {
    Owner {
        credential: Some(credential.into()),
        bucket: "redis-0".into(),
    }
}

pub(crate) fn script(text: &str) -> Script {
    Script::new(Bytes::from(text.to_owned())).expect("a script")
}

pub(crate) fn bulk(text: &str) -> Reply {
    Reply::Bulk(Bytes::from(text.to_owned()))
}

/// A frontend with a command for each type of reply.
pub(crate) fn response(argv: Vec<Bytes>) -> Reply {
    let rest = || argv[1..].iter().cloned().map(Reply::Bulk).collect();
    match &argv[0][..] {
        b"list" => Reply::Array(rest()),
        b"map" => Reply::Map(rest()),
        b"pairs" => Reply::Pairs(rest()),
        b"set" => Reply::Set(rest()),
        b"many" => Reply::Array(vec![bulk("x"); 20_000]),
        b"count" => Reply::Int(argv.len() as i64 - 1),
        b"double" => Reply::Double(1.5),
        b"true" => Reply::Bool(true),
        b"ok" => Reply::ok(),
        b"nil" => Reply::Nil,
        _ => Reply::Error(Error::from_text("WRONGTYPE not this".to_owned())),
    }
}

/// Runs a script with the key `k` and the arguments `2` and `60`.
pub(crate) async fn run(pool: &Pool, text: &str) -> Result<Reply, Failure> {
    let keys = ["k".into()];
    let arguments = ["2".into(), "60".into()];
    let mut runner = pool.runner(&owner("a")).await?;
    runner
        .run(&script(text), &keys, &arguments, &mut response)
        .await
}

/// The text of the error with which a script ends.
pub(crate) async fn error(pool: &Pool, text: &str) -> String {
    match run(pool, text).await {
        Ok(Reply::Error(error)) => error.to_string(),
        other => panic!("{text}: {other:?}"),
    }
}

/// Whether the process has ended. It may still wait to be reaped.
pub(crate) fn has_ended(process_id: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process_id}/status"));
    status.map_or(true, |status| status.contains("State:\tZ"))
}

pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..6000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("waited in vain until {what}");
}
