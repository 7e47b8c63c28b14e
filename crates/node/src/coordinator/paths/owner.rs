//! The owner-serialized path, for conditional writes, bounded increments and Redis writes.
//!
//! Only the replica that applies a write can check and write atomically, so all nodes route these
//! writes to the first healthy replica of the preference list. It acquires the vnode's ownership
//! (`ownership`, rule R19), and then runs an ordinary quorum write.
//!
//! An *exclusive* write goes to the owner in the home region, or in the caller's region with
//! `local_conditions`, and needs a majority of the primaries there. The other Redis writes go to
//! the owner in the caller's region, and need only their quorum.

use std::sync::Arc;

use quorate_crdt::Operation;
use quorate_protocol::{Action, Condition, OwnershipId, Rejection, Request};

use crate::cluster::target::{KeyTarget, PermissionSet, RemoteOrigin};
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::destination::{Destination, RoutingConstraints, choose_destination};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::locality::{Locality, name_remote_home, remote_origin};
use crate::coordinator::ownership::required_ownership;
use crate::coordinator::paths::{is_exclusive, owner_selection, quorum};
use crate::coordinator::prefetch::prefetch_condition_for_write;
use crate::coordinator::reservations::ReservationDecision;
use crate::coordinator::waiting::Stage;
use crate::coordinator::write::exclusive::OriginalRequest;
use crate::coordinator::write::plan::ReadBeforeWrite;
use crate::replica::write::KeyMutation;

impl Coordinator {
    /// Forwards, queues or coordinates an owner-serialized request.
    pub(crate) fn route_to_owner(
        &mut self,
        cx: &mut NodeContext,
        mut req: Box<KeyRequest>,
    ) -> Result<(), Rejection> {
        let is_exclusive = match &req.request {
            Request::Write(write) => is_exclusive(write, &req.operations, &req.target.policy),
            _ => false,
        };
        let locality = locality(cx, &req, is_exclusive);
        if locality == Locality::Home && is_from_neighbour_outside_home(&req) {
            req.header.forwarded = false;
        }
        req.target.origin = match locality {
            Locality::Home => origin_outside_region(&req),
            _ => required_remote_origin(&req),
        };
        match choose_destination(cx, &req, locality, || {
            owner_selection::candidates(cx, &req.target, locality)
        })? {
            Destination::Local => self.coordinate_as_owner(cx, req, is_exclusive),
            Destination::Forward(nodes) => {
                self.forward(cx, req, RoutingConstraints::owner(locality), nodes)
            }
            Destination::NoReplica => Err(locality.no_replica_reachable(cx, &req.target)),
        }
    }

    fn coordinate_as_owner(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
        is_exclusive: bool,
    ) -> Result<(), Rejection> {
        if let Some(wait) = prefetch_condition_for_write(cx, &req) {
            return self.park(cx, req, wait);
        }
        // The read of a read-modify-write needs no ownership, because its write is conditional.
        let ownership = req
            .request
            .is_write()
            .then(|| required_ownership(cx, &req.target));
        self.run_serialized(cx, req, ownership, |this, cx, mut req| {
            if let Some(ownership) = ownership
                && is_exclusive
            {
                let permissions = this.ownerships.permissions(ownership);
                check_majority(cx, &req, &permissions)?;
                req.target.permissions = Some(permissions);
                req.request_cx.original = Some(Arc::new(OriginalRequest {
                    header: req.header.clone(),
                    request: req.request.clone(),
                }));
            }
            this.coordinate(cx, req, read_before_write)
        })
    }

