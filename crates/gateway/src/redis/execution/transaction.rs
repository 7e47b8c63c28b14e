//! An optimistic transaction runs on a [`ReadSet`], and commits atomically. It is a script, a
//! multi-key command, or a `MULTI` that contains such a command or follows `WATCH`.
//!
//! A script runs in a child process (`quorate_script`), and sends each of its commands here.
//! *Invariant:* the frontend trusts nothing that a child sends. Each command is checked against the
//! command table, the caller's roles and the request limits.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_redis::{Command, Error, ExecutionMode, FrontendCommand, KeyCommand, Reply};
use quorate_script::{Failure, Host, Pool, Runner};
use tokio::time::{Instant, timeout_at};

use super::read_set::{AbortError, ReadSet, SECOND_HASH_TAG};
use super::scripts::{ScriptCall, deadline_exceeded, error_from_script_failure, script_owner};
use super::watch::detect_changes;
use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::TIMEOUT;
use crate::redis::store::watched::Watch;

/// The time slice of a transaction batch. After this time, the batch starts no further transaction,
/// and a running transaction releases its script child process between commands. This lets the
/// batch finish before its reservation expires, and lets other credentials use the child processes.
pub(super) const SLICE_MAX: Duration = Duration::from_millis(50);

/// The part of a command that applies to one hash tag. It has one reply.
pub(super) enum TransactionStep {
    SingleKey(Bytes, KeyCommand),
    /// A command with its arguments.
    MultiKey(&'static Command, Vec<Bytes>),
    Script(Box<ScriptCall>),
    /// A command that Quorate cannot run. It rejects its whole transaction.
    Rejected(Arc<Error>),
}

pub(super) struct OptimisticTransaction {
    pub(super) caller: Arc<ClientContext>,
    /// The memory budget of the pipeline that receives the replies.
    pub(super) memory: MemoryBudget,
    /// None of the transaction's commands starts after this time.
    pub(super) deadline: Instant,
    /// The transaction runs only if these keys are unchanged.
    pub(super) watch: Option<Arc<Watch>>,
    pub(super) steps: Vec<TransactionStep>,
}

/// The replies of a transaction, one per [`TransactionStep`]. `None` if a watched key has changed.
pub(super) type TransactionReplies = Option<Vec<Reply>>;

/// The reason why a transaction failed as a whole.
pub(super) enum TransactionError {
    /// The transaction may succeed if it is retried on a fresh read set.
    Aborted(Error),
    /// A script exceeded its own limits, or the transaction missed its deadline.
    Failed(Error),
}

impl From<AbortError> for TransactionError {
    fn from(AbortError(error): AbortError) -> Self {
        TransactionError::Aborted(error)
    }
}

/// Returns the bytes that a reply needs beyond the memory reserved for its command.
fn extra_reply_bytes(reply: &Reply) -> usize {
    reply.size().saturating_sub(1 << 10)
}

impl OptimisticTransaction {
    pub(super) fn new(
        caller: &Arc<ClientContext>,
        memory: &MemoryBudget,
        steps: Vec<TransactionStep>,
    ) -> OptimisticTransaction {
        OptimisticTransaction {
            caller: Arc::clone(caller),
            memory: memory.clone(),
            deadline: Instant::now() + TIMEOUT,
            watch: None,
            steps,
        }
    }

