//! Certificate renewal by signing requests (CSR), between a node and the owner of the CA's key.
//!
//! ```text
//!   owner of the CA's key                a node
//!       |---- Show ---------------------->|
//!       |<--- Current: its validity ------|
//!       |---- Prepare ------------------->|  creates a private key
//!       |<--- Prepared: signing request --|
//!       |  signs the request              |
//!       |---- Install: the certificate -->|  stores and uses it
//!       |<--- Current --------------------|
//! ```
//!
//! Private keys are never sent. These messages are not variants of [`Message`](crate::Message),
//! because the sans-I/O node has no access to files and never handles them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::certificate_times::CertificateValidity;
use crate::ids::RequestId;
use crate::message::{DecodeError, decode_body, encode_body, kind};

/// The maximum size of a certificate message, in bytes. The largest one carries a PEM certificate
/// chain, with less than 2 KiB per certificate.
pub const CERTIFICATE_BYTES_MAX: usize = 32 * 1024;

/// A certificate renewal request to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CertificateRequest {
    /// Return the validity of the certificate in use.
    Show,
    /// Create a new private key, and return a signing request for it.
    Prepare,
    /// Use this certificate (PEM) from now on, with the private key of the signing request.
    Install(String),
}

/// A node's response to a [`CertificateRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CertificateResponse {
    /// The validity of the certificate in use.
    Current(CertificateValidity),
    /// A signing request (PKCS #10, DER).
    Prepared(Bytes),
    /// The node rejected the request for this reason, and changed nothing.
    Rejected(String),
}

/// A request or a response, with its correlation id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateMessage {
    /// A request to a node.
    Request(RequestId, CertificateRequest),
    /// The node's response.
    Response(RequestId, CertificateResponse),
}

impl CertificateMessage {
    /// Encodes the message as the body of a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            CertificateMessage::Request(id, request) => {
                encode_body(kind::CERTIFICATE, 0, &(id, request))
            }
            CertificateMessage::Response(id, response) => {
                encode_body(kind::CERTIFICATE_RESPONSE, 0, &(id, response))
            }
        }
    }

    /// Decodes the body of a frame. Returns `None` if it contains another kind of message.
    ///
    /// # Errors
    /// As [`Message::decode`](crate::Message::decode).
    pub fn decode(frame: &[u8]) -> Option<Result<Self, DecodeError>> {
        let (&kind, rest) = frame.split_first()?;
        let is_certificate_message = matches!(kind, kind::CERTIFICATE | kind::CERTIFICATE_RESPONSE);
        if is_certificate_message && frame.len() > CERTIFICATE_BYTES_MAX {
            let why = format!(
                "certificate data too large: {} bytes (limit {CERTIFICATE_BYTES_MAX})",
                frame.len()
            );
            return Some(Err(DecodeError::Body { kind, why }));
        }
        match kind {
            kind::CERTIFICATE => {
                let parsed = decode_body(kind, rest);
                Some(parsed.map(|(id, request)| CertificateMessage::Request(id, request)))
            }
            kind::CERTIFICATE_RESPONSE => {
                let parsed = decode_body(kind, rest);
                Some(parsed.map(|(id, response)| CertificateMessage::Response(id, response)))
            }
            _ => None,
        }
    }
}
