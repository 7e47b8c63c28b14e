//! The vector clock of a vnode, in memory and on disk. It is the exact set of write ids (*dots*)
//! that the vnode has seen, so it may have holes.
//!
//! Keys are not transferred in the order of their dots, so while a new vnode bootstraps, its clock
//! has about as many holes as keys. One hole remains for each value that was overwritten before the
//! transfer. The clock and the adopted dots are therefore paged, and the write path never copies a
//! whole set. Rows for fixed ranges of counters, or compressed bitmaps, would grow with the number
//! of writes even without holes. With pages, a clock without holes is one row.

pub(crate) mod generator;

use quorate_causal::{Dot, DotRange, DotSet, DotView, MergeOutcome, PagedDotSet, Record, Union};
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Storage, StorageError};

use crate::replica::rows::DotKind;
use crate::replica::rows::dot_pages::{self, CorruptPage};
use crate::replica::vnodes::dots::generator::DotGenerator;

/// The dots whose values a vnode rejects if they arrive again: its clock, and the adopted dots.
pub(crate) type SeenDots<'a> = Union<&'a PagedDotSet, &'a PagedDotSet>;

/// The dots that a vnode has seen, and the generator of the dots that it creates.
#[derive(Debug)]
pub(crate) struct VnodeDots {
    id: VnodeId,
    /// Every dot that was committed here, live or removed. Invariant: it contains all live dots of
    /// this vnode's records, because a dot is added in the same batch as its record.
    clock: PagedDotSet,
    /// The dots that this vnode has *adopted* from other replicas after a complete exchange (rule
    /// R3). If an adopted dot is not also in `clock`, its value was never stored here, so the
    /// value's absence does not prove a delete.
    adopted: PagedDotSet,
    generator: DotGenerator,
    /// The number of times that a key's values have changed since the vnode was loaded.
    changes: u64,
}

impl VnodeDots {
    /// Loads the state of a vnode.
    pub(crate) fn load(storage: &dyn Storage, id: VnodeId) -> Result<Self, StorageError> {
        let (vnode, corrupt) = VnodeDots::salvage(storage, id)?;
        corrupt.first().map_or(Ok(vnode), |page| Err(page.error()))
    }

    /// Loads the readable part of a vnode's state. Also returns the corrupt rows.
    pub(crate) fn salvage(
        storage: &dyn Storage,
        id: VnodeId,
    ) -> Result<(Self, Vec<CorruptPage>), StorageError> {
        let mut vnode = VnodeDots {
            id,
            clock: PagedDotSet::default(),
            adopted: PagedDotSet::default(),
            generator: DotGenerator::default(),
            changes: 0,
        };
        let corrupt = dot_pages::load(storage, id, |kind, page_id, page| match kind {
            DotKind::Clock => vnode.clock.load_page(page_id, page).is_ok(),
            DotKind::Adopted => vnode.adopted.load_page(page_id, page).is_ok(),
        })?;
        Ok((vnode, corrupt))
    }

    /// See [`PagedDotSet::split_above`].
    pub(crate) fn split_above(mut self, page_bytes: usize) -> Self {
        self.clock.split_above(page_bytes);
        self.adopted.split_above(page_bytes);
        self
    }

    /// Rebuilds a partly unreadable clock from the dots `found` in the vnode's records, and marks
    /// all pages for rewriting.
    pub(crate) fn rebuild(&mut self, found: &PagedDotSet) {
        self.clock.join(&found.to_set());
        self.clock.mark_all_changed();
        self.adopted.mark_all_changed();
    }

    /// Adds the rows that have changed to `batch`.
    pub(crate) fn put_rows(&mut self, batch: &mut Batch) {
        for (kind, dots) in [
            (DotKind::Clock, &mut self.clock),
            (DotKind::Adopted, &mut self.adopted),
        ] {
            for id in dots.take_changed() {
                dot_pages::put(self.id, kind, id, dots.page(id), batch);
            }
        }
    }

    /// Records that a record of this vnode is corrupt or lost.
    pub(crate) fn on_record_lost(&mut self) {
        self.generator.on_record_lost();
    }

    /// Borrows the seen dots and the dot generator at the same time.
    pub(crate) fn seen_and_generator(&mut self) -> (SeenDots<'_>, &mut DotGenerator) {
        (Union(&self.clock, &self.adopted), &mut self.generator)
    }

    /// Whether a record contains a dot with this vnode's current actor id that the vnode never
    /// created. Only a defective node sends such a record.
    pub(crate) fn has_uncreated_dot(&self, record: &Record) -> bool {
        self.generator.has_uncreated_dot(record)
    }

    /// Adds the dots of a merge to the clock.
    pub(crate) fn add_merged(&mut self, incoming: &Record, change: &MergeOutcome) {
        // Add the dots of the incoming values, even of values that have a tombstone here. Skip the
        // values that were rejected, because this vnode may have adopted their dots without ever
        // having the values.
        for sibling in incoming.live() {
            if change
                .already_seen
                .binary_search(&sibling.range.dot)
                .is_err()
            {
                self.clock.insert(sibling.range.dot);
            }
        }
        // Add only the last counter of each tombstone interval, which is certain to be a dot of
        // this key. Earlier counters may belong to other keys' values that have yet to arrive, and
        // this replica would reject those if the clock contained their dots.
        if change.gained_tombstones {
            for (actor, intervals) in incoming.tombstones().iter() {
                for (_, last) in intervals.iter() {
                    self.clock.insert(Dot {
                        actor,
                        counter: last,
                    });
                }
            }
        }
    }

