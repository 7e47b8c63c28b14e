//! Region affinity: `local_quorum` refers to the region of the node that gets a client's request.
//!
//! Local quorums overlap only within a region, so the receiving node keeps a request in its region,
//! however slow the replicas there are ([`Locality`]). If the region has no replicas of the key,
//! the coordinator still counts the quorum for that region ([`remote_origin`]).
//!
//! A conditional write goes to the owner of its key, and uses the quorum of the owner's region.

use quorate_crdt::Operation;
use quorate_protocol::{KeyWrite, Quorum, Request};
use quorate_ring::NodeId;

use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::{KeyTarget, RemoteOrigin};
use crate::config::BucketDefaults;
use crate::context::NodeContext;
use crate::coordinator::key_request::KeyRequest;

/// Whether a node may forward a request to another region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Locality {
    /// Always.
    Any,
    /// Only while no replica of the key in the local region is connected.
    PreferLocal,
    /// Only if the local region has no replicas of the key.
    LocalOnly,
}

impl Locality {
    /// The locality that a request's quorums imply. `may_read` says whether the write to a key may
    /// use a read quorum.
    pub(crate) fn of(
        cx: &NodeContext,
        req: &KeyRequest,
        may_read: impl Fn(&KeyWrite, &[Operation]) -> bool,
    ) -> Locality {
        let (request, target, options) = (&req.request, &req.target, req.options());
        let of_key = |defaults: &BucketDefaults, reads: bool| {
            let is_local =
                |requested: Option<Quorum>, default| requested.unwrap_or(default) == Quorum::Local;
            let reads_locally =
                is_local(options.r, defaults.r) || is_local(options.pr, defaults.pr);
            let writes_locally = is_local(options.w, defaults.w)
                || is_local(options.pw, defaults.pw)
                || is_local(options.dw, defaults.dw);
            if !(reads && reads_locally || request.is_write() && writes_locally) {
                Locality::Any
            } else if options.sloppy.unwrap_or(defaults.sloppy) {
                Locality::PreferLocal
            } else {
                Locality::LocalOnly
            }
        };
        let Request::Write(write) = request else {
            return of_key(&target.policy.defaults, true);
        };
        let keys = write.keys.iter().zip(&req.operations);
        let keys = keys.map(|(key, operations)| {
            let reads = may_read(key, operations);
            if *key.bucket == *target.bucket {
                of_key(&target.policy.defaults, reads)
            } else {
                of_key(&cx.buckets.resolve(&key.bucket).1.defaults, reads)
            }
        });
        keys.max().unwrap_or(Locality::Any)
    }

    /// The candidate coordinators for a key, in preference list order. Only replicas that serve
    /// reads qualify: during a layout change, the others may be missing values, or may soon delete
    /// values that only they hold.
    pub(crate) fn replicas<'a>(
        self,
        cx: &NodeContext,
        target: &'a KeyTarget,
    ) -> impl Iterator<Item = &'a ReplicaNode> + Clone + use<'a> {
        let placement = &target.policy.placement;
        let all = placement.readers(target.vnode.partition).iter();
        let is_here = |replica: &&ReplicaNode| replica.region == placement.region();
        let is_connected = |replica: &ReplicaNode| {
            (cx.is_up(replica.node) && !cx.is_stopping(replica.node))
                || cx.may_connect_soon(replica.node)
        };
        let stays = match self {
            Locality::Any => false,
            Locality::PreferLocal => all.clone().filter(is_here).any(is_connected),
            Locality::LocalOnly => all.clone().any(|replica| is_here(&replica)),
        };
        all.filter(move |replica| !stays || is_here(replica))
    }

    /// The node ids of [`Locality::replicas`].
    pub(crate) fn nodes<'a>(
        self,
        cx: &NodeContext,
        target: &'a KeyTarget,
    ) -> impl Iterator<Item = NodeId> + Clone + use<'a> {
        self.replicas(cx, target).map(|replica| replica.node)
    }
}

/// The origin of a request forwarded from a region without replicas of the key, including a joining
/// or retiring region. `None` for all other requests.
pub(crate) fn remote_origin(req: &KeyRequest) -> Option<RemoteOrigin> {
    let (node, target) = (req.forwarded_by()?, &req.target);
    let placement = &target.policy.placement;
    let region = placement.region_of(node);
    let mut layouts = placement.writers(target.vnode.partition);
    let has_copies = layouts.all(|replicas| replicas.iter().any(|r| r.region == region));
    (!has_copies).then_some(RemoteOrigin {
        node,
        needs_owner_quorum: false,
    })
}
