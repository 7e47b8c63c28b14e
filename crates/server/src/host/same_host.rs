//! Detects the peers that run on this node's host, whatever their addresses are.
//!
//! Each node binds an abstract Unix socket (see `unix(7)`) that is named after its cluster and id.
//! Only processes in the same network namespace of the same kernel can connect to it. Machine ids,
//! host names and boot ids would raise false alarms, because cloned virtual machines and containers
//! share them. The sockets carry no data.
//!
//! Nodes on other systems than Linux appear to be on other hosts. Any local process can bind such a
//! name, so the result serves only for a warning.

use std::collections::BTreeSet;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use quorate_ring::{ClusterId, NodeId};

/// Makes this node visible to the peers on its host, and records which peers those are.
pub(crate) struct SameHostDetector {
    cluster: ClusterId,
    /// `None` if the socket could not be bound.
    _socket: Option<UnixDatagram>,
    local: BTreeSet<NodeId>,
    remote: BTreeSet<NodeId>,
}

impl SameHostDetector {
    /// Binds the socket. Call this before the node completes its first handshake.
    pub(crate) fn new(cluster: ClusterId, me: NodeId) -> SameHostDetector {
        let socket = bind(cluster, me)
            .inspect_err(|error| tracing::debug!(%error, "failed to bind host detection socket"));
        SameHostDetector {
            cluster,
            _socket: socket.ok(),
            local: BTreeSet::new(),
            remote: BTreeSet::new(),
        }
    }

    /// Locates a peer that has just connected. The result holds until its next connection, because
    /// a peer changes hosts only by restarting. Does not block.
    pub(crate) fn locate(&mut self, peer: NodeId) {
        if connect(self.cluster, peer).is_ok() {
            self.remote.remove(&peer);
            self.local.insert(peer);
        } else {
            self.local.remove(&peer);
            self.remote.insert(peer);
        }
    }

    /// Forgets the nodes that are no longer peers.
    pub(crate) fn retain(&mut self, is_peer: impl Fn(&NodeId) -> bool) {
        self.local.retain(&is_peer);
        self.remote.retain(&is_peer);
    }

    /// Returns the ids of the peers on this host, but only if some other peer is not. Otherwise a
    /// cluster on a single host would appear to span two while one of its nodes is down.
    pub(crate) fn report(&self) -> Option<Vec<u64>> {
        if self.local.is_empty() || self.remote.is_empty() {
            return None;
        }
        Some(self.local.iter().map(|peer| peer.0).collect())
    }
}

fn bind(cluster: ClusterId, node: NodeId) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::bind_addr(&socket_address(cluster, node)?)?;
    // Any local process may send to the socket, and nothing reads from it.
    socket.shutdown(Shutdown::Read)?;
    Ok(socket)
}

fn connect(cluster: ClusterId, node: NodeId) -> io::Result<()> {
    UnixDatagram::unbound()?.connect_addr(&socket_address(cluster, node)?)
}

#[cfg(target_os = "linux")]
fn socket_address(cluster: ClusterId, node: NodeId) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;

    SocketAddr::from_abstract_name(format!("quorate/{cluster}/{}", node.0))
}

#[cfg(not(target_os = "linux"))]
fn socket_address(_: ClusterId, _: NodeId) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn local_peers_are_reported_only_while_another_peer_is_remote() {
        let cluster = ClusterId(rand::random());
        let mut detector = SameHostDetector::new(cluster, NodeId(1));
        let _local = SameHostDetector::new(cluster, NodeId(2));
        let _other_cluster = SameHostDetector::new(ClusterId(rand::random()), NodeId(3));
        detector.locate(NodeId(2));
        assert_eq!(detector.report(), None);
        detector.locate(NodeId(3));
        assert_eq!(detector.report(), Some(vec![2]));

        let _moved_here = SameHostDetector::new(cluster, NodeId(3));
        detector.locate(NodeId(3));
        assert_eq!(detector.report(), None);
    }
}