    /// Adds the dots of restored values, or of values known to be deleted, to the clock.
    pub(crate) fn add_to_clock(&mut self, dots: impl Iterator<Item = Dot>) {
        for dot in dots {
            self.generator.on_value_restored(dot);
            self.clock.insert(dot);
        }
    }

    /// The latest dot that this vnode has created with its current actor id.
    pub(crate) fn last_created(&self) -> Option<Dot> {
        self.generator.last_dot()
    }

    /// Removes the dots of a discarded write from the clock, because they may belong to other
    /// values (rule R20).
    pub(crate) fn forget(&mut self, dots: DotRange) {
        self.clock
            .remove_interval(dots.dot.actor, dots.first(), dots.dot.counter);
    }

    /// Adopts the dots that another replica had seen at the start of a completed exchange, so that
    /// this vnode rejects delayed duplicates of their values. They are not added to the clock,
    /// because this vnode never stored the values.
    pub(crate) fn adopt(&mut self, theirs: &DotSet) {
        for (actor, intervals) in theirs.iter() {
            for (first, last) in intervals.iter() {
                if !self.clock.covers_interval(actor, first, last) {
                    self.adopted.insert_interval(actor, first, last);
                }
            }
        }
    }

    /// Records that a key's values have changed.
    pub(crate) fn increment_change_count(&mut self) {
        self.changes += 1;
    }

    /// The number of times that a key's values have changed since the vnode was loaded.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// The dots whose values this vnode rejects if they arrive again.
    pub(crate) fn seen(&self) -> SeenDots<'_> {
        Union(&self.clock, &self.adopted)
    }

    /// Returns a copy of the seen dots. It is small except during bootstrap, because the adopted
    /// dots fill the holes in the clock.
    pub(crate) fn copy_of_seen(&self) -> DotSet {
        let mut all = DotSet::new();
        for actor in self.clock.actors().chain(self.adopted.actors()) {
            all.insert_interval(actor, 1, u64::MAX);
        }
        self.seen().intersect_with(&all)
    }

    /// Like [`VnodeDots::copy_of_seen`], but returns `None` as soon as the copy would exceed
    /// `intervals_max` intervals.
    pub(crate) fn copy_of_seen_within(&self, intervals_max: usize) -> Option<DotSet> {
        let seen = self.seen();
        let only_adopted = self.adopted.actors();
        let only_adopted =
            only_adopted.filter(|actor| self.clock.next_interval(*actor, 1).is_none());
        let mut copy = DotSet::new();
        let mut remaining = intervals_max;
        for actor in self.clock.actors().chain(only_adopted) {
            let mut from = Some(1);
            while let Some((first, last)) = from.and_then(|from| seen.next_interval(actor, from)) {
                remaining = remaining.checked_sub(1)?;
                copy.insert_interval(actor, first, last);
                from = last.checked_add(1);
            }
        }
        Some(copy)
    }

    /// Whether the vnode has neither seen nor adopted any dot.
    pub(crate) fn is_empty(&self) -> bool {
        self.clock
            .actors()
            .chain(self.adopted.actors())
            .next()
            .is_none()
    }

    /// The dots that were committed here.
    pub(crate) fn clock(&self) -> &PagedDotSet {
        &self.clock
    }
}

#[cfg(test)]
mod tests {
    use quorate_causal::Actor;
    use quorate_ring::{KeyspaceId, Partition};
    use quorate_storage::memory::MemoryDisk;
    use quorate_storage::{DurabilityLevel, Family};

    use super::*;

    #[test]
    fn the_pages_keep_every_dot_with_or_without_a_restart() {
        let id = VnodeId {
            partition: Partition(1),
            keyspace: KeyspaceId(2),
        };
        let dot = |counter| Dot {
            actor: Actor(3),
            counter,
        };
        for restarts in [false, true] {
            let mut storage = MemoryDisk::new().open();
            let mut dots = VnodeDots::load(&storage, id).expect("an empty vnode");
            dots.add_to_clock((1..1_000).step_by(2).map(dot));
            dots.adopt(&(1_000..2_000).step_by(3).map(dot).collect());
            for counter in [2, 4] {
                dots.add_to_clock([dot(counter)].into_iter());
                let mut batch = Batch::new();
                dots.put_rows(&mut batch);
                storage.commit(batch, DurabilityLevel::Written);
                let stored = storage.scan(Family::Vnodes, &[], None, usize::MAX);
                assert!((20..60).contains(&stored.expect("readable").len()));
                let loaded = VnodeDots::load(&storage, id).expect("readable");
                assert_eq!(loaded.clock().to_set(), dots.clock().to_set());
                assert_eq!(loaded.copy_of_seen(), dots.copy_of_seen());
                assert_eq!(dots.copy_of_seen_within(900), Some(dots.copy_of_seen()));
                assert_eq!(dots.copy_of_seen_within(800), None);
                if restarts {
                    dots = loaded;
                }
            }
        }
    }
}