    /// Calls `begin` if this node holds `ownership` and no other client has reserved the key.
    /// Otherwise queues the request, which is classified again when it resumes.
    pub(super) fn run_serialized(
        &mut self,
        cx: &mut NodeContext,
        mut req: Box<KeyRequest>,
        ownership: Option<OwnershipId>,
        begin: impl FnOnce(&mut Self, &mut NodeContext, Box<KeyRequest>) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        if let Some(ownership) = ownership
            && req.passed != Stage::Ownership(ownership)
            && !self.ownerships.is_held_uncontended(ownership)
        {
            check_may_own(cx, &req)?;
            let stage = Stage::Ownership(ownership);
            self.wait_in_stage(cx, req.request_cx, req.header, req.request, stage);
            return Ok(());
        }
        let decision =
            self.check_or_reserve_group(cx, &req.target, &req.request, req.request_cx.deadline);
        if decision == ReservationDecision::Blocked {
            self.wait_for_reservation(cx, req);
            return Ok(());
        }
        req.request_cx.ownership = ownership;
        let result = begin(self, cx, req);
        if let ReservationDecision::Releases(reservation) = decision {
            self.end_reservation(cx, reservation);
        }
        result
    }
}

/// Rejects an exclusive write if this node cannot reach the majority that it needs.
fn check_majority(
    cx: &NodeContext,
    req: &KeyRequest,
    permissions: &PermissionSet,
) -> Result<(), Rejection> {
    // The new replicas do not copy the data of a node that was declared dead.
    if cx.layouts.is_dead(cx.config.me) {
        return Err(Rejection::NodeRemoved);
    }
    let target = &req.target;
    let placement = &target.policy.placement;
    let majority = placement.exclusive_majority(target.vnode.partition, permissions.is_local);
    cx.check_reachable(&majority)
        .map_err(|rejection| match req.forwarded_by() {
            Some(caller) if !permissions.is_local => name_remote_home(rejection, target, caller),
            _ => rejection,
        })
}

/// Decides whether an owner-serialized write needs a quorum read first. The rule is that of
/// ordinary quorum writes, except for two cases in which the write owner can rely on its local
/// record.
fn read_before_write(cx: &NodeContext, target: &KeyTarget, key: &KeyMutation) -> ReadBeforeWrite {
    let kind = target.policy.values;
    match key.condition {
        _ if key.needs_read() => ReadBeforeWrite::Required,
        None | Some(Condition::Unchanged) if kind.runs_commands(&key.write.action) => {
            read_before_commands(cx, target, key)
        }
        Some(Condition::Unchanged) if kind.has_siblings => read_before_compare_and_set(cx, target),
        _ => quorum::read_before_write(cx, target, key),
    }
}

/// Decides whether Redis commands need a quorum read first. They run on the write owner's local
/// record without one, unless the replica is incomplete or may be stale.
fn read_before_commands(
    cx: &NodeContext,
    target: &KeyTarget,
    key: &KeyMutation,
) -> ReadBeforeWrite {
    // If a replica in this region is unreachable, it may be acting as a second owner. Read-only
    // commands are not replicated, so they need a quorum read to see that owner's writes.
    let may_be_stale = cx.may_miss_exclusive_writes(target)
        || (key.write.only_reads() && has_unreachable_replica_in_region(cx, target));
    if !is_blind(key) && (may_be_stale || !cx.has_readable_replica(target.vnode)) {
        ReadBeforeWrite::Required
    } else if may_be_stale {
        // Try to read before a blind write, because it could otherwise lose to an earlier write
        // that this node has missed.
        ReadBeforeWrite::BestEffort
    } else {
        ReadBeforeWrite::Skip
    }
}

/// Decides whether a compare-and-set needs a quorum read first. An owner that has caught up has all
/// exclusive writes. A plain put that it has missed survives as a sibling.
fn read_before_compare_and_set(cx: &NodeContext, target: &KeyTarget) -> ReadBeforeWrite {
    if !cx.has_readable_replica(target.vnode) || cx.may_miss_exclusive_writes(target) {
        ReadBeforeWrite::Required
    } else {
        ReadBeforeWrite::Skip
    }
}

