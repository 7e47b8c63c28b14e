//! Samples of each release, in `tests/releases`. Every later version must be able to read them.
//!
//! `recorder` takes a cluster through the states that a sample contains, `values` fills it, and
//! `archive` packs it. `export` compares the values of two clusters.
//!
//! *Invariant:* the constants of this module, and the names of the sample's buckets and keys, never
//! change, because the samples of all releases are read with them. Anything else that a reader
//! must know is stored with the samples.

mod archive;
mod export;
mod recorder;
mod values;

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use ureq::Body;
use ureq::http::{Request, Response};

use crate::checker::BOUND;
use crate::{START_MAX, http, wait_until};

pub use archive::{ARCHIVE, contents, unpack};
pub use export::{canonical, exported, has_all, unexpired};
pub use recorder::record;
pub use values::{LATE_KEYS, bulk_value, late_value};

/// The nodes of the sample cluster have addresses of their own, because their layout contains them.
const HOST: &str = "127.53.0.1";
const BASE_PORT: u16 = 7400;
/// The number of nodes with a data directory.
const NODES: u16 = 6;

/// The node that was killed, so that its last writes are only in its write-ahead log.
pub const KILLED: u16 = 1;
/// The node that was recovering from a loss of state.
pub const RECOVERING: u16 = 2;
/// The node that stopped first. It missed writes, which wait in hints, and the drop of a bucket.
pub const ABSENT: u16 = 3;
/// The node that was declared dead and revoked.
pub const REMOVED: u16 = 4;
/// The only node of the region `west`, which was receiving a stream. All others are in `east`.
pub const REMOTE: u16 = 5;
/// The node that was joining. Its data directory is marked as restored.
pub const JOINING: u16 = 6;
/// The nodes of the latest layout.
pub const MEMBERS: [u16; 5] = [KILLED, RECOVERING, ABSENT, REMOTE, JOINING];

/// With this variable, a debug build knows a next level that exists only in tests.
pub const NEXT_LEVEL: &str = "TEST_QUORATE_NEXT_LEVEL";

/// Reserves the addresses of the sample cluster until the socket is dropped. All samples have the
/// same addresses, so concurrent test runs take turns.
///
/// # Panics
/// If another process keeps them for ten minutes.
#[must_use]
pub fn lock_addresses() -> UdpSocket {
    let mut lock = None;
    wait_until(START_MAX * 10, || {
        lock = UdpSocket::bind((HOST, BASE_PORT)).ok();
        lock.is_some()
    });
    lock.unwrap_or_else(|| panic!("cannot bind {HOST}:{BASE_PORT}; is another test running?"))
}

/// Sends a request. Retries it after a 503, which means that it was not applied, because nodes
/// start and stop all the time in these tests.
///
/// # Panics
/// If the node does not respond, or stays unavailable.
pub fn send(method: &str, url: &str, headers: &[(&str, &str)], body: &str) -> Response<String> {
    let mut last = None;
    let is_available = wait_until(BOUND, || {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body).expect("a valid request");
        let response = http().run(request).expect("a response");
        let response = response.map(|mut body: Body| body.read_to_string().expect("a text"));
        last.insert(response).status() != 503
    });
    assert!(is_available, "{method} {url}: {last:?}");
    last.expect("a response")
}

/// The value of a response header.
///
/// # Panics
/// If the response lacks it.
#[must_use]
pub fn header<'a>(response: &'a Response<String>, name: &str) -> &'a str {
    let value = response
        .headers()
        .get(name)
        .unwrap_or_else(|| panic!("no {name} in {response:?}"));
    value.to_str().expect("text")
}

/// The folders of all releases.
///
/// # Panics
/// If they cannot be read.
#[must_use]
pub fn releases() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("releases");
    let entries = fs::read_dir(dir).expect("the samples of the releases");
    let mut found: Vec<PathBuf> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    found.retain(|path| path.join(ARCHIVE).exists());
    found.sort();
    found
}
