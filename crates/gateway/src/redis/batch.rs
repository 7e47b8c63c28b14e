//! Runs the commands that a client has sent together.
//!
//! Commands and scripts on different keys run at the same time. Those on one key run in order, and
//! neighbouring commands become one request, so that they reach each replica in one piece.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_redis::{Command, Error, KeyCommand, Reply};
use tokio::time::Instant;

use super::Port;
use super::budget::{Memory, Pace, SMALL_REPLY_BYTES};
use super::rounds::{self, Call};
use super::store::{Caller, Store, TIMEOUT, check_key};
use crate::shared::shares::Client;

/// A batch takes no further command if it has so many, or if they have so many bytes.
const COMMANDS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// The same for a client that must send a token first.
const COMMANDS_BEFORE_AUTH_MAX: usize = 8;
/// So many tasks are collected before they run. One command or transaction may have more.
const TASKS_MAX: usize = quorate_crdt::NAMED_MAX;
/// The memory for replies that every batch has.
const OWN_BYTES: usize = 64 << 10;
/// The memory of a command on a key with a small reply, and that of a script that waits.
const COMMAND_BYTES: usize = 256;
const SCRIPT_BYTES: usize = 4 << 10;

/// Commands whose replies the client awaits in this order.
pub(super) struct Batch {
    port: Arc<Port>,
    slots: Vec<Slot>,
    /// What has not run yet.
    waiting: Option<WaitingTasks>,
    /// The size of the commands, in bytes.
    pub(super) bytes: usize,
    /// Whether the replies are sent before the next command.
    pub(super) is_full: bool,
    /// Whether the reply is a message about a subscription.
    pub(super) is_push: bool,
    /// The memory for the replies.
    pub(super) memory: Memory,
    pace: Pace,
}

