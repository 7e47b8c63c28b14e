//! Runs a node as a process: sockets, threads, clocks and files around the node's state machine.
//!
//! [`init()`] creates a cluster's files. [`NodeConfig`] reads the configuration of one node.
//! [`RunningNode`] runs the node, and [`RunningNodes`] runs several in one process, to use all
//! cores of a machine. [`DevCluster`] does all of this for a whole cluster in one process.
//!
//! One thread runs a node: the core (`quorate-node`), the QUIC endpoint and the HTTP listener.
//! The storage's committer has a thread of its own. All events enter one queue: frames, HTTP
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
//! With `otlp_endpoint`, one more thread sends traces and metrics (`telemetry`).
//!
//! `gossip` runs beside the driver and uses datagrams on the same connections. It tells the driver
//! which nodes exist and where they are.

mod access;
mod addresses;
mod admit;
mod backend;
mod backups;
pub mod config;
mod dev;
mod distances;
mod driver;
mod event;
mod experiments;
mod files;
mod gossip;
mod host_sample;
mod http;
mod identity;
mod init;
mod levels;
mod links;
mod machine;
mod metrics;
mod neighbours;
mod open_files;
mod opening;
mod permissions;
mod reopening;
mod running;
mod running_nodes;
mod shutdown_marker;
mod slow;
mod standalone_gateway;
mod start_error;
mod supervision;
mod telemetry;

pub use addresses::{host_of, is_loopback};
pub use admit::{AdmitOptions, admit, issue, issue_client, prepare};
pub use config::{
    Checked, ConfigError, DiskReserve, Durability, HttpConfig, LogFormat, Network, NodeConfig,
};
pub use dev::{DevCluster, DevError, DevNode, DevOptions, REDIS_PORT};
pub use distances::Distance;
pub use files::{InitError, NodeFiles};
pub use init::{InitOptions, InitReport, init, init_at};
pub use quorate_transport::check_reachable;
pub use running::{NodeFailure, RunningNode};
pub use running_nodes::{NodeStartError, RunningNodes};
pub use standalone_gateway::StandaloneGateway;
pub use start_error::StartError;
