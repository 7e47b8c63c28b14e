//! A simulated disk in memory, for the simulator.
//!
//! A [`MemoryDisk`] is the disk, and outlives the process that uses it. A [`MemoryStorage`] is the
//! engine of one process that has the disk open. No batch becomes durable until the simulator calls
//! a method that makes it so. Each of these methods returns the [`CommitEvent`] that the driver has
//! to deliver later. A committed batch passes through three states, always in this order:
//!
//! ```text
//!   committed  --write_up_to-->  written  --sync_up_to-->  synced
//!   lost by kill and crash       lost by crash             never lost
//! ```
//!
//! After a power loss, some of the unsynced batches may survive. [`MemoryDisk::crash`] keeps as
//! many of them as the caller specifies. Each batch survives whole, as in a log with checksums. The
//! disk is single-threaded and deterministic: it uses no clock and no randomness.

mod cache;

use std::cell::{Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;

use crate::batch::remove_range;
use crate::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, DurableWatermark, Family, FeatureLevel, OpKind,
    PrefetchTarget, PrefetchTicket, Priority, Row, RowRange, Storage, StorageError, Visitor,
};
use cache::Cache;

/// The content of one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Cell {
    Valid(Bytes),
    /// The entry cannot be read. It keeps its value for [`MemoryDisk::heal`].
    Corrupt(Bytes),
}

impl Cell {
    fn corrupt(&mut self) {
        if let Cell::Valid(value) = self {
            *self = Cell::Corrupt(std::mem::take(value));
        }
    }
}

/// The entries of each family. Clones are copy-on-write.
#[derive(Clone, Debug, Default)]
struct Image([Rc<BTreeMap<Bytes, Cell>>; Family::ALL.len()]);

impl Image {
    fn family(&self, family: Family) -> &BTreeMap<Bytes, Cell> {
        &self.0[family as usize]
    }

    fn family_mut(&mut self, family: Family) -> &mut BTreeMap<Bytes, Cell> {
        Rc::make_mut(&mut self.0[family as usize])
    }

    fn apply(&mut self, batch: &Batch) {
        for op in batch.ops() {
            let entries = self.family_mut(op.family);
            match &op.kind {
                OpKind::Put(value) => {
                    _ = entries.insert(op.key.clone(), Cell::Valid(value.clone()))
                }
                OpKind::Delete => _ = entries.remove(&op.key),
                OpKind::DeleteRange(to) => remove_range(entries, &op.key, to),
            }
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// The entries as of the last synced batch. A power loss does not affect them.
    synced: Image,
    /// `synced` with all unsynced batches applied: the state that reads see.
    visible: Image,
    /// The batches that are not synced, from `durable_up_to.synced.next()` to `last` without a gap.
    tail: VecDeque<Batch>,
    /// Invariant: `durable_up_to.synced <= durable_up_to.written <= last`, and `tail.len() == last
    /// - durable_up_to.synced`.
    durable_up_to: DurableWatermark,
    last: CommitSeq,
    /// The last commit that requested a sync.
    sync_requested: CommitSeq,
    failure: Option<String>,
    /// How many times the disk was opened, killed or crashed. A [`MemoryStorage`] with a different
    /// incarnation belongs to a dead process.
    incarnation: u64,
    open: bool,
    /// The data's feature level. See [`Storage::mark_feature_level`].
    level: u32,
    full: bool,
    fail_next_sync: bool,
    /// Whether scans omit the key of a corrupt entry. See [`MemoryDisk::hide_corrupt_keys`].
    hides_corrupt_keys: bool,
    /// The number of value bytes read so far. See [`MemoryDisk::read_bytes`].
    read_bytes: std::cell::Cell<u64>,
    /// The size of all batches that were committed.
    committed_bytes: u64,
    /// The keys of the deleted entries of each family. See [`MemoryDisk::keep_delete_markers`].
    markers: Option<[BTreeSet<Bytes>; Family::ALL.len()]>,
    failing: std::cell::Cell<ReadFaults>,
    /// The cache model, if the disk is slow. See [`MemoryDisk::simulate_cold_reads`].
    cache: Option<RefCell<Cache>>,
    /// A function that changes each batch before its commit. See [`MemoryDisk::mutate_commits`].
    mutation: Option<fn(&mut Batch)>,
    /// The log of row accesses, once enabled. See [`MemoryDisk::take_accesses`].
    accesses: RefCell<Option<Vec<(Access, Row)>>>,
    /// The log of commits, once enabled. See [`MemoryDisk::take_commits`].
    commits: Option<Vec<(Batch, DurabilityLevel)>>,
}

/// The kind of access to a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// A scan visited the row, or a lookup requested it, whether or not it exists.
    Read,
    /// A commit has stored or deleted the row.
    Write,
}

/// Injected read failures. Each entry that is read counts as one read.
#[derive(Clone, Copy, Debug, Default)]
struct ReadFaults {
    /// How many reads succeed before the first failure.
    after: u32,
    /// How many consecutive reads fail once the failures begin.
    count: u32,
}

impl State {
    fn cache(&self) -> Option<RefMut<'_, Cache>> {
        self.cache.as_ref().map(RefCell::borrow_mut)
    }

