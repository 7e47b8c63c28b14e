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
    /// A peer has refused this process for this reason, and none has accepted it.
    Refused(String),
    /// This process was found at its address. That is final, because a peer that refuses it later
    /// may have missed a move.
    Confirmed,
}

impl OwnAddress {
    pub(crate) fn on_unreachable(&mut self, peer: NodeId) {
        if let OwnAddress::Unknown(unreachable) = self {
            unreachable.insert(peer);
        }
    }

    pub(crate) fn on_refused(&mut self, reason: &str) {
        if *self != OwnAddress::Confirmed {
            *self = OwnAddress::Refused(reason.to_owned());
        }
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
        own.on_refused("copy");
        own.on_unreachable(PEERS[0]);
        assert_eq!(own, OwnAddress::Refused("copy".to_owned()));
        assert!(!own.is_pending(&PEERS));

        own = OwnAddress::Confirmed;
        own.on_refused("copy");
        assert_eq!(own, OwnAddress::Confirmed);
    }
}