enum Slot {
    /// The reply, with the name under which its command is counted, if it is.
    Ready(Option<&'static str>, Reply),
    /// The replies that have arrived, one for each key of the command.
    OnKeys(&'static Command, Vec<Reply>),
    /// The last replies, as a list.
    Last(usize),
}

/// Tasks of one caller. So after `AUTH` or `SELECT`, no task runs together with an earlier one.
struct WaitingTasks {
    caller: Arc<Caller>,
    /// The keys in the order of their first tasks. A script may have no key.
    keys: Vec<(Option<Bytes>, Tasks)>,
    /// The index of each key in `keys`.
    index: HashMap<Option<Bytes>, usize>,
    tasks: usize,
}

/// What a command or a script does to one key.
enum Task {
    Command(KeyCommand),
    Script(Box<Call>),
}

/// Where a reply belongs: its slot, and its index among the keys of the command.
type Position = (usize, usize);

/// The tasks on one key, in order.
type Tasks = Vec<(Position, Task)>;

impl Batch {
    pub(super) fn new(port: &Arc<Port>, client: Client) -> Batch {
        Batch {
            port: Arc::clone(port),
            slots: Vec::new(),
            waiting: None,
            bytes: 0,
            is_full: false,
            is_push: false,
            memory: Memory::new(port.replies.share(Some(client)), OWN_BYTES),
            pace: Pace::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn has_room(&self, needs_token: bool) -> bool {
        let is_enough = needs_token && self.slots.len() >= COMMANDS_BEFORE_AUTH_MAX;
        !self.is_full && !self.is_large() && !is_enough
    }

    /// Whether the client has probably sent further commands, which belong to another batch.
    pub(super) fn is_large(&self) -> bool {
        self.slots.len() >= COMMANDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Adds a reply that is known already. `name` is the name under which its command is counted.
    pub(super) async fn reply(&mut self, name: Option<&'static str>, reply: Reply) {
        let bytes = reply.size();
        let reply = match bytes <= SMALL_REPLY_BYTES {
            true => reply,
            false => match (self.memory.take(bytes), reply) {
                // An error is short, and may say that something was changed.
                (Ok(()), reply) | (_, reply @ Reply::Error(_)) => reply,
                (Err(error), _) => Reply::Error(error),
            },
        };
        self.slots.push(Slot::Ready(name, reply));
        self.pace.spend(bytes).await;
    }

    /// Counts the work for so many bytes. See [`Pace::spend`].
    pub(super) async fn spend(&mut self, bytes: usize) {
        self.pace.spend(bytes).await;
    }

    /// The replies to the last commands become a list.
    pub(super) fn join_last(&mut self, count: usize) {
        self.slots.push(Slot::Last(count));
    }

    /// Adds a command on keys. Each key counts as a request for the caller's rate.
    pub(super) async fn add(
        &mut self,
        caller: &Arc<Caller>,
        command: &'static Command,
        arguments: &[Bytes],
    ) {
        let parts = command.on_keys(arguments);
        if let Err(error) = self.memory.take(parts.len() * COMMAND_BYTES) {
            return self.reply(Some(command.name), Reply::Error(error)).await;
        }
        let slot = self.slots.len();
        let replies = vec![Reply::Nil; parts.len()];
        self.slots.push(Slot::OnKeys(command, replies));
        for (at, (key, part)) in parts.enumerate() {
            if let Err(error) = check_key(key) {
                keep(&mut self.slots, vec![((slot, at), Reply::Error(error))]);
                continue;
            }
            if at > 0 && !caller.admit() {
                self.run().await;
                caller.wait_for_quota().await;
            }
            let task = ((slot, at), Task::Command(part));
            self.add_task(caller, Some(key.clone()), task).await;
        }
    }

    /// Adds a script.
    pub(super) async fn add_script(&mut self, command: &'static Command, call: Call) {
        if let Err(error) = self.memory.take(SCRIPT_BYTES) {
            return self.reply(Some(command.name), Reply::Error(error)).await;
        }
        let position = (self.slots.len(), 0);
        self.slots.push(Slot::OnKeys(command, vec![Reply::Nil]));
        let (caller, key) = (Arc::clone(&call.caller), call.key.clone());
        let task = (position, Task::Script(Box::new(call)));
        self.add_task(&caller, key, task).await;
    }

    async fn add_task(&mut self, caller: &Arc<Caller>, key: Option<Bytes>, task: (Position, Task)) {
        let must_run =
            |all: &WaitingTasks| all.tasks >= TASKS_MAX || !Arc::ptr_eq(&all.caller, caller);
        if self.waiting.as_ref().is_some_and(must_run) {
            self.run().await;
        }
        let bytes = COMMAND_BYTES + key.as_ref().map_or(0, Bytes::len);
        let waiting = self.waiting.get_or_insert_with(|| WaitingTasks {
            caller: Arc::clone(caller),
            keys: Vec::new(),
            index: HashMap::new(),
            tasks: 0,
        });
        let at = *waiting.index.entry(key.clone()).or_insert_with(|| {
            waiting.keys.push((key, Vec::new()));
            waiting.keys.len() - 1
        });
        waiting.keys[at].1.push(task);
        waiting.tasks += 1;
        self.pace.spend(bytes).await;
    }

    /// Runs all commands. Afterwards, all replies are known.
    pub(super) async fn run(&mut self) {
        let Some(WaitingTasks { caller, keys, .. }) = self.waiting.take() else {
            return;
        };
        let (mut running, mut deadline) = (FuturesUnordered::new(), Instant::now() + TIMEOUT);
        // A key begins only when it has a permit. So the port has no more keys under way than
        // permits. The keys wait together, and their time begins anew whenever one of them ends.
        for (key, tasks) in keys {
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
                Ok(store) => running.push(run_key(&caller, store, key, tasks, &self.memory)),
                Err(error) => {
                    let refuse = |(position, _)| (position, Reply::Error(error.clone()));
                    keep(&mut self.slots, tasks.into_iter().map(refuse).collect());
                }
            }
            self.pace.spend(COMMAND_BYTES).await;
        }
        while let Some(replies) = running.next().await {
            keep(&mut self.slots, replies);
        }
    }

    /// Runs all commands, and returns their replies in order, with their memory.
    pub(super) async fn finish(mut self) -> (Vec<Reply>, Memory) {
        self.run().await;
        let mut replies = Vec::with_capacity(self.slots.len());
        for slot in self.slots {
            let (name, reply) = match slot {
                Slot::Ready(name, reply) => (name, reply),
                Slot::OnKeys(command, replies) => (Some(command.name), command.join(replies)),
                Slot::Last(count) => {
                    let last = replies.split_off(replies.len() - count);
                    (Some("exec"), Reply::Array(last))
                }
            };
            if let Some(name) = name {
                self.port.count(name, &reply);
            }
            replies.push(reply);
            self.pace.spend(Reply::BYTES).await;
        }
        (replies, self.memory)
    }
}

/// Puts replies into their slots.
fn keep(slots: &mut [Slot], replies: Vec<(Position, Reply)>) {
    for ((slot, at), reply) in replies {
        if let Slot::OnKeys(_, replies) = &mut slots[slot] {
            replies[at] = reply;
        }
    }
}

/// Runs the tasks on one key in order.
async fn run_key(
    caller: &Arc<Caller>,
    store: Store,
    key: Option<Bytes>,
    tasks: Tasks,
    memory: &Memory,
) -> Vec<(Position, Reply)> {
    let (positions, tasks): (Vec<_>, Vec<_>) = tasks.into_iter().unzip();
    let (mut tasks, mut first) = (tasks.into_iter().peekable(), Some(store));
    let mut replies = Vec::with_capacity(positions.len());
    while let Some(is_script) = tasks.peek().map(Task::is_script) {
        let (mut commands, mut scripts) = (Vec::new(), Vec::new());
        while let Some(task) = tasks.next_if(|task| task.is_script() == is_script) {
            match task {
                Task::Command(command) => commands.push(command),
                Task::Script(call) => scripts.push(*call),
            }
        }
        let store = first.take();
        let Some(key) = key.as_ref().filter(|_| !is_script) else {
            // A script has no permit while it waits for others.
            drop(store);
            replies.extend(Box::pin(rounds::run(scripts, memory)).await);
            continue;
        };
        let store = match store {
            Some(store) => Ok(store),
            None => caller.enter().await,
        };
        replies.extend(match store {
            Ok(store) => store.run(key, &commands, memory).await,
            Err(error) => vec![Reply::Error(error); commands.len()],
        });
    }
    positions.into_iter().zip(replies).collect()
}

impl Task {
    fn is_script(&self) -> bool {
        matches!(self, Task::Script(_))
    }
}

/// Some clients send all commands again if the first reply has the code `LOADING` or `NOREPLICAS`.
/// That must not happen if another command was carried out. `is_all` says whether the client has
/// sent no others.
pub(super) fn prevent_repetition(replies: &mut [Reply], is_all: bool) {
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