    fn log(&self, access: Access, family: Family, key: &[u8]) {
        if let Some(accesses) = &mut *self.accesses.borrow_mut() {
            accesses.push((access, (family, key.to_vec())));
        }
    }

    /// Counts a read, and fails if a failure was injected for it.
    fn count_read(&self, family: Family) -> Result<(), StorageError> {
        let ReadFaults { after, count } = self.failing.get();
        if count == 0 {
            return Ok(());
        }
        if after > 0 {
            let after = after - 1;
            self.failing.set(ReadFaults { after, count });
            return Ok(());
        }
        let count = count - 1;
        self.failing.set(ReadFaults { after, count });
        Err(StorageError::Io {
            family,
            reason: "too many open files".to_owned(),
        })
    }

    /// Reads an entry, and counts its bytes.
    fn read(&self, family: Family, key: &Bytes, cell: &Cell) -> Result<Bytes, StorageError> {
        let value = read(family, key, cell)?;
        self.read_bytes
            .set(self.read_bytes.get() + value.len() as u64);
        Ok(value)
    }

    /// Adds the delete markers that a scan of this range skips to `read_bytes`.
    fn count_skipped_markers(&self, family: Family, from: Bound<&[u8]>, to: Bound<&[u8]>) {
        if let Some(markers) = &self.markers {
            let passed = markers[family as usize].range::<[u8], _>((from, to));
            let bytes: usize = passed.map(Bytes::len).sum();
            self.read_bytes.set(self.read_bytes.get() + bytes as u64);
        }
    }

    fn assert_invariants(&self) {
        assert!(self.durable_up_to.synced <= self.durable_up_to.written);
        assert!(self.durable_up_to.written <= self.last);
        assert_eq!(
            self.tail.len() as u64,
            self.last.0 - self.durable_up_to.synced.0
        );
    }

    /// Whether an unsynced batch sets or deletes this entry.
    fn has_unsynced_change(&self, family: Family, key: &[u8]) -> bool {
        self.tail
            .iter()
            .any(|batch| batch.ops().any(|op| op.covers(family, key)))
    }

    /// Syncs the oldest `count` unsynced batches.
    fn sync_first(&mut self, count: usize) {
        for batch in self.tail.drain(..count) {
            self.synced.apply(&batch);
        }
        self.durable_up_to.synced.0 += count as u64;
        self.durable_up_to.written = self.durable_up_to.written.max(self.durable_up_to.synced);
    }

    /// Simulates the end of the process. Only the oldest `keep` unsynced batches survive.
    fn end_process(&mut self, keep: usize) {
        self.tail.truncate(keep);
        self.visible = self.synced.clone();
        for batch in &self.tail {
            self.visible.apply(batch);
        }
        self.last = CommitSeq(self.durable_up_to.synced.0 + self.tail.len() as u64);
        self.durable_up_to.written = self.last;
        self.sync_requested = self.sync_requested.min(self.last);
        if let Some(mut cache) = self.cache() {
            cache.end_process();
        }
        self.failure = None;
        self.open = false;
        self.incarnation += 1;
        self.assert_invariants();
    }

    fn fail(&mut self, reason: &str) -> CommitEvent {
        let reason = self.failure.get_or_insert_with(|| reason.to_owned());
        CommitEvent::DiskFailed(reason.clone())
    }
}

