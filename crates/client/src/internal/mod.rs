//! The internal API for Quorate's own programs: the command line, gateways, backups and tests.
//!
//! Any release may change or remove it. Types from the internal crates are exposed only here and in
//! `#[doc(hidden)]` fields and methods.

mod addresses;
mod bucket;
mod config;
mod convert;
mod erasure;
mod forward;
mod operations;
mod revocations;
mod single_node;
mod top;

use quorate_protocol::Rejection;

pub use crate::dial::NodeDescription;
pub use crate::entry::Content;
pub use crate::link::InProcessTransport;
pub use crate::op_id::generate as generate_op_id;
pub use addresses::{AddressClient, AddressSession};
pub use bucket::RestoreRequest;
pub use operations::{FailoverStats, MergedBuckets};
pub use revocations::RevokeOutcome;
pub use single_node::SingleNodeClient;
pub use top::NodeSample;

use crate::error::Error;

/// Discovery of the local `quorate dev` cluster through a lock file.
pub mod local {
    pub use crate::local::{LocalCluster, LocalClusterFile, client_config, path, publish};
}

/// Returns the full protocol rejection, if `error` is [`Error::Rejected`].
#[must_use]
pub fn rejection(error: &Error) -> Option<&Rejection> {
    match error {
        Error::Rejected { rejection, .. } => Some(rejection),
        _ => None,
    }
}

/// Creates an [`Error::InvalidRequest`], which other crates cannot construct directly.
#[must_use]
pub fn invalid_request(reason: String) -> Error {
    Error::InvalidRequest { reason }
}
