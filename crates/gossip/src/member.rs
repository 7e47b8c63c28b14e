//! The identity and state of a member.

use std::fmt;

use quorate_ring::NodeId;

/// Maximum length of an address in bytes. A packet must have room for two identities and an update
/// besides its own content. Real-world addresses are shorter than 128 bytes.
pub const ADDRESS_BYTES_MAX: usize = 128;

/// Maximum length of a node name in bytes, the same as in a layout.
pub const NAME_BYTES_MAX: usize = 63;

/// Identifies a node in a particular generation.
///
/// Identities are compared by node id and generation only, because the other fields are constant
/// within a generation. Packets therefore identify their receiver by node id and generation.
#[derive(Clone)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// Increases with every start of the node, and whenever it rejoins after it was declared down.
    /// Of two identities of a node, the one with the higher generation wins.
    pub generation: u64,
    /// The node's human-readable name, at most [`NAME_BYTES_MAX`] long.
    pub name: String,
    /// The `host:port` at which nodes reach it over QUIC, at most [`ADDRESS_BYTES_MAX`] long. Empty
    /// if the address in the layout is to be used.
    pub quic: String,
    /// The node's HTTP `host:port`, at most [`ADDRESS_BYTES_MAX`] long. Empty if unknown.
    pub http: String,
}

impl Identity {
    /// Clears any name or address that is too long to send.
    pub(crate) fn bounded(mut self) -> Identity {
        for (text, max) in [
            (&mut self.name, NAME_BYTES_MAX),
            (&mut self.quic, ADDRESS_BYTES_MAX),
            (&mut self.http, ADDRESS_BYTES_MAX),
        ] {
            if text.len() > max {
                text.clear();
            }
        }
        self
    }

    /// A placeholder identity for a node known only by its id. Any identity that the node itself
    /// announces supersedes it.
    pub(crate) fn unknown(node: NodeId) -> Identity {
        Identity::from_node_and_generation(node, 0)
    }

    /// The short form in which packets identify their receiver: node and generation only.
    pub(crate) fn from_node_and_generation(node: NodeId, generation: u64) -> Identity {
        Identity {
            node,
            generation,
            name: String::new(),
            quic: String::new(),
            http: String::new(),
        }
    }
}

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        (self.node, self.generation) == (other.node, other.generation)
    }
}

impl Eq for Identity {}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.node, self.generation, self.quic)
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    /// Called when this node was declared down by mistake. It rejoins at once with a new
    /// generation.
    fn renew(&self) -> Option<Self> {
        let generation = self.generation.checked_add(1)?;
        Some(Identity {
            generation,
            ..self.clone()
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

/// This node's view of a member's state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum State {
    /// The member responds to this node or others.
    Alive,
    /// The member did not respond to a probe and has not refuted the suspicion yet. Treat it as
    /// alive.
    Suspect,
    /// The member did not refute the suspicion in time, or announced that it is leaving.
    Down,
}

/// This node's view of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's identity.
    pub identity: Identity,
    /// The member's state, as seen by this node.
    pub state: State,
}
