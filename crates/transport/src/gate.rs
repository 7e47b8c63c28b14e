//! Enforces revocations: rejects revoked peers in both directions before the first frame, and
//! closes their open connections.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_protocol::Revocations;
use tokio::sync::watch;

use crate::connection::{Sender, code};
use crate::identity::{Identity, PeerName};

impl PeerName {
    /// Whether these revocations cover this enrollment.
    #[must_use]
    pub fn is_revoked(&self, revocations: &Revocations) -> bool {
        match &self.identity {
            Identity::Node(id) => {
                let mut nodes = revocations.nodes();
                nodes.any(|(node, valid)| node.0 == *id && self.enrollment < valid)
            }
            Identity::Client(name) => self.enrollment < revocations.client(name),
        }
    }
}

/// All that a revoked party learns.
pub(crate) fn reason(revoked: &Identity) -> String {
    match revoked {
        Identity::Node(id) => format!(
            "node {id} was removed from the cluster, and its certificate was revoked: stop it"
        ),
        Identity::Client(name) => format!(
            "the certificate '{name}' was revoked: create a new one with `quorate certificates \
             issue`"
        ),
    }
}

/// A node's claim that this endpoint is revoked.
struct Rejection {
    by: PeerName,
    own_enrollment: u64,
}

/// The revocations that an endpoint knows. Clones share them.
#[derive(Clone)]
pub(crate) struct Gate {
    revocations: watch::Sender<Arc<Revocations>>,
    rejection: Arc<Mutex<Option<Rejection>>>,
}

impl Gate {
    pub(crate) fn new() -> Gate {
        Gate {
            revocations: watch::Sender::new(Arc::default()),
            rejection: Arc::default(),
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

    /// Records that a node has rejected this endpoint as revoked.
    pub(crate) fn on_rejected(&self, by: PeerName, own_enrollment: u64) {
        let rejection = self.rejection.lock();
        *rejection.unwrap_or_else(PoisonError::into_inner) = Some(Rejection { by, own_enrollment });
    }

    /// Whether this endpoint is revoked. The claim of a node that is revoked itself does not count.
    pub(crate) fn is_revoked(&self, own: &PeerName) -> bool {
        let all = self.revocations();
        let rejection = self.rejection.lock();
        let rejection = rejection.unwrap_or_else(PoisonError::into_inner);
        let counts =
            |one: &Rejection| one.own_enrollment == own.enrollment && !one.by.is_revoked(&all);
        own.is_revoked(&all) || rejection.as_ref().is_some_and(counts)
    }
}
