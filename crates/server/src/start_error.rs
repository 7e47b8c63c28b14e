//! Startup errors of a node.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_storage::StorageError;
use quorate_storage::disk::OpenError;
use quorate_transport::BindError;

use crate::config::ConfigError;

/// An error starting a node. The node is not running, and holds no resources.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is not usable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The open file limit is too low.
    #[error(
        "open file limit too low: {limit} (minimum 1024); raise it with `ulimit -n` or \
         LimitNOFILE="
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
    /// The node would share a machine address with nodes of another cluster.
    #[error(
        "node belongs to another cluster than the others at this address; check its layout and \
         node files"
    )]
    ForeignNode,
    /// The cluster has a feature level that this version does not support.
    #[error("{0}")]
    FeatureLevel(String),
    /// A gateway requires tokens, but may not read the credentials.
    #[error(
        "cannot check tokens: {0}; the gateway's certificate needs the role 'metrics' for \
         http_authentication = \"token\" (the default), or set it to \"none\" to give the \
         certificate's roles to anyone who can connect"
    )]
    CannotCheckTokens(String),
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
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The operating system could not provide a thread or an event queue.
    #[error("failed to start node: {0}")]
    Internal(String),
    /// The node panicked, which indicates a bug.
    #[error("node panicked: {0}")]
    Panic(String),
}

impl StartError {
    pub(crate) fn internal(error: impl std::fmt::Display) -> StartError {
        StartError::Internal(error.to_string())
    }
}

pub(crate) fn tcp_error(address: &SocketAddr, source: &io::Error) -> String {
    match source.kind() {
        io::ErrorKind::AddrInUse => format!(
            "TCP {address} is already in use; stop the process using it (see `ss -tlpn`) or \
             configure another address"
        ),
        _ => format!("failed to listen on TCP {address}: {source}"),
    }
}
