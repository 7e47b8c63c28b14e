//! Runs bulk transfers over real QUIC connections in virtual time, to test loss detection.
//!
//! It drives quinn's state machine without sockets or threads, so the machine's load has no effect.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use quinn_proto::{
    Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, ServerConfig, StreamId,
    TransportConfig,
};

use crate::tls::{self, ExpectedPeer};
use crate::{CertificateAuthority, Credentials, Identity};

/// The address of all endpoints. The link routes packets by [`Destination`] instead.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);

/// The conditions of a link, which are the same in both directions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    pub(crate) round_trip: Duration,
    pub(crate) bytes_per_second: u32,
    /// A packet that would wait longer than this for earlier packets is dropped.
    pub(crate) queue_max: Duration,
    /// The extra delay of every hundredth packet.
    pub(crate) lateness: Duration,
    /// If set, one in this many packets is dropped.
    pub(crate) loss_interval: Option<u64>,
}

/// The result of one transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome {
    /// The bytes that the receiver has read.
    pub(crate) delivered_bytes: u64,
    /// The packets that the sender has declared lost.
    pub(crate) lost_packets: u64,
}

/// Runs one transfer per configuration, all at once over the same link.
pub(crate) fn run<const N: usize>(
    link: Link,
    duration: Duration,
    configs: [Arc<TransportConfig>; N],
) -> [Outcome; N] {
    let mut now = Instant::now();
    let end = now + duration;
    let mut transfers = configs.map(|config| Transfer::new(config, now));
    let mut forward = Direction::new(link, now);
    let mut backward = Direction::new(link, now);
    while now < end {
        while let Some((destination, packet)) = forward.pop_arrived(now) {
            transfers[destination].receiver.receive(now, packet);
        }
        while let Some((destination, packet)) = backward.pop_arrived(now) {
            transfers[destination].sender.receive(now, packet);
        }
        for (destination, transfer) in transfers.iter_mut().enumerate() {
            transfer.write();
            transfer.read();
            while let Some(packet) = transfer.sender.poll_transmit(now) {
                forward.push(now, destination, packet);
            }
            while let Some(packet) = transfer.receiver.poll_transmit(now) {
                backward.push(now, destination, packet);
            }
        }
        let next_event = transfers
            .iter_mut()
            .flat_map(|transfer| [transfer.sender.timeout(), transfer.receiver.timeout()])
            .chain([forward.next_arrival(), backward.next_arrival()])
            .flatten()
            .min()
            .expect("a connection always has a timer");
        now = next_event.max(now + Duration::from_micros(1));
    }
    transfers.map(Transfer::into_outcome)
}

/// The index of the transfer that a packet belongs to.
type Destination = usize;

/// One direction of the link: a tail-drop queue, followed by the propagation delay.
struct Direction {
    link: Link,
    /// When the last packet leaves the queue.
    free_at: Instant,
    packet_count: u64,
    /// Ordered by arrival time, and then by packet count.
    in_flight: BTreeMap<(Instant, u64), (Destination, BytesMut)>,
}

impl Direction {
    fn new(link: Link, now: Instant) -> Self {
        Direction {
            link,
            free_at: now,
            packet_count: 0,
            in_flight: BTreeMap::new(),
        }
    }

    fn push(&mut self, now: Instant, destination: Destination, packet: BytesMut) {
        self.packet_count += 1;
        let is_lost = self
            .link
            .loss_interval
            .is_some_and(|interval| self.packet_count.is_multiple_of(interval));
        if is_lost || self.free_at > now + self.link.queue_max {
            return;
        }
        let seconds = packet.len() as f64 / f64::from(self.link.bytes_per_second);
        self.free_at = self.free_at.max(now) + Duration::from_secs_f64(seconds);
        let mut arrival = self.free_at + self.link.round_trip / 2;
        if self.packet_count.is_multiple_of(100) {
            arrival += self.link.lateness;
        }
        self.in_flight
            .insert((arrival, self.packet_count), (destination, packet));
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.in_flight.keys().next().map(|(arrival, _)| *arrival)
    }

