//! Decides whether this process runs at its node's address, from the outcomes of its dials. This
//! module does no I/O.
//!
//! A copy must find out, because clients route by the layout that they get from it, and would send
//! their requests to the original cluster.

use std::collections::BTreeSet;

use quorate_ring::NodeId;

/// What is known about this process's own address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum OwnAddress {
    /// No peer has responded. The first dials to these peers have failed.
    Unknown(BTreeSet<NodeId>),
    /// A peer has refused this process for this reason, and none accepts it.
    Refused(String),
    /// Peers have found this process at its address, and these have accepted its latest dial. One
    /// refusal does not undo that, because the peer may have missed a move. But a copy that
    /// includes the memory begins in this state, and every peer refuses it.
    Accepted(BTreeSet<NodeId>),
    /// An operator or this process itself has found it at its address.
    Confirmed,
}

impl OwnAddress {
    pub(crate) fn on_accepted(&mut self, peer: NodeId) {
        match self {
            OwnAddress::Accepted(peers) => {
                peers.insert(peer);
            }
            _ => *self = OwnAddress::Accepted([peer].into()),
        }
    }

    pub(crate) fn on_unreachable(&mut self, peer: NodeId) {
        match self {
            OwnAddress::Unknown(unreachable) => {
                unreachable.insert(peer);
            }
            OwnAddress::Accepted(peers) => {
                peers.remove(&peer);
            }
            OwnAddress::Refused(_) | OwnAddress::Confirmed => {}
        }
    }

    pub(crate) fn on_refused(&mut self, peer: NodeId, reason: &str) {
        let is_still_confirmed = match self {
            OwnAddress::Accepted(peers) => {
                peers.remove(&peer);
                !peers.is_empty()
            }
            OwnAddress::Confirmed => true,
            OwnAddress::Unknown(_) | OwnAddress::Refused(_) => false,
        };
        if !is_still_confirmed {
            *self = OwnAddress::Refused(reason.to_owned());
        }
    }

    /// Whether this process is known to run at its node's address.
    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self, OwnAddress::Accepted(_) | OwnAddress::Confirmed)
    }

    /// Whether a first dial to one of `peers` may still reveal something. Without peers, the
    /// process dials itself, which always has a result.
    pub(crate) fn is_pending(&self, peers: &[NodeId]) -> bool {
        let OwnAddress::Unknown(unreachable) = self else {
            return false;
        };
        peers.is_empty() || peers.iter().any(|peer| !unreachable.contains(peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

    #[test]
    fn an_isolated_node_stops_waiting_once_all_dials_have_failed() {
        let mut own = OwnAddress::Unknown(BTreeSet::new());
        assert!(own.is_pending(&[]));
        own.on_unreachable(PEERS[0]);
        assert!(own.is_pending(&PEERS));
        own.on_unreachable(PEERS[1]);
        assert!(!own.is_pending(&PEERS));
    }

    #[test]
    fn a_refusal_outlasts_failed_dials_but_does_not_undo_a_confirmation() {
        let mut own = OwnAddress::Unknown(BTreeSet::new());
        own.on_refused(PEERS[0], "copy");
        own.on_unreachable(PEERS[0]);
        assert_eq!(own, OwnAddress::Refused("copy".to_owned()));
        assert!(!own.is_pending(&PEERS));

        own = OwnAddress::Confirmed;
        own.on_refused(PEERS[0], "copy");
        assert_eq!(own, OwnAddress::Confirmed);
    }

    #[test]
    fn a_copy_with_memory_is_refused_once_no_peer_accepts_it() {
        let mut own = OwnAddress::Unknown(BTreeSet::new());
        for peer in PEERS {
            own.on_accepted(peer);
        }
        own.on_unreachable(PEERS[0]);
        own.on_refused(PEERS[0], "copy");
        assert!(own.is_confirmed());
        own.on_refused(PEERS[1], "copy");
        assert_eq!(own, OwnAddress::Refused("copy".to_owned()));
    }
}
