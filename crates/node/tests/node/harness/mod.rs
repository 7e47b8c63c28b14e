//! The vocabulary of all tests: a cluster of nodes with disks in memory, which the test controls.
//!
//! Messages stay on the wire until the test delivers them. Disks sync on command, and time passes
//! only on command. Every event is one line of a log, and a failing test prints this log.
//!
//! | file | what a test does with it |
//! |---|---|
//! | `setup` | starts a cluster |
//! | `requests`, `values` | builds the requests of clients |
//! | `client` | sends them: `submit` only sends, and `call`, `store` and `read` also deliver |
//! | `responses` | takes their responses apart |
//! | `network`, `messages` | delivers, loses, holds back and forges messages |
//! | `disks` | syncs, fills and corrupts disks, and restarts nodes |
//! | `time` | lets time pass, and sets clocks |
//! | `records` | finds the replicas of a key, and looks at their records |
//! | `consensus` | creates a linearizable bucket, and runs its rounds one by one |
//! | `distant`, `filled` | starts a cluster with latency, or with a large partition |

mod client;
mod cluster;
mod consensus;
mod disks;
mod log;
mod messages;
mod network;
mod populated;
mod records;
mod requests;
mod responses;
mod setup;
mod time;
mod values;
mod wan;

pub(crate) use client::*;
pub(crate) use cluster::*;
pub(crate) use consensus::*;
pub(crate) use disks::*;
pub(crate) use messages::*;
pub(crate) use populated::*;
pub(crate) use records::*;
pub(crate) use requests::*;
pub(crate) use responses::*;
pub(crate) use setup::*;
pub(crate) use time::*;
pub(crate) use values::*;
pub(crate) use wan::*;

/// The bucket of every request that names no other one.
pub(crate) const BUCKET: &str = "b";
/// The key of the tests that need only one.
pub(crate) const KEY: &str = "k";
