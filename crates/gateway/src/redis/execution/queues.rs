//! The transaction queues of a machine, one per owner and hash tag, with flat combining (Hendler et
//! al., 2010).
//!
//! The frontend of a queue's first transaction has the *turn*: it runs the next batch, which also
//! contains the transactions of its siblings. No task outlives its node, so a node can restart at
//! any time. Each frontend has its own thread, which may also hang. The turn is therefore a lease,
//! and waiting connections evict a frontend that does not renew it.
//!
//! *Invariant:* if a frontend loses its turn during a batch, the batch's transactions end with an
//! unknown outcome and never run again, because their commit may have been sent.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_redis::Error;
use quorate_script::Owner;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::batch::{BatchPolicy, TransactionResult};
use super::transaction::OptimisticTransaction;

/// How often a turn is renewed, and how often a waiting connection checks it.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);
/// How long a turn lasts without a renewal. It must be well below the transaction timeout, so that
/// the transactions behind a hung node still run.
const LEASE_TIME: Duration = Duration::from_millis(1_500);

/// Identifies a transaction queue by its owner (credential and bucket) and hash tag.
pub(super) type QueueId = (Owner, Bytes);

/// Identifies a frontend among its siblings. A node that restarts gets a new id.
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
}

struct Queue {
    transactions: VecDeque<QueuedTransaction>,
    /// How many transactions at the front belong to the batch in flight.
    running: usize,
    /// The frontend that has the turn.
    frontend: FrontendId,
    /// The number of the [`Turn`]. `None` until the frontend takes it.
    turn: Option<u64>,
    renewed_at: Instant,
    policy: BatchPolicy,
}

struct QueuedTransaction {
    transaction: Arc<OptimisticTransaction>,
    frontend: FrontendId,
    /// Tells the connection that its frontend has the turn.
    wakeup: Arc<Notify>,
    /// Dropping it reports an unknown outcome.
    reply_to: oneshot::Sender<TransactionResult>,
}

/// The error for the transactions of a frontend that has lost its turn.
pub(super) fn turn_lost() -> Error {
    let message = "outcome unknown: the node that ran the transaction stopped or did not respond";
    Error::Unconfirmed(message.into())
}

impl TransactionQueues {
    fn lock(&self) -> MutexGuard<'_, QueueTable> {
        // Nothing panics or blocks under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues one connection's transactions, and waits for their results. Calls `start` whenever
    /// the connection takes the turn for its frontend.
    pub(super) async fn submit(
        self: &Arc<Self>,
        id: QueueId,
        frontend: FrontendId,
        transactions: Vec<OptimisticTransaction>,
        start: impl Fn(Turn),
    ) -> Vec<TransactionResult> {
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
        for mut receiver in receivers {
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut receiver => break result,
                    () = waiter.wakeup.notified() => {}
                    () = tokio::time::sleep(RENEWAL_INTERVAL) => {}
                }
                let turn = waiter.try_take_turn(&mut self.lock());
                if let Some(turn) = turn {
                    start(turn);
                }
            };
            results.push(result.unwrap_or_else(|_| Err(turn_lost())));
        }
        waiter.is_done = true;
        results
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
        queue.turn = None;
        queue.renewed_at = Instant::now();
        first.wakeup.notify_one();
    }
}

impl Queue {
    /// Removes the matching transactions, except those of the batch in flight.
    fn remove_waiting(&mut self, matches: impl Fn(&QueuedTransaction) -> bool) {
        let mut waiting = self.transactions.split_off(self.running);
        waiting.retain(|queued| !matches(queued));
        self.transactions.append(&mut waiting);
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
    ) -> (Vec<oneshot::Receiver<TransactionResult>>, Option<Turn>) {
        let queued = transactions.into_iter().map(|transaction| {
            let (reply_to, receiver) = oneshot::channel();
            let queued = QueuedTransaction {
                transaction: Arc::new(transaction),
                frontend: self.frontend,
                wakeup: Arc::clone(&self.wakeup),
                reply_to,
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
            turn: None,
            renewed_at: Instant::now(),
            policy: BatchPolicy::default(),
        });
        queue.transactions.append(&mut transactions);
        (receivers, self.try_take_turn(&mut table))
    }

    /// Takes the turn if it is offered to this frontend. Evicts a sibling whose lease has expired.
    fn try_take_turn(&self, table: &mut QueueTable) -> Option<Turn> {
        let queue = table.queues.get_mut(&self.id)?;
        if queue.frontend != self.frontend {
            if queue.renewed_at.elapsed() > LEASE_TIME {
                // Remove its other transactions too, or it would get the next turn as well.
                let stalled = queue.frontend;
                queue.remove_waiting(|queued| queued.frontend == stalled);
                table.pass_turn(&self.id);
            }
            return None;
        }
        if queue.turn.is_some() {
            return None;
        }
        table.turns += 1;
        queue.turn = Some(table.turns);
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
        if queue.turn.is_none() && queue.frontend == self.frontend {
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
        (queue.turn == Some(self.number)).then_some(queue)
    }

    /// Whether the frontend still has the turn.
    pub(super) fn is_held(&self) -> bool {
        self.queue(&mut self.queues.lock()).is_some()
    }

    /// Extends the lease.
    pub(super) fn renew(&self) {
        if let Some(queue) = self.queue(&mut self.queues.lock()) {
            queue.renewed_at = Instant::now();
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
            queue.renewed_at = Instant::now();
        }
        Some((batch, queue.policy))
    }

    /// Ends a batch. Dequeues one transaction per result, and sends it that result. The others were
    /// not applied, and remain queued.
    pub(super) fn end_batch(&self, results: Vec<TransactionResult>, policy: BatchPolicy) {
        let finished: Vec<_> = {
            let mut table = self.queues.lock();
            let Some(queue) = self.queue(&mut table) else {
                return;
            };
            queue.running = 0;
            queue.policy = policy;
            queue.transactions.drain(..results.len()).collect()
        };
        for (queued, result) in finished.into_iter().zip(results) {
            // Ignore a send error, which means that the connection's node has stopped.
            let _ = queued.reply_to.send(result);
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
