//! The state of a vnode of this node, except its records.

use quorate_causal::DotSet;

use crate::replica::deletion::residual_tombstones::ResidualTombstoneState;
use crate::replica::dots::VnodeDots;
use crate::replica::merkle::hashes::{TreeHashBuilder, VnodeHashes};
use crate::replica::merkle::sizes::PartitionSize;

/// Everything that a replica has in memory about one vnode. Two lists of work are in [`Replica`],
/// because background jobs look at them after every input: the vnodes with tombstones, and the
/// missing-value checks.
///
/// [`Replica`]: crate::replica::Replica
#[derive(Debug, Default)]
pub(super) struct Vnode {
    pub(super) dots: DotsLoadState,
    /// Whether the vnode may lack data (see `context::completeness`).
    pub(super) is_incomplete: bool,
    /// Whether the vnode needs no stream, or has finished one. A loss of state resets this.
    pub(super) is_filled: bool,
    /// The sums of the Merkle tree.
    pub(super) hashes: VnodeHashes,
    /// While the vnode is scrubbed: the sums that the leaves should have, from the records.
    pub(super) record_hashes: Option<TreeHashBuilder>,
    /// The size of the vnode, if it was scrubbed since the start.
    pub(super) size: Option<PartitionSize>,
    pub(super) residual: ResidualTombstoneState,
    /// The dots that the other replica of an exchange had seen when the exchange began. Only for a
    /// vnode that recovers or is bootstrapped. See [`Replica::peer_seen`].
    ///
    /// [`Replica::peer_seen`]: crate::replica::Replica::peer_seen
    pub(super) peer_seen: Option<DotSet>,
}

/// The dots of a vnode, if it was used since the start.
#[derive(Debug, Default)]
pub(super) enum DotsLoadState {
    #[default]
    Unused,
    Loaded(Box<VnodeDots>),
    /// The dot clock is corrupt. A job rebuilds it (see `rebuild`).
    Unreadable,
}

impl Vnode {
    /// The dots of the vnode. `None` if it was not used since the start, or if its clock is
    /// corrupt.
    pub(super) fn dots(&self) -> Option<&VnodeDots> {
        match &self.dots {
            DotsLoadState::Loaded(dots) => Some(dots),
            _ => None,
        }
    }

    /// Like [`Vnode::dots`].
    pub(super) fn dots_mut(&mut self) -> Option<&mut VnodeDots> {
        match &mut self.dots {
            DotsLoadState::Loaded(dots) => Some(dots),
            _ => None,
        }
    }

    /// Whether the vnode may have got rows since the start. Each row comes with a dot.
    pub(super) fn may_have_rows(&self) -> bool {
        self.dots().is_some_and(|dots| !dots.is_empty())
    }

    /// Whether the vnode has all the data that it should have, and its clock can be read.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_incomplete && !matches!(self.dots, DotsLoadState::Unreadable)
    }
}
