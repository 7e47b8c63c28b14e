//! The internal API for Quorate's own programs: the command line, gateways, backups and tests.
//!
//! Any release may change or remove it. The types of the internal crates appear only here, and in
//! fields and methods that the documentation hides.

mod bucket;
mod config;
mod convert;
mod forward;
mod operations;
mod revocations;
mod single_node;

use quorate_protocol::Rejection;

pub use crate::dial::NodeDescription;
pub use crate::entry::Content;
pub use crate::link::InProcessTransport;
pub use bucket::RestoreRequest;
pub use operations::FailoverStats;
pub use revocations::RevokeOutcome;
pub use single_node::SingleNodeClient;

use crate::error::Error;

/// Discovery of the local `quorate dev` cluster through a lock file.
pub mod local {
    pub use crate::local::{LocalCluster, LocalClusterFile, client_config, path, publish};
}

/// Why a node rejected the request, with all details.
#[must_use]
pub fn rejection(error: &Error) -> Option<&Rejection> {
    match error {
        Error::Rejected { rejection, .. } => Some(rejection),
        _ => None,
    }
}

/// The error for an invalid argument.
#[must_use]
pub fn invalid_request(reason: String) -> Error {
    Error::InvalidRequest { reason }
}
