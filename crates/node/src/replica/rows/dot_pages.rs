//! The rows that store a vnode's dots. Each holds one page of its clock or of its adopted dots.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::PageId;
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{
    Bounds, DotKind, keys, malformed, prefetch, resume_key_after_corruption,
};

/// A row that cannot be read or decoded.
#[derive(Debug)]
pub(crate) struct CorruptPage {
    row: Bytes,
    reason: String,
}

impl CorruptPage {
    pub(crate) fn error(&self) -> StorageError {
        malformed(Family::Vnodes, &self.row, &self.reason)
    }

    pub(crate) fn delete(self, batch: &mut Batch) {
        batch.delete(Family::Vnodes, self.row);
    }
}

/// Passes each readable page of a vnode to `load_page`, which returns whether the page is valid.
/// Returns the unreadable and invalid pages.
pub(crate) fn load(
    storage: &dyn Storage,
    vnode: VnodeId,
    mut load_page: impl FnMut(DotKind, PageId, &[u8]) -> bool,
) -> Result<Vec<CorruptPage>, StorageError> {
    let Bounds { from, to } = Bounds::from_prefix(keys::vnode_prefix(vnode));
    let mut corrupt = Vec::new();
    let mut resume_at = Some(from);
    while let Some(from) = resume_at.take() {
        let visited = storage.visit(Family::Vnodes, &from, to.as_deref(), &mut |row, page| {
            if !keys::parse_dots_page(row).is_some_and(|(kind, id)| load_page(kind, id, page)) {
                corrupt.push(CorruptPage {
                    row: Bytes::copy_from_slice(row),
                    reason: "invalid vnode row".to_owned(),
                });
            }
            ControlFlow::Continue(())
        });
        match visited {
            Err(StorageError::Corrupt { key, reason, .. }) => {
                resume_at = resume_key_after_corruption(&from, &key);
                corrupt.push(CorruptPage { row: key, reason });
            }
            visited => visited?,
        }
    }
    Ok(corrupt)
}

/// Stores a page, or deletes it if it is `None`.
pub(crate) fn put(
    vnode: VnodeId,
    kind: DotKind,
    id: PageId,
    page: Option<&[u8]>,
    batch: &mut Batch,
) {
    let row = keys::dots_page(vnode, kind, id);
    match page {
        Some(page) => batch.put(Family::Vnodes, row, Bytes::copy_from_slice(page)),
        None => batch.delete(Family::Vnodes, row),
    }
}

/// Returns the prefetch target for a vnode's first `count` pages.
pub(crate) fn prefetch_targets(vnode: VnodeId, count: usize) -> PrefetchTarget {
    let bounds = Bounds::from_prefix(keys::vnode_prefix(vnode));
    prefetch::first_rows(Family::Vnodes, bounds, count)
}
