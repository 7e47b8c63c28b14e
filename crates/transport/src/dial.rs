//! Dials a node: the handshake, the preamble exchange, and errors that identify which side rejected
//! the connection and why.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{ConnectError, ConnectionError, TransportErrorCode};
use quorate_protocol::RevocationNotice;

use crate::connection::{Connection, HandshakeOutput, code};
use crate::frame;
use crate::identity::{Identity, PeerName};
use crate::peer_log::PeerLog;
use crate::revocation::{self, RevocationChecker};
use crate::tls::{self, Credentials, ExpectedPeer};
use crate::tuning::{Side, TransportSettings};

/// The reason why a dial failed. In every case, no frame was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// The dial timed out: no process is listening, the network is down, or a firewall drops UDP.
    #[error(
        "{address} did not respond within {within:?}; check that the node is running and UDP is \
         not blocked"
    )]
    Unreachable {
        /// The dialled address.
        address: SocketAddr,
        /// The timeout.
        within: Duration,
    },
    /// The node is not accepting new connections, because it has too many handshakes in progress or
    /// is shutting down. Retry later.
    #[error("{address} is not accepting new connections")]
    Busy {
        /// The dialled address.
        address: SocketAddr,
    },
    /// This side rejected the peer's certificate.
    #[error("failed to verify the certificate of {address}: {reason}")]
    PeerCertificate {
        /// The dialled address.
        address: SocketAddr,
        /// Why the certificate is invalid.
        reason: String,
    },
    /// The peer rejected the certificate of this side.
    #[error("{address} rejected our certificate: {reason}")]
    OurCertificate {
        /// The dialled address.
        address: SocketAddr,
        /// The reason that the peer gave.
        reason: String,
    },
    /// The certificate of this side is revoked.
    #[error("{address} rejected the connection: {reason}")]
    Revoked {
        /// The dialled address.
        address: SocketAddr,
        /// The revoked identity, and a hint.
        reason: String,
    },
    /// The peer uses another [format version](quorate_protocol::FORMAT), or another protocol.
    #[error(
        "incompatible protocol: {address} does not support {ours}; use the same build on both \
         sides, or migrate the data to a new cluster (backup or export)"
    )]
    Version {
        /// The dialled address.
        address: SocketAddr,
        /// The protocol that this side offered.
        ours: String,
    },
    /// The peer has a certificate of the cluster's CA, but is not the expected node.
    #[error(
        "node identity mismatch: {address} is {found}; check whether the address was reassigned"
    )]
    WrongIdentity {
        /// The dialled address.
        address: SocketAddr,
        /// The identity that responded instead.
        found: PeerName,
    },
    /// The handshake failed for another reason, or the peer is not a Quorate node.
    #[error("handshake with {address} failed: {reason}")]
    Handshake {
        /// The dialled address.
        address: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The dial could not start.
    #[error("failed to dial {address}: {reason}")]
    Local {
        /// The address to dial.
        address: SocketAddr,
        /// The reason.
        reason: String,
    },
}

impl DialError {
    /// The address that was dialled.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        match self {
            DialError::Unreachable { address, .. }
            | DialError::Busy { address }
            | DialError::PeerCertificate { address, .. }
            | DialError::OurCertificate { address, .. }
            | DialError::Revoked { address, .. }
            | DialError::Version { address, .. }
            | DialError::WrongIdentity { address, .. }
            | DialError::Handshake { address, .. }
            | DialError::Local { address, .. } => *address,
        }
    }
}

