//! The transaction queues of a machine, one per owner and hash tag, with flat combining (Hendler et
//! al., 2010).
//!
//! The frontend of a queue's first transaction has the *turn*: it runs the next batch, which also
//! contains the transactions of its colocated nodes. No task outlives its node, so a node can
//! restart at any time. Each frontend has its own thread, which may also hang. The turn is
//! therefore a lease, and waiting connections evict a frontend that does not renew it.
//!
//! *Invariant:* if a frontend loses its turn during a batch, the batch's transactions end with an
//! unknown outcome and never run again, because their commit may have been sent.
//!
//! With a queue per frontend, their batches on a hot key would conflict. A fixed node per hash tag
//! would need its own failure detector. The price is that a busy node delays the hash tags whose
//! turn it has.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_redis::Error;
use quorate_script::Owner;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::batch::{BatchOutcome, BatchPolicy, TransactionResult};
use super::transaction::OptimisticTransaction;

/// How often a turn is renewed, and how often a waiting connection checks it.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);
/// How long a turn lasts without a renewal. An eviction follows one [`RENEWAL_INTERVAL`] later. The
/// sum must be well below the transaction timeout, so that the transactions behind a hung node run.
const LEASE_TIME: Duration = Duration::from_millis(1_100);
/// The minimum time between two warnings about evictions.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a transaction queue by its owner (credential and bucket) and hash tag.
pub(super) type QueueId = (Owner, Bytes);

/// Identifies a frontend among its colocated nodes. A node that restarts gets a new id.
pub(crate) type FrontendId = i64;

/// The queued transactions, per owner and hash tag.
#[derive(Default)]
pub(crate) struct TransactionQueues(Mutex<QueueTable>);

#[derive(Default)]
struct QueueTable {
    /// A queue exists as long as it has transactions, or a [`Turn`] is taken.
    queues: HashMap<QueueId, Queue>,
    /// The number of turns taken so far.
    turns: u64,
    /// When an eviction was last logged.
    warned_at: Option<Instant>,
}

struct Queue {
    transactions: VecDeque<QueuedTransaction>,
    /// How many transactions at the front belong to the batch in flight.
    running: usize,
    /// The frontend that has the turn.
    frontend: FrontendId,
    turn: TurnState,
    lease: Lease,
    policy: BatchPolicy,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TurnState {
    /// No connection of the frontend has taken the turn yet.
    Offered,
    /// The [`Turn`] with this number exists.
    Taken(u64),
}

#[derive(Clone, Copy)]
enum Lease {
    RenewedAt(Instant),
    /// A colocated node noticed at this time that a renewal is missing.
    OverdueAt(Instant),
}

impl Lease {
    fn new() -> Lease {
        Lease::RenewedAt(Instant::now())
    }

    /// Returns whether the lease has ended. That takes two checks, because after a pause of the
    /// whole process, the first one may come before a healthy frontend could renew.
    fn check_expiry(&mut self, now: Instant) -> bool {
        match *self {
            Lease::RenewedAt(time) => {
                if now.duration_since(time) > LEASE_TIME {
                    *self = Lease::OverdueAt(now);
                }
                false
            }
            Lease::OverdueAt(time) => now.duration_since(time) >= RENEWAL_INTERVAL,
        }
    }
}

struct QueuedTransaction {
    transaction: Arc<OptimisticTransaction>,
    frontend: FrontendId,
    /// Tells the connection that its frontend has the turn.
    wakeup: Arc<Notify>,
    /// Dropping it reports an unknown outcome.
    reply_to: oneshot::Sender<Completion>,
    /// The extra reads of the batches that began with this transaction.
    extra_reads: usize,
}

/// A transaction's result, and the key reads that its client has yet to be charged for.
type Completion = (TransactionResult, usize);

impl QueuedTransaction {
    fn complete(self, result: TransactionResult) {
        // Ignore a send error, which means that the connection's node has stopped.
        let _ = self.reply_to.send((result, self.extra_reads));
    }
}

/// The error for the transactions of a frontend that has lost its turn.
pub(super) fn turn_lost() -> Error {
    let message = "outcome unknown: the node that ran the transaction stopped or did not respond";
    Error::Unconfirmed(message.into())
}

/// The error for the transactions of an evicted frontend that were in no batch.
fn not_started() -> Error {
    let message = "script or transaction not started: the node did not respond in time; no \
                   changes were applied";
    Error::Unavailable(message.into())
}

impl TransactionQueues {
    fn lock(&self) -> MutexGuard<'_, QueueTable> {
        // Nothing panics or blocks under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues one connection's transactions, and waits for their results. Calls `start` whenever
    /// the connection takes the turn for its frontend. Also returns the key reads that the
    /// connection must be charged for.
    pub(super) async fn submit(
        self: &Arc<Self>,
        id: QueueId,
        frontend: FrontendId,
        transactions: Vec<OptimisticTransaction>,
        start: impl Fn(Turn),
    ) -> (Vec<TransactionResult>, usize) {
        let mut waiter = Waiter {
            queues: self,
            id,
            frontend,
            wakeup: Arc::default(),
            is_done: false,
        };
        let (receivers, turn) = waiter.enqueue(transactions);
        if let Some(turn) = turn {
            start(turn);
        }
        let mut results = Vec::with_capacity(receivers.len());
        let mut extra_reads = 0;
        for mut receiver in receivers {
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut receiver => break result,
                    () = waiter.wakeup.notified() => {}
                    () = tokio::time::sleep(RENEWAL_INTERVAL) => {}
                }
                waiter.evict_stalled_holder();
                let turn = waiter.try_take_turn(&mut self.lock());
                if let Some(turn) = turn {
                    start(turn);
                }
            };
            let (result, reads) = result.unwrap_or_else(|_| (Err(turn_lost()), 0));
            results.push(result);
            extra_reads += reads;
        }
        waiter.is_done = true;
        (results, extra_reads)
    }
}

