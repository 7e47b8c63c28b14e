//! Coordinates a manual repair: the replicas of one partition run anti-entropy exchanges. The
//! response reports the differences found and the cost of the exchanges.
//!
//! For each vnode of the partition, the coordinator picks one replica, preferably itself, to run
//! the exchanges (`anti_entropy::on_demand`). For read repair, see `read::read_repair`.

use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, Rejection, RepairRequest, RepairSummary, RequestId,
    Response, VnodeId,
};
use quorate_ring::{NodeId, Partition};

use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::small_map::SmallMap;

impl Coordinator {
    /// Starts the repair. For each vnode of the partition, one replica runs exchanges with the
    /// others.
    pub(crate) fn begin_repair(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        repair: RepairRequest,
    ) -> Result<(), Rejection> {
        let partitions = cx.layouts.partitions();
        if repair.partition >= partitions {
            return Err(Rejection::InvalidArgument(format!(
                "invalid partition {}: must be from 0 to {}",
                repair.partition,
                partitions - 1
            )));
        }
        let partition = Partition(repair.partition);
        let mut state = RepairState {
            awaited: SmallMap::new(),
            result: RepairSummary::default(),
        };
        // Skip keyspaces without buckets, because a node forgets them when it restarts.
        for placement in cx.buckets.placements_in_use() {
            let replicas = placement.readers(partition);
            if replicas.len() < 2 {
                continue;
            }
            let me = cx.config.me;
            let nodes = replicas.iter().map(|replica| replica.node);
            let initiator = if nodes.clone().any(|node| node == me) {
                Some(me)
            } else {
                nodes.clone().find(|node| cx.is_up(*node))
            };
            match initiator {
                Some(node) => {
                    let vnode = placement.vnode(partition);
                    state.awaited.insert(vnode, node);
                }
                None => state.result.unfinished.push(format!(
                    "no replica of partition {} is reachable",
                    partition.0
                )),
            }
        }
        let awaited = state.awaited.clone();
        let id = self.start(cx, request_cx, RequestKind::Repair(state));
        for (vnode, node) in awaited {
            let purpose = RequestPurpose::Repair(id, vnode);
            cx.request_maintenance(node, MaintenanceRequest::Repair(vnode), purpose);
        }
        self.advance_repair(cx, id);
        Ok(())
    }

    /// Handles a replica's exchange results. `reply` is `None` if the replica disconnected.
    pub(crate) fn on_repair_result(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        vnode: VnodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(repair) = self.repair_state_mut(id) else {
            return;
        };
        let node = repair.awaited.remove(&vnode);
        let lost = match (reply, node) {
            (Some(MaintenanceReply::Repaired(result)), _) => {
                repair.result.add(result);
                None
            }
            (_, node) => node,
        };
        if let Some(node) = lost {
            let name = cx.name_of(node);
            let message = format!(
                "repair failed on {name} for partition {}: request rejected or node unreachable",
                vnode.partition.0
            );
            repair.result.unfinished.push(message);
        }
        self.advance_repair(cx, id);
    }

    fn advance_repair(&mut self, cx: &mut NodeContext, id: RequestId) {
        if let Some(repair) = self.repair_state(id)
            && repair.awaited.is_empty()
        {
            self.finish_repair(cx, id);
        }
    }

    /// Responds to the client with the results so far.
    pub(crate) fn finish_repair(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Repair(mut repair) = state.kind else {
            return;
        };
        for (vnode, node) in repair.awaited {
            repair.result.unfinished.push(format!(
                "timed out waiting for {} to repair partition {}; the repair continues in the \
                 background",
                cx.name_of(node),
                vnode.partition.0
            ));
        }
        cx.respond(state.request_cx.reply_to, Response::Repaired(repair.result));
    }
}

/// The state of one repair.
#[derive(Debug)]
pub(crate) struct RepairState {
    /// The vnodes with unfinished anti-entropy exchanges, and the replicas that run them.
    awaited: SmallMap<VnodeId, NodeId>,
    /// The sum of all results so far.
    result: RepairSummary,
}
