//! Pipelining: runs the commands that a client has sent together, and keeps their replies in order.
//!
//! Commands and scripts on different hash tags run at the same time. Those on one hash tag run in
//! order. What one command or one `MULTI` does to a hash tag is a *unit*, and is stored as a
//! whole. A unit with only plain commands goes to `commands`, and any other one becomes an
//! optimistic transaction.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_redis::{Command, Error, ExecutionMode, FrontendCommand, Reply, hash_tag_of};
use quorate_ring::NodeId;
use tokio::time::Instant;

use super::across_hash_tags;
use super::batch::Executor;
use super::scripts::{ScriptCall, script_keys};
use super::transaction::{OptimisticTransaction, TransactionStep};
use crate::redis::budget::{MemoryBudget, SMALL_REPLY_BYTES, YieldBudget};
use crate::redis::pubsub::channels::ChannelRegistry;
use crate::redis::stats::{RedisStats, outcome_of};
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::{Store, TIMEOUT, random};
use crate::redis::store::commands::KeyOperation;
use crate::redis::store::encoding::check_key;
use crate::redis::store::watched::Watch;
use crate::shared::resource_pool::ResourcePermit;

/// A pipeline takes no further command if it has so many, or if they have so many bytes.
const COMMANDS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// The same for a client that must send a token first.
const COMMANDS_BEFORE_AUTH_MAX: usize = 8;
/// So many tasks are collected before they run. Only a command with more keys may be divided.
const TASKS_MAX: usize = quorate_crdt::NAMED_MAX;
/// The memory for replies that every pipeline has.
const OWN_BYTES: usize = 64 << 10;
/// The memory of a command on a key with a small reply, and that of an optimistic transaction that
/// waits.
const COMMAND_BYTES: usize = 256;
const SCRIPT_BYTES: usize = 4 << 10;

/// Commands whose replies the client awaits in this order.
pub(crate) struct Pipeline {
    executor: Arc<Executor>,
    slots: Vec<ReplySlot>,
    /// Pending commands.
    waiting: Option<PendingTasks>,
    /// The `MULTI` whose commands are being added.
    multi: Option<PendingTransaction>,
    /// The size of the commands, in bytes.
    pub(crate) bytes: usize,
    /// Whether the replies are sent before the next command.
    pub(crate) is_full: bool,
    /// The memory for the replies.
    pub(crate) memory: MemoryBudget,
    yield_budget: YieldBudget,
}

struct PendingTransaction {
    first_slot: usize,
    /// With a watch, nothing runs until the `MULTI` ends.
    watch: Option<Arc<Watch>>,
}

