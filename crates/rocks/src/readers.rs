//! The thread pool for prefetch. Its *readers* load rows into RocksDB's block cache, so that the
//! event loop does not block on the disk.
//!
//! A *task* holds the rows of one prefetch, and several readers can work on it concurrently.
//! Request tasks run round-robin, row by row, so that a get does not wait for a large batch.
//! Background tasks run in FIFO order, so that some finish in time even on the slowest disk.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

use quorate_storage::disk::Counters;
use quorate_storage::{
    Family, PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority, Row, TicketHandle,
    snapshot_row,
};
use rocksdb::{DB, ReadOptions, ReadTier};

use crate::read_latency::{HANG, ReadLatencyTracker};
use crate::{column, lookup, seek};

/// The maximum number of reader threads per database. At 1 ms per read, they deliver as many reads
/// as a node can use.
const READERS_MAX: usize = 32;

/// The maximum number of readers that run background tasks concurrently.
const BACKGROUND_READERS_MAX: usize = 8;

/// A background task stops after reading this many bytes, which is as much as any background job
/// needs at a time. Range reads have the same limit.
const BACKGROUND_BYTES_MAX: usize = 4 << 20;

/// A request task stops after reading the cache size divided by this number. If it read more, it
/// would evict its own rows.
const REQUEST_CACHE_SHARE: u64 = 2;

/// Called on a reader thread when a prefetch completes.
pub(crate) type OnPrefetched = Box<dyn Fn() + Send + Sync>;

struct Task {
    ticket: TicketHandle,
    priority: Priority,
    began: Instant,
    /// The reads that have not started. The task is queued as long as there are any.
    rest: VecDeque<PrefetchTarget>,
    /// The number of reads in flight.
    running: usize,
    /// The task's remaining read budget.
    bytes_left: usize,
}

/// The state of the probe that tests a stalled disk. Only one runs at a time, because it may hang
/// too.
#[derive(Default, PartialEq, Eq)]
enum ProbeState {
    #[default]
    Idle,
    Due,
    Running,
}

#[derive(Default)]
struct State {
    tasks: BTreeMap<u64, Task>,
    last_task: u64,
    request_bytes_max: usize,
    requests: VecDeque<u64>,
    background: VecDeque<u64>,
    background_readers: usize,
    /// When each reader started its current read. `None` for an idle reader.
    busy_since: Vec<Option<Instant>>,
    threads: Vec<JoinHandle<()>>,
    /// The number of idle reader threads that have not been signalled to wake up.
    sleeping: usize,
    probe: ProbeState,
    is_closing: bool,
}

impl State {
    fn queue(&mut self, priority: Priority) -> &mut VecDeque<u64> {
        match priority {
            Priority::Request => &mut self.requests,
            Priority::Background => &mut self.background,
        }
    }

    /// The queue from which a reader may take a read now.
    fn next_priority(&self) -> Option<Priority> {
        let has_background = !self.background.is_empty();
        // Background work goes first if it has no reader, so that requests cannot starve it.
        if has_background && self.background_readers == 0 {
            Some(Priority::Background)
        } else if !self.requests.is_empty() {
            Some(Priority::Request)
        } else {
            let has_room = self.background_readers < BACKGROUND_READERS_MAX;
            (has_background && has_room).then_some(Priority::Background)
        }
    }

    /// Dequeues the next read, and returns it with the id of its task.
    fn take(&mut self) -> Option<(u64, PrefetchTarget)> {
        loop {
            let priority = self.next_priority()?;
            let id = self.queue(priority).pop_front()?;
            let task = self.tasks.get_mut(&id).expect("queued tasks exist");
            if task.ticket.is_cancelled() && task.running == 0 {
                self.tasks.remove(&id);
                continue;
            }
            let wanted = task.rest.pop_front().expect("queued tasks have reads");
            task.running += 1;
            match (task.rest.is_empty(), priority) {
                (true, _) => {}
                (false, Priority::Request) => self.requests.push_back(id),
                (false, Priority::Background) => self.background.push_front(id),
            }
            self.background_readers += usize::from(priority == Priority::Background);
            return Some((id, wanted));
        }
    }