/// A disk's commit and durability progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitProgress {
    /// The last commit.
    pub last: CommitSeq,
    /// The last commit with [`DurabilityLevel::Synced`]. A driver that leaves syncing to the
    /// operating system syncs up to this one.
    pub sync_requested: CommitSeq,
    /// The last written and the last synced commit. The driver may not have received them yet.
    pub durable_up_to: DurableWatermark,
}

/// A disk that survives the processes that open it. Clones are handles to the same disk.
///
/// ```
/// use quorate_storage::memory::MemoryDisk;
/// use quorate_storage::{Batch, Family, DurabilityLevel, Storage};
///
/// let disk = MemoryDisk::new();
/// let mut storage = disk.open();
/// for day in ["mon", "tue", "wed"] {
///     let mut batch = Batch::new();
///     batch.put(Family::Records, day, "open");
///     let seq = storage.commit(batch, DurabilityLevel::Synced);
///     if day == "mon" {
///         disk.sync_up_to(seq);
///     }
/// }
/// disk.crash(1); // power loss: of the two unsynced batches, the first survives
///
/// let storage = disk.open();
/// assert!(storage.get(Family::Records, b"mon")?.is_some());
/// assert!(storage.get(Family::Records, b"tue")?.is_some());
/// assert!(storage.get(Family::Records, b"wed")?.is_none());
/// # Ok::<(), quorate_storage::StorageError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Rc<RefCell<State>>,
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> Self {
        MemoryDisk::default()
    }

    /// Opens the disk with the data that the last process left. All of that data is synced first.
    /// Sequence numbers start at 1 again.
    ///
    /// # Panics
    ///
    /// If the disk is already open. First end the last process with [`MemoryStorage::close`],
    /// [`MemoryDisk::kill`] or [`MemoryDisk::crash`].
    pub fn open(&self) -> MemoryStorage {
        let mut state = self.state.borrow_mut();
        assert!(!state.open, "the disk is open: close, kill or crash first");
        // Sync everything, as RocksDB does: before its open returns, recovery writes the whole log
        // to synced files. Otherwise a replica could respond from data that a power loss can still
        // destroy.
        let found = state.tail.len();
        state.sync_first(found);
        state.durable_up_to = DurableWatermark::default();
        state.last = CommitSeq(0);
        state.sync_requested = CommitSeq(0);
        state.open = true;
        state.incarnation += 1;
        state.assert_invariants();
        MemoryStorage {
            state: Rc::clone(&self.state),
            incarnation: state.incarnation,
        }
    }

    /// The last commit of this disk, and how many commits are written and synced.
    pub fn pending(&self) -> CommitProgress {
        let state = self.state.borrow();
        CommitProgress {
            last: state.last,
            sync_requested: state.sync_requested,
            durable_up_to: state.durable_up_to,
        }
    }

    /// The level set by [`Storage::mark_feature_level`], initially 0.
    pub fn feature_level(&self) -> u32 {
        self.state.borrow().level
    }

    /// The number of value bytes that were read since the disk was created, by point reads and
    /// visits together.
    pub fn read_bytes(&self) -> u64 {
        self.state.borrow().read_bytes.get()
    }

    /// The rows that were read or written since the last call. The first call starts the log.
    pub fn take_accesses(&self) -> Vec<(Access, Row)> {
        let log = self.state.borrow().accesses.replace(Some(Vec::new()));
        log.unwrap_or_default()
    }

    /// The batches that were committed since the last call. The first call starts the log.
    pub fn take_commits(&self) -> Vec<(Batch, DurabilityLevel)> {
        let log = self.state.borrow_mut().commits.replace(Vec::new());
        log.unwrap_or_default()
    }

    /// From now on, each delete leaves a marker, as in RocksDB until a compaction. The keys of the
    /// markers that a scan skips count towards [`MemoryDisk::read_bytes`].
    pub fn keep_delete_markers(&self) {
        self.state.borrow_mut().markers.get_or_insert_default();
    }

    /// From now on, `mutation` changes each batch before it is committed. For mutation testing.
    pub fn mutate_commits(&self, mutation: fn(&mut Batch)) {
        self.state.borrow_mut().mutation = Some(mutation);
    }

    /// The size of all batches that were committed, as [`Batch::size_bytes`] counts it.
    pub fn committed_bytes(&self) -> u64 {
        self.state.borrow().committed_bytes
    }

    /// Writes every batch up to `seq`. If `seq` is later than the last batch, writes all batches.
    /// Returns the event to deliver to the driver. A failed disk writes nothing and returns
    /// [`CommitEvent::DiskFailed`] each time.
    pub fn write_up_to(&self, seq: CommitSeq) -> CommitEvent {
        let mut state = self.state.borrow_mut();
        if let Some(reason) = &state.failure {
            return CommitEvent::DiskFailed(reason.clone());
        }
        let target = seq.min(state.last);
        if target > state.durable_up_to.written {
            if state.full {
                return state.fail("no space left on device");
            }
            state.durable_up_to.written = target;
        }
        CommitEvent::Durable(state.durable_up_to)
    }

    /// Writes and syncs every batch up to `seq`, or up to the last batch. Returns the event to
    /// deliver to the driver.
    pub fn sync_up_to(&self, seq: CommitSeq) -> CommitEvent {
        if let event @ CommitEvent::DiskFailed(_) = self.write_up_to(seq) {
            return event;
        }
        let mut state = self.state.borrow_mut();
        let target = seq.min(state.last);
        if target > state.durable_up_to.synced {
            if std::mem::take(&mut state.fail_next_sync) {
                return state.fail("sync failed: input/output error");
            }
            let count = target.0 - state.durable_up_to.synced.0;
            state.sync_first(count as usize);
        }
        state.assert_invariants();
        CommitEvent::Durable(state.durable_up_to)
    }

    /// Simulates a power loss. Synced batches survive. Of the others only the first `keep` survive,
    /// whether they were written or not. Returns how many batches were lost. The process that had
    /// the disk open has ended.
    pub fn crash(&self, keep: usize) -> usize {
        let mut state = self.state.borrow_mut();
        let unsynced = state.tail.len();
        state.end_process(keep);
        let kept = state.tail.len();
        state.sync_first(kept);
        unsynced - kept
    }

    /// Simulates a kill of the process. Written batches survive, because the operating system has
    /// them. The others are lost. Returns how many batches were lost. A [`MemoryDisk::crash`]
    /// before the next open can still destroy the unsynced batches.
    pub fn kill(&self) -> usize {
        let mut state = self.state.borrow_mut();
        let unsynced = state.tail.len();
        let written = state.durable_up_to.written.0 - state.durable_up_to.synced.0;
        state.end_process(written as usize);
        unsynced - state.tail.len()
    }

    /// Makes the next non-empty sync fail, which fails the engine. The batches of that sync remain
    /// written, and a later [`MemoryDisk::crash`] decides whether they survive.
    pub fn fail_next_sync(&self) {
        self.state.borrow_mut().fail_next_sync = true;
    }

    /// Sets whether the disk is full. On a full disk the next write fails, which fails the engine.
    /// Reads still work.
    pub fn set_full(&self, full: bool) {
        self.state.borrow_mut().full = full;
    }

    /// Makes some reads fail with [`StorageError::Io`], as they do while a process has too many
    /// open files. The next `after` reads succeed, the `count` reads after them fail, and all later
    /// ones succeed. A scan counts as one read, plus one for each entry that it has returned, so it
    /// can fail in the middle. A `count` of zero ends the failures.
    ///
    /// Returns how many failures of the previous call are left.
    pub fn fail_reads(&self, after: u32, count: u32) -> u32 {
        let failing = ReadFaults { after, count };
        self.state.borrow().failing.replace(failing).count
    }

    /// Corrupts a synced entry. Reading it, or a range that contains it, returns
    /// [`StorageError::Corrupt`] until the entry is written again. If an unsynced batch rewrites
    /// the entry, reads succeed, unless a kill or crash loses that batch. Returns whether the entry
    /// existed.
    pub fn corrupt(&self, family: Family, key: &[u8]) -> bool {
        let mut state = self.state.borrow_mut();
        let Some(cell) = state.synced.family_mut(family).get_mut(key) else {
            return false;
        };
        cell.corrupt();
        if !state.has_unsynced_change(family, key) {
            let visible = state.visible.family_mut(family).get_mut(key);
            visible.expect("no unsynced batch has removed it").corrupt();
        }
        true
    }

    /// From now on, a scan cannot identify the key of a corrupt entry, as with a corrupt RocksDB
    /// block. It reports the preceding entry's key, or the scan's start key.
    pub fn hide_corrupt_keys(&self) {
        self.state.borrow_mut().hides_corrupt_keys = true;
    }

    /// Makes a family's corrupt entries readable again, as after a transient memory or cable fault.
    pub fn heal(&self, family: Family) {
        let state = &mut *self.state.borrow_mut();
        for image in [&mut state.synced, &mut state.visible] {
            for cell in image.family_mut(family).values_mut() {
                if let Cell::Corrupt(value) = cell {
                    *cell = Cell::Valid(std::mem::take(value));
                }
            }
        }
    }

    /// Removes a synced entry without a trace, so that reads find no such key. If an unsynced batch
    /// rewrites the entry, reads see it for as long as that batch exists. Returns whether the entry
    /// existed.
    pub fn lose(&self, family: Family, key: &[u8]) -> bool {
        let mut state = self.state.borrow_mut();
        if state.synced.family_mut(family).remove(key).is_none() {
            return false;
        }
        if !state.has_unsynced_change(family, key) {
            state.visible.family_mut(family).remove(key);
        }
        true
    }

    /// The value that a read would return, without a read's effects on caches, counters and
    /// injected failures. `None` if the entry is absent or corrupt.
    pub fn peek(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        match self.state.borrow().visible.family(family).get(key)? {
            Cell::Valid(value) => Some(value.clone()),
            Cell::Corrupt(_) => None,
        }
    }

    /// Applies `changes` as if they had been part of the last commit. For mutation testing.
    pub fn amend_last_commit(&self, changes: Batch) {
        let state = &mut *self.state.borrow_mut();
        state.visible.apply(&changes);
        match state.tail.back_mut() {
            Some(last) => last.append(changes),
            None => state.synced.apply(&changes),
        }
    }

    /// The keys of the synced entries of a family, in order. These are the entries that can be
    /// corrupted.
    pub fn keys(&self, family: Family) -> Vec<Bytes> {
        let state = self.state.borrow();
        state.synced.family(family).keys().cloned().collect()
    }

    /// Copies everything that is synced now to a new disk, for example as a backup. The copy looks
    /// as if it was closed cleanly.
    pub fn copy(&self) -> MemoryDisk {
        let original = self.state.borrow();
        let synced = original.synced.clone();
        let state = State {
            visible: synced.clone(),
            synced,
            level: original.level,
            ..State::default()
        };
        MemoryDisk {
            state: Rc::new(RefCell::new(state)),
        }
    }
}

