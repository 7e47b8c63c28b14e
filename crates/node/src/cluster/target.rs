//! The target of a request: its key, and the resolved vnode and bucket policy.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{BucketId, PermissionToken, VnodeId};
use quorate_ring::NodeId;

use crate::cluster::buckets::BucketPolicy;
use crate::cluster::quorum::{QuorumSpec, home_region};
use crate::small_map::SmallMap;

/// One key of one bucket, with its placement. Cloning it does not allocate.
#[derive(Clone, Debug)]
pub(crate) struct KeyTarget {
    pub(crate) bucket: Arc<str>,
    pub(crate) key: Arc<str>,
    pub(crate) id: BucketId,
    pub(crate) vnode: VnodeId,
    pub(crate) policy: Arc<BucketPolicy>,
    /// The node that received the client's request. Set only if the request's local quorums refer
    /// to that node's region instead of this node's region.
    pub(crate) origin: Option<RemoteOrigin>,
    /// The permissions with which this node coordinates an exclusive write. `None` for all other
    /// requests.
    pub(crate) permissions: Option<Arc<PermissionSet>>,
}

/// The replicas whose permission a write owner had when a write began (rule R19).
#[derive(Clone, Debug)]
pub(crate) struct PermissionSet {
    /// Whether the write needs a majority in this node's region, instead of the home region.
    pub(crate) is_local: bool,
    /// The versions of the layouts that were live when the write began.
    pub(crate) layouts: RangeInclusive<u64>,
    /// The majorities of those layouts, among the replicas that have given their permission.
    pub(crate) majority: QuorumSpec,
    /// The token of each permission. The owner's own has none, nor has any at feature level 1.
    pub(crate) tokens: SmallMap<NodeId, Option<PermissionToken>>,
    /// Whether the replicas of later layouts copy the write from the owner. They need not have
    /// given their permission then.
    pub(crate) is_copied: bool,
}

/// The node that received a client's request, in another region than its coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteOrigin {
    pub(crate) node: NodeId,
    /// Whether the request also needs a local quorum in the region of its write owner, which is
    /// this node. The next owner reads only that quorum.
    pub(crate) needs_owner_quorum: bool,
}

impl KeyTarget {
    /// The token that requests to this replica must carry.
    pub(crate) fn token_for(&self, node: NodeId) -> Option<PermissionToken> {
        *self.permissions.as_ref()?.tokens.get(&node)?
    }

    /// The region that decides exclusive writes, in the layout that serves reads.
    pub(crate) fn home_region(&self) -> Option<u16> {
        let placement = &self.policy.placement;
        home_region(placement.readers_with_dead(self.vnode.partition))
    }

    pub(crate) fn key_bytes(&self) -> Bytes {
        Bytes::from_owner(Arc::<[u8]>::from(self.key.clone()))
    }
}
