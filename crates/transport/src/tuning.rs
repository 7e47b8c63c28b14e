//! Transport settings, with the rationale for each default.
//!
//! The loss thresholds are fixed, because quinn neither detects spurious losses nor changes the
//! thresholds of an open connection. Reordering beyond either threshold still counts as loss. For
//! packets that are 3 ms late, that happens below a round-trip time of 12 ms, and above about 500
//! Mbit/s per connection.
//!
//! Connections use CUBIC. BBR would tolerate loss, but quinn marks it as experimental, and it can
//! starve loss-based flows in shallow queues.

use std::sync::Arc;
use std::time::Duration;

use quinn::{IdleTimeout, TransportConfig, VarInt};

use crate::identity::Identity;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Maximum bytes of queued datagrams at either end of a connection. Beyond this, the oldest are
/// dropped. Datagrams are useful only while they are recent. With more room, a peer that resumes
/// after a stall would first process outdated ones.
const DATAGRAM_BUFFER: usize = 64 * KIB;

/// A packet counts as lost once a packet this much newer is acknowledged. With the 3 of RFC 9002,
/// slight reordering looks like congestion. A higher value would only delay retransmissions,
/// because quinn's receiver discards a packet that is this far behind.
const LOSS_PACKET_THRESHOLD: u32 = 129;

/// An overtaken packet also counts as lost after this many round trips. This allows for the same
/// reordering as TCP's RACK does at first (RFC 8985). Higher values delay retransmissions, and take
/// bandwidth from other flows, which react to congestion earlier.
const LOSS_TIME_THRESHOLD: f32 = 1.25;

/// The timers of a [`TransportSettings`] that depend on the distance between the peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// See [`TransportSettings::initial_rtt`].
    pub initial_rtt: Duration,
    /// See [`TransportSettings::keep_alive`].
    pub keep_alive: Duration,
    /// See [`TransportSettings::max_idle`].
    pub max_idle: Duration,
}

impl Timers {
    /// For peers in one region. These are the defaults.
    pub const LAN: Timers = Timers {
        initial_rtt: Duration::from_millis(8),
        keep_alive: Duration::from_millis(200),
        max_idle: Duration::from_millis(800),
    };

    /// For peers in several regions, with round trips of up to 400 ms.
    pub const WAN: Timers = Timers {
        initial_rtt: Duration::from_millis(100),
        keep_alive: Duration::from_millis(500),
        max_idle: Duration::from_secs(2),
    };
}

