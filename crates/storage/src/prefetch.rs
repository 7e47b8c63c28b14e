//! Prefetch: reading rows ahead on other threads, so that they are in memory when the core reads
//! them.
//!
//! *Invariant:* prefetch is only advisory. It returns no data, and reports no errors. The caller
//! reads the rows afterwards as usual, and gets their present state.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::{Family, RowRange};

/// A row: its family and its key.
pub type Row = (Family, Vec<u8>);

/// The first byte of a *head*: a row of [`Family::Records`] that continues under the same key in
/// [`Family::Snapshots`].
pub const HEAD_FORMAT: u8 = 0x40;

/// The snapshot of a row, if the row is a head.
pub fn snapshot_row(family: Family, key: &[u8], value: &[u8]) -> Option<Row> {
    let is_head = family == Family::Records && value.first() == Some(&HEAD_FORMAT);
    is_head.then(|| (Family::Snapshots, key.to_vec()))
}

/// Gets the key and the value of each row of a range, and returns whether the next row is needed.
/// It may add other rows to prefetch, such as the record that the row of an index names. It adds
/// them to one list, which all its calls share.
pub type Guide = dyn FnMut(&[u8], &[u8], &mut Vec<Row>) -> ControlFlow<()> + Send;

/// Data that the caller is about to read.
#[derive(Debug)]
pub enum PrefetchTarget {
    /// One row, which need not exist, and its [`snapshot_row`]. The further rows of the other
    /// variants are read in this way too.
    Row(Row),
    /// The first rows of a range.
    Range(PrefetchRange),
    /// One row, and further rows unless its value is enough.
    Either(PrefetchSkipRule, Vec<Row>),
}

/// A row whose value may make other rows needless.
#[derive(Debug)]
pub struct PrefetchSkipRule {
    /// The row, which need not exist. Its snapshot is not read.
    pub row: Row,
    /// Whether a value of the row is enough.
    pub suffices: fn(&[u8]) -> bool,
}

impl PrefetchSkipRule {
    /// The rule for a row that is enough if it exists.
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
    /// Only this key and greater ones.
    pub from: Vec<u8>,
    /// Only keys less than this one. `None` if there is no upper bound.
    pub to: Option<Vec<u8>>,
    /// Whether to begin with the greatest key.
    pub reverse: bool,
    /// Says how many rows are needed.
    pub guide: Box<Guide>,
}

impl PrefetchRange {
    /// The bounds of the range, and its guide.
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

/// Who waits for the rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// A client.
    Request,
    /// Background work. It gets only a part of the threads.
    Background,
}

/// Says whether some rows were prefetched. Dropping it cancels the reads that have not begun.
#[derive(Debug)]
pub struct PrefetchTicket(Arc<AtomicBool>);

impl PrefetchTicket {
    /// A ticket that is not done, and the engine's side of it.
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
