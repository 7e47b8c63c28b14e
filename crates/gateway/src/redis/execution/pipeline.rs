//! Pipelining: runs the commands that a client has sent together, and keeps their replies in order.
//!
//! Commands and scripts on different hash tags run concurrently, and those on the same hash tag run
//! in order. The part of one command or `MULTI` that applies to one hash tag is a *unit*, which is
//! stored atomically. A unit of only plain commands goes to `store::commands`; any other unit
//! becomes an optimistic transaction. The requests that start together are one call to the backend.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_redis::{Command, Error, ExecutionMode, FrontendCommand, Reply, hash_tag_of};
use quorate_ring::NodeId;
use tokio::time::Instant;

use super::across_hash_tags;
use super::executor::Executor;
use super::scripts::{ScriptCall, script_keys};
use super::transaction::{OptimisticTransaction, TransactionStep};
use crate::redis::budget::{MemoryBudget, SMALL_REPLY_BYTES, YieldBudget};
use crate::redis::pubsub::channels::ChannelRegistry;
use crate::redis::stats::{RedisStats, classify_error};
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::{Store, TIMEOUT, random_u64};
use crate::redis::store::commands::KeyOperation;
use crate::redis::store::encoding::check_key;
use crate::redis::store::watched::Watch;
use crate::shared::resource_pool::ResourcePermit;

/// A pipeline is full when it reaches this many commands.
const COMMANDS_MAX: usize = 1_000;
/// A pipeline is full when its commands reach this many bytes.
const BYTES_MAX: usize = 1 << 20;
/// The command limit for a client that has yet to authenticate.
const COMMANDS_BEFORE_AUTH_MAX: usize = 8;
/// Pending tasks run once there are this many. Only a command with more keys than this may be
/// split.
const TASKS_MAX: usize = quorate_crdt::NAMED_MAX;
/// The reply memory that is guaranteed to every pipeline.
const OWN_BYTES: usize = 64 << 10;
/// The memory charged for a single-key command with a small reply.
const COMMAND_BYTES: usize = 256;
/// The memory charged for a queued optimistic transaction.
const SCRIPT_BYTES: usize = 4 << 10;

/// A sequence of commands whose replies the client expects in order.
pub(crate) struct Pipeline {
    executor: Arc<Executor>,
    slots: Vec<ReplySlot>,
    /// The tasks that have been added but have not run yet.
    waiting: Option<PendingTasks>,
    /// The `MULTI` whose commands are being added.
    multi: Option<PendingTransaction>,
    /// The size of the commands, in bytes.
    pub(crate) bytes: usize,
    /// Whether the replies must be sent before another command is accepted.
    pub(crate) is_full: bool,
    /// The memory for the replies.
    pub(crate) memory: MemoryBudget,
    yield_budget: YieldBudget,
}

struct PendingTransaction {
    first_slot: usize,
    /// The connection's `WATCH`, if any. With a watch, no command runs until the `MULTI` ends.
    watch: Option<Arc<Watch>>,
}

