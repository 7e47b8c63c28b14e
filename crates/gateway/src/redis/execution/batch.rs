//! Runs optimistic transactions in batches (group commit).
//!
//! Transactions of one credential that are queued for the same hash tag form a *batch*. The batch
//! reads each key once, after all its transactions have arrived, and runs them sequentially on one
//! read set. A single write then stores their changes, on condition that the keys are unchanged,
//! and only then are replies sent. After a conflict, the next batch retries the transactions while
//! holding a reservation at the first replica, which makes other clients wait.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_redis::Error;
use quorate_script::{Owner, Pool};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::read_set::{AHEAD_MAX, CommitOutcome, ReadSet};
use super::scripts::{ScriptEngine, deadline_exceeded, script_owner};
use super::transaction::{OptimisticTransaction, SLICE_MAX, TransactionError, TransactionReplies};
use super::watch::check_versions;
use crate::shared::run_queue;

/// The maximum number of transactions per batch.
const TRANSACTIONS_MAX: usize = 1_000;

/// The delay before retrying a batch that conflicted despite its reservation.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The outcome of a transaction.
pub(super) type TransactionResult = Result<TransactionReplies, Error>;

struct QueuedTransaction {
    transaction: OptimisticTransaction,
    reply_to: oneshot::Sender<TransactionResult>,
}

/// Identifies a transaction queue by its owner (credential and bucket) and hash tag.
type QueueId = (Owner, Bytes);

/// The transactions queued for the next batch, per hash tag. An entry exists as long as the task
/// for its hash tag is running.
#[derive(Default)]
struct TransactionQueues(Mutex<HashMap<QueueId, VecDeque<QueuedTransaction>>>);

impl TransactionQueues {
    fn lock(&self) -> MutexGuard<'_, HashMap<QueueId, VecDeque<QueuedTransaction>>> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves newly queued transactions to the end of `transactions`, which holds those left over
    /// from the previous batch. If `transactions` is still empty, removes the queue and returns
    /// false.
    fn try_refill_batch(
        &self,
        id: &QueueId,
        transactions: &mut VecDeque<QueuedTransaction>,
    ) -> bool {
        let mut queues = self.lock();
        if let Some(queue) = queues.get_mut(id) {
            transactions
                .extend(queue.drain(..queue.len().min(TRANSACTIONS_MAX - transactions.len())));
        }
        if transactions.is_empty() {
            queues.remove(id);
        }
        !transactions.is_empty()
    }
}

/// Runs the optimistic transactions of all connections.
pub(crate) struct Executor {
    pub(crate) scripts: ScriptEngine,
    queues: TransactionQueues,
}

impl Executor {
    pub(crate) fn new(scripts: ScriptEngine) -> Executor {
        Executor {
            scripts,
            queues: TransactionQueues::default(),
        }
    }

    /// Runs one caller's transactions on a hash tag, in order. If `hash_tag` is `None`, there is a
    /// single transaction, whose first key determines the hash tag.
    pub(super) async fn run(
        self: &Arc<Self>,
        hash_tag: Option<Bytes>,
        transactions: Vec<OptimisticTransaction>,
    ) -> Vec<TransactionResult> {
        let caller = Arc::clone(&transactions[0].caller);
        let queued = transactions.into_iter().map(|transaction| {
            let (reply_to, receiver) = oneshot::channel();
            let queued = QueuedTransaction {
                transaction,
                reply_to,
            };
            (queued, receiver)
        });
        let (mut transactions, receivers): (VecDeque<_>, Vec<_>) = queued.unzip();
        if let Some(hash_tag) = hash_tag {
            let mut queues = self.queues.lock();
            match queues.entry((script_owner(&caller), hash_tag)) {
                Entry::Occupied(mut queue) => queue.get_mut().append(&mut transactions),
                Entry::Vacant(entry) => {
                    let serve = Arc::clone(self).serve_hash_tag(entry.key().clone());
                    tokio::spawn(run_queue::schedule_in_current_connection(serve));
                    entry.insert(transactions);
                }
            }
        } else {
            let mut batcher = Batcher::new(None, transactions);
            while !batcher.transactions.is_empty() {
                batcher.run_batch(&self.scripts.pool).await;
            }
        }
        let mut results = Vec::with_capacity(receivers.len());
        for receiver in receivers {
            let message = "outcome unknown: server is shutting down";
            results.push(
                receiver
                    .await
                    .unwrap_or(Err(Error::Unconfirmed(message.into()))),
            );
        }
        results
    }

    /// Runs batches for a hash tag until its queue is empty.
    async fn serve_hash_tag(self: Arc<Self>, id: QueueId) {
        let mut batcher = Batcher::new(Some(id.1.clone()), VecDeque::new());
        while self.queues.try_refill_batch(&id, &mut batcher.transactions) {
            batcher.run_batch(&self.scripts.pool).await;
        }
    }
}

