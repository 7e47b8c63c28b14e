//! A child that an attacker has taken over can send any bytes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use quorate_redis::Reply;
use quorate_script::internals::{ChildMessage, ELEMENTS_MAX};
use quorate_script::{Failure, Pool, Settings};

use crate::common::{run, settings};

const READY: u8 = 4;
const CALL: u8 = 5;
const DONE: u8 = 6;
const ARRAY: u8 = 5;
const MAP: u8 = 6;

fn count(count: usize) -> [u8; 4] {
    u32::try_from(count).unwrap().to_le_bytes()
}

/// Runs a script in a shell script that responds to the request to compile it with these commands.
async fn run_in(commands: &str, time_max: Duration) -> Result<Reply, Failure> {
    let dir = tempfile::tempdir().unwrap();
    let text = dir.path().join("text");
    let program = dir.path().join("child");
    let ready = format!("printf '\\1\\0\\0\\0\\{READY}'");
    let child = format!("#!/bin/sh\n{ready}\nhead -c 1 >/dev/null\n{commands}\nexec sleep 600\n");
    fs::write(&text, child).unwrap();
    // The children of other tests would inherit a file that this process writes, and keep it busy.
    let copy = std::process::Command::new("cp")
        .args([&text, &program])
        .status();
    assert!(copy.unwrap().success());
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let pool = Pool::new(Settings {
        program,
        time_max,
        ..settings()
    });
    run(&pool, "return 1").await
}

#[tokio::test]
async fn the_length_of_a_frame_is_checked_before_its_body_arrives() {
    for (bytes, expected) in [
        (r"\377\377\377\377\6", Failure::ReplyTooLarge),
        (r"\377\377\377\377\5", Failure::CallTooLarge),
        (r"\377\377\377\377\4", Failure::Crashed),
        (r"\0\0\0\0\4", Failure::Crashed),
        // Two frames, and a call while no script runs.
        (r"\1\0\0\0\4\1\0\0\0\4", Failure::Crashed),
        (r"\11\0\0\0\5\1\0\0\0\0\0\0\0", Failure::Crashed),
    ] {
        let result = run_in(&format!("printf '{bytes}'"), settings().time_max).await;
        assert_eq!(result, Err(expected), "{bytes}");
    }
}

#[tokio::test]
async fn half_a_frame_ends_at_the_deadline() {
    let time_max = Duration::from_millis(200);
    let result = run_in(r"printf '\77\0\0\0\6'", time_max).await;
    assert_eq!(result, Err(Failure::Timeout(time_max)));
}

#[test]
fn elements_are_counted_before_they_are_allocated() {
    let list = |tag, len| [&[tag][..], &count(len)].concat();
    let done = |reply: Vec<u8>| [vec![DONE], reply].concat();
    for (frame, expected) in [
        (list(CALL, u32::MAX as usize), Failure::CallTooLarge),
        (list(CALL, 0), Failure::Crashed),
        (done(list(ARRAY, ELEMENTS_MAX + 1)), Failure::ReplyTooLarge),
        // All lists of a frame count together.
        (
            done(list(ARRAY, ELEMENTS_MAX).repeat(2)),
            Failure::ReplyTooLarge,
        ),
        (done(list(ARRAY, 1).repeat(50_000)), Failure::ReplyTooLarge),
        (done([list(MAP, 1), vec![0]].concat()), Failure::Crashed),
        (done(vec![0, 0]), Failure::Crashed),
        (done(vec![4, 9, 0, 0, 0]), Failure::Crashed),
        (vec![], Failure::Crashed),
    ] {
        assert_eq!(ChildMessage::decode(frame.into()).unwrap_err(), expected);
    }
}
