//! The cache model of a slow simulated disk. It tracks which rows are in memory, and counts the
//! reads on which a real node would block.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};

use super::{Cell, Image, MemoryDisk};
use crate::prefetch::TicketHandle;
use crate::{
    Family, PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Row, RowRange, snapshot_row,
};

/// A scan costs one disk read per this many bytes.
const BLOCK_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Cache {
    /// The rows that were read or written since the last eviction. A key also represents the block
    /// in which a seek to that key lands.
    cached: BTreeSet<Row>,
    /// The rows that were prefetched but not yet read. They are never evicted, because even a
    /// correct node would otherwise have cold reads.
    announced: BTreeSet<Row>,
    /// The rows evicted since the last [`MemoryDisk::age`], and those evicted in the period before.
    /// They must be prefetched again.
    evicted: [BTreeSet<Row>; 2],
    /// The pending prefetch tickets, by ticket number.
    pending: BTreeMap<u64, (TicketHandle, Vec<PrefetchTarget>)>,
    last_ticket: u64,
    /// Whether reads of the rows in `evicted` do not count as cold.
    allows_rereads: bool,
    cold_reads: u64,
}

/// The key to which a scan seeks.
fn seek_key<'a>(range: &RowRange<'a>) -> &'a [u8] {
    match range.to {
        Some(to) if range.reverse => to,
        _ => range.from,
    }
}

fn suffices(image: &Image, PrefetchSkipRule { row, suffices }: &PrefetchSkipRule) -> bool {
    matches!(image.family(row.0).get(&row.1[..]), Some(Cell::Valid(value)) if suffices(value))
}

fn find_snapshot_row(image: &Image, row: &Row) -> Option<Row> {
    match image.family(row.0).get(&row.1[..])? {
        Cell::Valid(value) => snapshot_row(row.0, &row.1, value),
        Cell::Corrupt(_) => None,
    }
}

impl Cache {
    /// Marks a row as cached. Returns whether it could be read without a disk access.
    pub(super) fn touch(&mut self, family: Family, key: &[u8]) -> bool {
        let row = (family, key.to_vec());
        let is_recent = self.allows_rereads && self.evicted.iter().any(|rows| rows.contains(&row));
        is_recent | self.announced.remove(&row) | !self.cached.insert(row)
    }

    /// Records a point lookup.
    pub(super) fn get(&mut self, family: Family, key: &[u8]) {
        self.cold_reads += u64::from(!self.touch(family, key));
    }

    /// Records the seek that starts a scan.
    pub(super) fn seek(&mut self, family: Family, range: &RowRange<'_>) {
        self.get(family, seek_key(range));
    }

    /// Records a row visited by a scan. `cold_bytes` accumulates the size of the scan's cold rows.
    pub(super) fn next(
        &mut self,
        family: Family,
        key: &[u8],
        value: &[u8],
        cold_bytes: &mut usize,
    ) {
        if !self.touch(family, key) {
            let blocks_before = *cold_bytes / BLOCK_BYTES;
            *cold_bytes += key.len() + value.len();
            self.cold_reads += u64::from(*cold_bytes / BLOCK_BYTES > blocks_before);
        }
    }

    pub(super) fn prefetch(
        &mut self,
        image: &Image,
        wanted: Vec<PrefetchTarget>,
    ) -> Option<PrefetchTicket> {
        let is_cached = |row: &Row| self.cached.contains(row) || self.announced.contains(row);
        let is_complete =
            |row: &Row| is_cached(row) && find_snapshot_row(image, row).iter().all(is_cached);
        let is_in_memory = wanted.iter().all(|target| match target {
            PrefetchTarget::Row(row) => is_complete(row),
            PrefetchTarget::Range(_) => false,
            PrefetchTarget::Either(first, others) => {
                is_cached(&first.row) && (suffices(image, first) || others.iter().all(is_complete))
            }
        });
        if is_in_memory {
            return None;
        }
        let (ticket, handle) = PrefetchTicket::new();
        self.last_ticket += 1;
        self.pending.insert(self.last_ticket, (handle, wanted));
        Some(ticket)
    }

