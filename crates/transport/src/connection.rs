//! An established connection: the peer's identity, sending, receiving, and close reasons.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quinn::{ConnectionError, RecvStream, SendDatagramError, SendStream, VarInt};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;

use crate::background::Priority;
use crate::budget::{Budget, Reservation};
use crate::frame::{Decoder, FramingError, INLINE_MAX};
use crate::identity::{Identity, PeerName};
use crate::inbox::{self, FrameBatch};
use crate::outbox::{self, Outbox, SendError};
use crate::peer_log::{LogCategory, PeerLog};
use crate::tuning::{TransportSettings, window_varint};

/// The application error codes that this side sends when it closes a connection.
pub(crate) mod code {
    /// Closed normally.
    pub(crate) const DONE: u32 = 0;
    /// The peer broke the framing rules.
    pub(crate) const VIOLATION: u32 = 1;
    /// The peer sent no valid preamble in time.
    pub(crate) const UNUSED: u32 = 2;
    /// The peer's certificate is revoked.
    pub(crate) const REVOKED: u32 = 9;
}

/// Maximum number of complete large frames queued for the receiver. The number can be small,
/// because the limit on unread bytes is what bounds memory.
const LARGE_WAITING: usize = 4;

/// How a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloseReason {
    /// This side closed the connection, for the given reason.
    Local(String),
    /// The peer closed the connection.
    Peer {
        /// 0 if it was closed normally, 1 if this side broke the framing rules, 2 if no valid
        /// preamble arrived in time.
        code: u64,
        /// The reason that the peer gave.
        reason: String,
    },
    /// The peer was silent for [`TransportSettings::max_idle`]: it died or hangs, or the network is
    /// down.
    Silent,
    /// The peer broke the framing rules, and this side closed the connection.
    Violation(FramingError),
    /// The peer's process does not know the connection, because it was restarted.
    Restarted,
    /// QUIC itself failed.
    Transport(String),
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CloseReason::Local(reason) => write!(f, "closed locally: {reason}"),
            CloseReason::Peer { code: 0, reason } => write!(f, "closed by peer: {reason}"),
            CloseReason::Peer { code, reason } => {
                write!(f, "closed by peer with code {code}: {reason}")
            }
            CloseReason::Silent => f.write_str("peer stopped responding"),
            CloseReason::Violation(violation) => {
                write!(f, "invalid frame from peer: {violation}")
            }
            CloseReason::Restarted => f.write_str("peer restarted"),
            CloseReason::Transport(reason) => write!(f, "transport error: {reason}"),
        }
    }
}

/// The state that the handles and tasks of one connection share.
pub(crate) struct SharedConnection {
    level: Option<u32>,
    pub(crate) quic: quinn::Connection,
    pub(crate) outbox: Outbox,
    peer: PeerName,
    remote: SocketAddr,
    max_large_frames: u32,
    /// The receive window in bytes, once the peer is admitted.
    window: AtomicUsize,
    /// Set before this side closes the connection, because QUIC does not store the reason.
    local_reason: OnceLock<CloseReason>,
    peer_log: Arc<PeerLog>,
}

impl SharedConnection {
    fn close(&self, close_code: u32, reason: CloseReason, message: &str) {
        self.outbox.close();
        // Close only if the connection is still open. Closing it again would make quinn discard the
        // original close reason.
        if self.quic.close_reason().is_none() {
            let _ = self.local_reason.set(reason);
            self.quic
                .close(VarInt::from_u32(close_code), message.as_bytes());
        }
    }

    /// Closes the connection normally.
    pub(crate) fn close_gracefully(&self, reason: &str) {
        self.close(code::DONE, CloseReason::Local(reason.to_owned()), reason);
    }

    /// Lifts the restrictions of [`TransportSettings::client_window`].
    fn admit(&self, window_bytes: usize) {
        self.window.store(window_bytes, Ordering::Relaxed);
        self.quic.set_receive_window(window_varint(window_bytes));
        self.quic
            .set_max_concurrent_uni_streams(self.max_large_frames.into());
    }

    /// Grants the peer one-time flow control credit for `bytes` beyond its receive window. This
    /// relies on quinn granting credit immediately when a window grows, but shrinking a window only
    /// as bytes are read.
    pub(crate) fn grant_credit(&self, bytes: usize) {
        let usual = self.window.load(Ordering::Relaxed);
        if usual > 0 {
            self.quic.set_receive_window(window_varint(usual + bytes));
            self.quic.set_receive_window(window_varint(usual));
        }
    }

