//! Online rotation of X.509 certificates, by certificate signing requests (RFC 2986).
//!
//! Every renewal has the same steps. The node creates a key and a signing request. The owner of the
//! CA's key signs it. The node writes the certificate to its files and uses it in its running
//! endpoint. New connections use the new certificate, and existing ones stay open. The messages are
//! [`quorate_protocol::CertificateMessage`].
//!
//! | module | purpose |
//! |---|---|
//! | `manager` | manages a node's own certificate, and answers certificate requests |
//! | `client` | sends certificate requests to nodes, and renews them with the CA's key |
//! | `renewal` | renews the certificates of all other nodes, on a node that has the CA's key |
//! | `files` | replaces the certificate and key on disk, so that they match at every step |
//!
//! *Invariant:* the private key of a renewed certificate never leaves its node.
//!
//! *Invariant:* if a new certificate is not usable, the old one stays in use.
//!
//! # Reasons
//!
//! - Nodes never ask for a renewal. The holder of the CA's key connects to them, at their addresses
//!   in the live layouts. Otherwise, a thief of a node's key could have it renewed forever.
//! - That holder connects with a short-lived client certificate. With a node's certificate, other
//!   nodes would send it that node's messages.
//! - The signer takes the generation from the old certificate, never from the signing request, so
//!   that a revocation covers all renewals.
//! - Files are polled, because a library cannot use signals, and mounted volumes do not always send
//!   change notifications.
//! - QUIC cannot authenticate an open connection again, so a CA rotation includes a rolling
//!   restart. Nodes do not distribute `ca.pem`, because a thief of the old key could use that
//!   channel too.
//!
//! There is no support for CRLs, OCSP or ACME.

mod client;
mod files;
mod manager;
mod renewal;

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_protocol::CertificateValidity;
use quorate_transport::Credentials;

pub use files::{CertificatePaths, replace_file};
pub use quorate_transport::{
    Certificate, CertificateAuthority, Identity, PeerName, PendingKey, format_system_time,
};

pub use client::CertificateClient;
pub use manager::{CertificateHandle, CertificateManager};
pub use renewal::renew_all;

/// Converts the validity of a certificate to the form used in messages: when it was issued, when it
/// expires, when it should be renewed, and when its CA expires.
#[must_use]
pub fn certificate_validity(credentials: &Credentials) -> CertificateValidity {
    let validity = credentials.validity();
    CertificateValidity {
        since_s: unix_seconds(validity.since),
        until_s: unix_seconds(validity.until),
        renew_s: unix_seconds(validity.renewal_due_time()),
        ca_until_s: credentials.ca_expiry().map_or(0, unix_seconds),
    }
}

/// Converts a time to seconds since the Unix epoch.
fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}
