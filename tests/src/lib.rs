//! Tests that start real processes. Each node has its own ports. The tests kill and stop nodes, and
//! send requests as a user would.
//!
//! This library starts and ends the processes; the tests are in `processes/`. All processes of a
//! test end with the test: when a [`Process`] is dropped, it kills its process by id, also if the
//! test panics. Every wait has a bound.

mod binary;
#[cfg(feature = "full")]
pub mod changes;
#[cfg(feature = "full")]
pub mod checker;
#[cfg(feature = "full")]
pub mod clients;
mod cluster;
pub mod disk;
mod first_level;
pub mod marks;
#[cfg(feature = "full")]
pub mod nemesis;
pub mod network;
pub mod object_storage;
mod open;
mod ports;
mod process;
mod redis;
#[cfg(feature = "full")]
pub mod release;

pub use binary::{CommandOutput, built_quorate, quorate, quorate_command, run};
pub use cluster::Cluster;
pub use first_level::set_first_feature_level;
pub use open::{OPEN_SETTINGS, remove_first_token, without_open_settings};
pub use ports::{add_node_ports, free_address, free_base_port};
pub use process::{BOUND, Process, wait_until};
pub use redis::RedisClient;

use std::process::Command;
use std::time::Duration;

/// How long a node may take to start and become ready. It takes one or two seconds, and longer
/// while the machine compiles.
pub const START_MAX: Duration = Duration::from_secs(60);

/// An HTTP client that returns every status as a response, and has a timeout.
#[must_use]
pub fn http() -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        // Quorate returns 300 for siblings, which is not a redirect.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_global(Some(Duration::from_secs(20)))
        .build();
    config.into()
}

/// Whether a GET of this URL returns 200.
#[must_use]
pub fn is_ok(url: &str) -> bool {
    let response = http().get(url).call();
    response.is_ok_and(|response| response.status() == 200)
}

/// The settings of a node that scrubs, compares and collects tombstones every two seconds.
pub fn short_intervals(_number: u16, server: &mut Command) {
    server.env("QUORATE_TEST_INTERVAL", "2s");
}
