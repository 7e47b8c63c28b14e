//! The revocation list of a cluster, a state-based CRDT that only grows.
//!
//! It revokes certificates by a *generation* number, which renewals keep. Serial numbers change
//! with each renewal, random ids would need a registry, and timestamps would depend on clocks. The
//! list is separate from the access table, which needs a quorum and can be overwritten or restored.
//!
//! The list is not signed, and is not part of a new node's files or of backups. So a new client, or
//! a node with an empty disk, trusts a removed node until it reaches a member.

use std::collections::BTreeMap;
use std::fmt;

use crdts::{CvRDT as _, GSet};
use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

/// The client name of the CA key's holder. It cannot be revoked.
pub const CA_CLIENT_NAME: &str = "authority";

/// A node's claim that the recipient's certificate is revoked. The notice is never passed on to
/// other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RevocationNotice {
    /// The id of the node that rejected the recipient.
    pub sender: u64,
    /// The certificate generation of the node that rejected the recipient.
    pub sender_generation: u64,
    /// The recipient's rejected certificate generation. The claim also covers earlier generations.
    pub own_generation: u64,
}

/// The revoked tokens and certificates.
///
/// The certificate generations of each node and client are numbered from 0, and a renewal keeps the
/// number. The lowest valid generation therefore describes all revoked certificates of an identity.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Revocations {
    nodes: BTreeMap<u64, u64>,
    clients: BTreeMap<String, u64>,
    /// The hashes of the revoked access tokens.
    tokens: GSet<String>,
}

impl Revocations {
    /// Returns the first certificate generation for a layout version. It exceeds the generation of
    /// every node that enrolled under an earlier layout. It depends only on the version, so all
    /// nodes revoke the same generations when a node is removed.
    #[must_use]
    pub fn first_generation_for_layout(layout_version: u64) -> u64 {
        // The gap between layout versions leaves room for manual revocations.
        layout_version.saturating_mul(1_000_000)
    }

    /// Returns the lowest valid certificate generation of a node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> u64 {
        self.nodes.get(&id.0).copied().unwrap_or(0)
    }

    /// Returns the lowest valid certificate generation of a client.
    #[must_use]
    pub fn client(&self, name: &str) -> u64 {
        if name == CA_CLIENT_NAME {
            return 0;
        }
        self.clients.get(name).copied().unwrap_or(0)
    }

    /// The hashes of the revoked tokens.
    #[must_use]
    pub fn tokens(&self) -> &GSet<String> {
        &self.tokens
    }

    /// Iterates over the nodes that have revocations, each with its lowest valid certificate
    /// generation.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.nodes.iter().map(|(id, valid)| (NodeId(*id), *valid))
    }

    /// Iterates over the clients that have revocations, each with its lowest valid certificate
    /// generation.
    pub fn clients(&self) -> impl Iterator<Item = (&str, u64)> {
        self.clients
            .iter()
            .map(|(name, valid)| (name.as_str(), *valid))
    }

    /// Revokes a node's certificate generations below this number.
    pub fn revoke_node(&mut self, id: NodeId, below: u64) {
        if below > self.node(id) {
            self.nodes.insert(id.0, below);
        }
    }

    /// Revokes a client's certificate generations below this number.
    pub fn revoke_client(&mut self, name: &str, below: u64) {
        if below > self.client(name) && name != CA_CLIENT_NAME {
            self.clients.insert(name.to_owned(), below);
        }
    }

    /// Revokes the token with this hash.
    pub fn revoke_token(&mut self, hash: String) {
        self.tokens.insert(hash);
    }

    /// Adds the revocations of another list.
    pub fn merge(&mut self, other: &Revocations) {
        for (id, below) in other.nodes() {
            self.revoke_node(id, below);
        }
        for (name, below) in other.clients() {
            self.revoke_client(name, below);
        }
        self.tokens.merge(other.tokens.clone());
    }

    /// The revocations that `known` lacks.
    #[must_use]
    pub fn without(&self, known: &Revocations) -> Revocations {
        let mut new = Revocations::default();
        for (id, below) in self.nodes() {
            if below > known.node(id) {
                new.revoke_node(id, below);
            }
        }
        for (name, below) in self.clients() {
            if below > known.client(name) {
                new.revoke_client(name, below);
            }
        }
        for hash in self.tokens.read() {
            if !known.tokens.contains(&hash) {
                new.revoke_token(hash);
            }
        }
        new
    }

    /// Returns only the node revocations, which any client may see.
    #[must_use]
    pub fn node_revocations(&self) -> Revocations {
        Revocations {
            nodes: self.nodes.clone(),
            ..Revocations::default()
        }
    }

    /// The number of entries. This takes linear time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len() + self.clients.len() + self.tokens.read().len()
    }

    /// Whether nothing is revoked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Revocations::default()
    }
}

/// Lists the first few entries, for logs.
impl fmt::Display for Revocations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.keys().map(|id| format!("node {id}"));
        let clients = self
            .clients
            .keys()
            .map(|name| format!("certificate {name:.40}"));
        let tokens = self
            .tokens
            .read()
            .into_iter()
            .map(|hash| format!("token #{hash:.8}"));
        let first: Vec<_> = nodes.chain(clients).chain(tokens).take(4).collect();
        f.write_str(&first.join(", "))?;
        match self.len() - first.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocations_only_grow_and_never_cover_the_ca() {
        let mut old = Revocations::default();
        let mut new = Revocations::default();
        old.revoke_node(NodeId(5), 1);
        old.revoke_token("hash".to_owned());
        new.revoke_node(NodeId(5), 2);
        new.revoke_client("cli", 1);
        new.clients.insert(CA_CLIENT_NAME.to_owned(), 1);
        assert_eq!(new.client(CA_CLIENT_NAME), 0);
        for order in [[&old, &new], [&new, &old]] {
            let mut all = Revocations::default();
            for list in order {
                all.merge(list);
            }
            assert_eq!((all.node(NodeId(5)), all.client("cli")), (2, 1));
            assert!(old.without(&all).is_empty() && new.without(&all).is_empty());
            assert_eq!(all.without(&old).to_string(), "node 5, certificate cli");
        }
    }
}
