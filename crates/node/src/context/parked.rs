//! The wait queue for prefetch: requests are *parked* until their rows are cached. `node::prefetch`
//! parks and resumes them.
//!
//! *Invariant:* parked work has not started yet. Like a message delayed by the network, it goes
//! through all checks when it is resumed.
//!
//! *Invariant:* reads and writes of one key are resumed in arrival order. A request whose rows are
//! cached is therefore also parked if an earlier request for one of those rows is parked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{Header, Rejection, ReplicaRequest, RequestId, VnodeId};
use quorate_storage::{PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority, Row};

use crate::context::{NodeContext, Waiter};
use crate::replica::rows::prefetch::{KeyIterator, hint_rows};
use crate::time::Time;

/// A request with more keys than this is prefetched even if the disk is not considered slow,
/// because it would block the node for too long if its keys turned out to be uncached.
const KEYS_WITHOUT_PREFETCH_MAX: usize = 64;

/// The memory overhead per row of a parked request, excluding the key, in bytes.
const ROW_BYTES: usize = 128;

/// Work that is waiting for its rows to be prefetched.
#[derive(Debug)]
pub(crate) enum ParkedWork {
    /// A client's write, whose state the coordinator holds.
    Write(RequestId),
    /// A request to this node's replica.
    Replica(Waiter, Box<(Header, ReplicaRequest)>),
    /// The log that a new owner has adopted, and is about to merge.
    AdoptedLog(VnodeId),
}

/// What a parked request is waiting for.
#[derive(Debug)]
pub(crate) struct WaitCondition {
    /// `None` if the request is waiting only for earlier requests.
    ticket: Option<PrefetchTicket>,
    /// The rows on which the request must not overtake earlier requests.
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Entry {
    work: ParkedWork,
    wait: WaitCondition,
    bytes: usize,
    since: Time,
    deadline: Time,
}

/// Work that is no longer parked.
#[derive(Debug)]
pub(crate) struct ResumedWork {
    pub(crate) work: ParkedWork,
    /// How long the work was parked. `None` if its deadline passed before its rows were prefetched.
    pub(crate) waited: Option<Duration>,
}

/// The parked requests of a node.
#[derive(Debug, Default)]
pub(crate) struct ParkedQueue {
    /// Keyed by a sequence number that increases in arrival order.
    entries: BTreeMap<u64, Entry>,
    last: u64,
    /// The sequence numbers of the entries that access each row.
    by_row: BTreeMap<Row, BTreeSet<u64>>,
    deadlines: BTreeSet<(Time, u64)>,
    bytes: usize,
}

impl ParkedQueue {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the earliest deadline of any parked request.
    pub(crate) fn expires_at(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Removes the first request after sequence number `after` that is ready or past its deadline,
    /// and advances `after` to that request.
    pub(crate) fn take_next(&mut self, now: Time, after: &mut u64) -> Option<ResumedWork> {
        let (number, _) = self.entries.range(*after + 1..).find(|(number, entry)| {
            entry.deadline <= now || self.is_ready(**number, &entry.wait)
        })?;
        *after = *number;
        let entry = self.remove(*after)?;
        Some(ResumedWork {
            work: entry.work,
            waited: (now < entry.deadline).then(|| now.since(entry.since)),
        })
    }

    /// Whether an entry's prefetch has finished and no earlier entry accesses any of its rows.
    fn is_ready(&self, number: u64, wait: &WaitCondition) -> bool {
        wait.ticket.as_ref().is_none_or(PrefetchTicket::is_done)
            && wait
                .rows
                .iter()
                .all(|row| self.by_row[row].first() == Some(&number))
    }

    /// Removes all client writes, and returns them in arrival order.
    pub(crate) fn take_writes(&mut self) -> Vec<RequestId> {
        let writes = self
            .entries
            .iter()
            .filter_map(|(number, entry)| match entry.work {
                ParkedWork::Write(id) => Some((*number, id)),
                ParkedWork::Replica(..) | ParkedWork::AdoptedLog(_) => None,
            });
        let (numbers, writes): (Vec<u64>, Vec<RequestId>) = writes.unzip();
        for number in numbers {
            self.remove(number);
        }
        writes
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let entry = self.entries.remove(&number)?;
        for row in &entry.wait.rows {
            if let Some(numbers) = self.by_row.get_mut(row)
                && numbers.remove(&number)
                && numbers.is_empty()
            {
                self.by_row.remove(row);
            }
        }
        self.deadlines.remove(&(entry.deadline, number));
        self.bytes -= entry.bytes;
        debug_assert_eq!(self.deadlines.len(), self.entries.len());
        debug_assert!(!self.entries.is_empty() || (self.bytes == 0 && self.by_row.is_empty()));
        Some(entry)
    }
}

impl NodeContext {
    /// Returns the rows in which a fallback looks up `keys`. They include the hints for all
    /// primaries, which earlier requests may create while this one is parked.
    pub(crate) fn fallback_rows<'a>(&self, vnode: VnodeId, keys: impl KeyIterator<'a>) -> Vec<Row> {
        let mut targets = self.primaries(vnode);
        targets.extend(self.replica.hints.targets(vnode));
        targets.sort_unstable();
        targets.dedup();
        hint_rows(&targets, vnode, keys)
    }