    /// Returns the keys that are known in advance, for prefetching. A script may use others.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let step_keys = self.steps.iter().flat_map(|step| match step {
            TransactionStep::SingleKey(key, _) => std::slice::from_ref(key),
            TransactionStep::MultiKey(..) | TransactionStep::Rejected(_) => &[],
            TransactionStep::Script(call) => &call.keys,
        });
        self.watch
            .iter()
            .flat_map(|watch| watch.keys())
            .chain(step_keys)
    }

    /// The error of the first [`TransactionStep::Rejected`].
    pub(super) fn rejection(&self) -> Option<Error> {
        self.steps.iter().find_map(|step| match step {
            TransactionStep::Rejected(error) => Some(Error::clone(error)),
            _ => None,
        })
    }

    /// Releases the memory of discarded replies.
    pub(super) fn release_replies(&self, replies: &[Reply]) {
        self.memory
            .release(replies.iter().map(extra_reply_bytes).sum());
    }

    /// Runs the transaction and reserves memory for its replies. If a script needs a child process,
    /// one is acquired and stored in `runner`.
    ///
    /// # Errors
    /// If the writes of the transaction must be discarded.
    pub(super) async fn run<'a>(
        &self,
        read_set: &mut ReadSet<'_>,
        pool: &'a Pool,
        runner: &mut Option<Runner<'a>>,
    ) -> Result<TransactionReplies, TransactionError> {
        read_set.begin_transaction();
        let writes_before = read_set.write_count();
        if let Some(watch) = &self.watch {
            read_set.use_keys(&watch.keys().collect::<Vec<_>>()).await?;
            if detect_changes(watch, read_set) {
                return Ok(None);
            }
            for (key, condition) in watch.conditions() {
                read_set.add_condition(key, condition)?;
            }
        }
        let mut replies = Vec::with_capacity(self.steps.len());
        let mut slice_start = Instant::now();
        for step in &self.steps {
            if slice_start.elapsed() > SLICE_MAX {
                *runner = None;
                slice_start = Instant::now();
            }
            let reply = self
                .run_step(step, read_set, pool, runner)
                .await
                .and_then(|reply| {
                    let taken = self.memory.take(extra_reply_bytes(&reply));
                    taken.map(|()| reply).map_err(TransactionError::Aborted)
                });
            replies.push(reply.inspect_err(|_| self.release_replies(&replies))?);
        }
        let checked = read_set.check_sizes_after(writes_before);
        checked.inspect_err(|_| self.release_replies(&replies))?;
        if let Some(watch) = &self.caller.watch {
            detect_changes(watch, read_set);
        }
        Ok(Some(replies))
    }

    async fn run_step<'a>(
        &self,
        step: &TransactionStep,
        read_set: &mut ReadSet<'_>,
        pool: &'a Pool,
        runner: &mut Option<Runner<'a>>,
    ) -> Result<Reply, TransactionError> {
        if Instant::now() > self.deadline {
            return Err(TransactionError::Failed(deadline_exceeded()));
        }
        let writes = match step {
            TransactionStep::SingleKey(_, command) => !command.only_reads(),
            TransactionStep::MultiKey(command, _) => command.writes(),
            TransactionStep::Script(_) | TransactionStep::Rejected(_) => false,
        };
        if writes && let Err(error) = self.caller.check_writes() {
            return Ok(Reply::Error(error));
        }
        match step {
            TransactionStep::SingleKey(key, command) => {
                Ok(read_set.run(key, command.clone()).await?)
            }
            TransactionStep::MultiKey(command, arguments) => {
                Ok(read_set.run_multi_key(command, arguments).await?)
            }
            TransactionStep::Script(call) => self.run_script(call, read_set, pool, runner).await,
            TransactionStep::Rejected(error) => Err(TransactionError::Failed(Error::clone(error))),
        }
    }

    async fn run_script<'a>(
        &self,
        call: &ScriptCall,
        read_set: &mut ReadSet<'_>,
        pool: &'a Pool,
        runner: &mut Option<Runner<'a>>,
    ) -> Result<Reply, TransactionError> {
        let failed = |failure| TransactionError::Failed(error_from_script_failure(&failure));
        let runner = match runner {
            Some(runner) => runner,
            None => {
                let owner = script_owner(&self.caller);
                let new = timeout_at(self.deadline, pool.runner(&owner))
                    .await
                    .map_err(|_| TransactionError::Failed(deadline_exceeded()))?;
                runner.insert(new.map_err(failed)?)
            }
        };
        let writes_before = read_set.write_count();
        let mut host = ScriptHost {
            caller: &self.caller,
            may_write: call.may_write,
            read_set,
            stop: None,
            unsupported: None,
        };
        let running = runner.run(&call.script, &call.keys, &call.arguments, &mut host);
        match (running.await, host.stop) {
            (_, Some(error)) => Err(TransactionError::Aborted(error)),
            (Ok(reply), _) => match host.unsupported.filter(|error| is_uncaught(error, &reply)) {
                Some(error) => Err(TransactionError::Failed(error)),
                None => Ok(reply),
            },
            // As in Redis, a script that does not compile fails alone, and the rest of its `MULTI`
            // runs.
            (Err(failure @ Failure::DoesNotCompile(_)), _)
                if read_set.write_count() == writes_before =>
            {
                Ok(Reply::Error(error_from_script_failure(&failure)))
            }
            (Err(failure), _) => Err(failed(failure)),
        }
    }
}

