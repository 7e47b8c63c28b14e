//! Runs scripts.
//!
//! The scripts of one credential that wait for the same key run in *rounds*. A round reads the key
//! once, after all of its scripts have arrived. They run one after the other on a copy of the
//! value. Then one write stores what all of them have changed, on condition that the key is
//! unchanged. Only then do they get their replies. If the key has changed, the next round runs them
//! again, and takes a turn at the key's first replica, so that other clients wait.
//!
//! A script runs in a child process (`quorate_script`), and sends each of its commands here.
//! *Invariant:* the port trusts nothing that a child sends. Each command goes through the table,
//! the roles of the caller, and the limits of a request.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::redis;
use quorate_redis::{Budget, Command, Draft, Error, KeyCommand, PortCommand, Reply, Run};
use quorate_script::{Owner, Script};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::budget::Memory;
use super::scripts::error_of;
use super::session::time;
use super::store::{Caller, REPEAT_PAUSE, RequestSize, TIMEOUT, now_ms};

/// A round takes at most so many scripts.
const SCRIPTS_MAX: usize = 1_000;
/// A round begins no further script after this time. So it fits into a turn, and other credentials
/// get a child.
const ROUND_TIME_MAX: Duration = Duration::from_millis(50);

/// A script with what its client passes.
pub(super) struct Call {
    pub(super) caller: Arc<Caller>,
    pub(super) script: Script,
    pub(super) key: Option<Bytes>,
    pub(super) arguments: Vec<Bytes>,
}

/// A script that waits for its reply.
struct WaitingScript {
    call: Call,
    /// The memory of the batch that gets the reply.
    memory: Memory,
    /// The script does not begin after this time.
    deadline: Instant,
    reply_to: oneshot::Sender<Reply>,
}

/// The scripts that wait for the next round of each key. A key is here as long as its task runs.
#[derive(Default)]
pub(super) struct Queues(Mutex<HashMap<(Owner, Bytes), VecDeque<WaitingScript>>>);

impl Queues {
    fn lock(&self) -> MutexGuard<'_, HashMap<(Owner, Bytes), VecDeque<WaitingScript>>> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the scripts that have arrived for a key behind the scripts that are left from the last
    /// round. Returns false and forgets the key if there are none at all.
    fn refill(&self, id: &(Owner, Bytes), scripts: &mut VecDeque<WaitingScript>) -> bool {
        let mut queues = self.lock();
        if let Some(queue) = queues.get_mut(id) {
            scripts.extend(queue.drain(..queue.len().min(SCRIPTS_MAX - scripts.len())));
        }
        if scripts.is_empty() {
            queues.remove(id);
        }
        !scripts.is_empty()
    }
}

/// The error for a script that has waited too long.
pub(super) fn too_late() -> Error {
    let why = format!(
        "the script has waited {} s for a process or for its key, and has changed nothing",
        TIMEOUT.as_secs()
    );
    Error::Unavailable(why.into())
}

/// Runs the scripts of one caller on one key in order, and returns their replies.
pub(super) async fn run(calls: Vec<Call>, memory: &Memory) -> Vec<Reply> {
    let (caller, key) = (Arc::clone(&calls[0].caller), calls[0].key.clone());
    let deadline = Instant::now() + TIMEOUT;
    let waiting = calls.into_iter().map(|call| {
        let (reply_to, reply) = oneshot::channel();
        let memory = memory.clone();
        (
            WaitingScript {
                call,
                memory,
                deadline,
                reply_to,
            },
            reply,
        )
    });
    let (mut scripts, answers): (VecDeque<_>, Vec<_>) = waiting.unzip();
    match key {
        Some(key) => match caller
            .port
            .scripts
            .queues
            .lock()
            .entry((caller.owner(), key))
        {
            Entry::Occupied(mut queue) => queue.get_mut().append(&mut scripts),
            Entry::Vacant(place) => {
                tokio::spawn(serve_key(Arc::clone(&caller), place.key().clone()));
                place.insert(scripts);
            }
        },
        None => {
            while drop_late(&mut scripts) {
                let draft = || Ok(Draft::new(None, None, now_ms()));
                let ran = run_scripts(&scripts, draft).await;
                answer(&mut scripts, ran.map(|(replies, _)| replies));
            }
        }
    }
    let mut replies = Vec::with_capacity(answers.len());
    for reply in answers {
        let stopped = |_| Error::Unconfirmed("the outcome is unknown: the port stops".into());
        replies.push(reply.await.map_err(stopped).into());
    }
    replies
}

