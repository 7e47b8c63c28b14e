//! Runs optimistic transactions in batches (group commit).
//!
//! Transactions of one credential that are queued for the same hash tag form a *batch*. The batch
//! reads each key once, after all its transactions have arrived, and runs them sequentially on one
//! read set. A single write then stores their changes, on condition that the keys are unchanged,
//! and only then are replies sent. After a conflict, the next batch retries the transactions while
//! holding a reservation at the first replica, which makes other clients wait.
//!
//! The store requests and the read set are charged to the client of the first transaction. Each
//! transaction is authorized, and reserves its replies, at its own frontend.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_redis::Error;
use quorate_script::Pool;
use tokio::time::Instant;

use super::read_set::{AHEAD_MAX, CommitOutcome, ReadSet};
use super::scripts::deadline_exceeded;
use super::transaction::{OptimisticTransaction, SLICE_MAX, TransactionError, TransactionReplies};
use super::watch::check_versions;

/// The maximum number of transactions per batch.
const TRANSACTIONS_MAX: usize = 1_000;

/// The delay before retrying a batch that conflicted despite its reservation.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The outcome of a transaction.
pub(super) type TransactionResult = Result<TransactionReplies, Error>;

/// How the next batch of a hash tag runs. It adapts to the outcomes of the earlier ones.
#[derive(Clone, Copy)]
pub(super) struct BatchPolicy {
    takes_reservation: bool,
    /// The maximum number of transactions in the next batch.
    pub(super) transactions_max: usize,
}

impl Default for BatchPolicy {
    fn default() -> Self {
        BatchPolicy {
            takes_reservation: false,
            transactions_max: TRANSACTIONS_MAX,
        }
    }
}

/// What a batch has completed.
pub(super) struct BatchOutcome {
    /// The results of the first transactions. The others were not applied, and must run again.
    pub(super) results: Vec<TransactionResult>,
    /// The key reads that are not charged to the credential's rate limit yet. One read per
    /// transaction was charged earlier.
    pub(super) extra_reads: usize,
}

/// One or more transactions on a hash tag.
pub(super) struct Batch<'a> {
    hash_tag: Option<&'a Bytes>,
    transactions: &'a [Arc<OptimisticTransaction>],
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        hash_tag: Option<&'a Bytes>,
        transactions: &'a [Arc<OptimisticTransaction>],
    ) -> Self {
        Batch {
            hash_tag,
            transactions,
        }
    }

    /// Runs the batch, and updates `policy`. If `before_commit` fails, nothing is stored.
    pub(super) async fn run(
        &self,
        policy: &mut BatchPolicy,
        pool: &Pool,
        before_commit: impl FnOnce() -> Result<(), Error>,
    ) -> BatchOutcome {
        let now = Instant::now();
        let expired = self
            .transactions
            .iter()
            .take_while(|transaction| transaction.deadline <= now)
            .count();
        if expired > 0 {
            return BatchOutcome {
                results: vec![Err(deadline_exceeded()); expired],
                extra_reads: 0,
            };
        }
        let first = &self.transactions[0];
        let caller = &first.caller;
        // Mark the batch as in flight for the run queue, because other clients may be waiting for
        // its reservation.
        let _in_flight = caller.backend.mark_in_flight();
        let mut read_set = ReadSet::new(
            caller,
            &first.memory,
            self.hash_tag.cloned(),
            policy.takes_reservation,
        );
        let results = self
            .run_transactions(&mut read_set, pool, policy.takes_reservation)
            .await;
        let count = results.len();
        let extra_reads = read_set.read_count().saturating_sub(count);
        let has_writes = read_set.has_writes();
        let mut is_sent = false;
        let before_send = || before_commit().inspect(|()| is_sent = true);
        let commit = read_set.commit_if(before_send).await;
        if !matches!(commit, Ok(CommitOutcome::Done)) {
            for (transaction, result) in self.transactions.iter().zip(&results) {
                let replies = result.as_ref().ok().and_then(Option::as_ref);
                transaction.release_replies(replies.map_or(&[], Vec::as_slice));
                // Check watched keys before a retry, because the retry's read set would not reveal
                // a key that was created and deleted in between.
                if let Some(watch) = &transaction.watch
                    && replies.is_some()
                    && matches!(commit, Ok(CommitOutcome::KeyChanged))
                {
                    check_versions(watch, caller, &transaction.memory).await;
                }
            }
        }
        let results = match commit {
            Ok(CommitOutcome::Done) => {
                policy.takes_reservation &= has_writes;
                policy.transactions_max = TRANSACTIONS_MAX.min(2 * policy.transactions_max);
                results
            }
            Ok(CommitOutcome::KeyChanged) => {
                if policy.takes_reservation {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                policy.takes_reservation = true;
                Vec::new()
            }
            Ok(CommitOutcome::TooLarge(_)) if count > 1 => {
                policy.transactions_max = count / 2;
                Vec::new()
            }
            // Only this node has failed, for example to get a permit. A colocated node can run the
            // rest.
            Err(error) if !is_sent => {
                let own = self.transactions[..count]
                    .iter()
                    .take_while(|t| self.is_own(t));
                vec![Err(error); own.count()]
            }
            Ok(CommitOutcome::TooLarge(error)) | Err(error) => vec![Err(error); count],
        };
        BatchOutcome {
            results,
            extra_reads,
        }
    }

    /// Whether a transaction belongs to the frontend that runs the batch.
    fn is_own(&self, transaction: &OptimisticTransaction) -> bool {
        Arc::ptr_eq(
            &transaction.caller.context,
            &self.transactions[0].caller.context,
        )
    }

    /// Checks a colocated node's transaction against the credentials of its own node. The batch
    /// reads with the first transaction's token, and the nodes may not have seen the same
    /// revocations yet.
    fn authorize_reads(&self, transaction: &OptimisticTransaction) -> Result<(), Error> {
        if self.is_own(transaction) {
            return Ok(());
        }
        transaction.caller.check_reads()
    }

    /// Runs transactions from the front of the batch, at least one.
    async fn run_transactions(
        &self,
        read_set: &mut ReadSet<'_>,
        pool: &Pool,
        has_reservation: bool,
    ) -> Vec<TransactionResult> {
        let transactions = self.transactions.iter().map(Arc::as_ref);
        let mut results = Vec::new();
        let mut runner = None;
        // The first transaction waits for the read and a child process, which can take a whole
        // slice. That time counts only if a reservation is running out meanwhile.
        let mut slice_start = has_reservation.then(Instant::now);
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
            let result = match self.authorize_reads(transaction) {
                Ok(()) => transaction.run(read_set, pool, &mut runner).await,
                Err(error) => Err(TransactionError::Failed(error)),
            };
            let error = match result {
                Ok(replies) => {
                    results.push(Ok(replies));
                    if slice_start.get_or_insert_with(Instant::now).elapsed() > SLICE_MAX {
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
}
