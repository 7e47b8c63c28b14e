//! The bytes that a recovery sends over a narrow link.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::Limits;

use super::{caught_up, choose_unnoticed, current, stock};
use crate::harness::*;

const LOG_BYTES: usize = 256 << 10;
const STEP: Duration = Duration::from_millis(100);

/// Runs until all logs of these nodes are empty, and the link is idle. Large messages share a link
/// with this rate, and small ones overtake them. Returns the bytes of the large ones.
fn recover(c: &mut Cluster, nodes: [usize; 2], bytes_per_second: usize) -> usize {
    let size = |e: &Envelope| e.message.encode().len();
    let mut link = VecDeque::new();
    let mut sent = 0;
    let mut idle_at = c.now;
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
    let slow = [5_000, 20_000].map(|rate| (rate, 6));
    let fast = [120_000, 5_000_000].map(|rate| (rate, 4));
    for (bytes_per_second, copies_max) in slow.into_iter().chain(fast) {
        for acceptor in [1, 2] {
            // The default limits include routine anti-entropy.
            let (mut c, nodes @ [owner, second, third]) =
                stock(Cluster::at_rest_with_spares(3, 0, Limits::default()));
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
fn anti_entropy_and_read_repair_back_off_if_one_survivor_has_merged_the_log() {
    for (bytes_per_second, copies_max) in [(120_000, 9), (20_000, 17), (5_000, 23)] {
        for behind in [1, 2] {
            let (mut c, nodes @ [owner, second, third]) =
                stock(Cluster::at_rest_with_spares(3, 0, Limits::default()));
            c.submit(owner, put(KEY, &"v".repeat(LOG_BYTES)));
            c.settle_without(|e| e.to == nodes[behind]);
            c.wire.clear();
            c.disconnect(owner);
            let copies = recover(&mut c, [second, third], bytes_per_second) / LOG_BYTES;
            println!("{bytes_per_second} B/s: {copies} copies");
            assert!(copies <= copies_max, "{copies} at {bytes_per_second} B/s");
        }
    }
}

#[test]
fn a_lost_large_log_is_resent_within_seconds_in_each_round() {
    let (mut c, [owner, _, third]) = caught_up();
    c.disconnect(third);
    let value = "v".repeat(LOG_BYTES);
    c.submit(owner, put(KEY, &value));
    for _ in 0..2 {
        c.settle_without(is_accept);
        assert_eq!(c.wire.drain(..).count(), 1);
        c.run_without(4 * SECOND, is_accept);
        assert_eq!(c.in_flight(is_accept), 1);
        for copy in std::mem::take(&mut c.wire) {
            c.arrive(copy);
        }
    }
    assert!(current(&mut c, owner) == [value]);
}

#[test]
fn the_log_is_not_repeatedly_resent_to_an_acceptor_that_cannot_vote() {
    let (mut c, [owner, second, third]) = caught_up();
    c.disconnect(third);
    c.replace_disk(second);
    c.submit(owner, put(KEY, &"v".repeat(LOG_BYTES)));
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