    /// Closes the connection of a peer that broke the framing rules.
    pub(crate) fn close_for_violation(&self, violation: FramingError) {
        if self.quic.close_reason().is_some() {
            return;
        }
        if let Some(suppressed) = self.peer_log.admit(self.remote, LogCategory::Violation) {
            tracing::warn!(
                address = %self.remote,
                peer = %self.peer.identity,
                reason = %violation,
                suppressed,
                "closed connection after framing violation"
            );
        }
        let message = violation.to_string();
        self.close(code::VIOLATION, CloseReason::Violation(violation), &message);
    }

    fn close_reason_from_error(&self, error: ConnectionError) -> CloseReason {
        match error {
            ConnectionError::LocallyClosed => match self.local_reason.get() {
                Some(reason) => reason.clone(),
                None => CloseReason::Local("endpoint closed".into()),
            },
            ConnectionError::ApplicationClosed(close) => CloseReason::Peer {
                code: close.error_code.into_inner(),
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            ConnectionError::TimedOut => CloseReason::Silent,
            ConnectionError::Reset => CloseReason::Restarted,
            other => CloseReason::Transport(other.to_string()),
        }
    }
}

/// The result of the handshake and the exchange of preambles.
pub(crate) struct HandshakeOutput {
    pub(crate) quic: quinn::Connection,
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
    pub(crate) peer: PeerName,
    /// The largest frame that the peer accepts.
    pub(crate) peer_max_frame: u32,
}

/// A connection to an authenticated peer. Split it to send and receive in different places.
///
/// Dropping this value closes the connection.
pub struct Connection {
    sender: Sender,
    receiver: Receiver,
}

impl Connection {
    /// Starts a connection's reader and writer tasks, which end with the connection.
    pub(crate) fn start(
        established: HandshakeOutput,
        peer_log: Arc<PeerLog>,
        tuning: &TransportSettings,
    ) -> Self {
        let HandshakeOutput {
            quic,
            send,
            recv,
            peer,
            peer_max_frame,
        } = established;
        let remote = canonical_address(quic.remote_address());
        let max_frame = tuning.max_frame_from(&peer.identity);
        let link = Arc::new(SharedConnection {
            level: crate::tls::shared_feature_level(&quic),
            outbox: Outbox::new(tuning.max_queued, tuning.max_background, peer_max_frame),
            quic,
            peer,
            remote,
            max_large_frames: tuning.max_large_frames,
            window: AtomicUsize::new(0),
            local_reason: OnceLock::new(),
            peer_log,
        });
        if tuning.client_window.is_some() && matches!(link.peer.identity, Identity::Node(_)) {
            link.admit(tuning.connection_window);
        }
        let _ = send.set_priority(outbox::SMALL_PRIORITY);
        let (large_tx, large) = mpsc::channel(LARGE_WAITING);
        let unread = tuning.max_unread;
        tokio::spawn(inbox::read(link.clone(), large_tx, max_frame, unread));
        tokio::spawn({
            let link = link.clone();
            let tuning = tuning.clone();
            async move {
                outbox::write(link.clone(), send, &tuning).await;
                // Close the connection once the writer exits. By then, either all frames are
                // acknowledged or the connection is lost.
                link.close(
                    code::DONE,
                    CloseReason::Local("finished".into()),
                    "finished",
                );
            }
        });
        let decoder = Decoder::new(max_frame.min(INLINE_MAX as u32));
        Connection {
            sender: Sender { link: link.clone() },
            receiver: Receiver {
                link,
                stream: Some(recv),
                decoder,
                large,
            },
        }
    }

    /// See [`Sender::send`].
    ///
    /// # Errors
    ///
    /// See [`SendError`].
    pub fn send(&self, frame: impl Into<Bytes>) -> Result<(), SendError> {
        self.sender.send(frame)
    }

    /// See [`Receiver::recv`].
    pub async fn recv(&mut self) -> Option<Vec<Bytes>> {
        self.receiver.recv().await
    }

    /// A handle for sending. It can be cloned and may outlive this value, but does not keep the
    /// connection open.
    #[must_use]
    pub fn sender(&self) -> Sender {
        self.sender.clone()
    }

