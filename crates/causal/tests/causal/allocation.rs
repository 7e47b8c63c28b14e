//! The decoders allocate no memory for an announced length before the bytes are there.
//!
//! The test reruns itself in a child process, because it measures the peak size of the address
//! space.

#![cfg(target_os = "linux")]

use std::env;
use std::process::Command;

use bytes::Bytes;
use quorate_causal::{IntervalSet, Record};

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
fn announced_lengths_are_not_allocated() {
    const CHILD_VARIABLE: &str = "ALLOCATION_TEST_CHILD";
    if env::var_os(CHILD_VARIABLE).is_some() {
        return decode_false_lengths();
    }
    let output = Command::new(env::current_exe().unwrap())
        .args(["allocation::announced_lengths_are_not_allocated", "--exact"])
        .env(CHILD_VARIABLE, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{output:?}");
}

fn decode_false_lengths() {
    // 2^28 in LEB128. That many siblings would take 16 GiB, and that many intervals 4 GiB.
    let huge = [0x80, 0x80, 0x80, 0x80, 0x01];
    let actor = [1; 16];
    let before = peak_bytes();
    let padding = [1; 1 << 16];
    for padding in [&[][..], &padding] {
        let siblings = [&[1][..], &huge, padding].concat();
        assert!(Record::decode(&Bytes::from(siblings.clone())).is_err());
        assert!(Record::decode_digest(&siblings, 0).is_err());
        let actors = [&[1, 0][..], &huge, padding].concat();
        assert!(Record::decode(&Bytes::from(actors)).is_err());
        let intervals = [&[1, 0, 1][..], &actor, &huge, padding].concat();
        assert!(Record::decode(&Bytes::from(intervals)).is_err());
        let payload = [&[1, 1][..], &actor, &[1, 0], &huge, &[0], padding].concat();
        assert!(Record::decode(&Bytes::from(payload)).is_err());
        assert!(IntervalSet::decode(&[&huge[..], padding].concat()).is_err());
    }
    // A thread of the test harness may reserve its own heap meanwhile (64 MiB each). That is far
    // less than any of the above.
    let grown = peak_bytes() - before;
    assert!(grown < 512 << 20, "the address space grew by {grown} bytes");
}
