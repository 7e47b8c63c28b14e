//! QUIC (RFC 9000) with mutual TLS between nodes and clients: identities in certificates, and
//! framed messages multiplexed on one connection.
//!
//! This crate transfers opaque frames between two authenticated parties. It does not interpret the
//! frames. Their first bytes and the request ids belong to the protocol crate.
//!
//! # Connections
//!
//! ```text
//!   dialler                                                     acceptor
//!      |---- QUIC handshake, mutual TLS, ALPN `quorate/FORMAT` ----->|   both sides authenticated
//!      |==== one bidirectional stream, opened by the dialler ========|
//!      |     preamble, frame, frame, frame ...                  -->  |   requests
//!      |  <--  preamble, frame, frame, frame ...                     |   responses
//!      |---- one unidirectional stream for each frame over 64 KiB -->|   either direction
//!      |  <--- ... ---------------------------------------------     |
//!      |---- datagrams, in no order, or lost ------------------->    |   either direction
//!      |  <--- ... ---------------------------------------------     |
//! ```
//!
//! A frame is its length (`u32`, big-endian), followed by that many bytes. Small frames share one
//! stream, because one stream per request costs twice the CPU under load. Each frame over
//! [`INLINE_MAX`] has its own stream with a lower priority, so that an 8 MiB value does not delay a
//! read. Small frames arrive in the order in which they were sent. A large frame may overtake other
//! frames, and may be overtaken.
//!
//! Background frames ([`Sender::send_background`]) are sent after all others, in compressed batches
//! that share a stream.
//!
//! # Authentication
//!
//! A certificate names exactly one [`Identity`] of exactly one cluster ([`identity`]). Both sides
//! require a certificate of the cluster's CA *and* of their own cluster id. A dialler also checks
//! that it has reached the intended node. The `CertificateAuthority` signs the certificates, and
//! [`Credentials`] are the files of one process. An open endpoint can switch to new credentials
//! without interruption ([`Endpoint::renew`]).
//!
//! # Invariants
//!
//! - A peer cannot trigger an allocation merely by announcing a length. The length is checked
//!   first, and memory grows only as bytes arrive.
//! - A peer that breaks the rules loses its own connection and affects no others. It is logged at
//!   most once a minute.
//! - Every queue has a limit in bytes. [`Sender::send`] and [`Sender::send_background`] never wait.
//! - Dropping a [`Receiver`] (or an unsplit [`Connection`]) closes the connection and ends its
//!   tasks.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//! use quorate_transport::{
//!     CertificateAuthority, Credentials, Endpoint, ExpectedPeer, Identity, TransportSettings,
//! };
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let authority = CertificateAuthority::create(0x51)?;
//! let day = Duration::from_secs(86_400);
//! let node = authority.issue(&Identity::Node(1), day)?;
//! let node = Credentials::from_pem(
//!     authority.certificate_pem(),
//!     &node.certificate_pem,
//!     &node.key_pem,
//! )?;
//! let client = authority.issue(&Identity::Client("cli".into()), day)?;
//! let client = Credentials::from_pem(
//!     authority.certificate_pem(),
//!     &client.certificate_pem,
//!     &client.key_pem,
//! )?;
//!
//! let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//! runtime.block_on(async {
//!     let (endpoint, mut acceptor) =
//!         Endpoint::bind("127.0.0.1:0".parse()?, &node, TransportSettings::default())?;
//!     let address = endpoint.local_addr();
//!     tokio::spawn(async move {
//!         let mut connection = acceptor.accept().await.expect("the endpoint is open");
//!         while let Some(frames) = connection.recv().await {
//!             for frame in frames {
//!                 connection.send(frame).expect("room for an echo");
//!             }
//!         }
//!     });
//!
//!     let dialler = Endpoint::dialler(&client, TransportSettings::default())?;
//!     let mut connection = dialler.dial(address, ExpectedPeer::AnyNode).await?;
//!     assert_eq!(connection.peer(), &Identity::Node(1));
//!     connection.send("hello")?;
//!     assert_eq!(connection.recv().await.expect("a response")[0], "hello");
//!     Ok(())
//! })
//! # }
//! ```

mod accept;
mod background;
mod batch;
mod budget;
#[cfg(feature = "ca")]
pub mod ca;
mod connection;
mod dial;
mod endpoint;
mod find;
mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handshakes;
pub mod identity;
mod inbox;
mod outbox;
mod peer_log;
mod reload;
mod resolve;
mod revocation;
mod socket;
pub mod tls;
mod tuning;
#[cfg(all(test, feature = "ca"))]
mod virtual_link;

pub use accept::Acceptor;
pub use background::Priority;
pub use budget::{Budget, BufferKind, Reservation};
#[cfg(feature = "ca")]
pub use ca::{CaError, CertificateAuthority, IssuedCertificate, PendingKey};
pub use connection::{
    CloseReason, Connection, DatagramError, DatagramReceiver, PacketCounts, Receiver, Sender,
};
pub use dial::DialError;
pub use endpoint::{BindError, Endpoint, RenewError};
pub use find::DiscoveryError;
pub use frame::{FramingError, INLINE_MAX};
pub use identity::{Identity, IdentityError, PeerName};
pub use outbox::SendError;
pub use reload::Reloader;
pub use resolve::{ResolveError, check_reachable, resolve, split_address};
pub use revocation::revocation_message;
pub use tls::{
    Certificate, Credentials, CredentialsError, ExpectedPeer, PemText, Validity, format_system_time,
};
pub use tuning::{Timers, TransportSettings};
