//! The identity and state of a member.

use std::fmt;

use quorate_ring::NodeId;

/// Maximum length of an address in bytes. A packet must have room for two identities and an update
/// besides its own content. An address of 128 bytes is longer than any that people give their
/// machines.
pub const ADDRESS_BYTES_MAX: usize = 128;

/// Maximum length of a name in bytes: the same as for a layout's nodes.
pub const NAME_BYTES_MAX: usize = 63;

/// A node in one of its generations.
///
/// Two identities are equal if node and generation are equal. Within one generation nothing else
/// changes, so packets name their receiver by these two alone.
#[derive(Clone)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// Increases with every start of the node, and whenever it rejoins after it was declared down.
    /// Of two identities of a node, the one with the higher generation wins.
    pub generation: u64,
    /// The node's name for people, at most [`NAME_BYTES_MAX`] long.
    pub name: String,
    /// The `host:port` at which nodes reach it over QUIC, at most [`ADDRESS_BYTES_MAX`] long. Empty
    /// if the address in the layout is to be used.
    pub quic: String,
    /// Its HTTP `host:port`, with the same limit. Empty if unknown.
    pub http: String,
}

impl Identity {
    /// Clears the texts that are too long to be sent.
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

    /// The identity of a node of which only the id is known. Every identity that the node itself
    /// announces wins against it.
    pub(crate) fn unknown(node: NodeId) -> Identity {
        Identity::named(node, 0)
    }

    /// An identity as packets name their receiver: node and generation only.
    pub(crate) fn named(node: NodeId, generation: u64) -> Identity {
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
    /// The member did not refute in time, or announced that it leaves.
    Down,
}

/// A member, as this node knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's identity.
    pub identity: Identity,
    /// Its state, as seen by this node.
    pub state: State,
}
