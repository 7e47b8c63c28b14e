//! Errors that prevent a request from being sent to a node.

use std::fmt;

use quorate_transport::{DialError, DiscoveryError, ResolveError, SendError};

/// Why a request was not sent to a node.
#[derive(Clone, Debug)]
pub(crate) struct DispatchError {
    /// The user-facing error message.
    pub(crate) reason: String,
    /// Whether a retry may succeed without operator intervention.
    pub(crate) is_retryable: bool,
    /// The node's message, if it rejected the client certificate as revoked.
    pub(crate) revocation: Option<String>,
}

impl DispatchError {
    /// Creates a transient error: the node is unreachable, but may recover.
    pub(crate) fn retryable(reason: impl Into<String>) -> Self {
        DispatchError {
            reason: reason.into(),
            revocation: None,
            is_retryable: true,
        }
    }

    /// Creates an error that persists until an operator fixes its cause.
    pub(crate) fn permanent(reason: impl Into<String>) -> Self {
        DispatchError {
            reason: reason.into(),
            revocation: None,
            is_retryable: false,
        }
    }

    /// Prefixes the reason with a node's name or address.
    pub(crate) fn with_node(self, node: &str) -> Self {
        DispatchError {
            reason: format!("{node}: {}", self.reason),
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
            // A wrong identity is retryable, because DNS may still return the node's address from
            // before a restart.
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
            // Treat an unknown name as retryable, because the system resolver reports temporary
            // lookup failures in the same way.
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
