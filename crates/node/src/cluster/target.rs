//! The target of a request: its key, and the resolved vnode and bucket policy.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::NodeId;

use crate::cluster::buckets::BucketPolicy;

/// One key of one bucket, with its placement.
#[derive(Clone, Debug)]
pub(crate) struct KeyTarget {
    pub(crate) bucket: Arc<str>,
    pub(crate) key: String,
    pub(crate) id: BucketId,
    pub(crate) vnode: VnodeId,
    pub(crate) policy: Arc<BucketPolicy>,
    /// The node that received the client's request. Set only if the request's local quorums refer
    /// to that node's region instead of this node's region.
    pub(crate) origin: Option<RemoteOrigin>,
    /// The remote home regions (regions that host the key's write owner) in which the request needs
    /// a majority. Set only for non-consensus requests with one write owner for all regions. See
    /// [`NodeContext::other_home_regions`](crate::context::NodeContext::other_home_regions).
    pub(crate) homes: Option<Vec<u16>>,
}

/// The node that received a client's request, in a region without replicas of the key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteOrigin {
    pub(crate) node: NodeId,
    /// Whether the request also needs a local quorum in the region of its write owner, which is
    /// this node. The next owner reads only that quorum.
    pub(crate) needs_owner_quorum: bool,
}

impl KeyTarget {
    /// The remote home regions (which host the key's write owner) in which the request needs a
    /// majority.
    pub(crate) fn homes(&self) -> &[u16] {
        self.homes.as_deref().unwrap_or_default()
    }

    /// Whether this node is the write owner although the keyspace's home region, which normally
    /// hosts the owner, is up. The latest exclusive write may then exist only in the home region.
    pub(crate) fn is_owner_outside_home_region(&self) -> bool {
        let readers = self
            .policy
            .placement
            .readers_with_dead(self.vnode.partition);
        let home = readers.first().map(|first| first.region);
        home.is_some_and(|home| self.homes().contains(&home))
    }

    pub(crate) fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key.as_bytes())
    }
}
