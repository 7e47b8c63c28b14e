//! Region affinity: `local_quorum` refers to the region of the node that receives the client's
//! request.
//!
//! Local quorums overlap only within a region, so the receiving node keeps a request in its region,
//! however slow the replicas there are ([`Locality`]). If the region has no replicas of the key,
//! the coordinator still counts the quorum for that region ([`remote_origin`]).
//!
//! An exclusive write goes to the owner of its key in the home region, and uses the quorum there.

use quorate_crdt::Operation;
use quorate_protocol::{KeyWrite, Quorum, Rejection, Request};
use quorate_ring::NodeId;

use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::{KeyTarget, RemoteOrigin};
use crate::config::BucketDefaults;
use crate::context::NodeContext;
use crate::coordinator::key_request::KeyRequest;

/// Whether a node may forward a request to another region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Locality {
    /// The request may be forwarded to any region.
    Any,
    /// The request leaves the region only while no local replica of the key is connected.
    PreferLocal,
    /// The request leaves the region only if the region has no replicas of the key.
    LocalOnly,
    /// The request goes to the key's home region.
    Home,
}

impl Locality {
    /// Returns the locality implied by a request's quorums. `may_read` tells whether a write to a
    /// key may need a quorum read.
    pub(crate) fn for_request(
        cx: &NodeContext,
        req: &KeyRequest,
        may_read: impl Fn(&KeyWrite, &[Operation]) -> bool,
    ) -> Locality {
        let request = &req.request;
        let target = &req.target;
        let options = req.options();
        let key_locality = |defaults: &BucketDefaults, reads: bool| {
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
            return key_locality(&target.policy.defaults, true);
        };
        let keys = write
            .keys
            .iter()
            .zip(&req.operations)
            .map(|(key, operations)| {
                let reads = may_read(key, operations);
                if *key.bucket == *target.bucket {
                    key_locality(&target.policy.defaults, reads)
                } else {
                    key_locality(&cx.buckets.resolve(&key.bucket).1.defaults, reads)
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
        let replicas = placement.readers(target.vnode.partition).iter();
        let is_local = |replica: &&ReplicaNode| replica.region == placement.region();
        let is_connected = |replica: &ReplicaNode| {
            (cx.is_up(replica.node) && !cx.is_stopping(replica.node))
                || cx.may_connect_soon(replica.node)
        };
        let mut local_replicas = replicas.clone().filter(is_local);
        let region = match self {
            Locality::Any => None,
            Locality::PreferLocal => local_replicas.any(is_connected).then(|| placement.region()),
            Locality::LocalOnly => local_replicas.next().map(|replica| replica.region),
            Locality::Home => target.home_region(),
        };
        replicas.filter(move |replica| region.is_none_or(|region| replica.region == region))
    }

    /// Builds the rejection for a request whose candidate coordinators are all unreachable.
    pub(crate) fn no_replica_reachable(self, cx: &NodeContext, target: &KeyTarget) -> Rejection {
        let rejection = cx.no_replica_reachable(self.nodes(cx, target));
        match self {
            Locality::Home => name_remote_home(rejection, target, cx.config.me),
            _ => rejection,
        }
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
    let node = req.forwarded_by()?;
    let target = &req.target;
    let placement = &target.policy.placement;
    let region = placement.region_of(node);
    let mut layouts = placement.writers(target.vnode.partition);
    let has_replicas = layouts.all(|replicas| replicas.iter().any(|r| r.region == region));
    (!has_replicas).then_some(RemoteOrigin {
        node,
        needs_owner_quorum: false,
    })
}

/// Marks the regions in the rejection of an exclusive Redis command as its database's home, unless
/// `caller` is there. With `local_conditions`, the command would not have needed them.
pub(crate) fn name_remote_home(
    mut rejection: Rejection,
    target: &KeyTarget,
    caller: NodeId,
) -> Rejection {
    if let Rejection::Unavailable { regions, .. } = &mut rejection
        && target.policy.values.has_commands
        && target.home_region() != Some(target.policy.placement.region_of(caller))
    {
        for region in regions {
            region.home_of = Some(target.bucket.to_string());
        }
    }
    rejection
}