impl QueueTable {
    /// Ends a queue's turn, and with it the batch in flight, if any. Offers the next turn to the
    /// frontend of the first transaction, or removes the queue if it is empty.
    fn pass_turn(&mut self, id: &QueueId) {
        let Some(queue) = self.queues.get_mut(id) else {
            return;
        };
        queue.transactions.drain(..queue.running);
        queue.running = 0;
        // A connection that has closed during a batch could not withdraw from it.
        while let Some(first) = queue.transactions.front()
            && first.reply_to.is_closed()
        {
            queue.transactions.pop_front();
        }
        let Some(first) = queue.transactions.front() else {
            self.queues.remove(id);
            return;
        };
        queue.frontend = first.frontend;
        queue.turn = TurnState::Offered;
        queue.lease = Lease::new();
        first.wakeup.notify_one();
    }
}

impl Queue {
    /// Removes and returns the matching transactions, except those of the batch in flight.
    fn remove_waiting(
        &mut self,
        matches: impl Fn(&QueuedTransaction) -> bool,
    ) -> VecDeque<QueuedTransaction> {
        let waiting = self.transactions.drain(self.running..);
        let (removed, mut kept) = waiting.partition(matches);
        self.transactions.append(&mut kept);
        removed
    }
}

/// A connection that waits for its transactions. Dropping it withdraws those that have not started.
struct Waiter<'a> {
    queues: &'a Arc<TransactionQueues>,
    id: QueueId,
    frontend: FrontendId,
    wakeup: Arc<Notify>,
    is_done: bool,
}

impl Waiter<'_> {
    /// Appends transactions to the queue. Returns the receivers of their results, and the turn if
    /// the connection has taken it.
    fn enqueue(
        &self,
        transactions: Vec<OptimisticTransaction>,
    ) -> (Vec<oneshot::Receiver<Completion>>, Option<Turn>) {
        let queued = transactions.into_iter().map(|transaction| {
            let (reply_to, receiver) = oneshot::channel();
            let queued = QueuedTransaction {
                transaction: Arc::new(transaction),
                frontend: self.frontend,
                wakeup: Arc::clone(&self.wakeup),
                reply_to,
                extra_reads: 0,
            };
            (queued, receiver)
        });
        let (mut transactions, receivers): (VecDeque<_>, Vec<_>) = queued.unzip();
        let mut table = self.queues.lock();
        let entry = table.queues.entry(self.id.clone());
        let queue = entry.or_insert_with(|| Queue {
            transactions: VecDeque::new(),
            running: 0,
            frontend: self.frontend,
            turn: TurnState::Offered,
            lease: Lease::new(),
            policy: BatchPolicy::default(),
        });
        queue.transactions.append(&mut transactions);
        (receivers, self.try_take_turn(&mut table))
    }

    /// Passes the turn on if a colocated node has it, and its lease has ended.
    fn evict_stalled_holder(&self) {
        let now = Instant::now();
        let mut table = self.queues.lock();
        let Some(queue) = table.queues.get_mut(&self.id) else {
            return;
        };
        let stalled = queue.frontend;
        if stalled == self.frontend || !queue.lease.check_expiry(now) {
            return;
        }
        let unknown = queue.running;
        // Reject its other transactions, because each could bring it another turn.
        let rejected = queue.remove_waiting(|queued| queued.frontend == stalled);
        table.pass_turn(&self.id);
        table
            .warned_at
            .take_if(|time| now.duration_since(*time) > WARNING_INTERVAL);
        let should_warn = table.warned_at.is_none();
        table.warned_at.get_or_insert(now);
        drop(table);
        if should_warn {
            tracing::warn!(
                unknown,
                rejected = rejected.len(),
                "failed Redis transactions: another node of this machine did not respond; \
                 suppressing repeats for a minute"
            );
        }
        for queued in rejected {
            queued.complete(Err(not_started()));
        }
    }

    /// Takes the turn if it is offered to this frontend.
    fn try_take_turn(&self, table: &mut QueueTable) -> Option<Turn> {
        let queue = table.queues.get_mut(&self.id)?;
        if queue.frontend != self.frontend || queue.turn != TurnState::Offered {
            return None;
        }
        table.turns += 1;
        queue.turn = TurnState::Taken(table.turns);
        queue.lease = Lease::new();
        Some(Turn {
            queues: Arc::clone(self.queues),
            id: self.id.clone(),
            number: table.turns,
        })
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let mut table = self.queues.lock();
        let Some(queue) = table.queues.get_mut(&self.id) else {
            return;
        };
        queue.remove_waiting(|queued| Arc::ptr_eq(&queued.wakeup, &self.wakeup));
        if queue.turn == TurnState::Offered && queue.frontend == self.frontend {
            table.pass_turn(&self.id);
        }
    }
}

