//! Queues a frontend's optimistic transactions, and runs batches when it is the frontend's turn.

use std::sync::Arc;

use bytes::Bytes;

use super::batch::{Batch, BatchPolicy, TransactionResult};
use super::queues::{FrontendId, RENEWAL_INTERVAL, TransactionQueues, Turn, turn_lost};
use super::scripts::{ScriptEngine, script_owner};
use super::transaction::OptimisticTransaction;
use crate::redis::store::caller::ClientContext;
use crate::shared::run_queue;

/// Runs the optimistic transactions of a frontend's connections.
pub(crate) struct Executor {
    pub(crate) scripts: ScriptEngine,
    frontend: FrontendId,
    /// The queues that the frontend shares with its colocated nodes.
    shared_queues: Arc<TransactionQueues>,
    /// The queues for the time in which the frontend must not work with its colocated nodes.
    private_queues: Arc<TransactionQueues>,
}

impl Executor {
    pub(crate) fn new(
        scripts: ScriptEngine,
        frontend: FrontendId,
        shared_queues: Arc<TransactionQueues>,
    ) -> Executor {
        Executor {
            scripts,
            frontend,
            shared_queues,
            private_queues: Arc::default(),
        }
    }

    /// Runs one caller's transactions on a hash tag, in order. If `hash_tag` is `None`, there is a
    /// single transaction, whose first key determines the hash tag.
    pub(super) async fn run(
        self: &Arc<Self>,
        hash_tag: Option<Bytes>,
        mut transactions: Vec<OptimisticTransaction>,
    ) -> Vec<TransactionResult> {
        let Some(hash_tag) = hash_tag else {
            return self.run_alone(transactions.remove(0)).await;
        };
        let caller = Arc::clone(&transactions[0].caller);
        // A node that is not ready may have stale credentials. One with scripting disabled must not
        // run its colocated nodes' scripts.
        let queues = if caller.backend.ready().is_err() || caller.context.rules.rejects_scripts {
            &self.private_queues
        } else {
            &self.shared_queues
        };
        let start = |turn| {
            let serve = Arc::clone(self).serve_turn(turn, Arc::clone(&caller));
            tokio::spawn(run_queue::schedule_in_current_connection(serve));
        };
        let id = (script_owner(&caller), hash_tag);
        let (results, extra_reads) = queues.submit(id, self.frontend, transactions, start).await;
        // The connection waits for its quota, because a wait during the turn would delay colocated
        // nodes.
        charge_reads(&caller, extra_reads).await;
        results
    }

    /// Runs a transaction without a queue, until it has a result.
    async fn run_alone(&self, transaction: OptimisticTransaction) -> Vec<TransactionResult> {
        let transactions = [Arc::new(transaction)];
        let mut policy = BatchPolicy::default();
        loop {
            let batch = Batch::new(None, &transactions);
            let outcome = batch.run(&mut policy, &self.scripts.pool, || Ok(())).await;
            charge_reads(&transactions[0].caller, outcome.extra_reads).await;
            if !outcome.results.is_empty() {
                return outcome.results;
            }
        }
    }

    /// Runs batches until the turn is over. Renews the turn while the node of `caller` is ready.
    async fn serve_turn(self: Arc<Self>, turn: Turn, caller: Arc<ClientContext>) {
        let is_ready = || caller.backend.ready().is_ok();
        // An evicted frontend must not commit late, because its clients have moved on.
        let check_turn = || turn.is_held().then_some(()).ok_or_else(turn_lost);
        let running = async {
            while let Some((transactions, mut policy)) = turn.start_batch(is_ready()) {
                let batch = Batch::new(Some(turn.hash_tag()), &transactions);
                let outcome = batch.run(&mut policy, &self.scripts.pool, check_turn).await;
                // The transactions keep the memory of their pipelines reserved.
                drop(transactions);
                turn.end_batch(outcome, policy);
            }
        };
        let renewing = async {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                if is_ready() {
                    turn.renew();
                }
            }
        };
        tokio::select! {
            biased;
            () = running => {}
            () = renewing => {}
        }
    }
}

/// Charges key reads to the credential's rate limit.
async fn charge_reads(caller: &ClientContext, reads: usize) {
    for _ in 0..reads {
        caller.wait_for_quota().await;
    }
}
