//! The decoder allocates no memory for an announced length before the bytes are there.
//!
//! The test reruns itself in a child process, because it measures the peak size of the address
//! space.

#![cfg(target_os = "linux")]

use std::env;
use std::process::Command;

use bytes::Bytes;
use quorate_protocol::{Message, decode_value};

use crate::common;

fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmPeak:"))
        .unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}

#[test]
#[ignore = "slow"]
fn announced_lengths_are_not_allocated() {
    const CHILD_VARIABLE: &str = "ALLOCATION_TEST_CHILD";
    if env::var_os(CHILD_VARIABLE).is_some() {
        return decode_false_lengths();
    }
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "allocation::announced_lengths_are_not_allocated",
            "--exact",
            "--ignored",
        ])
        .env(CHILD_VARIABLE, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{output:?}");
}

fn decode_false_lengths() {
    // The false lengths of a string, bytes, an array, a map and an extension, each of 4 GiB.
    let huge = [0xdb, 0xc6, 0xdd, 0xdf, 0xc9].map(|marker| [marker, 0xff, 0xff, 0xff, 0xff]);
    let before = peak_bytes();
    for (name, message) in common::specimens() {
        let frame = message.encode();
        // Put a false length at every offset, so that it comes at the start of every field of every
        // message.
        for at in 1..frame.len() {
            for announced in &huge {
                for rest in [&[][..], &frame[at..]] {
                    let forged = [&frame[..at], announced, rest].concat();
                    // Within a field of bytes, the false length is only content, so that decoding
                    // may succeed. Its last byte may then be read as a whole 128-bit number, which
                    // is encoded in 18 bytes. The message therefore grows by at most 17 bytes. A
                    // frame that ends with the false length is never valid.
                    if let Ok(read) = Message::decode(&forged) {
                        assert!(
                            rest.len() < forged.len() && read.encode().len() <= forged.len() + 17,
                            "{name}"
                        );
                    }
                    let _ = decode_value(&Bytes::from(forged).slice(1..));
                }
            }
        }
    }
    // A thread of the test harness may reserve its own heap meanwhile (64 MiB each). That is far
    // less than any of the above.
    let grown = peak_bytes() - before;
    assert!(grown < 512 << 20, "the address space grew by {grown} bytes");
}
