//! Enforces revocations: rejects revoked peers in both directions before the first frame, and
//! closes their open connections.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_protocol::Revocations;
use tokio::sync::watch;

use crate::connection::{Sender, code};
use crate::identity::{Identity, PeerName};

impl PeerName {
    /// Whether these revocations cover this generation.
    #[must_use]
    pub fn is_revoked(&self, revocations: &Revocations) -> bool {
        match &self.identity {
            Identity::Node(id) => {
                let mut nodes = revocations.nodes();
                nodes.any(|(node, valid)| node.0 == *id && self.generation < valid)
            }
            Identity::Client(name) => self.generation < revocations.client(name),
        }
    }
}

/// All that a revoked party learns.
pub(crate) fn reason(revoked: &Identity) -> String {
    match revoked {
        Identity::Node(id) => format!(
            "node {id} was removed from the cluster and its certificate was revoked; stop the \
             node"
        ),
        Identity::Client(name) => format!(
            "client certificate '{name}' was revoked; create a new one with `quorate certificates \
             issue`"
        ),
    }
}

/// A node's claim that this endpoint is revoked.
struct RevocationNotice {
    by: PeerName,
    own_generation: u64,
}

/// This endpoint's revocation status, as reported by the dialled members.
#[derive(Default)]
struct LocalRevocationStatus {
    /// `None` if all nodes count as members, as for a client.
    members: Option<BTreeSet<u64>>,
    rejection: Option<RevocationNotice>,
}

impl LocalRevocationStatus {
    fn is_member(&self, peer: &PeerName) -> bool {
        let members = self.members.as_ref();
        members.is_none_or(|all| matches!(&peer.identity, Identity::Node(id) if all.contains(id)))
    }
}

/// The revocations that an endpoint knows. Clones share them.
#[derive(Clone)]
pub(crate) struct RevocationChecker {
    revocations: watch::Sender<Arc<Revocations>>,
    own_status: Arc<Mutex<LocalRevocationStatus>>,
}

impl RevocationChecker {
    pub(crate) fn new() -> RevocationChecker {
        RevocationChecker {
            revocations: watch::Sender::new(Arc::default()),
            own_status: Arc::default(),
        }
    }

    pub(crate) fn revocations(&self) -> Arc<Revocations> {
        Arc::clone(&self.revocations.borrow())
    }

    pub(crate) fn revoke(&self, new: &Revocations) {
        if !new.without(&self.revocations()).is_empty() {
            self.revocations
                .send_modify(|all| Arc::make_mut(all).merge(new));
        }
    }

    /// Closes a new connection if its peer is revoked, and returns the reason.
    pub(crate) fn check(&self, quic: &quinn::Connection, peer: &PeerName) -> Result<(), String> {
        if !peer.is_revoked(&self.revocations()) {
            return Ok(());
        }
        let reason = reason(&peer.identity);
        quic.close(code::REVOKED.into(), reason.as_bytes());
        Err(reason)
    }

    /// Closes an established connection as soon as its peer is revoked.
    pub(crate) fn guard(&self, sender: Sender) {
        let mut revocations = self.revocations.subscribe();
        tokio::spawn(async move {
            let peer = sender.peer_name();
            let revoked = async {
                revocations
                    .wait_for(|all| peer.is_revoked(all))
                    .await
                    .is_ok()
            };
            tokio::select! {
                true = revoked => sender.close(&reason(&peer.identity)),
                _ = sender.closed() => {}
            }
        });
    }

    fn own_status(&self) -> MutexGuard<'_, LocalRevocationStatus> {
        self.own_status
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_members(&self, members: BTreeSet<u64>) {
        self.own_status().members = Some(members);
    }

    /// Records that a node has rejected this endpoint as revoked.
    pub(crate) fn on_rejected(&self, by: PeerName, own_generation: u64) {
        let mut own_status = self.own_status();
        if own_status.is_member(&by) {
            own_status.rejection = Some(RevocationNotice { by, own_generation });
        }
    }

    /// Records that a node has accepted this endpoint.
    pub(crate) fn on_accepted(&self, by: &PeerName) {
        let mut own_status = self.own_status();
        if own_status.is_member(by) {
            own_status.rejection = None;
        }
    }

    /// Whether this endpoint is revoked. A rejection counts while its sender is a valid member.
    pub(crate) fn is_revoked(&self, own: &PeerName) -> bool {
        let (all, own_status) = (self.revocations(), self.own_status());
        let counts = |one: &RevocationNotice| {
            one.own_generation == own.generation
                && own_status.is_member(&one.by)
                && !one.by.is_revoked(&all)
        };
        own.is_revoked(&all) || own_status.rejection.as_ref().is_some_and(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_decide_whether_this_node_is_revoked() {
        let node = |id| PeerName {
            cluster: 1,
            identity: Identity::Node(id),
            generation: 0,
        };
        let revocation = RevocationChecker::new();
        revocation.set_members([1, 2, 3].into());
        revocation.on_rejected(node(9), 0);
        assert!(!revocation.is_revoked(&node(1)));
        revocation.on_rejected(node(2), 0);
        revocation.on_accepted(&node(9));
        assert!(revocation.is_revoked(&node(1)));
        revocation.on_accepted(&node(3));
        assert!(!revocation.is_revoked(&node(1)));
        revocation.on_rejected(node(2), 0);
        revocation.set_members([1, 3].into());
        assert!(!revocation.is_revoked(&node(1)));
    }
}