    /// Splits the connection into its sending and receiving halves. It stays open as long as the
    /// [`Receiver`] exists.
    #[must_use]
    pub fn split(self) -> (Sender, Receiver) {
        (self.sender, self.receiver)
    }

    /// The peer's identity, taken from its verified certificate.
    #[must_use]
    pub fn peer(&self) -> &Identity {
        self.sender.peer()
    }

    /// The address of the peer.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.sender.remote_address()
    }

    /// See [`Sender::closed`].
    pub async fn closed(&self) -> CloseReason {
        self.sender.closed().await
    }

    /// See [`Sender::close`].
    pub fn close(&self, reason: &str) {
        self.sender.close(reason);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connection")
            .field(self.peer())
            .field(&self.remote_address())
            .finish()
    }
}

/// Why a datagram was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// The datagram does not fit into one packet to this peer. 1,100 bytes fit on any path.
    #[error("datagram too large: {length} bytes (limit {max})")]
    TooLarge {
        /// The datagram's length in bytes.
        length: usize,
        /// The current limit in bytes.
        max: usize,
    },
    /// The connection has ended.
    #[error("connection closed")]
    Closed,
    /// The peer does not support datagrams.
    #[error("peer does not support datagrams")]
    Unsupported,
}

/// The datagrams that arrive on a connection. This handle does not keep the connection open.
#[derive(Clone)]
pub struct DatagramReceiver {
    link: Arc<SharedConnection>,
}

impl DatagramReceiver {
    /// The next datagram, or `None` once the connection has ended. Cancelling the future loses no
    /// datagram. While there is no call to `recv`, only the latest datagrams are kept.
    pub async fn recv(&self) -> Option<Bytes> {
        loop {
            let datagram = self.link.quic.read_datagram().await.ok()?;
            // Empty datagrams are pings.
            if !datagram.is_empty() {
                return Some(datagram);
            }
        }
    }
}

impl fmt::Debug for DatagramReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Datagrams")
            .field(&self.link.peer.identity)
            .finish()
    }
}

/// The packets that one side of a connection has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PacketCounts {
    /// All packets, including those with only acknowledgements.
    pub sent: u64,
    /// The packets that QUIC has declared lost, except MTU probes.
    pub lost: u64,
    /// How often QUIC has detected congestion. Packets that are lost together cause one event.
    pub congestion_events: u64,
}

impl PacketCounts {
    /// Returns the increase since an earlier reading of the same connection.
    #[must_use]
    pub fn since(self, earlier: PacketCounts) -> PacketCounts {
        PacketCounts {
            sent: self.sent - earlier.sent,
            lost: self.lost - earlier.lost,
            congestion_events: self.congestion_events - earlier.congestion_events,
        }
    }
}

/// The sending half. It is cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct Sender {
    link: Arc<SharedConnection>,
}

impl Sender {
    /// Queues a frame and returns at once. Frames that are queued before the runtime next polls the
    /// connection's writer are sent together. Frames up to [`INLINE_MAX`] bytes
    /// arrive in order among themselves. Larger ones may overtake others, and may be overtaken.
    ///
    /// `Ok` means that the frame was queued, not that it was delivered. If the connection ends, it
    /// is unknown whether queued frames arrived.
    ///
    /// # Errors
    ///
    /// See [`SendError`]. No part of the frame was sent then.
    pub fn send(&self, frame: impl Into<Bytes>) -> Result<(), SendError> {
        self.link.outbox.push(frame.into())
    }

    /// Reserves memory for a later frame of up to `bytes`. Returns `None` if the connection has no
    /// [`Budget`], or the budget is exhausted.
    #[must_use]
    pub fn reserve(&self, bytes: usize) -> Option<Reservation> {
        self.link.outbox.reserve(bytes)
    }

    /// Like [`send`](Sender::send), but uses a reservation of this connection if the frame fits.
    ///
    /// # Errors
    ///
    /// See [`SendError`]. No part of the frame was sent then.
    pub fn send_reserved(
        &self,
        frame: Bytes,
        reserved: Option<Reservation>,
    ) -> Result<(), SendError> {
        self.link.outbox.push_reserved(frame, reserved)
    }

