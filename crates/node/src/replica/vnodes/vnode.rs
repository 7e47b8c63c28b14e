//! The in-memory state of a local vnode.

use quorate_causal::DotSet;

use crate::replica::vnodes::dots::VnodeDots;
use crate::replica::vnodes::hashes::{TreeHashBuilder, VnodeHashes};
use crate::replica::vnodes::residual::ResidualTombstoneState;
use crate::replica::vnodes::sizes::PartitionSize;

/// A replica's in-memory state for one vnode.
#[derive(Debug, Default)]
pub(super) struct Vnode {
    pub(super) dots: DotsLoadState,
    /// Whether the vnode may lack data (see `context::completeness`).
    pub(super) is_incomplete: bool,
    /// Whether the vnode needs no stream, or has finished one. A loss of state resets this.
    pub(super) is_filled: bool,
    /// The inner nodes of the Merkle tree.
    pub(super) hashes: VnodeHashes,
    /// During a scrub, the expected Merkle tree as computed from the records.
    pub(super) record_hashes: Option<TreeHashBuilder>,
    /// The size of the vnode, if it was scrubbed since the start.
    pub(super) size: Option<PartitionSize>,
    pub(super) residual: ResidualTombstoneState,
    /// The dots that the exchange partner had seen when the exchange began. Set only for a
    /// recovering or bootstrapping vnode. See `Vnodes::peer_seen`.
    pub(super) peer_seen: Option<DotSet>,
}

/// The state of a vnode's dots, which are loaded on first use.
#[derive(Debug, Default)]
pub(super) enum DotsLoadState {
    #[default]
    Unused,
    Loaded(Box<VnodeDots>),
    /// The dot clock is corrupt. A job rebuilds it (see `rebuild`).
    Unreadable,
}

impl DotsLoadState {
    /// Takes dots into use. Their pages are split above `page_bytes` from now on.
    pub(super) fn loaded(dots: VnodeDots, page_bytes: usize) -> Self {
        DotsLoadState::Loaded(Box::new(dots.split_above(page_bytes)))
    }
}

impl Vnode {
    /// Returns the vnode's dots, or `None` if they are not loaded or the clock is corrupt.
    pub(super) fn dots(&self) -> Option<&VnodeDots> {
        match &self.dots {
            DotsLoadState::Loaded(dots) => Some(dots),
            _ => None,
        }
    }

    /// The mutable version of [`Vnode::dots`].
    pub(super) fn dots_mut(&mut self) -> Option<&mut VnodeDots> {
        match &mut self.dots {
            DotsLoadState::Loaded(dots) => Some(dots),
            _ => None,
        }
    }

    /// Whether the vnode may have gained rows since startup. Every new row comes with a dot.
    pub(super) fn may_have_rows(&self) -> bool {
        self.dots().is_some_and(|dots| !dots.is_empty())
    }

    /// Whether the vnode has all the data that it should have, and its clock can be read.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_incomplete && !matches!(self.dots, DotsLoadState::Unreadable)
    }
}
