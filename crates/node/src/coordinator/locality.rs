//! Region affinity: `local_quorum` refers to the region of the node that gets a client's request.
//!
//! Two local quorums overlap only if they are in the same region. So the node that gets a request
//! keeps it in its region, however slow the replicas there are ([`Locality`]). If the region has no
//! copies of the key, the coordinator still counts the quorum for that region ([`origin_of`]).
//!
//! A conditional write goes to the owner of its key, and uses the quorum of the owner's region.

use quorate_crdt::Operation;
use quorate_protocol::{Action, KeyWrite, Quorum, Request};

use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::{Origin, Target};
use crate::config::BucketDefaults;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::operations::DecodedOperations;
use crate::coordinator::write::plan::Exclusive;

/// Whether a node may forward a request to another region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Locality {
    /// It may at any time.
    Any,
    /// It may only while no replica of the key in its own region is connected.
    PreferLocal,
    /// It may only if its own region has no copies of the key.
    LocalOnly,
}

impl Locality {
    /// The locality of a request. `target` is that of its first key.
    pub(crate) fn of(
        cx: &NodeContext,
        request: &Request,
        operations: &DecodedOperations,
        exclusive: Option<Exclusive>,
        target: &Target,
    ) -> Locality {
        let minimum = match exclusive {
            None => Locality::Any,
            Some(_) if target.policy.local_conditions => Locality::PreferLocal,
            Some(_) => return Locality::Any,
        };
        let of_key = |defaults: &BucketDefaults, reads: bool| {
            let options = request.options().copied().unwrap_or_default();
            let is_local =
                |asked: Option<Quorum>, default| asked.unwrap_or(default) == Quorum::Local;
            let reads_locally =
                is_local(options.r, defaults.r) || is_local(options.pr, defaults.pr);
            let writes_locally = is_local(options.w, defaults.w)
                || is_local(options.pw, defaults.pw)
                || is_local(options.dw, defaults.dw);
            if !(reads && reads_locally || request.is_write() && writes_locally) {
                minimum
            } else if options.sloppy.unwrap_or(defaults.sloppy) {
                Locality::PreferLocal
            } else {
                Locality::LocalOnly
            }
        };
        let Request::Write(write) = request else {
            return of_key(&target.policy.defaults, true);
        };
        let keys = write.keys.iter().zip(operations).map(|(key, operations)| {
            let reads = exclusive.is_some() || reads_first(key, operations);
            if *key.bucket == *target.bucket {
                of_key(&target.policy.defaults, reads)
            } else {
                of_key(&cx.buckets.resolve(&key.bucket).1.defaults, reads)
            }
        });
        keys.max().unwrap_or(minimum)
    }

    /// The replicas of a key among which this node chooses the coordinator, in the order of the
    /// preference list. Only replicas that answer reads coordinate. During a layout change, the
    /// others may lack values, or may soon delete values that only they have.
    pub(crate) fn replicas<'a>(
        self,
        cx: &NodeContext,
        target: &'a Target,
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
}

/// Whether the write to a key may depend on a read quorum. `operations` are its decoded operations.
fn reads_first(key: &KeyWrite, operations: &[Operation]) -> bool {
    let has_context = key.context.is_some();
    key.condition.is_some()
        || match &key.action {
            Action::Put(_) => false,
            Action::Delete => !has_context,
            Action::Change(_) => operations.iter().any(|one| one.needs_read(has_context)),
            Action::Expire(_) | Action::Lock(_) => true,
        }
}

/// The origin of a request that a node has forwarded from a region without copies of the key. This
/// includes a region that is joining or retiring. `None` for all other requests.
pub(crate) fn origin_of(
    reply_to: ReplyTo,
    exclusive: Option<Exclusive>,
    target: &Target,
) -> Option<Origin> {
    let ReplyTo::Node(node, _) = reply_to else {
        return None;
    };
    let placement = &target.policy.placement;
    let region = placement.region_of(node);
    let mut layouts = placement.writers(target.vnode.partition);
    let has_copies = layouts.all(|replicas| replicas.iter().any(|r| r.region == region));
    // Every Redis write has an owner, and its client expects to read it afterwards.
    let is_conditional = exclusive.is_some() && !target.policy.values.is_exclusive;
    (!has_copies && !is_conditional).then_some(Origin {
        node,
        needs_owner_quorum: exclusive.is_some(),
    })
}
