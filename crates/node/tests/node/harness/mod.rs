//! The test harness: a cluster of nodes with in-memory disks, fully controlled by the test.
//!
//! Messages remain in flight until the test delivers them. Disks sync and time advances only when
//! the test requests it. Every event is appended to a log, which a failing test prints.
//!
//! | file | purpose |
//! |---|---|
//! | `setup` | starts a cluster |
//! | `requests`, `values` | builds client requests |
//! | `client` | sends requests: `submit` only sends; `call`, `store` and `read` also deliver |
//! | `responses` | inspects responses |
//! | `network`, `messages` | delivers, drops, delays and forges messages |
//! | `disks` | syncs, fills and corrupts disks, and restarts nodes |
//! | `time` | advances time, and sets clocks |
//! | `records` | finds a key's replicas, and inspects their records |
//! | `consensus` | creates a linearizable bucket, and runs its rounds one by one |
//! | `timed` | runs a cluster with slow links, slow disks or paused processes |
//! | `wan`, `populated` | starts a cluster with latency, or with a large partition |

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
mod timed;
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
pub(crate) use timed::*;
pub(crate) use values::*;
pub(crate) use wan::*;

/// The default bucket for requests.
pub(crate) const BUCKET: &str = "b";
/// The key used by single-key tests.
pub(crate) const KEY: &str = "k";
