//! The server process: the sockets, threads, clocks and files around the sans-I/O *core*
//! (`quorate-node`).
//!
//! [`init()`] creates a cluster's files, and [`NodeConfig`] reads the configuration of one node. A
//! [`Machine`] is the process, and runs one node per core. [`DevCluster`] does all of this for a
//! whole cluster in one process.
//!
//! One thread runs a node: the core, the QUIC endpoint, and the frontends for the connections that
//! the machine hands to it. The storage engine's committer has a thread of its own. All events
//! enter one queue: frames, client requests, finished commits, and opened or closed connections.
//! The driver takes all waiting events, passes them to the core, and executes the core's outputs.
//!
//! ```text
//!   links: dial, accept, read ----+                      +--> connections (many frames per write)
//!   frontends: client requests ---+--> queue --> driver --+--> waiting client requests
//!   storage: committer thread ----+              core    +--> storage
//! ```
//!
//! With `otlp_endpoint`, one more thread sends traces (`telemetry`).
//!
//! `gossip` runs alongside the driver and uses datagrams on the same connections. It reports
//! discovered nodes and their addresses to the driver.
//!
//! Each module imports only from the rows below its own:
//!
//! | module | purpose |
//! |---|---|
//! | `dev` | runs a whole cluster in one process |
//! | `machine`, `standalone_gateway` | the process, with nodes or without |
//! | `node` | one node: its core, disk and QUIC endpoint |
//! | `clients` | the frontends and their credentials |
//! | `setup`, `observe` | write the files of a cluster; export metrics and traces |
//! | `config` | reads and checks the configuration |
//! | `host`, `feature_levels` | describe the machine, the process and this binary |

mod clients;
pub mod config;
mod dev;
mod feature_levels;
mod host;
mod machine;
mod node;
mod observe;
mod setup;
mod standalone_gateway;
mod start_error;

pub use config::{
    ClientAddresses, ConfigError, DiskReserve, Durability, FrontendConfig, LogFormat, Network,
    NodeConfig, ValidatedConfig,
};
pub use dev::{DevCluster, DevError, DevNode, DevOptions, REDIS_PORT, RegionLatency};
pub use host::resources::host_capacity;
pub use host::start_marker::{StartMarker, StartOutcome};
pub use machine::{Machine, NodeFailure, NodeStartError, RunningNode};
pub use node::revocations::saved_revocations;
pub use observe::log_queue::LogQueue;
pub use quorate_transport::check_reachable;
pub use setup::container::Container;
pub use setup::enroll::{
    EnrollOptions, NodeConfigBundle, enroll, enroll_machine, enrolled_identity, enrolled_nodes,
    issue_client, issue_node_certificate,
};
pub use setup::files::{InitError, NodeFiles};
pub use setup::founding::find_founding_evidence;
pub use setup::grow::{GrowOptions, GrowReport, GrownMachine, GrownNode, grow};
pub use setup::init::{InitOptions, InitReport, init, init_with_nodes};
pub use setup::members::Membership;
pub use standalone_gateway::StandaloneGateway;
pub use start_error::StartError;