/// Runs rounds on a key until no script waits for it.
async fn serve_key(caller: Arc<Caller>, id: (Owner, Bytes)) {
    let (mut scripts, mut takes_turn) = (VecDeque::new(), false);
    while caller.port.scripts.queues.refill(&id, &mut scripts) {
        if !drop_late(&mut scripts) {
            continue;
        }
        match round(&scripts, &id.1, takes_turn).await {
            Ok(Round::Done {
                replies,
                has_written,
            }) => {
                takes_turn &= has_written;
                answer(&mut scripts, Ok(replies));
            }
            Ok(Round::KeyChanged) if takes_turn => tokio::time::sleep(REPEAT_PAUSE).await,
            Ok(Round::KeyChanged) => takes_turn = true,
            // The memory for the read is that of the first script. Other clients may have more.
            Err(error @ Error::NoRoom(_)) => answer(&mut scripts, Ok(vec![Reply::Error(error)])),
            Err(error) => answer(&mut scripts, Err(error)),
        }
    }
}

/// Refuses the scripts that have waited too long. Returns whether any are left.
fn drop_late(scripts: &mut VecDeque<WaitingScript>) -> bool {
    let now = Instant::now();
    let late = scripts
        .iter()
        .take_while(|script| script.deadline <= now)
        .count();
    answer(scripts, Ok(vec![Reply::Error(too_late()); late]));
    !scripts.is_empty()
}

/// Gives the first scripts their replies, or all of them an error.
fn answer(scripts: &mut VecDeque<WaitingScript>, replies: Result<Vec<Reply>, Error>) {
    let replies = replies.unwrap_or_else(|error| vec![Reply::Error(error); scripts.len()]);
    for (script, reply) in scripts.drain(..replies.len()).zip(replies) {
        // The batch waits for it, unless the process ends.
        let _ = script.reply_to.send(reply);
    }
}

enum Round {
    /// The replies are those of the first scripts, at least one.
    Done {
        replies: Vec<Reply>,
        has_written: bool,
    },
    KeyChanged,
}

/// Runs one round.
///
/// # Errors
/// If no script has changed anything.
async fn round(
    scripts: &VecDeque<WaitingScript>,
    key: &[u8],
    takes_turn: bool,
) -> Result<Round, Error> {
    let (caller, memory) = (&scripts[0].call.caller, &scripts[0].memory);
    let store = caller.enter().await?;
    let ttl_ms = store.ttl_ms().await?;
    let read = store.read(key, takes_turn, memory).await?;
    drop(store);
    let ran = run_scripts(scripts, || {
        read.draft(caller.port.limits.value_bytes_max, ttl_ms)
    })
    .await;
    let writes = ran.as_ref().map_or(&[][..], |(_, writes)| writes);
    let written = match writes.is_empty() && !takes_turn {
        true => Ok(true),
        false => {
            async {
                caller
                    .enter()
                    .await?
                    .write_if_unchanged(key, writes, &read, memory)
                    .await
            }
            .await
        }
    };
    memory.release(read.bytes());
    let (replies, writes) = ran?;
    if written != Ok(true) {
        let replies = scripts.iter().zip(&replies);
        replies.for_each(|(script, reply)| script.memory.release(bytes_of(reply)));
    }
    let (has_written, count) = (!writes.is_empty(), replies.len());
    Ok(match written {
        Ok(true) => Round::Done {
            replies,
            has_written,
        },
        Ok(false) => Round::KeyChanged,
        Err(error) => Round::Done {
            replies: vec![Reply::Error(error); count],
            has_written: false,
        },
    })
}

/// The memory that a reply takes beyond that of its script, in bytes.
fn bytes_of(reply: &Reply) -> usize {
    reply.size().saturating_sub(1 << 10)
}