/// Runs the batches of one hash tag.
struct Batcher {
    hash_tag: Option<Bytes>,
    transactions: VecDeque<QueuedTransaction>,
    takes_reservation: bool,
    /// The maximum number of transactions in the next batch.
    transactions_max: usize,
}

impl Batcher {
    fn new(hash_tag: Option<Bytes>, transactions: VecDeque<QueuedTransaction>) -> Batcher {
        Batcher {
            hash_tag,
            transactions,
            takes_reservation: false,
            transactions_max: TRANSACTIONS_MAX,
        }
    }

    /// Runs one batch, and responds to the transactions that completed.
    async fn run_batch(&mut self, pool: &Pool) {
        let now = Instant::now();
        let expired = self
            .transactions
            .iter()
            .take_while(|queued| queued.transaction.deadline <= now)
            .count();
        self.respond(vec![Err(deadline_exceeded()); expired]);
        let Some(QueuedTransaction {
            transaction: first, ..
        }) = self.transactions.front()
        else {
            return;
        };
        let caller = Arc::clone(&first.caller);
        // Mark the batch as in flight for the run queue, because other clients may be waiting for
        // its reservation.
        let _in_flight = caller.backend.mark_in_flight();
        let mut read_set = ReadSet::new(
            &caller,
            &first.memory,
            self.hash_tag.clone(),
            self.takes_reservation,
        );
        let results = self.run_transactions(&mut read_set, pool).await;
        let count = results.len();
        let reads = read_set.read_count();
        let has_writes = read_set.has_writes();
        let commit = read_set.commit().await;
        if !matches!(commit, Ok(CommitOutcome::Done)) {
            for (queued, result) in self.transactions.iter().zip(&results) {
                let replies = result.as_ref().ok().and_then(Option::as_ref);
                queued
                    .transaction
                    .release_replies(replies.map_or(&[], Vec::as_slice));
                // Check watched keys before a retry, because the retry's read set would not reveal
                // a key that was created and deleted in between.
                if let Some(watch) = &queued.transaction.watch
                    && replies.is_some()
                    && matches!(commit, Ok(CommitOutcome::KeyChanged))
                {
                    check_versions(watch, &caller, &queued.transaction.memory).await;
                }
            }
        }
        match commit {
            Ok(CommitOutcome::Done) => {
                self.takes_reservation &= has_writes;
                self.transactions_max = TRANSACTIONS_MAX.min(2 * self.transactions_max);
                self.respond(results);
            }
            Ok(CommitOutcome::KeyChanged) if self.takes_reservation => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            Ok(CommitOutcome::KeyChanged) => self.takes_reservation = true,
            Ok(CommitOutcome::TooLarge(_)) if count > 1 => self.transactions_max = count / 2,
            Ok(CommitOutcome::TooLarge(error)) | Err(error) => {
                self.respond(vec![Err(error); count])
            }
        }
        // Charge each key read to the credential's rate limit, except for one read per transaction,
        // which was charged earlier.
        for _ in count..reads {
            caller.wait_for_quota().await;
        }
    }

    /// Runs transactions from the front of the queue, at least one.
    async fn run_transactions(
        &self,
        read_set: &mut ReadSet<'_>,
        pool: &Pool,
    ) -> Vec<TransactionResult> {
        let transactions = self
            .transactions
            .iter()
            .take(self.transactions_max)
            .map(|queued| &queued.transaction);
        let mut results = Vec::new();
        let mut runner = None;
        let slice_end = Instant::now() + SLICE_MAX;
        for (index, transaction) in transactions.clone().enumerate() {
            let mut keys = transaction.keys().take(AHEAD_MAX);
            if self.hash_tag.is_some() && keys.any(|key| !read_set.has_read(key)) {
                let upcoming_keys: Vec<_> = transactions
                    .clone()
                    .skip(index)
                    .flat_map(OptimisticTransaction::keys)
                    .take(TRANSACTIONS_MAX)
                    .collect();
                read_set.read_ahead(&upcoming_keys).await;
            }
            let writes_before = read_set.write_count();
            let error = match transaction.run(read_set, pool, &mut runner).await {
                Ok(replies) => {
                    results.push(Ok(replies));
                    if Instant::now() > slice_end {
                        break;
                    }
                    continue;
                }
                // Earlier transactions may have used up the limits, so retry this one at the start
                // of the next batch.
                Err(TransactionError::Aborted(_)) if !results.is_empty() => None,
                Err(TransactionError::Aborted(error) | TransactionError::Failed(error)) => {
                    Some(error)
                }
            };
            // Fail only this transaction, but end the batch, because the snapshots still contain
            // the failed transaction's changes.
            results.extend(error.map(Err));
            read_set.discard_writes_after(writes_before);
            break;
        }
        results
    }

    /// Dequeues one transaction per result, and sends it that result.
    fn respond(&mut self, results: Vec<TransactionResult>) {
        for (queued, result) in self.transactions.drain(..results.len()).zip(results) {
            // Ignore a send error: the pipeline drops the receiver only when the process is
            // exiting.
            let _ = queued.reply_to.send(result);
        }
    }
}
