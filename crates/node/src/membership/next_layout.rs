//! Computes the next layout. This can take seconds, so the driver runs it on another thread before
//! it passes the request to the node.
//!
//! The node caches the latest result, and computes the layout itself on a cache miss. The
//! computation is deterministic, so the outcome is the same either way.

use quorate_protocol::ApplyLayoutRequest;
use quorate_ring::{Layout, NodeSpec, ReplicationChange};

use crate::membership::Membership;

/// The inputs for computing a layout. See [`Node::layout_job`](crate::Node::layout_job).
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
    /// The layout, or the reason why the inputs admit no valid one.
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

    /// Computes the layout. The running time grows with the number of partitions, regions and
    /// machines.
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

    /// Returns the job's result from the cache, or computes it synchronously.
    pub(super) fn next_layout(&self, job: LayoutJob) -> Result<Layout, String> {
        let cached = self.cached_layout(&job).cloned();
        cached.unwrap_or_else(|| job.run().layout)
    }
}