    /// Completes a read that returned `bytes` and referenced the rows in `more`. Returns the task
    /// if it is now finished.
    fn finish_read(&mut self, id: u64, bytes: usize, more: Vec<Row>) -> Option<Task> {
        let task = self.tasks.get_mut(&id).expect("it has a read under way");
        let priority = task.priority;
        let was_queued = !task.rest.is_empty();
        task.running -= 1;
        task.bytes_left = task.bytes_left.saturating_sub(bytes);
        task.rest.extend(more.into_iter().map(PrefetchTarget::Row));
        if task.bytes_left == 0 || task.ticket.is_cancelled() {
            task.rest.clear();
        }
        let is_queued = !task.rest.is_empty();
        let is_running = task.running > 0;
        self.background_readers -= usize::from(priority == Priority::Background);
        match (was_queued, is_queued) {
            (false, true) => self.queue(priority).push_front(id),
            (true, false) => self.queue(priority).retain(|other| *other != id),
            _ => {}
        }
        if is_queued || is_running {
            None
        } else {
            self.tasks.remove(&id)
        }
    }

    fn add(&mut self, wanted: Vec<PrefetchTarget>, priority: Priority) -> PrefetchTicket {
        let (ticket, handle) = PrefetchTicket::new();
        self.last_task += 1;
        let id = self.last_task;
        let task = Task {
            ticket: handle,
            priority,
            began: Instant::now(),
            rest: wanted.into(),
            running: 0,
            bytes_left: match priority {
                Priority::Request => self.request_bytes_max.max(BACKGROUND_BYTES_MAX),
                Priority::Background => BACKGROUND_BYTES_MAX,
            },
        };
        self.tasks.insert(id, task);
        self.queue(priority).push_back(id);
        ticket
    }

    /// Removes cancelled tasks. Readers normally do this, but they may all be stuck on a stalled
    /// disk.
    fn drop_cancelled(&mut self) {
        let tasks = &mut self.tasks;
        tasks.retain(|_, task| task.running > 0 || !task.ticket.is_cancelled());
        self.requests.retain(|id| tasks.contains_key(id));
        self.background.retain(|id| tasks.contains_key(id));
    }
}

struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
    db: Arc<DB>,
    times: Arc<ReadLatencyTracker>,
    counters: Arc<Counters>,
    on_prefetched: OnPrefetched,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under this lock")
    }

    /// Wakes or spawns one more reader if there is work for it. That reader may add another in
    /// turn.
    fn add_reader(self: &Arc<Self>, state: &mut State) {
        if (state.next_priority().is_none() && state.probe != ProbeState::Due) || state.is_closing {
            return;
        }
        let index = state.threads.len();
        if state.sleeping > 0 {
            state.sleeping -= 1;
            self.has_work.notify_one();
        } else if index < READERS_MAX {
            let shared = Arc::clone(self);
            let reader = Builder::new().name("reader".to_owned());
            // If no thread can be spawned, the existing readers do the work.
            if let Ok(thread) = reader.spawn(move || shared.run(index)) {
                state.threads.push(thread);
                state.busy_since.push(None);
            }
        }
    }

    fn run(self: &Arc<Self>, index: usize) {
        let mut state = self.state();
        while !state.is_closing {
            if state.probe == ProbeState::Due {
                state.probe = ProbeState::Running;
                self.add_reader(&mut state);
                drop(state);
                self.times.probe(self.db.path());
                state = self.state();
                state.probe = ProbeState::Idle;
                continue;
            }
            let Some((id, wanted)) = state.take() else {
                state.sleeping += 1;
                state = self
                    .has_work
                    .wait(state)
                    .expect("nothing panics under this lock");
                continue;
            };
            state.busy_since[index] = Some(Instant::now());
            self.add_reader(&mut state);
            drop(state);
            let mut more = Vec::new();
            let bytes = self.read(index, wanted, &mut more);
            state = self.state();
            state.busy_since[index] = None;
            if let Some(task) = state.finish_read(id, bytes, more) {
                drop(state);
                if task.priority == Priority::Request {
                    self.counters
                        .read_wait_us
                        .record_duration(task.began.elapsed());
                }
                task.ticket.finish();
                (self.on_prefetched)();
                state = self.state();
            }
        }
    }

    /// Reads a row or a range, and returns its size. Ignores errors, because the event loop's own
    /// read will report them.
    fn read(&self, index: usize, wanted: PrefetchTarget, more: &mut Vec<Row>) -> usize {
        let mut wanted = match wanted {
            PrefetchTarget::Row((family, key)) => {
                let Ok(Some(value)) = lookup(&self.db, &self.times, family, &key) else {
                    return 0;
                };
                more.extend(snapshot_row(family, &key, &value));
                return value.len();
            }
            PrefetchTarget::Either(PrefetchSkipRule { row, suffices }, others) => {
                let found = lookup(&self.db, &self.times, row.0, &row.1).ok().flatten();
                if !found.as_deref().is_some_and(suffices) {
                    more.extend(others);
                }
                return found.map_or(0, |value| value.len());
            }
            PrefetchTarget::Range(range) => range,
        };
        let family = wanted.family;
        let (range, guide) = wanted.split();
        if range.to.is_some_and(|to| to <= range.from) {
            return 0;
        }
        let mut rows = seek(&self.db, &self.times, family, range);
        let mut bytes = 0;
        let mut progress_at = Instant::now();
        while let Some((key, value)) = rows.item() {
            bytes += key.len() + value.len();
            if guide(key, value, more) == ControlFlow::Break(()) || bytes >= BACKGROUND_BYTES_MAX {
                break;
            }
            // Record progress, so that a long scan is not mistaken for a hung read.
            if progress_at.elapsed() > HANG / 8 {
                progress_at = Instant::now();
                self.state().busy_since[index] = Some(progress_at);
            }
            if range.reverse {
                rows.prev();
            } else {
                rows.next();
            }
        }
        bytes
    }
}

/// The event loop's handle to the reader threads, which are spawned on demand.
pub(crate) struct ReaderPool {
    shared: Arc<Shared>,
    cache_only: ReadOptions,
}

impl fmt::Debug for ReaderPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Readers")
    }
}

