//! Enforces revocations: rejects revoked peers in both directions before the first frame, and
//! closes their open connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::{RevocationNotice, Revocations};
use tokio::sync::watch;

use crate::connection::{Sender, code};
use crate::identity::{Identity, PeerName};

/// How long a revoked node is reported as trying to connect after its last attempt. Such a node
/// dials about once per second, but may be delayed by its dials to unreachable nodes.
const ATTEMPT_RETENTION: Duration = Duration::from_secs(15);

impl PeerName {
    /// Returns whether `revocations` covers this identity and certificate generation.
    #[must_use]
    pub fn is_revoked(&self, revocations: &Revocations) -> bool {
        match &self.identity {
            Identity::Node(id) => revocations
                .nodes()
                .any(|(node, valid)| node.0 == *id && self.generation < valid),
            Identity::Client(name) => self.generation < revocations.client(name),
        }
    }
}

/// Builds the close message for a revoked peer, which is the only information that it receives.
pub(crate) fn revocation_message(revoked: &Identity) -> String {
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

/// This endpoint's revocation status, as reported by the dialled members.
#[derive(Default)]
struct LocalRevocationStatus {
    /// The nodes whose revocation notices count. `None` if all nodes count, as for a client.
    members: Option<BTreeSet<u64>>,
    /// The notices by sender, so that removing one sender from the cluster does not
    /// invalidate the other notices.
    notices: BTreeMap<u64, RevocationNotice>,
}

impl LocalRevocationStatus {
    fn is_member(&self, node: u64) -> bool {
        self.members.as_ref().is_none_or(|all| all.contains(&node))
    }
}

/// An endpoint's revocation state, shared between clones.
#[derive(Clone)]
pub(crate) struct RevocationChecker {
    revocations: watch::Sender<Arc<Revocations>>,
    own_status: Arc<Mutex<LocalRevocationStatus>>,
    /// The last incoming connection attempt of each revoked node.
    attempts: Arc<Mutex<BTreeMap<u64, (SocketAddr, Instant)>>>,
}

impl RevocationChecker {
    pub(crate) fn new() -> RevocationChecker {
        RevocationChecker {
            revocations: watch::Sender::new(Arc::default()),
            own_status: Arc::default(),
            attempts: Arc::default(),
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
    pub(crate) fn close_if_revoked(
        &self,
        quic: &quinn::Connection,
        peer: &PeerName,
    ) -> Result<(), String> {
        if !peer.is_revoked(&self.revocations()) {
            return Ok(());
        }
        let reason = revocation_message(&peer.identity);
        quic.close(code::REVOKED.into(), reason.as_bytes());
        Err(reason)
    }

    /// Closes an established connection as soon as its peer is revoked.
    pub(crate) fn close_when_revoked(&self, sender: Sender) {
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
                true = revoked => sender.close(&revocation_message(&peer.identity)),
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
    pub(crate) fn on_rejected(&self, notice: RevocationNotice) {
        let mut own_status = self.own_status();
        if own_status.is_member(notice.sender) {
            let known = own_status.notices.entry(notice.sender).or_insert(notice);
            if notice.own_generation >= known.own_generation {
                *known = notice;
            }
        }
    }

    /// Records that a peer has accepted this endpoint's certificate. A client then clears its
    /// revocation notices, which it only uses for error messages. A node keeps them, because the
    /// peer may have lost its revocation list.
    pub(crate) fn on_accepted(&self, own: &Identity) {
        if matches!(own, Identity::Client(_)) {
            self.own_status().notices.clear();
        }
    }

    pub(crate) fn notices(&self) -> Vec<RevocationNotice> {
        self.own_status().notices.values().copied().collect()
    }

    /// Returns whether this endpoint is revoked. A revocation notice counts only while its sender
    /// is a valid cluster member.
    pub(crate) fn is_revoked(&self, own: &PeerName) -> bool {
        let revocations = self.revocations();
        if own.is_revoked(&revocations) {
            return true;
        }
        let own_status = self.own_status();
        own_status.notices.values().any(|notice| {
            let sender = PeerName {
                cluster: own.cluster,
                identity: Identity::Node(notice.sender),
                generation: notice.sender_generation,
            };
            own.generation <= notice.own_generation
                && own_status.is_member(notice.sender)
                && !sender.is_revoked(&revocations)
        })
    }

    /// Records that a revoked peer has tried to connect. Ignores clients.
    pub(crate) fn record_attempt(&self, peer: &Identity, address: SocketAddr, now: Instant) {
        if let Identity::Node(node) = peer {
            let mut attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
            attempts.insert(*node, (address, now));
        }
    }

    pub(crate) fn recent_attempts(&self, now: Instant) -> Vec<(u64, SocketAddr)> {
        let mut attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        attempts.retain(|_, (_, at)| now < *at + ATTEMPT_RETENTION);
        attempts
            .iter()
            .map(|(node, (address, _))| (*node, *address))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_name(generation: u64) -> PeerName {
        PeerName {
            cluster: 1,
            identity: Identity::Node(1),
            generation,
        }
    }

    /// Returns the checker of node 1 in a three-node cluster, after `senders` have rejected its
    /// certificate generation 5.
    fn rejected_by(senders: &[u64]) -> RevocationChecker {
        let checker = RevocationChecker::new();
        checker.set_members([1, 2, 3].into());
        for &sender in senders {
            checker.on_rejected(RevocationNotice {
                sender,
                sender_generation: 0,
                own_generation: 5,
            });
        }
        checker
    }

    #[test]
    fn rejection_counts_while_any_sender_is_a_member() {
        assert!(!rejected_by(&[9]).is_revoked(&local_name(5)));
        let checker = rejected_by(&[2, 3]);
        checker.set_members([1, 2].into());
        assert!(checker.is_revoked(&local_name(5)));
        checker.set_members([1].into());
        assert!(!checker.is_revoked(&local_name(5)));
    }

    #[test]
    fn rejection_lasts_until_a_newer_generation() {
        let checker = rejected_by(&[2]);
        checker.on_accepted(&Identity::Node(1));
        assert!(checker.is_revoked(&local_name(4)));
        assert!(checker.is_revoked(&local_name(5)));
        assert!(!checker.is_revoked(&local_name(6)));
        assert!(checker.revocations().is_empty());
    }

    #[test]
    fn connection_attempts_expire() {
        let checker = RevocationChecker::new();
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let now = Instant::now();
        checker.record_attempt(&Identity::Node(3), address, now);
        assert_eq!(checker.recent_attempts(now), [(3, address)]);
        assert_eq!(checker.recent_attempts(now + ATTEMPT_RETENTION), []);
    }
}
