//! The bytes that a recovery sends over a narrow link.

use std::collections::VecDeque;
use std::time::Duration;

use super::{caught_up, choose_unnoticed, current};
use crate::harness::*;

const LOG_BYTES: usize = 256 << 10;
const STEP: Duration = Duration::from_millis(100);

/// Runs until all logs of these nodes are empty, and the link is idle. Large messages share a link
/// with this rate, and small ones overtake them. Returns the bytes of the large ones.
fn recover(c: &mut Cluster, nodes: [usize; 2], bytes_per_second: usize) -> usize {
    let size = |e: &Envelope| e.message.encode().len();
    let (mut link, mut sent, mut idle_at) = (VecDeque::new(), 0, c.now);
    while !link.is_empty()
        || nodes
            .iter()
            .any(|at| !c.acceptor(*at).accepted.log.is_empty())
    {
        c.pass(STEP);
        c.settle_without(|e| size(e) > LOG_BYTES);
        for envelope in std::mem::take(&mut c.wire) {
            sent += size(&envelope);
            let takes = SECOND * size(&envelope) as u32 / bytes_per_second as u32;
            idle_at = idle_at.max(c.now).after(takes);
            link.push_back((idle_at, envelope));
        }
        while link.front().is_some_and(|(at, _)| *at <= c.now) {
            c.arrive(link.pop_front().unwrap().1);
        }
        c.log.clear();
        assert!(
            sent < 30 * LOG_BYTES,
            "{sent} bytes at {bytes_per_second} B/s"
        );
        assert!(c.now_ms() < NOON + ms(HOUR), "the recovery does not end");
    }
    sent
}

#[test]
fn a_recovery_sends_a_small_multiple_of_the_log() {
    for (bytes_per_second, copies_max) in [(20_000, 14), (120_000, 4), (5_000_000, 4)] {
        for acceptor in [1, 2] {
            let (mut c, nodes @ [owner, second, third]) = caught_up();
            let value = "v".repeat(LOG_BYTES);
            choose_unnoticed(&mut c, owner, nodes[acceptor], put(KEY, &value));
            c.disconnect(owner);
            let copies = recover(&mut c, [second, third], bytes_per_second) / LOG_BYTES;
            println!("{bytes_per_second} B/s: {copies} copies");
            assert!(copies <= copies_max, "{copies} at {bytes_per_second} B/s");
            assert!(current(&mut c, second) == [value]);
        }
    }
}

#[test]
fn an_acceptor_that_cannot_vote_does_not_get_the_log_again_and_again() {
    let (mut c, [owner, second, third]) = caught_up();
    c.disconnect(third);
    c.replace_disk(second);
    c.ask(owner, put(KEY, &"v".repeat(LOG_BYTES)));
    let mut copies = 0;
    for _ in 0..200 {
        c.pass(STEP);
        c.settle_without(is_accept);
        copies += c.in_flight(is_accept);
        c.quietly(Cluster::finish_round);
    }
    assert!(copies <= 2, "{copies}");
    c.reconnect(third);
    assert_eq!(current(&mut c, owner).len(), 1);
}