enum ReplySlot {
    /// A finished reply, with the command name to count it under in the statistics, if any.
    Ready(Option<&'static str>, Reply),
    /// The replies for the individual keys of a command.
    OnKeys(&'static Command, Vec<Reply>),
    /// The channel and payload of a `PUBLISH`, which runs after all key commands.
    Message(Arc<ClientContext>, [Bytes; 2]),
    /// The reply to `EXEC`, which collects this many preceding replies into an array.
    Last(usize),
}

impl ReplySlot {
    /// Whether Quorate rejected a valid command. Client errors, such as invalid syntax, do not
    /// count.
    fn is_rejected(&self) -> bool {
        let is_rejected = |reply: &Reply| {
            reply
                .error()
                .is_some_and(|e| classify_error(e).is_rejection())
        };
        matches!(self, ReplySlot::Ready(_, reply) if is_rejected(reply))
            || matches!(self, ReplySlot::OnKeys(_, replies) if replies.iter().any(is_rejected))
    }
}

/// The pending tasks of one caller. Tasks after `AUTH` or `SELECT` have a new caller, so they never
/// run together with earlier ones.
struct PendingTasks {
    caller: Arc<ClientContext>,
    /// The tasks per hash tag, in order of first use.
    hash_tags: Vec<(Bytes, Vec<Task>)>,
    /// The index of each hash tag in `hash_tags`.
    index: HashMap<Bytes, usize>,
    tasks: usize,
}

/// The part of a command that applies to one key or hash tag, with the position of its reply.
struct Task {
    position: ReplyPosition,
    /// The index of the first reply slot of the task's command or `MULTI`. Tasks on one hash tag
    /// with the same value commit atomically.
    unit: usize,
    step: TransactionStep,
}

/// Consecutive tasks on a hash tag that belong to one command or `MULTI`.
struct TaskGroup {
    /// The number of tasks.
    tasks: usize,
    /// Whether the tasks run on a read set in the frontend, rather than at the replica.
    is_optimistic: bool,
}

/// The index of a reply's slot, and the index of its key within the command.
type ReplyPosition = (usize, usize);

/// Returns the bytes to reserve for a pending command.
fn pending_command_bytes(command: &'static Command, arguments: &[Bytes]) -> usize {
    match command.run {
        // Also reserve memory per key, because rejecting the command may create one task per key.
        ExecutionMode::MultiKey(..) => SCRIPT_BYTES + command.keys(arguments).len() * COMMAND_BYTES,
        ExecutionMode::Frontend(FrontendCommand::Eval | FrontendCommand::EvalSha) => {
            SCRIPT_BYTES + script_keys(arguments).unwrap_or_default().len() * COMMAND_BYTES
        }
        _ => command.split_by_key(arguments).len() * COMMAND_BYTES,
    }
}

/// Returns the hash tag that all keys share, or `None` if they differ or there are no keys.
pub(crate) fn common_hash_tag<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Option<Bytes> {
    let mut keys = keys.into_iter();
    let first = keys.next()?;
    let hash_tag = hash_tag_of(first);
    keys.all(|key| hash_tag_of(key) == hash_tag)
        .then(|| first.slice_ref(hash_tag))
}

impl Pipeline {
    /// Creates an empty pipeline. `replies` is the client's share of the reply memory pool.
    pub(crate) fn new(executor: &Arc<Executor>, replies: ResourcePermit) -> Pipeline {
        Pipeline {
            executor: Arc::clone(executor),
            slots: Vec::new(),
            waiting: None,
            multi: None,
            bytes: 0,
            is_full: false,
            memory: MemoryBudget::new(replies, OWN_BYTES),
            yield_budget: YieldBudget::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn has_capacity(&self, needs_token: bool) -> bool {
        let is_at_auth_limit = needs_token && self.slots.len() >= COMMANDS_BEFORE_AUTH_MAX;
        !self.is_full && !self.is_large() && !is_at_auth_limit
    }

    /// Whether the pipeline has reached its size limit, which suggests that the client has sent
    /// more commands.
    pub(crate) fn is_large(&self) -> bool {
        self.slots.len() >= COMMANDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Appends a finished reply. `name` is the command name to count it under in the statistics.
    pub(crate) async fn reply(&mut self, name: Option<&'static str>, reply: Reply) {
        let bytes = reply.size();
        let reply = if bytes <= SMALL_REPLY_BYTES {
            reply
        } else {
            match (self.memory.take(bytes), reply) {
                // Always keep errors: they are short, and may report that data was changed.
                (Ok(()), reply) | (_, reply @ Reply::Error(_)) => reply,
                (Err(error), _) => Reply::Error(error),
            }
        };
        self.slots.push(ReplySlot::Ready(name, reply));
        self.yield_budget.record_work(bytes).await;
    }

    /// Accounts for processed bytes. See [`YieldBudget::record_work`].
    pub(crate) async fn record_work(&mut self, bytes: usize) {
        self.yield_budget.record_work(bytes).await;
    }

    /// Opens a `MULTI` and reserves memory for its commands, which the caller adds next.
    ///
    /// # Errors
    /// If there is not enough memory for all of the commands.
    pub(crate) async fn begin_multi(
        &mut self,
        commands: &[(&'static Command, Vec<Bytes>)],
        watch: Option<Arc<Watch>>,
    ) -> Result<(), Error> {
        if watch.is_some() || self.pending_task_count() >= TASKS_MAX {
            self.run().await;
        }
        let bytes = commands
            .iter()
            .map(|(command, argv)| pending_command_bytes(command, &argv[1..]));
        self.memory.take(bytes.sum())?;
        let first_slot = self.slots.len();
        self.multi = Some(PendingTransaction { first_slot, watch });
        Ok(())
    }

    /// Closes the `MULTI`, whose replies become one array. With a watch, the watched hash tag is
    /// committed first; if that fails, no other hash tag is written.
    pub(crate) async fn end_multi(&mut self, caller: &Arc<ClientContext>) {
        let Some(PendingTransaction { first_slot, watch }) = self.multi.take() else {
            return;
        };
        if let Some(watch) = watch
            && let Err(reply) = Box::pin(self.run_watched(caller, watch)).await
        {
            self.waiting = None;
            self.slots.truncate(first_slot);
            return self.reply(Some("exec"), reply).await;
        }
        let is_message = |slot: &ReplySlot| matches!(slot, ReplySlot::Message(..));
        if self.slots[first_slot..].iter().any(is_message) {
            // A `PUBLISH` may announce the transaction's writes, so run the writes first and
            // publish only if none was rejected.
            Box::pin(self.run()).await;
            let slots = &mut self.slots[first_slot..];
            if slots.iter().any(ReplySlot::is_rejected) {
                let reason = "message not published: transaction failed";
                for slot in slots.iter_mut().filter(|slot| is_message(slot)) {
                    let error = Reply::Error(Error::Unavailable(reason.into()));
                    *slot = ReplySlot::Ready(Some("publish"), error);
                }
            }
        }
        self.slots
            .push(ReplySlot::Last(self.slots.len() - first_slot));
    }

    /// Adds a `PUBLISH`.
    pub(crate) fn add_message(&mut self, caller: &Arc<ClientContext>, arguments: &[Bytes]) {
        let arguments = [arguments[0].clone(), arguments[1].clone()];
        self.slots
            .push(ReplySlot::Message(Arc::clone(caller), arguments));
    }

    /// Runs the tasks on the watched hash tag. On failure, returns the reply to `EXEC` as the
    /// error.
    async fn run_watched(
        &mut self,
        caller: &Arc<ClientContext>,
        watch: Arc<Watch>,
    ) -> Result<(), Reply> {
        let waiting = self
            .waiting
            .as_mut()
            .filter(|pending| pending.caller.database == watch.database);
        let tasks = waiting
            .and_then(|pending| {
                Some(&mut pending.hash_tags[*pending.index.get(&watch.hash_tag)?].1)
            })
            .map(std::mem::take)
            .unwrap_or_default()
            .into_iter();
        let (positions, steps): (Vec<_>, _) = tasks.map(|task| (task.position, task.step)).unzip();
        let mut caller = Arc::clone(caller);
        Arc::make_mut(&mut caller).database = watch.database;
        let transaction = OptimisticTransaction {
            watch: Some(Arc::clone(&watch)),
            ..OptimisticTransaction::new(&caller, &self.memory, steps)
        };
        let result = self
            .executor
            .run(Some(watch.hash_tag.clone()), vec![transaction])
            .await
            .remove(0);
        let replies = result.map_err(Reply::Error)?.ok_or(Reply::NilArray)?;
        fill_slots(
            &mut self.slots,
            positions.into_iter().zip(replies).collect(),
        );
        Ok(())
    }

    /// Adds a command that runs separately on each of its keys. Each key counts as one request
    /// against the caller's rate limit.
    pub(crate) async fn add(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) {
        let parts = command.split_by_key(arguments);
        let Some(slot) = self.add_slot(caller, command, arguments).await else {
            return;
        };
        // If the client hits its rate limit within the command, the keys added so far may run
        // before it waits. This is not allowed if all keys must be stored atomically.
        let may_split = self.multi.is_none()
            && parts.len() > 1
            && common_hash_tag(command.keys(arguments)).is_none();
        for (index, (key, part)) in parts.enumerate() {
            if index > 0 && !caller.try_charge_request() {
                if may_split {
                    self.run().await;
                }
                caller.wait_for_quota().await;
            }
            self.bytes += part.padding_bytes(caller.value_bytes_max());
            let part = part.in_transaction(self.multi.is_some());
            let step = TransactionStep::SingleKey(key.clone(), part.with_seed(random_u64()));
            let hash_tag = key.slice_ref(hash_tag_of(key));
            self.add_task(caller, hash_tag, (slot, index), step).await;
        }
    }

    /// Adds a command that combines several keys. If they span hash tags, it runs immediately and
    /// ends the pipeline.
    pub(crate) async fn add_multi_key(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<(), Error> {
        let keys = command.keys(arguments);
        let Some(hash_tag) = common_hash_tag(keys.iter().copied()) else {
            if let Err(error) = across_hash_tags::check_supported(command) {
                self.reject_hash_tags(caller, &keys, &error).await;
                return Err(error);
            }
            self.run().await;
            self.is_full = true;
            for _ in 1..keys.len().min(TASKS_MAX) {
                caller.wait_for_quota().await;
            }
            let reply = across_hash_tags::run(caller, command, arguments, &self.memory).await?;
            self.reply(Some(command.name), reply).await;
            return Ok(());
        };
        if let Some(slot) = self.add_slot(caller, command, arguments).await {
            let step = TransactionStep::MultiKey(command, arguments.to_vec());
            self.add_task(caller, hash_tag, (slot, 0), step).await;
        }
        Ok(())
    }

    /// Adds a script. Unless its keys share one hash tag, it runs immediately and ends the
    /// pipeline.
    pub(crate) async fn add_script(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        call: ScriptCall,
    ) {
        let Some(slot) = self.add_slot(caller, command, &[]).await else {
            return;
        };
        let hash_tag = common_hash_tag(&call.keys);
        let step = TransactionStep::Script(Box::new(call));
        if let Some(hash_tag) = hash_tag {
            return self.add_task(caller, hash_tag, (slot, 0), step).await;
        }
        self.run().await;
        self.is_full = true;
        let transaction = OptimisticTransaction::new(caller, &self.memory, vec![step]);
        let replies = run_transactions(&self.executor, None, vec![transaction]).await;
        self.slots[slot] = ReplySlot::OnKeys(command, replies);
    }

    /// Adds a command's reply slot and returns its index. If a key is too long or memory is
    /// exhausted, puts that error in the slot and returns `None`.
    async fn add_slot(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<usize> {
        let keys = command.keys(arguments);
        let mut checked = keys.iter().try_for_each(|key| check_key(key));
        // `begin_multi` has already reserved memory for all commands of a `MULTI`.
        if self.multi.is_none() {
            if self.pending_task_count() >= TASKS_MAX {
                self.run().await;
            }
            checked =
                checked.and_then(|()| self.memory.take(pending_command_bytes(command, arguments)));
        }
        if let Err(error) = checked {
            self.reject_hash_tags(caller, &keys, &error).await;
            self.reply(Some(command.name), Reply::Error(error)).await;
            return None;
        }
        let replies = vec![Reply::Nil; command.split_by_key(arguments).len().max(1)];
        self.slots.push(ReplySlot::OnKeys(command, replies));
        Some(self.slots.len() - 1)
    }

    /// Makes the open `MULTI` fail on the hash tags of these keys, because the next command cannot
    /// run. The caller must add the error as that command's reply.
    pub(crate) async fn reject_hash_tags(
        &mut self,
        caller: &Arc<ClientContext>,
        keys: &[&Bytes],
        error: &Error,
    ) {
        if self.multi.is_none() {
            return;
        }
        let position = (self.slots.len(), 0);
        let error = Arc::new(error.clone());
        for key in keys {
            let hash_tag = key.slice_ref(hash_tag_of(key));
            let step = TransactionStep::Rejected(Arc::clone(&error));
            self.add_task(caller, hash_tag, position, step).await;
        }
    }

    fn pending_task_count(&self) -> usize {
        self.waiting.as_ref().map_or(0, |pending| pending.tasks)
    }

    async fn add_task(
        &mut self,
        caller: &Arc<ClientContext>,
        hash_tag: Bytes,
        position: ReplyPosition,
        step: TransactionStep,
    ) {
        let multi = self.multi.as_ref();
        let unit = multi.map_or(position.0, |open| open.first_slot);
        let has_watch = multi.is_some_and(|open| open.watch.is_some());
        let must_run = self.waiting.as_ref().is_some_and(|pending| {
            let is_full = multi.is_none() && pending.tasks >= 2 * TASKS_MAX;
            is_full || !Arc::ptr_eq(&pending.caller, caller)
        });
        if !has_watch && must_run {
            self.run().await;
        }
        let bytes = COMMAND_BYTES + hash_tag.len();
        let waiting = self.waiting.get_or_insert_with(|| PendingTasks {
            caller: Arc::clone(caller),
            hash_tags: Vec::new(),
            index: HashMap::new(),
            tasks: 0,
        });
        let tag_index = *waiting.index.entry(hash_tag.clone()).or_insert_with(|| {
            waiting.hash_tags.push((hash_tag, Vec::new()));
            waiting.hash_tags.len() - 1
        });
        waiting.hash_tags[tag_index].1.push(Task {
            position,
            unit,
            step,
        });
        waiting.tasks += 1;
        self.yield_budget.record_work(bytes).await;
    }

    /// Runs all pending tasks and fills in their reply slots.
    pub(crate) async fn run(&mut self) {
        let Some(PendingTasks {
            caller, hash_tags, ..
        }) = self.waiting.take()
        else {
            return;
        };
        let running = std::pin::pin!(self.run_hash_tags(&caller, hash_tags));
        caller.backend.combine_calls(running).await;
    }

    async fn run_hash_tags(
        &mut self,
        caller: &Arc<ClientContext>,
        hash_tags: Vec<(Bytes, Vec<Task>)>,
    ) {
        let mut running = FuturesUnordered::new();
        let mut deadline = Instant::now() + TIMEOUT;
        let mut padding_bytes = 0;
        // A hash tag starts only once it has a store permit, which bounds the hash tags in flight.
        // The waiting hash tags share one deadline, which is reset whenever one completes.
        for (hash_tag, tasks) in hash_tags {
            // Apply backpressure to small commands that create large values: wait for the running
            // tasks and for the rate limit.
            if padding_bytes >= BYTES_MAX {
                while let Some(replies) = running.next().await {
                    fill_slots(&mut self.slots, replies);
                }
                caller.wait_for_quota().await;
                (padding_bytes, deadline) = (0, Instant::now() + TIMEOUT);
            }
            for task in &tasks {
                if let TransactionStep::SingleKey(_, command) = &task.step {
                    padding_bytes += command.padding_bytes(caller.value_bytes_max());
                }
            }
            let mut entering = std::pin::pin!(caller.acquire_store_before(deadline));
            let store = loop {
                tokio::select! {
                    biased;
                    store = &mut entering => break store,
                    Some(replies) = running.next() => {
                        fill_slots(&mut self.slots, replies);
                        deadline = Instant::now() + TIMEOUT;
                    }
                }
            };
            match store {
                Ok(store) => running.push(run_hash_tag(
                    &self.executor,
                    caller,
                    store,
                    hash_tag,
                    tasks,
                    &self.memory,
                )),
                Err(error) => {
                    let replies = tasks
                        .into_iter()
                        .map(|task| (task.position, Reply::Error(error.clone())))
                        .collect();
                    fill_slots(&mut self.slots, replies);
                }
            }
            self.yield_budget.record_work(COMMAND_BYTES).await;
        }
        while let Some(replies) = running.next().await {
            fill_slots(&mut self.slots, replies);
        }
    }

    /// Runs all commands, and returns their replies in order, with the memory reserved for them.
    /// `node` is the node that accepted the connection's last `PUBLISH`.
    pub(crate) async fn finish(
        mut self,
        channels: &ChannelRegistry,
        stats: &RedisStats,
        node: &mut Option<NodeId>,
    ) -> (Vec<Reply>, MemoryBudget) {
        self.run().await;
        let mut replies = Vec::with_capacity(self.slots.len());
        for slot in self.slots {
            let (name, reply) = match slot {
                ReplySlot::Ready(name, reply) => (name, reply),
                ReplySlot::OnKeys(command, replies) => (Some(command.name), command.join(replies)),
                ReplySlot::Message(caller, arguments) => {
                    let publishing = Box::pin(channels.publish(
                        &caller,
                        node,
                        &arguments,
                        &mut self.yield_budget,
                    ));
                    (Some("publish"), publishing.await.into())
                }
                ReplySlot::Last(count) => {
                    let last = replies.split_off(replies.len() - count);
                    (Some("exec"), Reply::Array(last))
                }
            };
            if let Some(name) = name {
                stats.count_reply(name, &reply);
            }
            replies.push(reply);
            self.yield_budget.record_work(Reply::BYTES).await;
        }
        (replies, self.memory)
    }
}

/// Puts replies into their slots.
fn fill_slots(slots: &mut [ReplySlot], replies: Vec<(ReplyPosition, Reply)>) {
    for ((slot, index), reply) in replies {
        if let ReplySlot::OnKeys(_, replies) = &mut slots[slot] {
            replies[index] = reply;
        }
    }
}

/// Runs the tasks on one hash tag in order.
async fn run_hash_tag(
    executor: &Arc<Executor>,
    caller: &Arc<ClientContext>,
    store: Store,
    hash_tag: Bytes,
    tasks: Vec<Task>,
    memory: &MemoryBudget,
) -> Vec<(ReplyPosition, Reply)> {
    let positions: Vec<ReplyPosition> = tasks.iter().map(|task| task.position).collect();
    let is_watched =
        (caller.watch.as_ref()).is_some_and(|watch| watch.covers(caller.database, &hash_tag));
    let units: Vec<TaskGroup> = tasks
        .chunk_by(|a, b| a.unit == b.unit)
        .map(|tasks| TaskGroup {
            tasks: tasks.len(),
            is_optimistic: is_watched
                || !tasks
                    .iter()
                    .all(|t| matches!(t.step, TransactionStep::SingleKey(..))),
        })
        .collect();
    let mut tasks = tasks.into_iter();
    let mut first_permit = Some(store);
    let mut replies = Vec::with_capacity(positions.len());
    for group in units.chunk_by(|a, b| a.is_optimistic == b.is_optimistic) {
        let counts = group.iter().map(|unit| unit.tasks);
        let store = first_permit.take();
        if group[0].is_optimistic {
            // Release the store permit, because an optimistic transaction must not hold one while
            // it is queued.
            drop(store);
            let steps = counts.map(|count| tasks.by_ref().take(count).map(|t| t.step).collect());
            let transactions = steps
                .map(|steps| OptimisticTransaction::new(caller, memory, steps))
                .collect();
            replies.extend(run_transactions(executor, Some(hash_tag.clone()), transactions).await);
            continue;
        }
        let parts: Vec<KeyOperation> = tasks
            .by_ref()
            .take(counts.sum())
            .filter_map(|task| match task.step {
                TransactionStep::SingleKey(key, command) => Some(KeyOperation {
                    key,
                    command,
                    unit: task.unit,
                }),
                TransactionStep::MultiKey(..)
                | TransactionStep::Script(_)
                | TransactionStep::Rejected(_) => None,
            })
            .collect();
        let store = match store {
            Some(store) => Ok(store),
            None => caller.acquire_store().await,
        };
        replies.extend(match store {
            Ok(store) => store.run(&parts, memory).await,
            Err(error) => vec![Reply::Error(error); parts.len()],
        });
    }
    positions.into_iter().zip(replies).collect()
}

/// Runs optimistic transactions without a watch. Returns one reply per [`TransactionStep`].
async fn run_transactions(
    executor: &Arc<Executor>,
    hash_tag: Option<Bytes>,
    transactions: Vec<OptimisticTransaction>,
) -> Vec<Reply> {
    if let [transaction] = &transactions[..]
        && let Some(error) = transaction.rejection()
    {
        // Return the rejection without going through the batch queue, because one rejected command
        // can span a very large number of hash tags.
        return vec![Reply::Error(error); transaction.steps.len()];
    }
    let counts: Vec<usize> = transactions
        .iter()
        .map(|transaction| transaction.steps.len())
        .collect();
    let results = Box::pin(executor.run(hash_tag, transactions)).await;
    results
        .into_iter()
        .zip(counts)
        .flat_map(|(result, count)| match result {
            Ok(replies) => replies.unwrap_or_default(),
            Err(error) => vec![Reply::Error(error); count],
        })
        .collect()
}

/// Replaces the error codes `LOADING` and `NOREPLICAS`, unless the whole pipeline failed with them.
/// Some clients resend their entire pipeline if the first reply has such a code, which is unsafe if
/// any command was applied. `is_whole_pipeline` is true if the client has sent no other commands.
pub(crate) fn prevent_unsafe_retry(replies: &mut [Reply], is_whole_pipeline: bool) {
    let is_retryable = |reply: &Reply| {
        matches!(
            reply.error(),
            Some(Error::Loading(_) | Error::NoReplicas(_))
        )
    };
    if is_whole_pipeline && replies.iter().all(is_retryable) {
        return;
    }
    for reply in replies {
        if let Reply::Error(Error::Loading(message) | Error::NoReplicas(message)) = reply {
            *reply = Reply::Error(Error::Unavailable(std::mem::take(message)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_is_retryable_only_if_all_commands_failed() {
        let lost = || Reply::Error(Error::NoReplicas("no node is there".into()));
        let mut failed = vec![lost(), lost()];
        prevent_unsafe_retry(&mut failed, true);
        assert_eq!(failed, [lost(), lost()]);
        let mut mixed = vec![lost(), Reply::Int(1)];
        prevent_unsafe_retry(&mut mixed, true);
        assert_eq!(
            mixed[0].error().unwrap().to_string(),
            "ERR no node is there"
        );
    }
}