/// Timers, flow-control windows and limits of an endpoint. The defaults suit nodes in one data
/// centre. For longer distances, see [`Timers::WAN`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransportSettings {
    /// The highest feature level that this node supports. Default `None`, for a client. The
    /// handshake negotiates a common level: see
    /// [`Sender::feature_level`](crate::Sender::feature_level).
    pub feature_level: Option<u32>,
    /// The assumed round-trip time until one was measured. Default 8 ms. QUIC's own default of 333
    /// ms is meant for the internet: a lost handshake packet would then delay a LAN connection by a
    /// second.
    pub initial_rtt: Duration,
    /// How long a connection may be quiet before a ping is sent. Default 200 ms, a quarter of
    /// `max_idle`, so that three lost pings in a row do not look like a dead peer. Must be below
    /// `max_idle`.
    pub keep_alive: Duration,
    /// How long a peer may be silent before its connection counts as lost. Default 800 ms. quinn
    /// restarts this timer at the first unanswered ping, so a dead peer is noticed after `max_idle`
    /// to `max_idle + keep_alive`, and thus within a second. Shorter values drop peers that are
    /// merely waiting for a slow disk or scheduler. The smaller of the two sides' values applies.
    pub max_idle: Duration,
    /// A long timeout that replaces `max_idle` on open connections, for a caller that detects dead
    /// peers itself with [`Sender::ping`](crate::Sender::ping). QUIC then sends keep-alives only
    /// after a third of this timeout. Default `None`. The smaller timeout of both sides applies.
    pub idle_timeout: Option<Duration>,
    /// The timeout of a dial, and of one peer's handshake at an acceptor. Default 3 s. A dial to an
    /// address where no process listens fails earlier, after `max_idle`.
    pub handshake_timeout: Duration,
    /// Maximum number of concurrent handshakes at an acceptor. Default 64. Each costs about half a
    /// millisecond of CPU for signatures and some tens of KiB, so this limits what unauthenticated
    /// peers can cost. Above half this number, peers must first validate their address. When all
    /// slots are taken, a new peer evicts a stalled handshake, or is rejected as "busy". A node
    /// that this endpoint dials itself is only rejected if all slots belong to such nodes or to
    /// authenticated peers.
    pub max_handshakes: usize,
    /// The largest frame accepted from a peer, in bytes. Default 128 MiB. Records are sent whole. A
    /// put may add a sibling to a record of up to 32 MiB, and a few partitioned coordinators may
    /// each have done so. The limit is announced to the peer, whose `send` rejects anything larger.
    /// At most `u32::MAX`.
    pub max_frame: usize,
    /// The largest frame accepted from a client, in bytes. Default 17 MiB. The server overrides
    /// this with a limit derived from its maximum value size. The limit is lower than `max_frame`,
    /// because clients send only requests and never whole records. It bounds the memory and time
    /// that each of many clients can consume.
    pub max_client_frame: usize,
    /// How many bytes may be queued for one connection before `send` fails with
    /// [`Backlogged`](crate::SendError::Backlogged). Default 256 MiB, two of the largest frames. A
    /// slow peer is then not cut off, and a peer that reads nothing costs a bounded amount of
    /// memory. A frame of more than half of the limit is accepted while the queue is at most half
    /// full.
    pub max_queued: usize,
    /// How many bytes of background frames may be queued per connection and priority (see
    /// [`send_background`](crate::Sender::send_background)). Frames count until the peer has
    /// acknowledged them. Default 16 MiB: a burst that a 10 MB/s link carries in a second or two.
    pub max_background: usize,
    /// Maximum bytes of large frames that one connection holds, complete or partly received, before
    /// the application takes them. Default 64 MiB. Raised to `max_frame` if smaller.
    pub max_unread: usize,
    /// Flow-control window of one stream, in bytes. Default 16 MiB, so that the sender of a large
    /// frame rarely waits for a window update.
    pub stream_window: usize,
    /// Flow-control window of a connection, in bytes. It also limits data that was sent but not
    /// acknowledged. Default 64 MiB, so that a few large frames in flight leave room for the small
    /// ones, which share the window.
    pub connection_window: usize,
    /// The receive window of a client connection until
    /// [`Sender::set_budget`](crate::Sender::set_budget) is called, in bytes. Until then, the
    /// client cannot send large frames. Default `None`: clients need no budget.
    pub client_window: Option<usize>,
    /// How many large frames a peer may have in flight to this endpoint. Default 32.
    pub max_large_frames: u32,
    /// Kernel buffer of the UDP socket, for each direction, in bytes. Default 4 MiB. A burst of 8
    /// MiB frames overruns the usual 208 KiB while the one thread is busy. The kernel may clamp the
    /// value (`net.core.rmem_max`, `net.core.wmem_max`).
    pub socket_buffer: usize,
}

impl Default for TransportSettings {
    fn default() -> Self {
        TransportSettings {
            feature_level: None,
            initial_rtt: Timers::LAN.initial_rtt,
            keep_alive: Timers::LAN.keep_alive,
            max_idle: Timers::LAN.max_idle,
            idle_timeout: None,
            handshake_timeout: Duration::from_secs(3),
            max_handshakes: 64,
            max_frame: 128 * MIB,
            max_client_frame: 17 * MIB,
            max_queued: 256 * MIB,
            max_background: 16 * MIB,
            max_unread: 64 * MIB,
            stream_window: 16 * MIB,
            connection_window: 64 * MIB,
            client_window: None,
            max_large_frames: 32,
            socket_buffer: 4 * MIB,
        }
    }
}

/// The end of a connection that a configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Dialler,
    Acceptor,
}

impl TransportSettings {
    pub(crate) fn build_quic_config(&self, side: Side) -> Arc<TransportConfig> {
        let (keep_alive, max_idle) = match self.idle_timeout {
            Some(timeout) => (timeout / 3, timeout),
            None => (self.keep_alive, self.max_idle),
        };
        let mut config = TransportConfig::default();
        config
            .initial_rtt(self.initial_rtt)
            .keep_alive_interval(Some(keep_alive))
            .max_idle_timeout(Some(
                IdleTimeout::try_from(max_idle).expect("an idle timeout below 2^62 ms"),
            ))
            .packet_threshold(LOSS_PACKET_THRESHOLD)
            .time_threshold(LOSS_TIME_THRESHOLD)
            .stream_receive_window(window_varint(self.stream_window))
            .receive_window(window_varint(self.connection_window))
            .send_window(self.connection_window as u64)
            .max_concurrent_uni_streams(self.max_large_frames.into())
            // The dialler opens one stream for small frames. No other bidirectional stream is
            // allowed.
            .max_concurrent_bidi_streams(match side {
                Side::Acceptor => 1u32.into(),
                Side::Dialler => 0u32.into(),
            })
            // One system call for up to 64 datagrams. Without it, most of the CPU time goes into
            // sending.
            .enable_segmentation_offload(true);
        // Keep quinn's other defaults. Fewer acknowledgements (`ack_frequency_config`, one per ten
        // packets) and jumbo datagrams (8,900 bytes) made no measurable difference on loopback.
        config
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
            .datagram_send_buffer_size(DATAGRAM_BUFFER);
        // Flow-control credit cannot be revoked, so unknown peers start with a small window.
        if let Some(bytes) = self.client_window
            && side == Side::Acceptor
        {
            config
                .receive_window(window_varint(bytes))
                .max_concurrent_uni_streams(0u32.into());
        }
        Arc::new(config)
    }