enum ReplySlot {
    /// The reply, with the name under which its command is counted, if it is.
    Ready(Option<&'static str>, Reply),
    /// The replies that have arrived, one for each key of the command.
    OnKeys(&'static Command, Vec<Reply>),
    /// A channel and a message. It is published after all commands on keys have run.
    Message(Arc<ClientContext>, [Bytes; 2]),
    /// The last replies, as a list.
    Last(usize),
}

impl ReplySlot {
    /// Whether Quorate has not done what a correct command asked for.
    fn is_rejected(&self) -> bool {
        let is_rejected =
            |reply: &Reply| reply.error().is_some_and(|e| outcome_of(e).is_rejection());
        matches!(self, ReplySlot::Ready(_, reply) if is_rejected(reply))
            || matches!(self, ReplySlot::OnKeys(_, replies) if replies.iter().any(is_rejected))
    }
}

/// Tasks of one caller. So after `AUTH` or `SELECT`, no task runs together with an earlier one.
struct PendingTasks {
    caller: Arc<ClientContext>,
    /// The hash tags in the order of their first tasks.
    hash_tags: Vec<(Bytes, Vec<Task>)>,
    /// The index of each hash tag in `hash_tags`.
    index: HashMap<Bytes, usize>,
    tasks: usize,
}

/// A step, and where it belongs.
struct Task {
    position: ReplyPosition,
    /// The first slot of its command, or of its `MULTI`.
    unit: usize,
    step: TransactionStep,
}

/// The neighbouring tasks of a hash tag that belong to one command or `MULTI`.
struct TaskGroup {
    /// How many they are.
    tasks: usize,
    /// Whether they run on a read set, and not in the store.
    is_optimistic: bool,
}

/// Where a reply belongs: its slot, and its index among the keys of the command.
type ReplyPosition = (usize, usize);

/// The memory of a command that waits, in bytes.
fn bytes_of(command: &'static Command, arguments: &[Bytes]) -> usize {
    match command.run {
        // If the command is rejected, each of its keys may become a task.
        ExecutionMode::MultiKey(..) => SCRIPT_BYTES + command.keys(arguments).len() * COMMAND_BYTES,
        ExecutionMode::Frontend(FrontendCommand::Eval | FrontendCommand::EvalSha) => {
            SCRIPT_BYTES + script_keys(arguments).unwrap_or_default().len() * COMMAND_BYTES
        }
        _ => command.on_keys(arguments).len() * COMMAND_BYTES,
    }
}

/// The hash tag of these keys. `None` if they have several, or if there are no keys.
pub(crate) fn common_hash_tag<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Option<Bytes> {
    let mut keys = keys.into_iter();
    let first = keys.next()?;
    let hash_tag = hash_tag_of(first);
    keys.all(|key| hash_tag_of(key) == hash_tag)
        .then(|| first.slice_ref(hash_tag))
}

impl Pipeline {
    /// `replies` is the client's share of the memory for replies.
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
        let is_enough = needs_token && self.slots.len() >= COMMANDS_BEFORE_AUTH_MAX;
        !self.is_full && !self.is_large() && !is_enough
    }

    /// Whether the client has probably sent further commands, for which this pipeline has no room.
    pub(crate) fn is_large(&self) -> bool {
        self.slots.len() >= COMMANDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Adds a reply that is known already. `name` is the name under which its command is counted.
    pub(crate) async fn reply(&mut self, name: Option<&'static str>, reply: Reply) {
        let bytes = reply.size();
        let reply = if bytes <= SMALL_REPLY_BYTES {
            reply
        } else {
            match (self.memory.take(bytes), reply) {
                // An error is short, and may say that something was changed.
                (Ok(()), reply) | (_, reply @ Reply::Error(_)) => reply,
                (Err(error), _) => Reply::Error(error),
            }
        };
        self.slots.push(ReplySlot::Ready(name, reply));
        self.yield_budget.spend(bytes).await;
    }

    /// Counts the work for so many bytes. See [`YieldBudget::spend`].
    pub(crate) async fn spend(&mut self, bytes: usize) {
        self.yield_budget.spend(bytes).await;
    }

    /// These commands follow, as a `MULTI`.
    ///
    /// # Errors
    /// If there is no room for all of them.
    pub(crate) async fn begin_multi(
        &mut self,
        commands: &[(&'static Command, Vec<Bytes>)],
        watch: Option<Arc<Watch>>,
    ) -> Result<(), Error> {
        if watch.is_some() || self.tasks() >= TASKS_MAX {
            self.run().await;
        }
        let bytes = commands
            .iter()
            .map(|(command, argv)| bytes_of(command, &argv[1..]));
        self.memory.take(bytes.sum())?;
        let first_slot = self.slots.len();
        self.multi = Some(PendingTransaction { first_slot, watch });
        Ok(())
    }

    /// The replies to the commands of the `MULTI` become a list. With a watch, its hash tag is
    /// written now. If that fails, the other hash tags are not written at all.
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
            // A message may announce the writes of its `MULTI`.
            Box::pin(self.run()).await;
            let slots = &mut self.slots[first_slot..];
            if slots.iter().any(ReplySlot::is_rejected) {
                let why = "message not published: transaction failed";
                let error = || Reply::Error(Error::Unavailable(why.into()));
                let messages = slots.iter_mut().filter(|slot| is_message(slot));
                messages.for_each(|slot| *slot = ReplySlot::Ready(Some("publish"), error()));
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

    /// Runs the tasks of the watched hash tag. Fails with the reply for `EXEC`.
    async fn run_watched(
        &mut self,
        caller: &Arc<ClientContext>,
        watch: Arc<Watch>,
    ) -> Result<(), Reply> {
        let waiting = self.waiting.as_mut();
        let waiting = waiting.filter(|all| all.caller.database == watch.database);
        let tasks =
            waiting.and_then(|all| Some(&mut all.hash_tags[*all.index.get(&watch.hash_tag)?].1));
        let tasks = tasks.map(std::mem::take).unwrap_or_default().into_iter();
        let (positions, steps): (Vec<_>, _) = tasks.map(|task| (task.position, task.step)).unzip();
        let mut caller = Arc::clone(caller);
        Arc::make_mut(&mut caller).database = watch.database;
        let transaction = OptimisticTransaction {
            watch: Some(Arc::clone(&watch)),
            ..OptimisticTransaction::new(&caller, &self.memory, steps)
        };
        let ended = self
            .executor
            .run(Some(watch.hash_tag.clone()), vec![transaction])
            .await
            .remove(0);
        let replies = ended.map_err(Reply::Error)?.ok_or(Reply::NilArray)?;
        keep(
            &mut self.slots,
            positions.into_iter().zip(replies).collect(),
        );
        Ok(())
    }

    /// Adds a command that runs on each of its keys. Each key counts as a request for the caller's
    /// rate.
    pub(crate) async fn add(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) {
        let parts = command.on_keys(arguments);
        let Some(slot) = self.add_slot(caller, command, arguments).await else {
            return;
        };
        // The keys before a pause do not wait, unless they must be stored with the later ones.
        let may_divide = self.multi.is_none()
            && parts.len() > 1
            && common_hash_tag(command.keys(arguments)).is_none();
        for (at, (key, part)) in parts.enumerate() {
            if at > 0 && !caller.admit() {
                if may_divide {
                    self.run().await;
                }
                caller.wait_for_quota().await;
            }
            self.bytes += part.padding_bytes(caller.bytes_max());
            let part = part.in_transaction(self.multi.is_some());
            let step = TransactionStep::SingleKey(key.clone(), part.with_seed(random()));
            let hash_tag = key.slice_ref(hash_tag_of(key));
            self.add_task(caller, hash_tag, (slot, at), step).await;
        }
    }

    /// Adds a command that needs its keys together. With several hash tags, it runs alone.
    pub(crate) async fn add_together(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<(), Error> {
        let keys = command.keys(arguments);
        let Some(hash_tag) = common_hash_tag(keys.iter().copied()) else {
            if let Err(error) = across_hash_tags::check(command) {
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

    /// Adds a script. Unless its keys name one hash tag, it runs alone.
    pub(crate) async fn add_script(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        call: ScriptCall,
    ) {
        let Some(slot) = self.add_slot(caller, command, &[]).await else {
            return;
        };
        let (hash_tag, step) = (
            common_hash_tag(&call.keys),
            TransactionStep::Script(Box::new(call)),
        );
        if let Some(hash_tag) = hash_tag {
            return self.add_task(caller, hash_tag, (slot, 0), step).await;
        }
        self.run().await;
        self.is_full = true;
        let transaction = OptimisticTransaction::new(caller, &self.memory, vec![step]);
        let replies = run_transactions(&self.executor, None, vec![transaction]).await;
        self.slots[slot] = ReplySlot::OnKeys(command, replies);
    }

    /// Adds the slot for a command. `None` if a key is too long, or if there is no room. The slot
    /// has that error then.
    async fn add_slot(
        &mut self,
        caller: &Arc<ClientContext>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<usize> {
        let keys = command.keys(arguments);
        let mut checked = keys.iter().try_for_each(|key| check_key(key));
        // A `MULTI` has made room for all its commands.
        if self.multi.is_none() {
            if self.tasks() >= TASKS_MAX {
                self.run().await;
            }
            checked = checked.and_then(|()| self.memory.take(bytes_of(command, arguments)));
        }
        if let Err(error) = checked {
            self.reject_hash_tags(caller, &keys, &error).await;
            self.reply(Some(command.name), Reply::Error(error)).await;
            return None;
        }
        let replies = vec![Reply::Nil; command.on_keys(arguments).len().max(1)];
        self.slots.push(ReplySlot::OnKeys(command, replies));
        Some(self.slots.len() - 1)
    }

    /// Rejects all that the open `MULTI` does to the hash tags of these keys, because Quorate
    /// cannot run the next command. The caller must add the error as the reply to that command.
    pub(crate) async fn reject_hash_tags(
        &mut self,
        caller: &Arc<ClientContext>,
        keys: &[&Bytes],
        error: &Error,
    ) {
        if self.multi.is_none() {
            return;
        }
        let (position, error) = ((self.slots.len(), 0), Arc::new(error.clone()));
        for key in keys {
            let (hash_tag, step) = (
                key.slice_ref(hash_tag_of(key)),
                TransactionStep::Rejected(Arc::clone(&error)),
            );
            self.add_task(caller, hash_tag, position, step).await;
        }
    }

    fn tasks(&self) -> usize {
        self.waiting.as_ref().map_or(0, |all| all.tasks)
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
        let must_run = |all: &PendingTasks| {
            let is_full = multi.is_none() && all.tasks >= 2 * TASKS_MAX;
            is_full || !Arc::ptr_eq(&all.caller, caller)
        };
        if !has_watch && self.waiting.as_ref().is_some_and(must_run) {
            self.run().await;
        }
        let bytes = COMMAND_BYTES + hash_tag.len();
        let waiting = self.waiting.get_or_insert_with(|| PendingTasks {
            caller: Arc::clone(caller),
            hash_tags: Vec::new(),
            index: HashMap::new(),
            tasks: 0,
        });
        let at = *waiting.index.entry(hash_tag.clone()).or_insert_with(|| {
            waiting.hash_tags.push((hash_tag, Vec::new()));
            waiting.hash_tags.len() - 1
        });
        waiting.hash_tags[at].1.push(Task {
            position,
            unit,
            step,
        });
        waiting.tasks += 1;
        self.yield_budget.spend(bytes).await;
    }

    /// Runs all commands. Afterwards, all replies are known.
    pub(crate) async fn run(&mut self) {
        let Some(PendingTasks {
            caller, hash_tags, ..
        }) = self.waiting.take()
        else {
            return;
        };
        let (mut running, mut deadline) = (FuturesUnordered::new(), Instant::now() + TIMEOUT);
        let mut padding_bytes = 0;
        // A hash tag begins only when it has a permit. So the frontend has no more hash tags under
        // way than permits. The hash tags wait together, and their time begins anew whenever one of
        // them ends.
        for (hash_tag, tasks) in hash_tags {
            // Backpressure for small commands that create large values.
            if padding_bytes >= BYTES_MAX {
                while let Some(replies) = running.next().await {
                    keep(&mut self.slots, replies);
                }
                caller.wait_for_quota().await;
                (padding_bytes, deadline) = (0, Instant::now() + TIMEOUT);
            }
            for task in &tasks {
                if let TransactionStep::SingleKey(_, command) = &task.step {
                    padding_bytes += command.padding_bytes(caller.bytes_max());
                }
            }
            let mut entering = std::pin::pin!(caller.enter_before(deadline));
            let store = loop {
                tokio::select! {
                    biased;
                    store = &mut entering => break store,
                    Some(replies) = running.next() => {
                        keep(&mut self.slots, replies);
                        deadline = Instant::now() + TIMEOUT;
                    }
                }
            };
            match store {
                Ok(store) => running.push(run_hash_tag(
                    &self.executor,
                    &caller,
                    store,
                    hash_tag,
                    tasks,
                    &self.memory,
                )),
                Err(error) => {
                    let reject = |task: Task| (task.position, Reply::Error(error.clone()));
                    keep(&mut self.slots, tasks.into_iter().map(reject).collect());
                }
            }
            self.yield_budget.spend(COMMAND_BYTES).await;
        }
        while let Some(replies) = running.next().await {
            keep(&mut self.slots, replies);
        }
    }

    /// Runs all commands, and returns their replies in order, with their memory. `node` is where
    /// the last message of the connection went.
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
            self.yield_budget.spend(Reply::BYTES).await;
        }
        (replies, self.memory)
    }
}

/// Puts replies into their slots.
fn keep(slots: &mut [ReplySlot], replies: Vec<(ReplyPosition, Reply)>) {
    for ((slot, at), reply) in replies {
        if let ReplySlot::OnKeys(_, replies) = &mut slots[slot] {
            replies[at] = reply;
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
    let units = tasks
        .chunk_by(|a, b| a.unit == b.unit)
        .map(|tasks| TaskGroup {
            tasks: tasks.len(),
            is_optimistic: is_watched
                || !tasks
                    .iter()
                    .all(|t| matches!(t.step, TransactionStep::SingleKey(..))),
        });
    let units: Vec<TaskGroup> = units.collect();
    let (mut tasks, mut first) = (tasks.into_iter(), Some(store));
    let mut replies = Vec::with_capacity(positions.len());
    for neighbours in units.chunk_by(|a, b| a.is_optimistic == b.is_optimistic) {
        let (counts, store) = (neighbours.iter().map(|unit| unit.tasks), first.take());
        if neighbours[0].is_optimistic {
            // An optimistic transaction has no permit while it waits for others.
            drop(store);
            let steps = counts.map(|count| tasks.by_ref().take(count).map(|t| t.step).collect());
            let transactions = steps
                .map(|steps| OptimisticTransaction::new(caller, memory, steps))
                .collect();
            replies.extend(run_transactions(executor, Some(hash_tag.clone()), transactions).await);
            continue;
        }
        let parts = tasks.by_ref().take(counts.sum());
        let parts = parts.filter_map(|task| match task.step {
            TransactionStep::SingleKey(key, command) => Some(KeyOperation {
                key,
                command,
                unit: task.unit,
            }),
            TransactionStep::MultiKey(..)
            | TransactionStep::Script(_)
            | TransactionStep::Rejected(_) => None,
        });
        let parts: Vec<KeyOperation> = parts.collect();
        let store = match store {
            Some(store) => Ok(store),
            None => caller.enter().await,
        };
        replies.extend(match store {
            Ok(store) => store.run(&parts, memory).await,
            Err(error) => vec![Reply::Error(error); parts.len()],
        });
    }
    positions.into_iter().zip(replies).collect()
}

/// Runs optimistic transactions that watch nothing. Returns one reply for each of their steps.
async fn run_transactions(
    executor: &Arc<Executor>,
    hash_tag: Option<Bytes>,
    transactions: Vec<OptimisticTransaction>,
) -> Vec<Reply> {
    if let [transaction] = &transactions[..]
        && let Some(error) = transaction.rejection()
    {
        // One command may reject very many hash tags. They must not all wait for a batch.
        return vec![Reply::Error(error); transaction.steps.len()];
    }
    let counts: Vec<usize> = transactions
        .iter()
        .map(|transaction| transaction.steps.len())
        .collect();
    let ended = Box::pin(executor.run(hash_tag, transactions))
        .await
        .into_iter();
    let replies = ended.zip(counts).flat_map(|(ended, count)| match ended {
        Ok(replies) => replies.unwrap_or_default(),
        Err(error) => vec![Reply::Error(error); count],
    });
    replies.collect()
}

/// Some clients send all commands again if the first reply has the code `LOADING` or `NOREPLICAS`.
/// That must not happen if another command was carried out. `is_all` says whether the client has
/// sent no others.
pub(crate) fn prevent_repetition(replies: &mut [Reply], is_all: bool) {
    let is_repeated = |reply: &Reply| {
        matches!(
            reply.error(),
            Some(Error::Loading(_) | Error::NoReplicas(_))
        )
    };
    if is_all && replies.iter().all(is_repeated) {
        return;
    }
    for reply in replies {
        if let Reply::Error(Error::Loading(why) | Error::NoReplicas(why)) = reply {
            *reply = Reply::Error(Error::Unavailable(std::mem::take(why)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_is_repeated_only_as_a_whole() {
        let lost = || Reply::Error(Error::NoReplicas("no node is there".into()));
        let mut failed = vec![lost(), lost()];
        prevent_repetition(&mut failed, true);
        assert_eq!(failed, [lost(), lost()]);
        let mut mixed = vec![lost(), Reply::Int(1)];
        prevent_repetition(&mut mixed, true);
        assert_eq!(
            mixed[0].error().unwrap().to_string(),
            "ERR no node is there"
        );
    }
}
