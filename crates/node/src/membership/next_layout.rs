//! The computation of the next layout. It takes up to seconds, so the driver runs it on another
//! thread before it passes the request to the node.
//!
//! The node caches the latest result. Without a matching result, it computes the layout itself.
//! The computation is deterministic, so the node decides the same in both cases.

use quorate_protocol::ApplyLayoutRequest;
use quorate_ring::{Layout, NodeSpec, ReplicationChange};

use crate::membership::Membership;

/// All inputs of the computation of one layout. See [`Node::layout_job`](crate::Node::layout_job).
#[derive(PartialEq, Eq, Debug)]
pub struct LayoutJob {
    previous: Layout,
    nodes: Vec<NodeSpec>,
    alterations: Vec<ReplicationChange>,
}

/// The result of a [`LayoutJob`], for [`Node::cache_layout`](crate::Node::cache_layout).
#[derive(Debug)]
pub struct LayoutJobResult {
    job: LayoutJob,
    /// The error says why the inputs have no valid layout.
    layout: Result<Layout, String>,
}

impl LayoutJob {
    pub(crate) fn new(previous: &Layout, apply: &ApplyLayoutRequest) -> Self {
        LayoutJob {
            previous: previous.clone(),
            nodes: apply.nodes.clone(),
            alterations: apply.alterations.clone(),
        }
    }

    /// Computes the layout. The time grows with the partitions, the regions and their machines.
    #[must_use]
    pub fn run(self) -> LayoutJobResult {
        let layout = self
            .previous
            .next_altered(self.nodes.clone(), &self.alterations);
        LayoutJobResult {
            job: self,
            layout: layout.map_err(|error| error.to_string()),
        }
    }
}

impl Membership {
    pub(crate) fn cache_layout(&mut self, computed: LayoutJobResult) {
        self.computed = Some(computed);
    }

    /// The result of this job, if it is cached.
    pub(crate) fn cached_layout(&self, job: &LayoutJob) -> Option<&Result<Layout, String>> {
        let computed = self.computed.as_ref()?;
        (computed.job == *job).then_some(&computed.layout)
    }

    /// The result of this job. It is computed now, unless it is cached.
    pub(super) fn next_layout(&self, job: LayoutJob) -> Result<Layout, String> {
        let cached = self.cached_layout(&job).cloned();
        cached.unwrap_or_else(|| job.run().layout)
    }
}