/// Whether a write's commands have the same effect regardless of the stored value.
fn is_blind(key: &KeyMutation) -> bool {
    let quorate_crdt::Action::Change(change) = &key.write.action else {
        return false;
    };
    key.condition.is_none() && change.operations.iter().all(Operation::is_blind)
}

fn has_unreachable_replica_in_region(cx: &NodeContext, target: &KeyTarget) -> bool {
    let placement = &target.policy.placement;
    placement
        .readers(target.vnode.partition)
        .iter()
        .any(|replica| {
            let is_reachable = replica.node == cx.config.me || cx.is_up(replica.node);
            replica.region == placement.region() && !is_reachable
        })
}

/// Returns the region whose owner coordinates the request.
fn locality(cx: &NodeContext, req: &KeyRequest, is_exclusive: bool) -> Locality {
    let is_local = cx.has_local_conditions(&req.target.policy);
    if is_exclusive {
        if is_local {
            Locality::LocalOnly
        } else {
            Locality::Home
        }
    } else if !is_local && reserves_at_home(cx, req) {
        Locality::Home
    } else {
        Locality::for_request(cx, req, |_, _| true).max(Locality::PreferLocal)
    }
}

/// Whether a node of this region has forwarded the request, although this is not the home region.
/// That node may still use `local_conditions`, so the request may be forwarded once more.
fn is_from_neighbour_outside_home(req: &KeyRequest) -> bool {
    let placement = &req.target.policy.placement;
    let region = placement.region();
    req.target.home_region() != Some(region)
        && req
            .forwarded_by()
            .is_some_and(|node| placement.region_of(node) == region)
}

/// Whether a read takes or releases a reservation for an exclusive write, which only the owner in
/// the home region can honour. If that region is unreachable, the read stays available here.
fn reserves_at_home(cx: &NodeContext, req: &KeyRequest) -> bool {
    if req.options().reservation.is_none() {
        return false;
    }
    let target = &req.target;
    let placement = &target.policy.placement;
    if target.home_region() == Some(placement.region()) {
        return true;
    }
    let majority = placement.exclusive_majority(target.vnode.partition, false);
    req.forwarded_by().is_none() && cx.check_reachable(&majority).is_ok()
}

/// Returns the origin of a Redis request from a region without replicas, whose quorum the request
/// needs in addition to the owner's.
pub(super) fn required_remote_origin(req: &KeyRequest) -> Option<RemoteOrigin> {
    if !req.target.policy.values.serializes_all_writes {
        return None;
    }
    let origin = remote_origin(req)?;
    Some(RemoteOrigin {
        needs_owner_quorum: true,
        ..origin
    })
}

/// Returns the origin of a Redis request that another region has sent to the home region. The
/// request also needs a quorum there, so that all connections in that region see each other's
/// writes. Other conditional writes use only the owner's local quorum.
fn origin_outside_region(req: &KeyRequest) -> Option<RemoteOrigin> {
    let policy = &req.target.policy;
    let node = req.forwarded_by()?;
    let is_remote = policy.placement.region_of(node) != policy.placement.region();
    (is_remote && policy.values.serializes_all_writes).then_some(RemoteOrigin {
        node,
        needs_owner_quorum: true,
    })
}

/// Rejects a request up front if this node would reject it as the owner, so that ownership does not
/// move needlessly.
fn check_may_own(cx: &NodeContext, req: &KeyRequest) -> Result<(), Rejection> {
    if cx.replica.disk.is_full() && may_add_data(req) {
        cx.replica.disk.check_space_for_bucket(req.target.id)?;
    }
    if req.target.policy.values.owner_needs_accurate_clock() {
        cx.check_clock()?;
    }
    Ok(())
}

/// Whether a request needs disk space, or precedes a write that may need it.
fn may_add_data(req: &KeyRequest) -> bool {
    if let Request::Get(get) = &req.request {
        return get.options.before_write;
    }
    req.writes()
        .iter()
        .any(|key| matches!(key.action, Action::Put(_)))
        || req.operations.iter().flatten().any(Operation::adds)
}