/// The engine of one process that has a [`MemoryDisk`] open. Any use of it after a kill or a crash
/// panics, because that is a bug in the simulator. Dropping it has no effect on the disk.
#[derive(Debug)]
pub struct MemoryStorage {
    state: Rc<RefCell<State>>,
    incarnation: u64,
}

impl MemoryStorage {
    fn state(&self) -> RefMut<'_, State> {
        let state = self.state.borrow_mut();
        assert_eq!(state.incarnation, self.incarnation, "this process is dead");
        state
    }

    /// Borrows the state immutably, so that a visitor can read other rows during a scan.
    fn shared_state(&self) -> Ref<'_, State> {
        let state = self.state.borrow();
        assert_eq!(state.incarnation, self.incarnation, "this process is dead");
        state
    }

    /// Ends the process cleanly: writes and syncs everything.
    ///
    /// # Errors
    ///
    /// [`StorageError::DiskFailed`] if a write failed, now or earlier. The disk is closed anyway,
    /// as by a kill.
    pub fn close(self) -> Result<(), StorageError> {
        let disk = MemoryDisk {
            state: Rc::clone(&self.state),
        };
        let last = self.state().last;
        let event = disk.sync_up_to(last);
        disk.kill();
        match event {
            CommitEvent::Durable(_) => Ok(()),
            CommitEvent::DiskFailed(reason) => Err(StorageError::DiskFailed { reason }),
        }
    }
}