    /// Queues a frame that is not urgent. All frames from [`send`](Sender::send) go first. Frames
    /// may overtake each other. `Ok` means that the frame was queued, not that it was delivered.
    ///
    /// # Errors
    ///
    /// See [`SendError`]. No part of the frame was sent then. `Backlogged` is returned once a
    /// priority's queue reaches [`TransportSettings::max_background`], which does not affect frames
    /// from [`send`](Sender::send).
    pub fn send_background(
        &self,
        frame: impl Into<Bytes>,
        priority: Priority,
    ) -> Result<(), SendError> {
        self.link.outbox.push_background(frame.into(), priority)
    }

    /// Sends a datagram. It arrives at most once, whole, and in any order. It does not wait for
    /// frames: each packet carries datagrams before stream data, and only congestion delays both.
    /// If too many are queued, the oldest is dropped. Both ends of a connection may send datagrams.
    /// A peer that does not read them ([`Receiver::datagrams`]) loses them.
    ///
    /// # Errors
    ///
    /// See [`DatagramError`]. The datagram was not sent then.
    pub fn send_datagram(&self, datagram: impl Into<Bytes>) -> Result<(), DatagramError> {
        let datagram = datagram.into();
        let length = datagram.len();
        self.link
            .quic
            .send_datagram(datagram)
            .map_err(|error| match error {
                SendDatagramError::TooLarge => DatagramError::TooLarge {
                    length,
                    max: self.link.quic.max_datagram_size().unwrap_or(0),
                },
                SendDatagramError::ConnectionLost(_) => DatagramError::Closed,
                SendDatagramError::UnsupportedByPeer | SendDatagramError::Disabled => {
                    DatagramError::Unsupported
                }
            })
    }

    /// Charges the frames of a client's connection to a budget, and sets its receive window. Later
    /// calls change only the window. See [`TransportSettings::client_window`].
    pub fn set_budget(&self, budget: Arc<dyn Budget>, window_bytes: usize) {
        let _ = self.link.outbox.budget.set(budget);
        self.link.admit(window_bytes);
    }

    /// The number of queued bytes that QUIC has not accepted yet, which indicates how far the peer
    /// lags.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.link.outbox.queued_bytes()
    }

    /// Like [`Sender::queued`], plus an estimate of the bytes buffered in QUIC. Other traffic on
    /// the connection makes this an underestimate.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.link.outbox.unsent(|| self.sent_bytes())
    }

    /// Bytes from [`Sender::send_background`] that the peer has not acknowledged yet.
    #[must_use]
    pub fn queued_background(&self) -> usize {
        self.queued_with_priority(Priority::Low) + self.queued_with_priority(Priority::Lowest)
    }

    /// The part of [`Sender::queued_background`] that has this priority.
    #[must_use]
    pub fn queued_with_priority(&self, priority: Priority) -> usize {
        self.link.outbox.background(priority).bytes()
    }

    /// Sends an empty datagram, which the peer's QUIC stack acknowledges but does not deliver to
    /// the application.
    pub fn ping(&self) {
        // Ignore a send error, because the connection may have ended.
        let _ = self.send_datagram(Bytes::new());
    }

    /// Number of UDP packets received, including ACK-only packets.
    #[must_use]
    pub fn received_packets(&self) -> u64 {
        self.link.quic.stats().udp_rx.datagrams
    }

    /// The highest [feature level](TransportSettings::feature_level) that both sides support.
    /// `None` if either side is a client.
    #[must_use]
    pub fn feature_level(&self) -> Option<u32> {
        self.link.level
    }

    /// The identity of the peer.
    #[must_use]
    pub fn peer(&self) -> &Identity {
        &self.link.peer.identity
    }

    /// The address of the peer.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.link.remote
    }

    pub(crate) fn quic(&self) -> &quinn::Connection {
        &self.link.quic
    }

    /// The full name in the peer's certificate.
    #[must_use]
    pub fn peer_name(&self) -> &PeerName {
        &self.link.peer
    }

    /// The smoothed round-trip time that QUIC measured.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.link.quic.rtt()
    }

    /// The lowest round-trip time that QUIC measured on the current path.
    #[must_use]
    pub fn min_rtt(&self) -> Duration {
        self.link.quic.min_rtt()
    }

    /// Number of bytes sent in UDP packets, with retransmissions.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.link.quic.stats().udp_tx.bytes
    }

    /// The numbers of sent and lost packets since the connection was opened.
    #[must_use]
    pub fn packet_counts(&self) -> PacketCounts {
        let path = self.link.quic.stats().path;
        PacketCounts {
            sent: path.sent_packets,
            lost: path.lost_packets,
            congestion_events: path.congestion_events,
        }
    }

    /// Whether the connection has ended. `send` then returns `Closed`.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.link.quic.close_reason().is_some()
    }

    /// Waits for the end of the connection and returns its reason. Returns at once if it has ended
    /// already.
    pub async fn closed(&self) -> CloseReason {
        let error = self.link.quic.closed().await;
        self.link.close_reason_from_error(error)
    }

    /// Closes the connection at once. Queued frames are not sent. The peer receives the reason.
    pub fn close(&self, reason: &str) {
        self.link.close_gracefully(reason);
    }

    /// Sends all queued frames, waits until the peer has acknowledged them, and closes the
    /// connection. Closes it anyway after `within`. After this call, `send` returns `Closed`. The
    /// peer's receiver still gets all frames before it ends.
    pub async fn finish(&self, within: Duration) -> CloseReason {
        self.link.outbox.finish();
        match tokio::time::timeout(within, self.closed()).await {
            Ok(reason) => reason,
            Err(_) => {
                self.close("timed out flushing the send queue");
                self.closed().await
            }
        }
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sender")
            .field(self.peer())
            .field(&self.remote_address())
            .finish()
    }
}

