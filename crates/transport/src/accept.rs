//! Accepts connections. Each handshake runs in its own task, so that a slow or hostile peer does
//! not delay others.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use quinn::{ConnectionError, Incoming, ReadError, ReadExactError, TransportErrorCode, WriteError};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::connection::{Connection, HandshakeOutput, canonical_address, code};
use crate::dial::{describe_accept_error, is_tls_failure};
use crate::endpoint::Shared;
use crate::frame;
use crate::handshakes::{Admission, HandshakeLimiter, KnownPeers};
use crate::identity::PeerName;
use crate::peer_log::{LogCategory, PeerLog};
use crate::revocation::RevocationChecker;
use crate::tuning::TransportSettings;

/// Maximum number of established connections queued for [`Acceptor::accept`]. Further connections
/// keep holding their handshake slots, and once all slots are taken, new peers are rejected.
const READY_MAX: usize = 64;

/// Yields the connections that peers open. After it is dropped, the endpoint rejects new
/// connections at once, and existing ones continue. A graceful shutdown starts by dropping it.
pub struct Acceptor {
    ready: mpsc::Receiver<Connection>,
    /// Keeps the endpoint open.
    shared: Arc<Shared>,
}

impl Acceptor {
    pub(crate) fn new(ready: mpsc::Receiver<Connection>, shared: Arc<Shared>) -> Self {
        Acceptor { ready, shared }
    }

    /// The next connection with an authenticated peer, or `None` once the endpoint is closed.
    /// Cancelling the future loses no connection.
    pub async fn accept(&mut self) -> Option<Connection> {
        let connection = self.ready.recv().await?;
        self.shared.roots.close_when_untrusted(connection.sender());
        Some(connection)
    }
}

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}

pub(crate) fn channel() -> (mpsc::Sender<Connection>, mpsc::Receiver<Connection>) {
    mpsc::channel(READY_MAX)
}

/// Accepts connections until the endpoint is closed.
pub(crate) async fn run(
    endpoint: quinn::Endpoint,
    ready: mpsc::Sender<Connection>,
    peer_log: Arc<PeerLog>,
    nodes: Arc<KnownPeers>,
    revocation: RevocationChecker,
    tuning: TransportSettings,
) {
    let in_progress = HandshakeLimiter::new(tuning.max_handshakes);
    let mut handshakes = JoinSet::new();
    while let Some(incoming) = endpoint.accept().await {
        while handshakes.try_join_next().is_some() {}
        if ready.is_closed() {
            incoming.refuse();
            continue;
        }
        // Under load, require address validation (QUIC Retry). It costs the peer another round
        // trip, but packets with spoofed addresses can never make this endpoint compute a
        // signature.
        let is_validated = incoming.remote_address_validated() || !incoming.may_retry();
        if in_progress.is_over_half_full() && !is_validated {
            let _ = incoming.retry();
            continue;
        }
        let address = canonical_address(incoming.remote_address());
        let slot = match in_progress.admit(address, nodes.contains(address), Instant::now()) {
            Admission::Admitted(slot) => slot,
            Admission::Replaced(other, slot) => {
                let reason = "stalled handshake evicted by a new connection";
                log_failure(&peer_log, other, reason);
                slot
            }
            Admission::Full => {
                incoming.refuse();
                continue;
            }
        };
        let revocation = revocation.clone();
        let id = slot.id();
        let ready = ready.clone();
        let peer_log = peer_log.clone();
        let tuning = tuning.clone();
        let task = handshakes.spawn(async move {
            match handshake(incoming, &revocation, &tuning).await {
                Ok(established) => {
                    slot.mark_authenticated();
                    let connection = Connection::start(established, peer_log, &tuning);
                    tracing::debug!(%address, peer = %connection.peer(), "peer connected");
                    revocation.close_when_revoked(connection.sender());
                    // If the acceptor was dropped meanwhile, the send fails, which drops and closes
                    // the connection.
                    let _ = ready.send(connection).await;
                }
                Err(HandshakeError::Abandoned) => {
                    tracing::debug!(%address, "peer cancelled connection attempt")
                }
                Err(HandshakeError::Unauthenticated(reason)) => {
                    match peer_log.on_authentication_failure.get() {
                        Some(report) => report(address, &reason),
                        None => log_failure(&peer_log, address, &reason),
                    }
                }
                Err(HandshakeError::Other(reason)) => log_failure(&peer_log, address, &reason),
            }
            drop(slot);
        });
        in_progress.set_task(id, task);
    }
}

