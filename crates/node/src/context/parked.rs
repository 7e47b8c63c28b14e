//! The wait queue for prefetch: requests are *parked* until their rows are cached. `node::prefetch`
//! parks and resumes them.
//!
//! *Invariant:* parked work has not begun. It is like a message that the network has delayed, and
//! passes all checks when it is resumed.
//!
//! *Invariant:* reads and writes of one key are resumed in the order of their arrival. So a request
//! is also parked if its rows are cached, but an earlier request for one of them is parked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{Header, Rejection, ReplicaRequest, RequestId, VnodeId};
use quorate_storage::{PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority, Row};

use crate::context::{NodeContext, Waiter};
use crate::time::Time;

/// A request with more keys is prefetched even if the disk does not count as slow. If its keys were
/// cold after all, it would stop the node for too long.
const KEYS_WITHOUT_PREFETCH_MAX: usize = 64;

/// The memory that one row of a parked request takes besides its key, in bytes.
const ROW_BYTES: usize = 128;

/// The parked work.
#[derive(Debug)]
pub(crate) enum ParkedWork {
    /// A client's write. The coordinator has its state.
    Write(RequestId),
    /// A request to this node's replica.
    Replica(Waiter, Box<(Header, ReplicaRequest)>),
    /// The log that a new owner has adopted, and is about to merge.
    AdoptedLog(VnodeId),
}

/// The reason why a request must wait.
#[derive(Debug)]
pub(crate) struct WaitCondition {
    /// `None` if it waits only for earlier requests.
    ticket: Option<PrefetchTicket>,
    /// The rows for which it keeps its order.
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
    /// How long it has waited. `None` if its deadline has come before its rows were prefetch.
    pub(crate) waited: Option<Duration>,
}

/// The parked requests of a node.
#[derive(Debug, Default)]
pub(crate) struct ParkedQueue {
    /// By a number that rises in the order of arrival.
    entries: BTreeMap<u64, Entry>,
    last: u64,
    /// The entries that name each row.
    by_row: BTreeMap<Row, BTreeSet<u64>>,
    deadlines: BTreeSet<(Time, u64)>,
    bytes: usize,
}

impl ParkedQueue {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The first deadline of a parked request.
    pub(crate) fn expires_at(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Takes the first request after number `after` that may continue, or whose deadline has come.
    /// Sets `after` to its number.
    pub(crate) fn take_next(&mut self, now: Time, after: &mut u64) -> Option<ResumedWork> {
        let is_ready = |number: u64, WaitCondition { ticket, rows }: &WaitCondition| {
            let is_first = |row| self.by_row[row].first() == Some(&number);
            ticket.as_ref().is_none_or(PrefetchTicket::is_done) && rows.iter().all(is_first)
        };
        let mut rest = self.entries.range(*after + 1..);
        let (number, _) =
            rest.find(|(number, entry)| entry.deadline <= now || is_ready(**number, &entry.wait))?;
        *after = *number;
        let entry = self.remove(*after)?;
        Some(ResumedWork {
            work: entry.work,
            waited: (now < entry.deadline).then(|| now.since(entry.since)),
        })
    }

    /// Takes all writes of clients, in the order of their arrival.
    pub(crate) fn take_writes(&mut self) -> Vec<RequestId> {
        let entries = self.entries.iter();
        let writes = entries.filter_map(|(number, entry)| match entry.work {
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
        Some(entry)
    }
}

impl NodeContext {
    /// What a read or write of this many keys has to wait for. `None` if it may continue now.
    /// `rows` names what it looks up. `shortcut` may name a row that is enough without them. Both
    /// are called only if the request may have to wait.
    pub(crate) fn wait_for_rows(
        &self,
        keys: usize,
        shortcut: impl FnOnce() -> Option<PrefetchSkipRule>,
        rows: impl FnOnce() -> Vec<Row>,
    ) -> Option<WaitCondition> {
        let is_prefetched = self.replica.has_slow_reads() || keys > KEYS_WITHOUT_PREFETCH_MAX;
        if !is_prefetched && self.parked.entries.is_empty() {
            return None;
        }
        let rows = rows();
        let wanted = || self.replica.request_targets(&rows, shortcut());
        let prefetch = || self.replica.prefetch(wanted(), Priority::Request);
        let ticket = is_prefetched.then(prefetch).flatten();
        let is_behind = || rows.iter().any(|row| self.parked.by_row.contains_key(row));
        (ticket.is_some() || is_behind()).then_some(WaitCondition { ticket, rows })
    }

    /// Like [`NodeContext::wait_for_rows`], for a request of maintenance. It keeps no order,
    /// because requests of clients would have to wait behind it.
    pub(crate) fn wait_in_background(
        &self,
        wanted: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> Option<WaitCondition> {
        let ticket = self
            .replica
            .has_slow_reads()
            .then(|| self.replica.prefetch(wanted(), Priority::Background))??;
        Some(WaitCondition {
            ticket: Some(ticket),
            rows: Vec::new(),
        })
    }

    /// Rejects if no more work may be parked.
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

    /// Parks work whose data has this many bytes. Call [`NodeContext::check_park_capacity`] first.
    pub(crate) fn park(
        &mut self,
        work: ParkedWork,
        wait: WaitCondition,
        bytes: usize,
        deadline: Time,
    ) {
        let parked = &mut self.parked;
        parked.last += 1;
        let mut bytes = bytes;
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