impl ReaderPool {
    pub(crate) fn new(
        db: Arc<DB>,
        times: Arc<ReadLatencyTracker>,
        counters: Arc<Counters>,
        on_prefetched: OnPrefetched,
    ) -> Self {
        let mut cache_only = ReadOptions::default();
        cache_only.set_read_tier(ReadTier::BlockCache);
        let cache =
            db.property_int_value_cf(column(&db, Family::Records), "rocksdb.block-cache-capacity");
        let state = State {
            request_bytes_max: (cache.ok().flatten().unwrap_or(0) / REQUEST_CACHE_SHARE) as usize,
            ..State::default()
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            has_work: Condvar::new(),
            db,
            times,
            counters,
            on_prefetched,
        });
        ReaderPool { shared, cache_only }
    }

    /// Whether RocksDB can look up the row without reading a file, and `check` accepts its value.
    pub(crate) fn is_cached_and(
        &self,
        family: Family,
        key: &[u8],
        check: impl FnOnce(Option<&[u8]>) -> bool,
    ) -> bool {
        let db = &self.shared.db;
        let column = column(db, family);
        let options = &self.cache_only;
        match db.get_pinned_cf_opt(column, key, options) {
            // RocksDB may also return an empty value for a row that is not cached. A second lookup
            // distinguishes this from a row that really is empty, but it copies the value.
            Ok(Some(value)) if value.is_empty() => {
                let (_, found) = db.key_may_exist_cf_opt_value(column, key, options);
                found.is_some() && check(Some(&value))
            }
            probed => probed.is_ok_and(|value| check(value.as_deref())),
        }
    }

    /// Queues reads. Returns `None` if there are none, or if no reader can be started.
    pub(crate) fn prefetch(
        &self,
        wanted: Vec<PrefetchTarget>,
        priority: Priority,
    ) -> Option<PrefetchTicket> {
        if wanted.is_empty() {
            return None;
        }
        let mut state = self.shared.state();
        let ticket = state.add(wanted, priority);
        self.shared.add_reader(&mut state);
        (!state.threads.is_empty()).then_some(ticket)
    }

    /// Frees cancelled tasks, and probes a stalled disk. Called about once a second.
    pub(crate) fn tick(&self) {
        let mut state = self.shared.state();
        state.drop_cancelled();
        if self.shared.times.has_hung() && state.probe != ProbeState::Running {
            state.probe = ProbeState::Due;
            self.shared.add_reader(&mut state);
        }
    }

    /// See [`Stats::reads_hang`](quorate_storage::Stats::reads_hang).
    pub(crate) fn reads_hang(&self) -> bool {
        self.has_hanging_read() || self.shared.times.has_hung()
    }

    /// Whether an in-flight read is hung. A slow read does not count while other file reads
    /// complete, because it may just be a seek over many deleted rows.
    fn has_hanging_read(&self) -> bool {
        let state = self.shared.state();
        let mut busy = state.busy_since.iter().flatten();
        busy.any(|since| since.elapsed() >= HANG) && self.shared.times.since_last_read() >= HANG
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        if self.has_hanging_read() {
            tracing::warn!("disk read stalled; deferring database close");
        }
        let mut state = self.shared.state();
        state.is_closing = true;
        let threads = std::mem::take(&mut state.threads);
        drop(state);
        self.shared.has_work.notify_all();
        for thread in threads {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(count: usize) -> Vec<PrefetchTarget> {
        (0..count)
            .map(|_| PrefetchTarget::Row((Family::Records, Vec::new())))
            .collect()
    }

    /// Dequeues up to `count` reads, and returns their task ids.
    fn take(state: &mut State, count: usize) -> Vec<u64> {
        let reads = std::iter::from_fn(|| state.take()).take(count);
        reads.map(|(task, _)| task).collect()
    }

    #[test]
    fn a_get_does_not_wait_for_a_batch() {
        let mut state = State::default();
        let _tickets = [1_000, 1].map(|count| state.add(rows(count), Priority::Request));
        assert_eq!(take(&mut state, 4), [1, 2, 1, 1]);
    }

    #[test]
    fn background_work_gets_at_least_one_reader_and_at_most_its_share() {
        let mut state = State::default();
        let _background = [6, 100].map(|count| state.add(rows(count), Priority::Background));
        let _request = state.add(rows(2), Priority::Request);
        assert_eq!(take(&mut state, 100), [1, 3, 3, 1, 1, 1, 1, 1, 2, 2]);
        assert!(state.finish_read(1, 0, Vec::new()).is_none());
        assert_eq!(take(&mut state, 100), [2]);
    }

    #[test]
    fn a_task_ends_early_if_its_rows_are_large() {
        let mut state = State::default();
        let _ticket = state.add(rows(100), Priority::Request);
        assert_eq!(take(&mut state, 1), [1]);
        assert!(
            state
                .finish_read(1, BACKGROUND_BYTES_MAX, Vec::new())
                .is_some()
        );
        assert!(state.take().is_none());
    }

    #[test]
    fn cancelled_tasks_take_no_memory_while_the_readers_hang() {
        let mut state = State::default();
        let tickets = [1; 100].map(|count| state.add(rows(count), Priority::Request));
        assert_eq!(take(&mut state, 1), [1]);
        drop(tickets);
        state.drop_cancelled();
        assert_eq!((state.tasks.len(), state.requests.len()), (1, 0));
    }
}
