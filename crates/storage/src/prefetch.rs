//! Prefetch: reading rows ahead on other threads, so that they are in memory when the sans-I/O node
//! reads them.
//!
//! *Invariant:* prefetch is only advisory. It returns no data and reports no errors. The caller
//! then reads the rows as usual, and sees their current state.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::{Family, RowRange};

/// A row: its family and its key.
pub type Row = (Family, Vec<u8>);

/// The first byte of a large record's *head row*: a row of [`Family::Records`] that holds the
/// changes since the snapshot under the same key in [`Family::Snapshots`].
pub const HEAD_FORMAT: u8 = 0x40;

/// Returns the matching snapshot row, if the given row is a large record's head row.
pub fn snapshot_row(family: Family, key: &[u8], value: &[u8]) -> Option<Row> {
    let is_head = family == Family::Records && value.first() == Some(&HEAD_FORMAT);
    is_head.then(|| (Family::Snapshots, key.to_vec()))
}

/// A callback that receives each key and value in a range, and returns whether the next row is
/// needed. It may append further rows to prefetch, such as the record that an index row points to.
/// All its calls share the same list.
pub type Guide = dyn FnMut(&[u8], &[u8], &mut Vec<Row>) -> ControlFlow<()> + Send;

/// Data that the caller is about to read.
#[derive(Debug)]
pub enum PrefetchTarget {
    /// One row, which need not exist, and its [`snapshot_row`]. The additional rows of the other
    /// variants are read in the same way.
    Row(Row),
    /// The first rows of a range.
    Range(PrefetchRange),
    /// One row, plus additional rows unless the first one's value is sufficient.
    Either(PrefetchSkipRule, Vec<Row>),
}

/// A row whose value may make it unnecessary to prefetch other rows.
#[derive(Debug)]
pub struct PrefetchSkipRule {
    /// The row, which need not exist. Its snapshot is not read.
    pub row: Row,
    /// Returns whether the row's value is sufficient, so that the other rows can be skipped.
    pub suffices: fn(&[u8]) -> bool,
}

impl PrefetchSkipRule {
    /// Creates a rule that skips the other rows if this row exists.
    pub fn if_present(row: Row) -> Self {
        PrefetchSkipRule {
            row,
            suffices: |_| true,
        }
    }
}

/// The first rows of a range. The bounds are those of [`RowRange`].
pub struct PrefetchRange {
    /// The family of the rows.
    pub family: Family,
    /// The inclusive lower bound.
    pub from: Vec<u8>,
    /// The exclusive upper bound, if any.
    pub to: Option<Vec<u8>>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Decides when enough rows have been read.
    pub guide: Box<Guide>,
}

impl PrefetchRange {
    /// Returns the bounds of the range, and the callback that decides when to stop reading.
    pub fn split(&mut self) -> (RowRange<'_>, &mut Guide) {
        let range = RowRange {
            from: &self.from,
            to: self.to.as_deref(),
            reverse: self.reverse,
            is_hot: true,
        };
        (range, &mut *self.guide)
    }
}

impl fmt::Debug for PrefetchRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from {:?}", self.family.name(), self.from)
    }
}

/// The priority of a prefetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// A client request is waiting for the rows. The engine skips any that
    /// [`Storage::get_cached`](crate::Storage::get_cached) would find in its row cache.
    Request,
    /// Background work, which may use only some of the prefetch threads.
    Background,
}

/// Tracks the completion of a prefetch. Dropping it cancels the reads that have not started.
#[derive(Debug)]
pub struct PrefetchTicket(Arc<AtomicBool>);

impl PrefetchTicket {
    /// Creates a pending ticket and the engine's handle to it.
    pub fn new() -> (PrefetchTicket, TicketHandle) {
        let is_done = Arc::new(AtomicBool::new(false));
        let handle = TicketHandle(Arc::downgrade(&is_done));
        (PrefetchTicket(is_done), handle)
    }

    /// Whether the engine has finished. The rows are then probably in memory.
    pub fn is_done(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// The engine's side of a [`PrefetchTicket`].
#[derive(Debug)]
pub struct TicketHandle(Weak<AtomicBool>);

impl TicketHandle {
    /// Whether the ticket was dropped, so that the remaining reads can be skipped.
    pub fn is_cancelled(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// Marks the ticket as done.
    pub fn finish(&self) {
        if let Some(is_done) = self.0.upgrade() {
            is_done.store(true, Ordering::SeqCst);
        }
    }
}
