//! Routes quorum reads of large Redis collections to the write owner.
//!
//! The owner sends deltas and digest requests on one ordered stream. At any other coordinator,
//! in-flight writes cause digest mismatches, and each mismatch transfers the whole collection.

use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_protocol::{Quorum, Request};
use quorate_ring::NodeId;

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::locality::Locality;
use crate::coordinator::operations::decode_read_purpose;
use crate::coordinator::paths::owner_selection;
use crate::coordinator::read::state::ReadPurpose;
use crate::replica::rows::KeyRef;
use crate::replica::write::change::check_response_bytes;

/// The largest reply for which a replica forwards a read to the write owner. Larger replies would
/// compete with replication for the owner's event loop and send queues.
const OWNER_REPLY_BYTES_MAX: u32 = 32 << 10;

/// Returns the write owner if this replica should forward a read to it, because the key is a large
/// collection that is being written.
///
/// The commands first run locally to measure their replies. This also lets this node's admission
/// control pace the work that it sends to the owner.
pub(super) fn owner_for_read(cx: &mut NodeContext, req: &KeyRequest) -> Option<NodeId> {
    let Request::Get(get) = &req.request else {
        return None;
    };
    let target = &req.target;
    commands_of_quorum_read(&req.request, target)?;
    let key = KeyRef::new(target.vnode, target.id, target.key.as_bytes());
    if req.header.forwarded || !cx.replica.is_large_and_changing(key) {
        return None;
    }
    let owner = regional_owner(cx, target).filter(|owner| !cx.is_stalled(*owner))?;
    let Ok(ReadPurpose::Commands(commands)) = decode_read_purpose(get, target) else {
        return None;
    };
    let rules = target.policy.rules();
    let bytes_max = cx.config.limits.value_bytes_max;
    let replies = cx
        .replica
        .run_speculative_read(key, rules, &commands, bytes_max, |bytes| {
            check_response_bytes(bytes, Some(OWNER_REPLY_BYTES_MAX))
        })?;
    replies.result.is_ok().then_some(owner)
}

/// Returns the write owner as the preferred coordinator of a collection read that must be forwarded
/// anyway. The collection's size is unknown here, so this applies to any collection.
pub(super) fn preferred_coordinator(
    cx: &NodeContext,
    request: &Request,
    target: &KeyTarget,
) -> Option<NodeId> {
    if reads_collection(request, target) {
        regional_owner(cx, target)
    } else {
        None
    }
}

/// Returns the commands of a get, unless it has `r=1` and therefore compares no digests.
fn commands_of_quorum_read<'a>(request: &'a Request, target: &KeyTarget) -> Option<&'a [Bytes]> {
    let Request::Get(get) = request else {
        return None;
    };
    if get.options.r.unwrap_or(target.policy.defaults.r) == Quorum::Count(1) {
        return None;
    }
    get.commands.as_deref()
}

fn reads_collection(request: &Request, target: &KeyTarget) -> bool {
    commands_of_quorum_read(request, target)
        .and_then(|commands| Operation::decode(commands.first()?).ok()?.into_command())
        .is_some_and(|command| command.is_for_collections())
}

/// Returns the write owner if it is another healthy node in this region.
fn regional_owner(cx: &NodeContext, target: &KeyTarget) -> Option<NodeId> {
    let placement = &target.policy.placement;
    let owner = *owner_selection::candidates(cx, target, Locality::PreferLocal).first()?;
    let is_in_region = placement.region_of(owner) == placement.region();
    (is_in_region && owner != cx.config.me && !cx.health.avoids(owner)).then_some(owner)
}