    /// Maximum bytes of large frames that are sent and not yet acknowledged. They share
    /// `connection_window` with the small frames. If large frames filled the window, they would
    /// block the small ones.
    pub(crate) fn large_in_flight(&self) -> u32 {
        u32::try_from(self.connection_window / 2).unwrap_or(u32::MAX)
    }

    /// The largest frame accepted from this peer. It is announced to the peer, and checked against
    /// the lengths that the peer announces.
    pub(crate) fn max_frame_from(&self, peer: &Identity) -> u32 {
        let max = match peer {
            Identity::Node(_) => self.max_frame,
            Identity::Client(_) => self.max_client_frame.min(self.max_frame),
        };
        u32::try_from(max).unwrap_or(u32::MAX)
    }
}

pub(crate) fn window_varint(bytes: usize) -> VarInt {
    VarInt::try_from(bytes as u64).unwrap_or(VarInt::MAX)
}

#[cfg(all(test, feature = "ca"))]
mod tests {
    use super::*;
    use crate::virtual_link::{Link, run};

    /// 40 Mbit/s between two regions.
    const WAN: Link = Link {
        round_trip: Duration::from_millis(80),
        bytes_per_second: 5_000_000,
        queue_max: Duration::from_millis(80),
        lateness: Duration::ZERO,
        loss_interval: None,
    };

    /// 4 Mbit/s, so that long transfers have few packets.
    const NARROW: Link = Link {
        bytes_per_second: 500_000,
        ..WAN
    };

    fn config() -> Arc<TransportConfig> {
        TransportSettings::default().build_quic_config(Side::Dialler)
    }

    /// Returns the same configuration with the thresholds that RFC 9002 recommends.
    fn standard_config() -> Arc<TransportConfig> {
        let mut config = Arc::into_inner(config()).unwrap();
        config.packet_threshold(3).time_threshold(9.0 / 8.0);
        Arc::new(config)
    }

    #[test]
    fn late_packets_are_not_declared_lost() {
        // This window cannot fill the link's queue, so every loss is spurious.
        let settings = TransportSettings {
            connection_window: 256 * KIB,
            ..TransportSettings::default()
        };
        for lateness_ms in [3, 15] {
            let link = Link {
                lateness: Duration::from_millis(lateness_ms),
                ..WAN
            };
            let config = settings.build_quic_config(Side::Dialler);
            let [outcome] = run(link, Duration::from_secs(2), [config]);
            assert_eq!(outcome.lost_packets, 0, "{lateness_ms} ms late");
            assert!(outcome.delivered_bytes > 2_000_000, "{outcome:?}");
        }
    }

    #[test]
    fn a_transfer_fills_a_reordering_link() {
        let link = Link {
            lateness: Duration::from_millis(3),
            ..WAN
        };
        let seconds = 4;
        let [outcome] = run(link, Duration::from_secs(seconds), [config()]);
        let capacity = seconds * u64::from(link.bytes_per_second);
        assert!(outcome.delivered_bytes >= capacity * 8 / 10, "{outcome:?}");
    }

    #[test]
    fn lossy_and_congested_links_carry_as_much_as_with_standard_thresholds() {
        let lossy = Link {
            loss_interval: Some(100),
            ..WAN
        };
        let shallow_queue = Link {
            queue_max: Duration::from_millis(10),
            ..NARROW
        };
        for link in [lossy, shallow_queue, NARROW] {
            let duration = Duration::from_secs(10);
            let [ours] = run(link, duration, [config()]);
            let [standard] = run(link, duration, [standard_config()]);
            assert!(ours.lost_packets > 0, "{link:?}");
            assert!(
                ours.delivered_bytes >= standard.delivered_bytes * 95 / 100,
                "{link:?}: {ours:?}, {standard:?}"
            );
        }
    }

    #[test]
    fn a_competing_transfer_gets_a_third_of_a_congested_link() {
        let [ours, competitor] = run(
            NARROW,
            Duration::from_secs(30),
            [config(), standard_config()],
        );
        let total = ours.delivered_bytes + competitor.delivered_bytes;
        for outcome in [ours, competitor] {
            assert!(
                outcome.delivered_bytes >= total / 3,
                "{ours:?}, {competitor:?}"
            );
        }
    }
}