/// A frontend's right to run a queue's batches. Dropping it passes the turn on.
pub(super) struct Turn {
    queues: Arc<TransactionQueues>,
    id: QueueId,
    number: u64,
}

impl Turn {
    pub(super) fn hash_tag(&self) -> &Bytes {
        &self.id.1
    }

    /// Returns the queue, unless the turn was lost.
    fn queue<'a>(&self, table: &'a mut QueueTable) -> Option<&'a mut Queue> {
        let queue = table.queues.get_mut(&self.id)?;
        (queue.turn == TurnState::Taken(self.number)).then_some(queue)
    }

    /// Whether the frontend still has the turn.
    pub(super) fn is_held(&self) -> bool {
        self.queue(&mut self.queues.lock()).is_some()
    }

    /// Extends the lease.
    pub(super) fn renew(&self) {
        if let Some(queue) = self.queue(&mut self.queues.lock()) {
            queue.lease = Lease::new();
        }
    }

    /// Starts a batch, and returns its transactions. Returns `None` if the turn is over, because
    /// the queue does not begin with a transaction of this frontend.
    ///
    /// A frontend whose node is not ready gets only its own transactions, and no renewal.
    pub(super) fn start_batch(
        &self,
        is_ready: bool,
    ) -> Option<(Vec<Arc<OptimisticTransaction>>, BatchPolicy)> {
        let mut table = self.queues.lock();
        let queue = self.queue(&mut table)?;
        if queue.transactions.front()?.frontend != queue.frontend {
            return None;
        }
        let batch: Vec<_> = queue
            .transactions
            .iter()
            .take(queue.policy.transactions_max)
            .take_while(|queued| is_ready || queued.frontend == queue.frontend)
            .map(|queued| Arc::clone(&queued.transaction))
            .collect();
        queue.running = batch.len();
        if is_ready {
            queue.lease = Lease::new();
        }
        Some((batch, queue.policy))
    }

    /// Ends a batch. Dequeues one transaction per result, and sends it that result. The others were
    /// not applied, and remain queued.
    pub(super) fn end_batch(&self, outcome: BatchOutcome, policy: BatchPolicy) {
        let results = outcome.results;
        let finished: Vec<_> = {
            let mut table = self.queues.lock();
            let Some(queue) = self.queue(&mut table) else {
                return;
            };
            queue.running = 0;
            queue.policy = policy;
            queue.transactions[0].extra_reads += outcome.extra_reads;
            queue.transactions.drain(..results.len()).collect()
        };
        for (queued, result) in finished.into_iter().zip(results) {
            queued.complete(result);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut table = self.queues.lock();
        if self.queue(&mut table).is_some() {
            table.pass_turn(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_only_if_it_stays_overdue() {
        let mut lease = Lease::new();
        let after_pause = Instant::now() + 10 * LEASE_TIME;
        assert!(!lease.check_expiry(after_pause));
        assert!(!lease.check_expiry(after_pause + RENEWAL_INTERVAL / 2));
        assert!(lease.check_expiry(after_pause + RENEWAL_INTERVAL));
    }
}
