//! SWIM gossip (Das, Gupta and Motivala, 2002): cluster membership and failure detection.
//!
//! In each protocol period, a node probes one other member. If that member does not respond, the
//! node requests indirect probes from other members. If these fail too, the member is *suspected*,
//! and the suspicion is disseminated. Unless the member refutes it in time, it is declared *down*.
//! Updates are piggybacked on the probes. The `foca` crate implements this protocol. This crate
//! adds what foca leaves to its users:
//!
//! - After a process pause, a node does not suspect members whose responses it merely has not read
//!   yet: see [`Gossip::handle`].
//! - Generations: a node's generation increases at every start, and information from a higher
//!   generation replaces older information, so peers always use the address from the node's latest
//!   start. A node that was wrongly declared down rejoins with a new generation.
//! - Gossip spreads the latest layout version, but not the layout itself. A node that lacks the
//!   layout learns which node to request it from.
//!
//! Like `quorate-node`, this crate is a sans-I/O state machine: it has no clock or socket, and uses
//! a seeded random number generator. Its driver passes it packets, the time and the set of
//! connected nodes, and carries out its outputs.
//!
//! *Invariant:* no packet is longer than [`PACKET_MAX`].
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//! use quorate_gossip::{Gossip, Identity, Input, Output};
//! use quorate_ring::NodeId;
//!
//! fn member(node: u64) -> Gossip {
//!     let identity = Identity {
//!         node: NodeId(node),
//!         generation: 1,
//!         name: format!("node-{node}"),
//!         quic: format!("127.0.0.1:{}", 7400 + node),
//!         http: String::new(),
//!     };
//!     Gossip::new(identity, node)
//! }
//!
//! let mut one = member(1);
//! let mut two = member(2);
//! let now = Duration::from_secs(1);
//!
//! // Node 1 has a connection to node 2 and announces itself. Node 2 responds with the members it
//! // knows.
//! let mut out = Vec::new();
//! one.handle(now, Input::Contacts([NodeId(2)].into()), &mut out);
//! let Some(Output::Send(to, packet)) = out.pop() else { panic!("nothing is sent") };
//! assert_eq!(to, NodeId(2));
//! two.handle(now, Input::Packet(NodeId(1), &packet), &mut out);
//! assert_eq!(two.members().next().expect("node 2 knows node 1").identity.quic, "127.0.0.1:7401");
//! ```

mod broadcasts;
mod config;
mod gossip;
mod member;
mod wire;

pub use gossip::{Gossip, GossipStats, Input, Output};
pub use member::{ADDRESS_BYTES_MAX, Identity, Member, NAME_BYTES_MAX, State};

/// Maximum length of a packet in bytes. It fits into one QUIC datagram on any path, with some room
/// for QUIC's own use.
pub const PACKET_MAX: usize = 1_100;
