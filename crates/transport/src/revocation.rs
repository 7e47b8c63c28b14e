//! Enforces revocations: rejects revoked peers in both directions before the first frame, and
//! closes their open connections.

use std::collections::BTreeMap;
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

    /// Returns whether a notice covers this certificate generation, and its sender is not revoked.
    #[must_use]
    pub fn is_rejected_by(&self, notice: &RevocationNotice, revocations: &Revocations) -> bool {
        let sender = PeerName {
            cluster: self.cluster,
            identity: Identity::Node(notice.sender),
            generation: notice.sender_generation,
        };
        self.generation <= notice.own_generation && !sender.is_revoked(revocations)
    }
}

/// Builds the close message for a revoked peer, which is the only information that it receives.
#[must_use]
pub fn revocation_message(revoked: &Identity) -> String {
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

/// An endpoint's revocation state, shared between clones.
#[derive(Clone)]
pub(crate) struct RevocationChecker {
    revocations: watch::Sender<Arc<Revocations>>,
    /// The notices in which dialled nodes have rejected this endpoint, by sender.
    notices: Arc<Mutex<BTreeMap<u64, RevocationNotice>>>,
    /// The last incoming connection attempt of each revoked node.
    attempts: Arc<Mutex<BTreeMap<u64, (SocketAddr, Instant)>>>,
}

impl RevocationChecker {
    pub(crate) fn new() -> RevocationChecker {
        RevocationChecker {
            revocations: watch::Sender::new(Arc::default()),
            notices: Arc::default(),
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

    fn notices(&self) -> MutexGuard<'_, BTreeMap<u64, RevocationNotice>> {
        self.notices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a node has rejected this endpoint as revoked.
    pub(crate) fn on_rejected(&self, notice: RevocationNotice) {
        let mut notices = self.notices();
        let known = notices.entry(notice.sender).or_insert(notice);
        if notice.own_generation >= known.own_generation {
            *known = notice;
        }
    }

    /// Records that a peer has accepted this endpoint's certificate. A client then clears its
    /// revocation notices, which it only uses for error messages. A node keeps them, because the
    /// peer may have lost its revocation list.
    pub(crate) fn on_accepted(&self, own: &Identity) {
        if matches!(own, Identity::Client(_)) {
            self.notices().clear();
        }
    }

    pub(crate) fn take_notices(&self) -> Vec<RevocationNotice> {
        std::mem::take(&mut *self.notices()).into_values().collect()
    }

    /// Returns whether the list or a notice covers this endpoint's certificate.
    pub(crate) fn is_revoked(&self, own: &PeerName) -> bool {
        let revocations = self.revocations();
        let notices = self.notices();
        own.is_revoked(&revocations)
            || notices
                .values()
                .any(|notice| own.is_rejected_by(notice, &revocations))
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

    #[test]
    fn rejection_lasts_until_a_newer_generation() {
        let checker = RevocationChecker::new();
        checker.on_rejected(RevocationNotice {
            sender: 2,
            sender_generation: 0,
            own_generation: 5,
        });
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
