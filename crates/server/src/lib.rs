//! The I/O driver of a node: a single-threaded event loop on `tokio`, with the sockets, clocks and
//! files around the sans-I/O node (the *core*).
//!
//! [`init()`] creates a cluster's files. [`NodeConfig`] reads the configuration of one node.
//! [`RunningNode`] runs the node, and [`NodeGroup`] runs several in one process, to use all
//! cores of a machine. [`DevCluster`] does all of this for a whole cluster in one process.
//!
//! One thread runs a node: the core (`quorate-node`), the QUIC endpoint and the HTTP listener. The
//! storage engine's committer has a thread of its own. All events enter one queue: frames, HTTP
//! requests, finished commits, and opened or closed connections. `driver` takes all waiting events,
//! passes them to the core, and executes the core's outputs. The driver makes no decisions, because
//! the simulator does not run this code.
//!
//! ```text
//!   links: dial, accept, read ----+                      +--> connections (many frames per write)
//!   gateway: HTTP requests -------+--> queue --> driver --+--> waiting HTTP requests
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
//! | `run` | runs a node or a gateway |
//! | `setup`, `observe` | write the files of a cluster; export metrics and traces |
//! | `config` | reads and checks the configuration |
//! | `host`, `feature_levels` | describe the machine, the process and this binary |

pub mod config;
mod dev;
mod feature_levels;
mod host;
mod observe;
mod run;
mod setup;

pub use config::{
    ConfigError, DiskReserve, Durability, FrontendConfig, LogFormat, Network, NodeConfig,
    ValidatedConfig,
};
pub use dev::{DevCluster, DevError, DevNode, DevOptions, REDIS_PORT, RegionLatency};
pub use host::machine::host_capacity;
pub use host::start_marker::{StartMarker, StartOutcome};
pub use observe::log_queue::LogQueue;
pub use quorate_transport::check_reachable;
pub use run::node::{NodeFailure, RunningNode};
pub use run::nodes::{NodeGroup, NodeStartError};
pub use run::revocations::saved_revocations;
pub use run::standalone_gateway::StandaloneGateway;
pub use run::start_error::StartError;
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