fn read(family: Family, key: &Bytes, cell: &Cell) -> Result<Bytes, StorageError> {
    match cell {
        Cell::Valid(value) => Ok(value.clone()),
        Cell::Corrupt(_) => Err(StorageError::Corrupt {
            family,
            key: key.clone(),
            reason: "checksum mismatch".to_owned(),
        }),
    }
}

impl Storage for MemoryStorage {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let state = self.shared_state();
        state.count_read(family)?;
        state.log(Access::Read, family, key);
        let entry = state.visible.family(family).get_key_value(key);
        if let Some(mut cache) = state.cache()
            && (entry.is_some() || !matches!(family, Family::Meta | Family::Purged))
        {
            cache.get(family, key);
        }
        entry
            .map(|(key, cell)| state.read(family, key, cell))
            .transpose()
    }

    fn visit_range(
        &self,
        family: Family,
        rows: RowRange<'_>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        let RowRange {
            from, to, reverse, ..
        } = rows;
        assert!(
            !reverse || family != Family::Vnodes,
            "RocksDB cannot read this family in reverse"
        );
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let range = (
            Bound::Included(from),
            to.map_or(Bound::Unbounded, Bound::Excluded),
        );
        let state = self.shared_state();
        state.count_read(family)?;
        if let Some(mut cache) = state.cache() {
            cache.seek(family, &rows);
        }
        let mut last = from;
        let mut cold_bytes = 0;
        let mut entries = state.visible.family(family).range::<[u8], _>(range);
        let mut next = || {
            if reverse {
                entries.next_back()
            } else {
                entries.next()
            }
        };
        while let Some((key, cell)) = next() {
            let value = state.read(family, key, cell).map_err(|mut error| {
                if let StorageError::Corrupt { key, .. } = &mut error
                    && state.hides_corrupt_keys
                {
                    *key = Bytes::copy_from_slice(last);
                }
                error
            })?;
            last = key;
            state.log(Access::Read, family, key);
            if let Some(mut cache) = state.cache() {
                cache.next(family, key, &value, &mut cold_bytes);
            }
            if visitor(key, &value).is_break() {
                let (start, end) = if reverse {
                    (Bound::Included(last), range.1)
                } else {
                    (range.0, Bound::Included(last))
                };
                state.count_skipped_markers(family, start, end);
                return Ok(());
            }
            state.count_read(family)?;
        }
        state.count_skipped_markers(family, range.0, range.1);
        Ok(())
    }

    fn is_slow(&self) -> bool {
        self.state().cache.is_some()
    }

    fn prefetch(&self, wanted: Vec<PrefetchTarget>, _: Priority) -> Option<PrefetchTicket> {
        let state = self.state();
        state.cache()?.prefetch(&state.visible, wanted)
    }

    fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), StorageError> {
        let mut state = self.state();
        if state.full {
            return Err(StorageError::DiskFailed {
                reason: "no space left on device".to_owned(),
            });
        }
        state.level = state.level.max(level.number);
        Ok(())
    }

    fn commit(&mut self, mut batch: Batch, level: DurabilityLevel) -> CommitSeq {
        let mut state = self.state();
        if let Some(mutation) = state.mutation {
            mutation(&mut batch);
        }
        state.last = state.last.next();
        if level == DurabilityLevel::Synced {
            state.sync_requested = state.last;
        }
        state.committed_bytes += batch.size_bytes() as u64;
        for op in batch.ops() {
            state.log(Access::Write, op.family, &op.key);
        }
        if let Some(markers) = &mut state.markers {
            for op in batch.ops().filter(|op| op.kind == OpKind::Delete) {
                markers[op.family as usize].insert(op.key.clone());
            }
        }
        if let Some(mut cache) = state.cache() {
            for op in batch.ops() {
                cache.touch(op.family, &op.key);
            }
        }
        if let Some(commits) = &mut state.commits {
            commits.push((batch.clone(), level));
        }
        state.visible.apply(&batch);
        state.tail.push_back(batch);
        state.last
    }

    fn advance(&mut self, durable_up_to: DurableWatermark) {
        // This engine keeps no copies of written batches to drop, so only check that the driver
        // does not report more than the disk has written.
        let state = self.state();
        assert!(
            durable_up_to.written <= state.durable_up_to.written
                && durable_up_to.synced <= state.durable_up_to.synced,
            "the driver reports progress that the disk has not made"
        );
    }

    fn purge_deleted_data(&self, seq: CommitSeq) -> bool {
        seq <= self.state().durable_up_to.synced
    }

    fn close_with(self: Box<Self>, before_release: &mut dyn FnMut()) -> Result<(), StorageError> {
        self.close()?;
        before_release();
        Ok(())
    }
}