/// Runs the first scripts on a value, at least one. Returns their replies and their writes.
async fn run_scripts(
    scripts: &VecDeque<WaitingScript>,
    draft: impl FnOnce() -> Result<Draft, Error>,
) -> Result<(Vec<Reply>, Vec<KeyCommand>), Error> {
    let (caller, deadline) = (&scripts[0].call.caller, scripts[0].deadline);
    let (port, owner) = (&caller.port, caller.owner());
    let runner = match timeout_at(deadline, port.scripts.pool.runner(&owner)).await {
        Ok(runner) => runner.map_err(|failure| error_of(&failure)),
        // Only the first script is late.
        Err(_) => return Ok((vec![Reply::Error(too_late())], Vec::new())),
    };
    let (mut runner, mut effects) = (runner?, Effects::new(draft()?, port.limits.value_bytes_max));
    let (mut replies, until) = (Vec::new(), Instant::now() + ROUND_TIME_MAX);
    for WaitingScript { call, memory, .. } in scripts {
        let writes_before = effects.writes.len();
        let mut on_command = |words: Vec<Bytes>| effects.run(call, &words);
        let ran = runner.run(
            &call.script,
            call.key.as_slice(),
            &call.arguments,
            &mut on_command,
        );
        let reply = ran.await.map_err(|failure| error_of(&failure));
        let reply = match effects.exceeded.take() {
            // The writes of the scripts before it may have left no room. It runs again, first.
            Some(_) if writes_before > 0 => None,
            Some(error) => Some(Err(error)),
            None => Some(reply.and_then(|reply| memory.take(bytes_of(&reply)).map(|()| reply))),
        };
        let has_failed = !matches!(reply, Some(Ok(_)));
        replies.extend(reply.map(Reply::from));
        if has_failed {
            // The script fails alone. But the copy has its changes, so the round ends here.
            effects.writes.truncate(writes_before);
        }
        if has_failed || Instant::now() > until {
            break;
        }
    }
    Ok((replies, effects.writes))
}

/// What the scripts of a round have done so far.
struct Effects {
    draft: Draft,
    /// The commands that have changed the value. The replica runs them again, in one request.
    writes: Vec<KeyCommand>,
    size: RequestSize,
    budget: Budget,
    /// The limit of a value, in bytes.
    bytes_max: usize,
    /// Set if the writes do not fit into one request. A script cannot catch this error.
    exceeded: Option<Error>,
}

impl Effects {
    fn new(draft: Draft, bytes_max: usize) -> Effects {
        Effects {
            draft,
            writes: Vec::new(),
            size: RequestSize::default(),
            budget: Budget::for_values(bytes_max),
            bytes_max,
            exceeded: None,
        }
    }

    /// Runs a command of a script.
    fn run(&mut self, call: &Call, words: &[Bytes]) -> Reply {
        let reply =
            Command::of(words).and_then(|command| self.run_command(call, command, &words[1..]));
        // Commands that work are counted with their script.
        if let (Err(error @ Error::Unsupported(_)), Some(name)) = (&reply, words.first()) {
            let name = Command::label(name);
            if name != "unknown" {
                call.caller.port.count(name, &Reply::Error(error.clone()));
            }
        }
        reply.into()
    }

    fn run_command(
        &mut self,
        call: &Call,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<Reply, Error> {
        match command.run {
            Run::OneKey(_) | Run::EachKey(..) => {}
            Run::Port(PortCommand::Time) => return Ok(time()),
            Run::Port(_) | Run::Alone(_) => {
                let why = format!(
                    "a script cannot call '{}': it can call the commands on one key, and TIME",
                    command.name
                );
                return Err(Error::Unsupported(why.into()));
            }
        }
        if command
            .on_keys(arguments)
            .any(|(key, _)| Some(key) != call.key.as_ref())
        {
            let why = "a script can use only the key that its client names in KEYS, and only one";
            return Err(Error::Unsupported(why.into()));
        }
        if command.writes() {
            call.caller.check_writes(&call.script)?;
        }
        let mut budget = Budget::for_values(self.bytes_max);
        let replies = command
            .on_keys(arguments)
            .map(|(_, part)| match part.only_reads() {
                true => self.draft.run(&part, &mut budget),
                false => self.write(part).into(),
            });
        Ok(command.join(replies.collect()))
    }

    fn write(&mut self, command: KeyCommand) -> Result<Reply, Error> {
        let mut size = self.size;
        let reply = match size.add(&command, self.bytes_max) {
            Ok(()) if self.exceeded.is_none() => self
                .draft
                .run_with_short_lived_reply(&command, &mut self.budget),
            _ => Reply::Error(Error::OverBudget),
        };
        match reply {
            Reply::Error(Error::OverBudget) => {
                let why = "the script writes too much at once: nothing was changed";
                Err(self.exceeded.insert(Error::TooLarge(why.into())).clone())
            }
            Reply::Error(error) => Err(error),
            reply => {
                self.size = size;
                // If a deadline in the past has deleted the value, the replica must do that at
                // once.
                let is_deleted = self.draft.value().is_none() && self.draft.changes().is_renewed;
                self.writes
                    .push(if is_deleted { redis::delete() } else { command });
                Ok(reply)
            }
        }
    }
}
