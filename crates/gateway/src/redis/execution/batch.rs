//! Runs optimistic transactions in batches (group commit).
//!
//! The transactions of one credential that wait for the same hash tag run in *batches*. A batch
//! reads each key once, after all of its transactions have arrived. They run one after the other on
//! one read set. Then one write stores what all of them have changed, on condition that the keys
//! are unchanged. Only then do they get their replies. If a key has changed, the next batch runs
//! them again, and takes a reservation at the first replica, so that other clients wait.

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
use super::scripts::{ScriptEngine, deadline_exceeded, owner_of};
use super::transaction::{OptimisticTransaction, SLICE_MAX, TransactionError, TransactionReplies};
use super::watch::check_versions;
use crate::shared::run_queue;

/// A batch takes at most so many transactions.
const TRANSACTIONS_MAX: usize = 1_000;

/// The pause before a batch is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The outcome of a transaction.
pub(super) type TransactionResult = Result<TransactionReplies, Error>;

struct QueuedTransaction {
    transaction: OptimisticTransaction,
    reply_to: oneshot::Sender<TransactionResult>,
}

/// The owner of a queue of transactions, and their hash tag.
type QueueId = (Owner, Bytes);

/// The transactions that wait for the next batch of each hash tag. A hash tag is here as long as
/// its task runs.
#[derive(Default)]
struct TransactionQueues(Mutex<HashMap<QueueId, VecDeque<QueuedTransaction>>>);

impl TransactionQueues {
    fn lock(&self) -> MutexGuard<'_, HashMap<QueueId, VecDeque<QueuedTransaction>>> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the transactions that have arrived for a hash tag behind the transactions that are
    /// left from the last batch. Returns false and forgets the hash tag if there are none at all.
    fn refill(&self, id: &QueueId, transactions: &mut VecDeque<QueuedTransaction>) -> bool {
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

    /// Runs the transactions of one caller on one hash tag in order. Without a hash tag, there is
    /// one transaction, and its first key decides the hash tag.
    pub(super) async fn run(
        self: &Arc<Self>,
        hash_tag: Option<Bytes>,
        transactions: Vec<OptimisticTransaction>,
    ) -> Vec<TransactionResult> {
        let caller = Arc::clone(&transactions[0].caller);
        let waiting = transactions.into_iter().map(|transaction| {
            let (reply_to, ended) = oneshot::channel();
            let waiting = QueuedTransaction {
                transaction,
                reply_to,
            };
            (waiting, ended)
        });
        let (mut transactions, responses): (VecDeque<_>, Vec<_>) = waiting.unzip();
        if let Some(hash_tag) = hash_tag {
            let mut queues = self.queues.lock();
            match queues.entry((owner_of(&caller), hash_tag)) {
                Entry::Occupied(mut queue) => queue.get_mut().append(&mut transactions),
                Entry::Vacant(place) => {
                    let serve = Arc::clone(self).serve_hash_tag(place.key().clone());
                    tokio::spawn(run_queue::inherit(serve));
                    place.insert(transactions);
                }
            }
        } else {
            let mut batcher = Batcher::new(None, transactions);
            while !batcher.transactions.is_empty() {
                batcher.next(&self.scripts.pool).await;
            }
        }
        let mut all = Vec::with_capacity(responses.len());
        for ended in responses {
            let why = "outcome unknown: server is shutting down";
            all.push(ended.await.unwrap_or(Err(Error::Unconfirmed(why.into()))));
        }
        all
    }

    /// Runs batches on a hash tag until no transaction waits for it.
    async fn serve_hash_tag(self: Arc<Self>, id: QueueId) {
        let mut batcher = Batcher::new(Some(id.1.clone()), VecDeque::new());
        while self.queues.refill(&id, &mut batcher.transactions) {
            batcher.next(&self.scripts.pool).await;
        }
    }
}

/// Runs the batches of one hash tag.
struct Batcher {
    hash_tag: Option<Bytes>,
    transactions: VecDeque<QueuedTransaction>,
    takes_reservation: bool,
    /// The next batch runs at most so many transactions.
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

