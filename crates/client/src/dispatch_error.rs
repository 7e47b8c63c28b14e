//! Why a request was not sent to a node, and whether the reason is temporary.

use std::fmt;

use quorate_transport::{DialError, DiscoveryError, ResolveError, SendError};

/// Why a request was not sent to a node.
#[derive(Clone, Debug)]
pub(crate) struct DispatchError {
    /// The reason, as text for users.
    pub(crate) reason: String,
    /// Whether another attempt may succeed without anybody changing anything.
    pub(crate) is_retryable: bool,
    /// The node's message, if it rejected the client certificate as revoked.
    pub(crate) revocation: Option<String>,
}

impl DispatchError {
    /// The node cannot be reached now, and may come back.
    pub(crate) fn retryable(reason: impl Into<String>) -> Self {
        DispatchError {
            reason: reason.into(),
            revocation: None,
            is_retryable: true,
        }
    }

    /// Somebody has to correct something first.
    pub(crate) fn permanent(reason: impl Into<String>) -> Self {
        DispatchError {
            reason: reason.into(),
            revocation: None,
            is_retryable: false,
        }
    }

    /// Puts `who` before the reason.
    pub(crate) fn at(self, who: &str) -> Self {
        DispatchError {
            reason: format!("{who}: {}", self.reason),
            ..self
        }
    }
}

impl fmt::Display for DispatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl From<DialError> for DispatchError {
    fn from(error: DialError) -> Self {
        let is_retryable = match &error {
            DialError::Unreachable { .. }
            | DialError::Busy { .. }
            | DialError::Handshake { .. }
            // DNS may still have the address that the node had before its restart.
            | DialError::WrongIdentity { .. } => true,
            DialError::PeerCertificate { .. }
            | DialError::OurCertificate { .. }
            | DialError::Revoked { .. }
            | DialError::Version { .. }
            | DialError::Local { .. } => false,
        };
        DispatchError {
            reason: error.to_string(),
            is_retryable,
            revocation: match error {
                DialError::Revoked { reason, .. } => Some(reason),
                _ => None,
            },
        }
    }
}

impl From<ResolveError> for DispatchError {
    fn from(error: ResolveError) -> Self {
        DispatchError {
            // The system's resolver does not say whether it failed or whether the name does not
            // exist.
            is_retryable: matches!(error, ResolveError::Unknown { .. }),
            reason: error.to_string(),
            revocation: None,
        }
    }
}

impl From<DiscoveryError> for DispatchError {
    fn from(error: DiscoveryError) -> Self {
        match error {
            DiscoveryError::Resolve(error) => error.into(),
            DiscoveryError::Dial(error) => error.into(),
        }
    }
}

impl From<SendError> for DispatchError {
    fn from(error: SendError) -> Self {
        DispatchError {
            is_retryable: matches!(error, SendError::Backlogged { .. } | SendError::Closed),
            reason: error.to_string(),
            revocation: None,
        }
    }
}