    /// Forgets everything that the process had in memory.
    pub(super) fn end_process(&mut self) {
        *self = Cache {
            cold_reads: self.cold_reads,
            last_ticket: self.last_ticket,
            ..Cache::default()
        };
    }

    fn load_rows(&mut self, image: &Image, rows: Vec<Row>) {
        for row in rows {
            self.announced.extend(find_snapshot_row(image, &row));
            self.announced.insert(row);
        }
    }

    fn load(&mut self, image: &Image, wanted: PrefetchTarget) {
        let mut wanted = match wanted {
            PrefetchTarget::Row(row) => return self.load_rows(image, vec![row]),
            PrefetchTarget::Either(first, others) => {
                if !suffices(image, &first) {
                    self.load_rows(image, others);
                }
                return self.announced.extend([first.row]);
            }
            PrefetchTarget::Range(range) => range,
        };
        let family = wanted.family;
        let (range, guide) = wanted.split();
        if range.to.is_some_and(|to| to <= range.from) {
            return;
        }
        self.announced.insert((family, seek_key(&range).to_vec()));
        let mut extra_rows = Vec::new();
        let to = range.to.map_or(Bound::Unbounded, Bound::Excluded);
        let all = image.family(family);
        let mut entries = all.range::<[u8], _>((Bound::Included(range.from), to));
        let mut next = || {
            if range.reverse {
                entries.next_back()
            } else {
                entries.next()
            }
        };
        while let Some((key, Cell::Valid(value))) = next() {
            self.announced.insert((family, key.to_vec()));
            if guide(key, value, &mut extra_rows) == ControlFlow::Break(()) {
                break;
            }
        }
        self.load_rows(image, extra_rows);
    }
}

impl MemoryDisk {
    /// Simulates a slow disk from now on: [`Storage::is_slow`](crate::Storage::is_slow) returns
    /// true, and rows are *cold* until they are prefetched, read or written.
    pub fn simulate_cold_reads(&self) {
        self.state.borrow_mut().cache.get_or_insert_default();
    }

    /// Makes all rows cold for [`Storage::prefetch`](crate::Storage::prefetch) again, except those
    /// that were prefetched but not yet read.
    pub fn evict(&self) {
        if let Some(mut cache) = self.state.borrow().cache() {
            let cached = std::mem::take(&mut cache.cached);
            cache.evicted[0].extend(cached);
        }
    }

    /// Sets whether reads of recently evicted rows count as warm. A real cache keeps a row for
    /// seconds, so a request may read it again after a round trip.
    pub fn allow_rereads(&self, is_allowed: bool) {
        if let Some(mut cache) = self.state.borrow().cache() {
            cache.allows_rereads = is_allowed;
        }
    }

    /// Ages the evicted rows. After two calls, a row no longer counts as recently evicted.
    pub fn age(&self) {
        if let Some(mut cache) = self.state.borrow().cache() {
            cache.evicted[1] = std::mem::take(&mut cache.evicted[0]);
        }
    }

    /// The number of cold reads that would have blocked on the disk: one per lookup, per seek, and
    /// per 4 KiB scanned. Lookups of absent rows in [`Family::Meta`] and [`Family::Purged`] do not
    /// count, because the model keeps the filters of these families in memory.
    pub fn cold_reads(&self) -> u64 {
        let state = self.state.borrow();
        state.cache().map_or(0, |cache| cache.cold_reads)
    }

    /// The numbers of the pending prefetch tickets, in issue order. Numbers are never reused.
    pub fn pending_tickets(&self) -> Vec<u64> {
        let state = self.state.borrow();
        let numbers = state
            .cache()
            .map(|cache| cache.pending.keys().copied().collect());
        numbers.unwrap_or_default()
    }

    /// Prefetches the rows of a ticket. Does nothing if it is not pending.
    pub fn finish_ticket(&self, number: u64) {
        let state = self.state.borrow();
        if let Some(mut cache) = state.cache()
            && let Some((handle, wanted)) = cache.pending.remove(&number)
            && !handle.is_cancelled()
        {
            for target in wanted {
                cache.load(&state.visible, target);
            }
            handle.finish();
        }
    }
}