pub(crate) async fn dial(
    endpoint: &quinn::Endpoint,
    credentials: &Credentials,
    tuning: &TransportSettings,
    peer_log: Arc<PeerLog>,
    address: SocketAddr,
    expected: ExpectedPeer,
    revocation: &RevocationChecker,
) -> Result<Connection, DialError> {
    let mut tls = tls::build_dial_config(credentials, expected, tuning.feature_level);
    tls.config
        .transport_config(tuning.build_quic_config(Side::Dialler));
    let mut connecting = endpoint
        .connect_with(tls.config, address, &tls.server_name)
        .map_err(|error| local_dial_error(address, &error))?;

    let handshake = async {
        // Check only for a timeout here. Any other error is reported later, when `connecting` is
        // awaited.
        let responded = tokio::time::timeout(tuning.max_idle, connecting.handshake_data()).await;
        drop(responded.map_err(|_| ConnectionError::TimedOut)?);
        let quic = connecting.await?;
        let peer = tls.presented.get().cloned().ok_or(HandshakeError::Other(
            "no peer certificate presented".into(),
        ))?;
        revocation
            .close_if_revoked(&quic, &peer)
            .map_err(HandshakeError::Other)?;
        let (mut send, mut recv) = quic.open_bi().await?;
        let max_frame = tuning.max_frame_from(&peer.identity);
        send.write_all(&frame::preamble(max_frame))
            .await
            .map_err(HandshakeError::write)?;
        let mut preamble = [0; frame::PREAMBLE];
        recv.read_exact(&mut preamble)
            .await
            .map_err(HandshakeError::read)?;
        let peer_max_frame = frame::read_preamble(&preamble)
            .map_err(|error| HandshakeError::Other(error.to_string()))?;
        revocation.on_accepted(&credentials.name().identity);
        Ok(HandshakeOutput {
            quic,
            send,
            recv,
            peer,
            peer_max_frame,
        })
    };
    match tokio::time::timeout(tuning.handshake_timeout, handshake).await {
        Ok(Ok(established)) => Ok(Connection::start(established, peer_log, tuning)),
        Ok(Err(HandshakeError::Other(reason))) => Err(DialError::Handshake { address, reason }),
        Ok(Err(HandshakeError::Connection(ConnectionError::ApplicationClosed(close))))
            if close.error_code.into_inner() == u64::from(code::REVOKED) =>
        {
            let own = credentials.name();
            if let Some(peer) = tls.presented.get()
                && let Identity::Node(sender) = peer.identity
            {
                revocation.on_rejected(RevocationNotice {
                    sender,
                    sender_generation: peer.generation,
                    own_generation: own.generation,
                });
            }
            let reason = revocation::revocation_message(&own.identity);
            Err(DialError::Revoked { address, reason })
        }
        Ok(Err(HandshakeError::Connection(error))) => {
            Err(to_dial_error(address, &error, tls.presented.get(), tuning))
        }
        Err(_) => Err(DialError::Unreachable {
            address,
            within: tuning.handshake_timeout,
        }),
    }
}

enum HandshakeError {
    Connection(ConnectionError),
    Other(String),
}

impl From<ConnectionError> for HandshakeError {
    fn from(error: ConnectionError) -> Self {
        HandshakeError::Connection(error)
    }
}

impl HandshakeError {
    fn write(error: quinn::WriteError) -> Self {
        match error {
            quinn::WriteError::ConnectionLost(error) => HandshakeError::Connection(error),
            other => HandshakeError::Other(other.to_string()),
        }
    }

    fn read(error: quinn::ReadExactError) -> Self {
        match error {
            quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error)) => {
                HandshakeError::Connection(error)
            }
            other => HandshakeError::Other(other.to_string()),
        }
    }
}

fn local_dial_error(address: SocketAddr, error: &ConnectError) -> DialError {
    let reason = match error {
        ConnectError::EndpointStopping => "endpoint closed".into(),
        ConnectError::InvalidRemoteAddress(_) => {
            "invalid remote address: port 0, or address family (IPv4, IPv6) does not match the \
             local endpoint"
                .into()
        }
        other => other.to_string(),
    };
    DialError::Local { address, reason }
}

/// Converts a connection error into a [`DialError`]. `presented` is the name in the peer's
/// certificate, if the cluster's CA issued it. It is passed separately because `ConnectionError`
/// cannot carry it.
fn to_dial_error(
    address: SocketAddr,
    error: &ConnectionError,
    presented: Option<&PeerName>,
    tuning: &TransportSettings,
) -> DialError {
    let version_mismatch = || DialError::Version {
        address,
        ours: tls::alpn_name(),
    };
    match error {
        ConnectionError::TimedOut => DialError::Unreachable {
            address,
            within: tuning.max_idle,
        },
        ConnectionError::VersionMismatch => version_mismatch(),
        ConnectionError::LocallyClosed => DialError::Local {
            address,
            reason: "endpoint closed".into(),
        },
        ConnectionError::ConnectionClosed(close)
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            DialError::Busy { address }
        }
        ConnectionError::ConnectionClosed(close) => {
            let detail = String::from_utf8_lossy(&close.reason);
            match tls_alert(close.error_code) {
                Some(NO_APPLICATION_PROTOCOL) => version_mismatch(),
                Some(code) if is_certificate_alert(code) => DialError::OurCertificate {
                    address,
                    reason: describe_alert(code, &detail),
                },
                _ => DialError::Handshake {
                    address,
                    reason: error.to_string(),
                },
            }
        }
        ConnectionError::TransportError(local) => match (tls_alert(local.code), presented) {
            (Some(NO_APPLICATION_PROTOCOL), _) => version_mismatch(),
            (Some(_), Some(found)) => DialError::WrongIdentity {
                address,
                found: found.clone(),
            },
            (Some(code), None) if is_certificate_alert(code) => DialError::PeerCertificate {
                address,
                reason: describe_alert(code, &local.reason),
            },
            _ => DialError::Handshake {
                address,
                reason: local.reason.clone(),
            },
        },
        other => DialError::Handshake {
            address,
            reason: other.to_string(),
        },
    }
}

