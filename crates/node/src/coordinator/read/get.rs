//! Begins a quorum read: checks that it can succeed, and ranks the replicas and fallbacks.

use quorate_protocol::{Refusal, RequestId};
use quorate_ring::NodeId;

use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{QuorumSpec, QuorumState};
use crate::cluster::target::Target;
use crate::context::NodeContext;
use crate::coordinator::read::state::{ReadPurpose, ReadState};
use crate::coordinator::requirements::ReadRequirements;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};

impl Coordinator {
    /// Begins a read of a key's replicas.
    pub(crate) fn read(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        target: Target,
        requirements: ReadRequirements,
        purpose: ReadPurpose,
    ) -> Result<RequestId, Refusal> {
        let placement = target.policy.placement.clone();
        let partition = target.vnode.partition;
        let replicas = placement.readers(partition);
        placement.check_readable(&target.bucket)?;
        check_readable(cx, &target, &requirements)?;
        // This node comes first, because reading its own record costs no message.
        let mut candidates = vec![cx.config.me];
        candidates.extend(cx.ranked(replicas, RpcKind::Read));
        // A fallback lacks the writes of the replica that was the owner before.
        let needs_primaries =
            request_cx.ownership.is_some() && cx.check_reachable(&requirements.r).is_ok();
        let sloppy = requirements.sloppy && !needs_primaries;
        let mut state = ReadState::new(target, requirements, candidates, purpose);
        if sloppy {
            allow_fallbacks(cx, &mut state);
        }
        let id = self.start(cx, request_cx, RequestKind::Read(state));
        self.advance_read(cx, id);
        self.watch_read(cx, id);
        Ok(id)
    }
}

/// Lets the reachable fallbacks take the place of primaries that do not answer a read.
pub(crate) fn allow_fallbacks(cx: &NodeContext, read: &mut ReadState) {
    let (placement, partition) = (
        read.target.policy.placement.clone(),
        read.target.vnode.partition,
    );
    let mut fallbacks = placement.fallbacks(partition).to_vec();
    fallbacks.retain(|fallback| cx.is_up(fallback.node));
    // This node comes first, because reading its own hints costs no message.
    fallbacks.sort_by_key(|fallback| fallback.node != cx.config.me);
    read.set_fallbacks(placement.readers(partition), fallbacks);
}

/// Refuses a read whose quorums the reachable nodes cannot meet.
fn check_readable(
    cx: &NodeContext,
    target: &Target,
    requirements: &ReadRequirements,
) -> Result<(), Refusal> {
    let up = |n: NodeId| cx.is_up(n) || n == cx.config.me;
    let met = |quorum: &QuorumSpec| quorum.quorum_state(up, |_| false) == QuorumState::Reached;
    if !met(&requirements.pr) {
        cx.check_reachable(&requirements.pr)?;
    }
    if met(&requirements.r) {
        Ok(())
    } else if requirements.sloppy {
        cx.check_reachable_sloppy(target, &requirements.r)
    } else {
        cx.check_reachable(&requirements.r)
    }
}
