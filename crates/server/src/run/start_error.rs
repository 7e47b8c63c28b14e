//! Startup errors of a node.

use crate::config::ConfigError;
use quorate_rocks::OpenError;
use quorate_storage::StorageError;
use quorate_transport::BindError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Why a node did not start. It is not running then, and holds no resources.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is not usable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The limit of open files is too low.
    #[error(
        "this process may have {limit} files open, but a node needs 1024: raise the limit with \
         `ulimit -n` or LimitNOFILE="
    )]
    OpenFiles {
        /// The limit.
        limit: u64,
    },
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory belongs to another node, or does not fit the configuration. Nothing in it
    /// was changed.
    #[error("data directory {}: {reason}", .dir.display())]
    NotThisNode {
        /// The directory.
        dir: PathBuf,
        /// The owner of the directory, and how to fix it.
        reason: String,
    },
    /// The cluster has a level that this version does not know.
    #[error("{0}")]
    FeatureLevel(String),
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node cannot listen on its QUIC port.
    #[error(transparent)]
    Quic(#[from] BindError),
    /// The node cannot listen on a port for HTTP or Redis clients.
    #[error("{}", tcp_error(.address, .source))]
    Tcp {
        /// The address.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The operating system could not provide a thread or an event queue.
    #[error("the node could not be started: {0}")]
    Internal(String),
    /// The node has a bug.
    #[error("a bug ended the node: {0}")]
    Panic(String),
}

pub(crate) fn tcp_error(address: &SocketAddr, source: &io::Error) -> String {
    match source.kind() {
        io::ErrorKind::AddrInUse => format!(
            "TCP {address} is in use already: stop the process that holds it (`ss -tlpn` names \
             it), or configure another address"
        ),
        _ => format!("cannot listen on TCP {address}: {source}"),
    }
}