/// `TIME`: returns the Unix time as seconds and microseconds.
pub(crate) fn time_reply(caller: &ClientContext) -> Reply {
    let now = caller.backend.unix_time();
    let parts = [now.as_secs().to_string(), now.subsec_micros().to_string()];
    Reply::Array(parts.map(Reply::bulk).into())
}

/// Whether a script terminated with this command error, possibly wrapped in additional text.
fn is_uncaught(error: &Error, reply: &Reply) -> bool {
    // Replace line breaks before comparing, because they are also replaced in a script's error
    // reply.
    let text = error.to_string().replace(['\r', '\n'], " ");
    let script_error = reply.error().map(Error::to_string);
    // Also match any hash tag error, because the script may have caught several and re-raised an
    // earlier one.
    script_error.is_some_and(|script_error| {
        script_error.contains(&text) || script_error.contains(SECOND_HASH_TAG)
    })
}

/// Runs the commands of one script.
struct ScriptHost<'a, 'c> {
    caller: &'a ClientContext,
    may_write: bool,
    read_set: &'a mut ReadSet<'c>,
    /// The error that aborted the script. All further commands fail with it, too.
    stop: Option<Error>,
    /// The most recent error for an operation that Redis supports but Quorate does not, such as
    /// using a second hash tag. As in Redis Cluster, the script may catch the error. If it does
    /// not, its writes are discarded.
    unsupported: Option<Error>,
}

impl Host for ScriptHost<'_, '_> {
    fn call(&mut self, argv: Vec<Bytes>) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>> {
        Box::pin(async move {
            match self.check_command(&argv) {
                Ok(command) => match self.run(command, &argv[1..]).await {
                    Ok(reply) => reply,
                    Err(AbortError(error)) => Reply::Error(self.stop.insert(error).clone()),
                },
                Err(error) => {
                    // Only rejections are counted here; successful commands count as part of their
                    // script.
                    let name = argv.first().map_or("unknown", |name| Command::label(name));
                    let is_rejected = matches!(error, Error::Unsupported(_)) && self.stop.is_none();
                    let reply = Reply::Error(error);
                    if is_rejected && name != "unknown" {
                        self.unsupported = reply.error().cloned();
                        self.caller.context.stats.count_reply(name, &reply);
                    }
                    reply
                }
            }
        })
    }
}

impl ScriptHost<'_, '_> {
    /// Checks that the script may call this command.
    fn check_command(&self, argv: &[Bytes]) -> Result<&'static Command, Error> {
        if let Some(error) = &self.stop {
            return Err(error.clone());
        }
        let command = Command::from_argv(argv)?;
        if matches!(command.run, ExecutionMode::Frontend(kind) if kind != FrontendCommand::Time)
            || matches!(command.run, ExecutionMode::Keyless(_))
        {
            let message = format!(
                "command '{}' is not allowed from scripts: only key commands and TIME are \
                 supported",
                command.name
            );
            return Err(Error::Unsupported(message.into()));
        }
        match (command.writes(), self.may_write) {
            (false, _) => Ok(command),
            (true, true) => self.caller.check_writes().map(|()| command),
            (true, false) => Err(Error::invalid(
                "Write commands are not allowed from read-only scripts.",
            )),
        }
    }

    async fn run(
        &mut self,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<Reply, AbortError> {
        if let Err(error) = self.read_set.check_hash_tag(&command.keys(arguments)) {
            return Ok(Reply::Error(self.unsupported.insert(error).clone()));
        }
        match command.run {
            ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..) => {
                self.read_set.run_each(command, arguments).await
            }
            ExecutionMode::MultiKey(..) => self.read_set.run_multi_key(command, arguments).await,
            ExecutionMode::Frontend(_) | ExecutionMode::Keyless(_) => Ok(time_reply(self.caller)),
        }
    }
}