    /// Runs one batch, and responds to the transactions that have ended.
    async fn next(&mut self, pool: &Pool) {
        let (now, transactions) = (Instant::now(), self.transactions.iter());
        let late = transactions
            .take_while(|one| one.transaction.deadline <= now)
            .count();
        self.respond(vec![Err(deadline_exceeded()); late]);
        let Some(QueuedTransaction {
            transaction: first, ..
        }) = self.transactions.front()
        else {
            return;
        };
        let caller = Arc::clone(&first.caller);
        // Other clients may wait for the reservation of this batch.
        let _begun = caller.backend.begin();
        let mut read_set = ReadSet::new(
            &caller,
            &first.memory,
            self.hash_tag.clone(),
            self.takes_reservation,
        );
        let ended = self.run_transactions(&mut read_set, pool).await;
        let (count, reads, has_writes) = (ended.len(), read_set.reads(), read_set.has_writes());
        let commit = read_set.commit().await;
        if !matches!(commit, Ok(CommitOutcome::Done)) {
            for (one, ended) in self.transactions.iter().zip(&ended) {
                let replies = ended.as_ref().ok().and_then(Option::as_ref);
                one.transaction.release(replies.map_or(&[], Vec::as_slice));
                // The next batch would not see in its read set that a value came and went.
                if let Some(watch) = &one.transaction.watch
                    && replies.is_some()
                    && matches!(commit, Ok(CommitOutcome::KeyChanged))
                {
                    check_versions(watch, &caller, &one.transaction.memory).await;
                }
            }
        }
        match commit {
            Ok(CommitOutcome::Done) => {
                self.takes_reservation &= has_writes;
                self.transactions_max = TRANSACTIONS_MAX.min(2 * self.transactions_max);
                self.respond(ended);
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
        // Each key counts for the rate of the credential. Each transaction has paid for one.
        for _ in count..reads {
            caller.wait_for_quota().await;
        }
    }

    /// Runs the first transactions, at least one.
    async fn run_transactions(
        &self,
        read_set: &mut ReadSet<'_>,
        pool: &Pool,
    ) -> Vec<TransactionResult> {
        let transactions = self
            .transactions
            .iter()
            .take(self.transactions_max)
            .map(|one| &one.transaction);
        let (mut ended, mut runner) = (Vec::new(), None);
        let until = Instant::now() + SLICE_MAX;
        for (at, transaction) in transactions.clone().enumerate() {
            let mut named = transaction.keys().take(AHEAD_MAX);
            if self.hash_tag.is_some() && named.any(|key| !read_set.has_read(key)) {
                let next = transactions
                    .clone()
                    .skip(at)
                    .flat_map(OptimisticTransaction::keys)
                    .take(TRANSACTIONS_MAX);
                read_set.read_ahead(&Vec::from_iter(next)).await;
            }
            let writes_before = read_set.writes();
            let error = match transaction.run(read_set, pool, &mut runner).await {
                Ok(replies) => {
                    ended.push(Ok(replies));
                    if Instant::now() > until {
                        break;
                    }
                    continue;
                }
                // The transactions before it may have left no room. It runs again, first.
                Err(TransactionError::Aborted(_)) if !ended.is_empty() => None,
                Err(TransactionError::Aborted(error) | TransactionError::Failed(error)) => {
                    Some(error)
                }
            };
            // The transaction fails alone. But the read set has its changes, so the batch ends
            // here.
            ended.extend(error.map(Err));
            read_set.discard_writes_after(writes_before);
            break;
        }
        ended
    }

    /// Responds to the first transactions.
    fn respond(&mut self, ended: Vec<TransactionResult>) {
        for (one, ended) in self.transactions.drain(..ended.len()).zip(ended) {
            // The pipeline waits for it, unless the process ends.
            let _ = one.reply_to.send(ended);
        }
    }
}
