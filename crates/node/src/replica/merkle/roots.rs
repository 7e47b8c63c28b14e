//! Reads the root hashes of several Merkle trees.

use quorate_protocol::{MaintenanceReply, ReplicaReply, VnodeId};
use quorate_storage::PrefetchTarget;

use crate::replica::Replica;
use crate::replica::rows::dot_pages;
use crate::time::Time;

/// Loads the Merkle trees of some vnodes, and returns their root hashes.
#[derive(Debug)]
pub(crate) struct RootHashJob {
    /// The requested vnodes, with `None` for each that this node does not hold.
    vnodes: Vec<Option<VnodeId>>,
    /// The roots so far, in the order of `vnodes`. `None` if there is no root to return.
    roots: Vec<Option<u128>>,
    /// The job loads no trees after this time, so that the reply arrives before the timeout.
    load_until: Time,
}

impl RootHashJob {
    pub(crate) fn new(vnodes: Vec<Option<VnodeId>>, load_until: Time) -> Self {
        RootHashJob {
            vnodes,
            roots: Vec::new(),
            load_until,
        }
    }

    pub(crate) fn vnodes(&self) -> impl Iterator<Item = VnodeId> {
        self.vnodes.iter().copied().flatten()
    }

    /// The rows that the next time slice reads: the leaves of one tree, and any unloaded dot
    /// clocks.
    pub(crate) fn prefetch_targets<W>(
        &self,
        now: Time,
        replica: &Replica<W>,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let remaining = self.vnodes[self.roots.len()..].iter().flatten();
        let mut targets: Vec<PrefetchTarget> = remaining
            .clone()
            .filter(|vnode| replica.vnodes.dots(**vnode).is_none())
            .map(|vnode| dot_pages::prefetch_targets(*vnode, units))
            .collect();
        if now < self.load_until {
            let leaves = remaining
                .clone()
                .find_map(|vnode| replica.vnodes.root_prefetch_targets(*vnode, units));
            targets.extend(leaves);
        }
        targets
    }

    /// Continues loading one Merkle tree for at most `units` work units. Returns `None` if the job
    /// is not finished.
    pub(crate) fn run_next_slice<W>(
        &mut self,
        now: Time,
        replica: &mut Replica<W>,
        units: usize,
    ) -> Option<ReplicaReply> {
        while let Some(vnode) = self.vnodes.get(self.roots.len()) {
            // A vnode with a corrupt dot clock is unreadable too, and has no root to return.
            let readable = vnode.filter(|vnode| replica.vnode(*vnode).is_ok());
            let is_loaded = readable.is_some_and(|vnode| replica.vnodes.hashes(vnode).is_some());
            let vnode = match readable {
                Some(vnode) if is_loaded || now < self.load_until => vnode,
                _ => {
                    self.roots.push(None);
                    continue;
                }
            };
            match replica.load_root(vnode, units) {
                Ok(root) => self.roots.extend(root.map(|sum| Some(sum.0))),
                Err(_) => self.roots.push(None),
            }
            if !is_loaded && self.roots.len() < self.vnodes.len() {
                return None;
            }
        }
        let roots = MaintenanceReply::Roots(std::mem::take(&mut self.roots));
        Some(ReplicaReply::Maintenance(Box::new(roots)))
    }
}