/// TLS alert numbers, RFC 8446 section 6.
const DECRYPT_ERROR: u8 = 51;
const CERTIFICATE_EXPIRED: u8 = 45;
const UNKNOWN_CA: u8 = 48;
const CERTIFICATE_REQUIRED: u8 = 116;
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// The TLS alert in a QUIC error code. Alerts are mapped to 0x100 and above (RFC 9001 section 4.8).
fn tls_alert(code: TransportErrorCode) -> Option<u8> {
    let code = u64::from(code);
    (0x100..0x200)
        .contains(&code)
        .then_some((code & 0xff) as u8)
}

/// Whether either side ended the handshake with a TLS alert. Lost or late packets cause none.
pub(crate) fn is_tls_failure(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::TransportError(local) => tls_alert(local.code).is_some(),
        ConnectionError::ConnectionClosed(close) => tls_alert(close.error_code).is_some(),
        _ => false,
    }
}

fn is_certificate_alert(alert: u8) -> bool {
    // The alerts 42 to 49, from bad_certificate to access_denied, are about certificates, except 47
    // (illegal_parameter).
    matches!(
        alert,
        42..=46 | UNKNOWN_CA | 49 | DECRYPT_ERROR | CERTIFICATE_REQUIRED
    )
}

/// Describes a TLS alert, with the library's detail if it adds something.
fn describe_alert(alert: u8, detail: &str) -> String {
    let detail = detail
        .strip_prefix("invalid peer certificate: ")
        .unwrap_or(detail);
    match alert {
        UNKNOWN_CA => "certificate signed by unknown CA".into(),
        // Omit the TLS library's message, which shows times as raw Unix timestamps.
        CERTIFICATE_EXPIRED => "certificate expired or not valid yet (possible clock skew)".into(),
        CERTIFICATE_REQUIRED => "no certificate presented".into(),
        DECRYPT_ERROR => {
            format!("invalid signature, possibly from an unknown CA with the same name ({detail})")
        }
        NO_APPLICATION_PROTOCOL => "no common protocol version".into(),
        _ if detail.is_empty() => format!("TLS alert {alert}"),
        _ => detail.to_owned(),
    }
}

/// Describes a failed handshake for the acceptor's log.
pub(crate) fn describe_accept_error(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TransportError(local) => match tls_alert(local.code) {
            Some(code) if is_certificate_alert(code) => {
                format!(
                    "failed to verify peer certificate: {}",
                    describe_alert(code, &local.reason)
                )
            }
            Some(NO_APPLICATION_PROTOCOL) => format!(
                "incompatible protocol: peer does not support {}",
                tls::alpn_name()
            ),
            // This is quinn's wording for packet decryption, and is not about certificates.
            None if local.reason == "authentication failed" => {
                "failed to decrypt a packet, possibly a late one of an earlier handshake".into()
            }
            _ => local.reason.clone(),
        },
        ConnectionError::ConnectionClosed(close) => {
            let detail = String::from_utf8_lossy(&close.reason);
            match tls_alert(close.error_code) {
                Some(code) if is_certificate_alert(code) => {
                    format!(
                        "peer rejected our certificate: {}",
                        describe_alert(code, &detail)
                    )
                }
                Some(code) => format!(
                    "peer aborted the handshake: {}",
                    describe_alert(code, &detail)
                ),
                None => format!("peer aborted the handshake: {error}"),
            }
        }
        ConnectionError::TimedOut => "peer stopped responding during the handshake".into(),
        ConnectionError::VersionMismatch => "QUIC version mismatch".into(),
        other => other.to_string(),
    }
}
