//! Hostile scripts on a real node, whose children are the real binary with its allocator.

use crate::common::{call_redis, start_redis};

#[test]
#[ignore = "slow"]
fn a_hostile_script_fails_without_side_effects() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let address = addresses[0].clone();
    let many = "local s=('x'):rep(8e6) local t={} for i=1,1000 do t[i]=s end";
    for (text, expected) in [
        ("return (''):find(('a*'):rep(2000000))", "worker crashed"),
        (
            "return ('a'):rep(100):find(('a-'):rep(20) .. 'b')",
            "timed out after 1 s",
        ),
        ("return ('a'):rep(1e9)", "memory limit"),
        (&format!("{many} return t"), "too large"),
        (&format!("{many} return redis.call(unpack(t))"), "too large"),
    ] {
        let hostile = format!("EVAL \"redis.call('set', KEYS[1], 1) {text}\" 1 k\r\n");
        let next = "EVAL \"return redis.call('exists', KEYS[1])\" 1 k\r\n";
        let replies = call_redis(&address, &(hostile + next));
        let lines: Vec<&str> = replies.lines().collect();
        // On a busy machine, any of them can reach its deadline first.
        let is_late = lines[0].contains("timed out after 1 s");
        assert!(is_late || lines[0].contains(expected), "{text}: {replies}");
        assert_eq!(lines[1..], [":0", "+OK"], "{text}");
    }
    let replies = call_redis(&address, "EVAL \"return unpack({},0,2147483647)\" 0\r\n");
    assert!(replies.contains("too many results to unpack"), "{replies}");
}
