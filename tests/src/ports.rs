//! Finds free ports.

use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// The range from `FIRST` to `LAST` lies below the kernel's ephemeral ports. So no outgoing
/// connection takes one of these ports. It also lies below the ports that `quorate dev` chooses for
/// itself, which begin at 16,000.
const FIRST: u32 = 10_000;
const LAST: u32 = 15_800;

/// Finds a base port such that the `count` ports after it are free for TCP and UDP.
///
/// Two calls in one process never return the same ports. Different processes start to search at
/// different ports.
///
/// # Panics
/// If there are no such ports.
#[must_use]
pub fn free_base_port(count: u16) -> u16 {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let stride = u32::from(count) + 1;
    for _ in 0..1_000 {
        let taken = TAKEN.fetch_add(stride, Ordering::Relaxed);
        let offset = std::process::id().wrapping_mul(97).wrapping_add(taken) % (LAST - FIRST);
        let base = u16::try_from(FIRST + offset).expect("below the last port");
        let free = |port| {
            TcpListener::bind(("127.0.0.1", port)).is_ok()
                && UdpSocket::bind(("127.0.0.1", port)).is_ok()
        };
        if (1..=count).all(|number| free(base + number)) {
            return base;
        }
    }
    panic!("no {count} free ports in a row");
}

/// An address on the loopback interface whose port is free.
#[must_use]
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_base_port(1) + 1)
}
