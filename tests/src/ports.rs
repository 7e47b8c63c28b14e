//! Port allocation that is safe across processes.
//!
//! A test chooses ports before its nodes bind them, and keeps them while a node restarts. So the
//! ports are divided into blocks, and a process reserves a block by binding the block's UDP *lock
//! port*. The kernel releases it when the process exits. The Python and JavaScript tests follow the
//! same protocol: search for `FIRST_LOCK_PORT`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;

/// Below the ports of `quorate dev`, and below the kernel's ephemeral ports.
const PORTS: Range<u16> = 10_000..16_000;
const BLOCK_SIZE: u16 = 30;
const FIRST_LOCK_PORT: u16 = 9_800;

struct Allocator {
    unused: Range<u16>,
    locks: BTreeMap<u16, UdpSocket>,
}

impl Allocator {
    const fn new() -> Allocator {
        Allocator {
            unused: PORTS,
            locks: BTreeMap::new(),
        }
    }

    fn allocate(&mut self, count: u16) -> Option<u16> {
        let mut found = 0;
        while let Some(port) = self.unused.next() {
            let is_free = self.reserve_block_of(port)
                && TcpListener::bind(("127.0.0.1", port)).is_ok()
                && UdpSocket::bind(("127.0.0.1", port)).is_ok();
            found = if is_free { found + 1 } else { 0 };
            if found >= count {
                return Some(port - count);
            }
        }
        None
    }

    fn reserve_block_of(&mut self, port: u16) -> bool {
        let lock_port = FIRST_LOCK_PORT + (port - PORTS.start) / BLOCK_SIZE;
        match self.locks.entry(lock_port) {
            Entry::Occupied(_) => true,
            Entry::Vacant(entry) => UdpSocket::bind(("127.0.0.1", lock_port))
                .map(|lock| entry.insert(lock))
                .is_ok(),
        }
    }
}

/// Reserves the ports `base + 1` to `base + count` for TCP and UDP until this process exits, and
/// returns `base`.
///
/// # Panics
/// If there are no such ports.
#[must_use]
pub fn free_base_port(count: u16) -> u16 {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    let base = ALLOCATOR.lock().expect("not poisoned").allocate(count);
    base.unwrap_or_else(|| panic!("no {count} consecutive free ports in {PORTS:?}"))
}

/// Reserves one port on the loopback interface, and returns its address.
#[must_use]
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_base_port(1) + 1)
}

/// Gives each node in a cluster's directory an HTTP address of its own, at the port of its QUIC
/// address. A test can then choose the node that gets a request.
///
/// # Panics
/// If a file cannot be changed.
pub fn add_node_ports(dir: &Path) {
    for entry in fs::read_dir(dir).expect("a cluster directory") {
        let path = entry.expect("a directory entry").path();
        let text = fs::read_to_string(&path).unwrap_or_default();
        if !text.contains("\n[nodes.") || text.contains("\nhttp_listen") {
            continue;
        }
        let mut edited = String::new();
        for line in text.split_inclusive('\n') {
            edited.push_str(line);
            if line.starts_with("quic_listen") {
                let (_, rest) = line.rsplit_once(':').expect("an address with a port");
                edited.push_str(&format!("http_listen = \"127.0.0.1:{rest}"));
            }
        }
        fs::write(&path, edited).expect("a writable configuration");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Like two processes, the allocators share nothing but the kernel.
    #[test]
    fn two_allocators_never_return_the_same_port() {
        let mut allocators = [Allocator::new(), Allocator::new()];
        let mut ports = BTreeSet::new();
        for count in [1, 3, BLOCK_SIZE + 5, 7] {
            for allocator in &mut allocators {
                let base = allocator.allocate(count).unwrap();
                assert!((1..=count).all(|offset| ports.insert(base + offset)));
            }
        }
    }
}