    fn pop_arrived(&mut self, now: Instant) -> Option<(Destination, BytesMut)> {
        if self.next_arrival()? > now {
            return None;
        }
        self.in_flight.pop_first().map(|(_, packet)| packet)
    }
}

/// An endless stream from the dialler to the acceptor.
struct Transfer {
    sender: Peer,
    receiver: Peer,
    stream: Option<StreamId>,
    delivered_bytes: u64,
}

impl Transfer {
    fn new(config: Arc<TransportConfig>, now: Instant) -> Self {
        let authority = CertificateAuthority::create(1).unwrap();
        let lifetime = Duration::from_secs(86_400);
        let issued = authority.issue(&Identity::Node(1), lifetime).unwrap();
        let credentials = Credentials::from_pem(
            authority.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        )
        .unwrap();

        let mut server = tls::build_server_config(&credentials, None);
        server.transport_config(config.clone());
        let mut client = tls::build_dial_config(&credentials, ExpectedPeer::AnyNode, None);
        client.config.transport_config(config);
        let mut sender = Peer::new(None);
        let (_, connection) = sender
            .endpoint
            .connect(now, client.config, ADDRESS, &client.server_name)
            .unwrap();
        sender.connection = Some(connection);
        Transfer {
            sender,
            receiver: Peer::new(Some(Arc::new(server))),
            stream: None,
            delivered_bytes: 0,
        }
    }

    /// Fills the sender's buffer.
    fn write(&mut self) {
        static DATA: [u8; 1 << 20] = [0; 1 << 20];
        let connection = self.sender.connection.as_mut().unwrap();
        if self.stream.is_none() {
            self.stream = connection.streams().open(Dir::Uni);
        }
        if let Some(id) = self.stream {
            let mut stream = connection.send_stream(id);
            while stream
                .write_chunks(&mut [Bytes::from_static(&DATA)])
                .is_ok()
            {}
        }
    }

    /// Empties the receiver's buffer.
    fn read(&mut self) {
        let (Some(connection), Some(id)) = (&mut self.receiver.connection, self.stream) else {
            return;
        };
        let mut stream = connection.recv_stream(id);
        let mut chunks = stream.read(true).unwrap();
        while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
            self.delivered_bytes += chunk.bytes.len() as u64;
        }
        let _ = chunks.finalize();
    }

    fn into_outcome(self) -> Outcome {
        Outcome {
            delivered_bytes: self.delivered_bytes,
            lost_packets: self.sender.connection.unwrap().stats().path.lost_packets,
        }
    }
}

/// An endpoint with at most one connection.
struct Peer {
    endpoint: Endpoint,
    connection: Option<Connection>,
}

impl Peer {
    fn new(server: Option<Arc<ServerConfig>>) -> Self {
        Peer {
            endpoint: Endpoint::new(Arc::default(), server, true, Some([0; 32])),
            connection: None,
        }
    }

    fn receive(&mut self, now: Instant, packet: BytesMut) {
        let mut response = Vec::new();
        match self
            .endpoint
            .handle(now, ADDRESS, None, None, packet, &mut response)
        {
            Some(DatagramEvent::NewConnection(incoming)) => {
                let accepted = self.endpoint.accept(incoming, now, &mut response, None);
                self.connection = Some(accepted.unwrap().1);
            }
            Some(DatagramEvent::ConnectionEvent(_, event)) => {
                self.connection.as_mut().unwrap().handle_event(event);
            }
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    /// Handles expired timers, and returns the next packet to send.
    fn poll_transmit(&mut self, now: Instant) -> Option<BytesMut> {
        let connection = self.connection.as_mut()?;
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(ConnectionHandle(0), event) {
                connection.handle_event(event);
            }
        }
        let mut packet = Vec::new();
        let transmit = connection.poll_transmit(now, 1, &mut packet)?;
        Some(BytesMut::from(&packet[..transmit.size]))
    }

    fn timeout(&mut self) -> Option<Instant> {
        self.connection.as_mut()?.poll_timeout()
    }
}