/// Why a handshake failed.
enum HandshakeError {
    /// The peer cancelled its connection attempt, which is not an error. For example, a node
    /// redials when it learns that the other node has just started.
    Abandoned,
    /// One side rejected the other's certificate or TLS parameters.
    Unauthenticated(String),
    /// A failure that says nothing about the peer's credentials, such as a timeout. A congested
    /// link causes these for legitimate peers.
    Other(String),
}

impl From<&ConnectionError> for HandshakeError {
    fn from(error: &ConnectionError) -> Self {
        match error {
            // Match on the transport-level close, because QUIC hides the application's close reason
            // until the peer is authenticated.
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::APPLICATION_ERROR =>
            {
                HandshakeError::Abandoned
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == code::DONE.into() => {
                HandshakeError::Abandoned
            }
            other if is_tls_failure(other) => {
                HandshakeError::Unauthenticated(describe_accept_error(other))
            }
            other => HandshakeError::Other(describe_accept_error(other)),
        }
    }
}

impl From<ReadExactError> for HandshakeError {
    fn from(error: ReadExactError) -> Self {
        match error {
            ReadExactError::ReadError(ReadError::ConnectionLost(error)) => {
                HandshakeError::from(&error)
            }
            other => HandshakeError::Other(other.to_string()),
        }
    }
}

impl From<WriteError> for HandshakeError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(error) => HandshakeError::from(&error),
            other => HandshakeError::Other(other.to_string()),
        }
    }
}

async fn handshake(
    incoming: Incoming,
    revocation: &RevocationChecker,
    tuning: &TransportSettings,
) -> Result<HandshakeOutput, HandshakeError> {
    let deadline = tokio::time::Instant::now() + tuning.handshake_timeout;
    let connecting = incoming
        .accept()
        .map_err(|error| HandshakeError::from(&error))?;
    let quic = tokio::time::timeout_at(deadline, connecting)
        .await
        .map_err(|_| HandshakeError::Other("handshake timed out".to_owned()))?
        .map_err(|error| HandshakeError::from(&error))?;
    let exchanged =
        tokio::time::timeout_at(deadline, exchange_preambles(&quic, revocation, tuning))
            .await
            .unwrap_or_else(|_| {
                Err(HandshakeError::Other(
                    "timed out waiting for preamble".into(),
                ))
            });
    match exchanged {
        Ok((send, recv, peer, peer_max_frame)) => Ok(HandshakeOutput {
            quic,
            send,
            recv,
            peer,
            peer_max_frame,
        }),
        Err(failure) => {
            if let HandshakeError::Unauthenticated(reason) | HandshakeError::Other(reason) =
                &failure
            {
                quic.close(code::UNUSED.into(), reason.as_bytes());
            }
            Err(failure)
        }
    }
}

/// Checks the peer's certificate against the revocation list, and exchanges preambles.
async fn exchange_preambles(
    quic: &quinn::Connection,
    revocation: &RevocationChecker,
    tuning: &TransportSettings,
) -> Result<(quinn::SendStream, quinn::RecvStream, PeerName, u32), HandshakeError> {
    let certificates = quic.peer_identity().and_then(|identity| {
        identity
            .downcast::<Vec<rustls_pki_types::CertificateDer<'static>>>()
            .ok()
    });
    let leaf = certificates
        .as_ref()
        .and_then(|chain| chain.first())
        .ok_or_else(|| HandshakeError::Unauthenticated("no peer certificate presented".into()))?;
    // The TLS handshake has already verified this certificate, so it only needs parsing.
    let peer = PeerName::from_certificate(leaf)
        .map_err(|error| HandshakeError::Unauthenticated(error.to_string()))?;
    if let Err(reason) = revocation.close_if_revoked(quic, &peer) {
        let address = canonical_address(quic.remote_address());
        revocation.record_attempt(&peer.identity, address, Instant::now());
        return Err(HandshakeError::Unauthenticated(reason));
    }

    let (mut send, mut recv) = quic
        .accept_bi()
        .await
        .map_err(|error| HandshakeError::from(&error))?;
    let mut preamble = [0; frame::PREAMBLE];
    recv.read_exact(&mut preamble).await?;
    let peer_max_frame = frame::read_preamble(&preamble)
        .map_err(|error| HandshakeError::Other(error.to_string()))?;
    let own = frame::preamble(tuning.max_frame_from(&peer.identity));
    send.write_all(&own).await?;
    Ok((send, recv, peer, peer_max_frame))
}

fn log_failure(peer_log: &PeerLog, address: SocketAddr, reason: &str) {
    const REASON_CHARS_MAX: usize = 512;
    if let Some(suppressed) = peer_log.admit(address, LogCategory::Handshake) {
        // An unauthenticated peer can choose the reason with which it closes the connection.
        let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
        tracing::warn!(%address, reason, suppressed, "incoming connection failed");
    }
}
