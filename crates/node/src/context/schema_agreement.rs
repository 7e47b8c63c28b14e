//! Schema agreement after a loss of state: a node with an empty or restored directory coordinates
//! no get or write until it has compared its bucket table with those of half of the other nodes.
//!
//! Its table may lack buckets. It would resolve their names to an earlier generation with the
//! default properties. So it would store writes that no read finds, possibly in the wrong region.
//! It would also answer a get in a linearizable bucket with "no value" (rule L1).
//!
//! The other nodes count whatever their state is, because all nodes of a new cluster are empty. In
//! a region that is cut off, half of the other nodes of that region are enough.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{BucketId, Refusal, RequestId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, Storage, StorageError};

use crate::context::NodeContext;
use crate::replica::merkle::sums::is_own_bucket;
use crate::replica::rows::meta;

/// The progress of the comparison.
#[derive(Debug)]
pub(crate) struct SchemaAgreement {
    /// How often this node had lost state when it last completed the comparison. `None` if it never
    /// has. So each further loss of state calls for a new comparison, also after a restart.
    completed_after_losses: Option<u64>,
    /// The requests for tables that have no reply. A node that announces a new bucket sends a part
    /// of its table unasked, which must not count.
    asked: BTreeMap<RequestId, NodeId>,
    /// The nodes whose tables this node has merged since its start.
    compared: BTreeSet<NodeId>,
}

impl SchemaAgreement {
    pub(crate) fn load(storage: &dyn Storage) -> Result<Self, StorageError> {
        Ok(SchemaAgreement {
            completed_after_losses: meta::table_compared(storage)?,
            asked: BTreeMap::new(),
            compared: BTreeSet::new(),
        })
    }
}

impl NodeContext {
    /// Whether this node's bucket table is as current as that of a node that has lost no state.
    pub(crate) fn has_compared_tables(&self) -> bool {
        let losses = self.replica.losses();
        !self.config.maintenance || self.schema_agreement.completed_after_losses == Some(losses)
    }

    /// Refuses to coordinate a request in a bucket whose generation this node may not know. The
    /// cluster's own bucket has only one, and operators need it to replace lost nodes.
    pub(crate) fn check_schema_for(&self, bucket: BucketId) -> Result<(), Refusal> {
        if self.has_compared_tables() || is_own_bucket(bucket) {
            return Ok(());
        }
        Err(Refusal::Recovering(format!(
            "{} has a new or restored directory, and coordinates no requests until it has \
             compared its bucket table with half of the other nodes",
            self.name_of(self.config.me)
        )))
    }

    /// Whether this node is a member, and has ended its join. Any other node may have missed the
    /// creation of a bucket, even one that needs all nodes (rule L1). So it only forwards requests.
    pub(crate) fn has_joined(&self) -> bool {
        let (me, changes) = (self.config.me, &self.layouts.known().changes);
        self.layouts.current().node(me).is_some()
            || changes
                .iter()
                .any(|change| change.bootstrapped.contains(&me))
    }

    /// Asks a node for its bucket table. The reply counts for the comparison.
    pub(crate) fn compare_table_with(&mut self, node: NodeId) {
        let id = self.request_bucket_table(node);
        if !self.has_compared_tables() {
            self.schema_agreement.asked.insert(id, node);
        }
    }

    /// Asks the reachable nodes whose tables are missing, because messages may have been lost.
    pub(crate) fn continue_schema_agreement(&mut self) {
        self.complete_schema_agreement();
        if self.has_compared_tables() {
            return;
        }
        let up = self.up_peers();
        self.schema_agreement
            .asked
            .retain(|_, node| up.contains(node));
        for node in up {
            if !self.schema_agreement.compared.contains(&node) {
                self.compare_table_with(node);
            }
        }
    }

    /// This node has merged the bucket table of another node, or both tables are equal.
    pub(crate) fn on_table_compared(&mut self, from: NodeId, id: RequestId) {
        let check = &mut self.schema_agreement;
        if check.asked.get(&id) == Some(&from) {
            check.asked.retain(|_, node| *node != from);
            check.compared.insert(from);
            self.complete_schema_agreement();
        }
    }

    /// Records on disk that the comparison is complete, if it is. The merged entries were committed
    /// before, so a crash cannot leave this row without them.
    fn complete_schema_agreement(&mut self) {
        if self.has_compared_tables() || !self.has_enough_tables() {
            return;
        }
        let losses = self.replica.losses();
        let mut batch = Batch::new();
        meta::put_table_compared(losses, &mut batch);
        if self.replica.commit(batch).is_ok() {
            self.schema_agreement.completed_after_losses = Some(losses);
            self.schema_agreement.asked.clear();
        }
    }

    fn has_enough_tables(&self) -> bool {
        let compared = &self.schema_agreement.compared;
        let is_half = |nodes: &BTreeSet<NodeId>| {
            nodes.intersection(compared).count() >= nodes.len().div_ceil(2)
        };
        let others = self.layouts.current().nodes().iter().map(|node| node.id);
        let mut others = BTreeSet::from_iter(others);
        others.retain(|node| *node != self.config.me && !self.layouts.is_dead(*node));
        if is_half(&others) {
            return true;
        }
        // Other regions may still be connecting.
        if self.is_starting() || !(&others & &self.reachable).is_subset(compared) {
            return false;
        }
        others.retain(|node| self.is_in_own_region(*node));
        !others.is_empty() && is_half(&others)
    }
}
