//! The internal API for Quorate's own programs: the command line, gateways, backups and tests.
//!
//! Any release may change or remove it. The types of the internal crates appear only here, and in
//! fields and methods that the documentation hides.

mod bucket;
mod config;
mod convert;
mod forward;
pub mod local;
mod operations;

use quorate_protocol::Refusal;

pub use crate::link::InProcess;
pub use crate::listing::Content;
pub use bucket::RestoreRequest;
pub use operations::{FailoverStats, NodeDescription};

use crate::error::Error;

/// Why a node refused the request, with all details.
#[must_use]
pub fn refusal(error: &Error) -> Option<&Refusal> {
    match error {
        Error::Refused { refusal, .. } => Some(refusal),
        _ => None,
    }
}

/// The error for an invalid argument.
#[must_use]
pub fn invalid_request(reason: String) -> Error {
    Error::InvalidRequest { reason }
}