/// The receiving half. Dropping it closes the connection, because nothing would read the peer's
/// frames.
pub struct Receiver {
    link: Arc<SharedConnection>,
    /// The shared stream of small frames. `None` after its end.
    stream: Option<RecvStream>,
    decoder: Decoder,
    large: mpsc::Receiver<FrameBatch>,
}

impl Receiver {
    /// The datagrams of this connection. They can be read independently of its frames.
    #[must_use]
    pub fn datagrams(&self) -> DatagramReceiver {
        DatagramReceiver {
            link: self.link.clone(),
        }
    }

    /// Returns all frames from one read (at least one), or `None` when no more frames will arrive
    /// ([`Sender::closed`] returns the reason). Handle the whole batch before the next call, so
    /// that the responses are sent together. Not calling `recv` applies backpressure to this peer
    /// only.
    ///
    /// The frames of a batch share a buffer of up to about 256 KiB, so copy data that is kept for
    /// long. Cancelling the future loses nothing.
    pub async fn recv(&mut self) -> Option<Vec<Bytes>> {
        loop {
            let Some(stream) = &mut self.stream else {
                // The shared stream has ended, but keep returning large frames, which may still be
                // queued or in transit.
                return self.large.recv().await.map(|large| large.bodies);
            };
            tokio::select! {
                biased;
                read = stream.read_buf(self.decoder.read_buffer()) => match read {
                    // A reset or a lost connection ends the stream like an end of file. `closed`
                    // returns the actual reason.
                    Err(_) => self.stream = None,
                    Ok(0) if self.decoder.is_at_boundary() => self.stream = None,
                    Ok(0) => {
                        self.link.close_for_violation(FramingError::Truncated);
                        self.stream = None;
                    }
                    Ok(_) => {
                        let batch = self.take_complete_frames();
                        if !batch.is_empty() {
                            return Some(batch);
                        }
                    }
                },
                Some(large) = self.large.recv() => return Some(large.bodies),
            }
        }
    }

    /// Takes all complete frames: first the small ones, then the large ones. A steady flow of small
    /// frames therefore does not starve the large ones.
    fn take_complete_frames(&mut self) -> Vec<Bytes> {
        let mut frames = Vec::new();
        loop {
            match self.decoder.next() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(violation) => {
                    self.link.close_for_violation(violation);
                    self.stream = None;
                    break;
                }
            }
        }
        while let Ok(large) = self.large.try_recv() {
            frames.extend(large.bodies);
        }
        frames
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.link.close(
            code::DONE,
            CloseReason::Local("receiver dropped".into()),
            "normal closure",
        );
    }
}

impl fmt::Debug for Receiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Receiver")
            .field(&self.link.peer.identity)
            .field(&self.link.remote)
            .finish()
    }
}

/// A dual-stack socket shows IPv4 peers as `::ffff:a.b.c.d`. This returns the usual form `a.b.c.d`.
pub(crate) fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