    /// Returns what a read or write of `keys` keys must wait for, or `None` if it can proceed now.
    /// `rows` returns the rows that it looks up, and `shortcut` may return a row that makes those
    /// lookups unnecessary. Both are called only if the request may have to wait.
    pub(crate) fn wait_condition_for_rows(
        &self,
        keys: usize,
        shortcut: impl FnOnce() -> Option<PrefetchSkipRule>,
        rows: impl FnOnce() -> Vec<Row>,
    ) -> Option<WaitCondition> {
        let is_prefetched = self.replica.disk.has_slow_reads() || keys > KEYS_WITHOUT_PREFETCH_MAX;
        if !is_prefetched && self.parked.entries.is_empty() {
            return None;
        }
        let rows = rows();
        let ticket = if is_prefetched {
            let targets = self.replica.records.request_targets(&rows, shortcut());
            self.replica.disk.prefetch(targets, Priority::Request)
        } else {
            None
        };
        let must_wait =
            ticket.is_some() || rows.iter().any(|row| self.parked.by_row.contains_key(row));
        must_wait.then_some(WaitCondition { ticket, rows })
    }

    /// Like [`NodeContext::wait_condition_for_rows`], for a maintenance request. Such a request is
    /// not ordered with others, because client requests would then have to wait behind it.
    pub(crate) fn background_wait_condition(
        &self,
        targets: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> Option<WaitCondition> {
        if !self.replica.disk.has_slow_reads() {
            return None;
        }
        let ticket = self
            .replica
            .disk
            .prefetch(targets(), Priority::Background)?;
        Some(WaitCondition {
            ticket: Some(ticket),
            rows: Vec::new(),
        })
    }

    /// Fails with `Overloaded` if the queue of parked work is full.
    pub(crate) fn check_park_capacity(&self) -> Result<(), Rejection> {
        let limits = &self.config.limits;
        let is_full = self.parked.len() >= limits.parked_max
            || self.parked.bytes >= limits.disk_backlog_bytes_max;
        if is_full {
            Err(Rejection::Overloaded)
        } else {
            Ok(())
        }
    }

    /// Parks work with a payload of `bytes` bytes. Call [`NodeContext::check_park_capacity`] first.
    pub(crate) fn park(
        &mut self,
        work: ParkedWork,
        wait: WaitCondition,
        mut bytes: usize,
        deadline: Time,
    ) {
        let parked = &mut self.parked;
        parked.last += 1;
        for row in &wait.rows {
            parked
                .by_row
                .entry(row.clone())
                .or_default()
                .insert(parked.last);
            bytes += ROW_BYTES + 3 * row.1.len();
        }
        parked.bytes += bytes;
        parked.deadlines.insert((deadline, parked.last));
        let entry = Entry {
            work,
            wait,
            bytes,
            since: self.now,
            deadline,
        };
        parked.entries.insert(parked.last, entry);
    }
}
