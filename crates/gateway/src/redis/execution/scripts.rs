//! The script cache of each credential, for `EVAL`, `EVALSHA` and `SCRIPT`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::{
    Arguments, Command, Error, ExecutionMode, FrontendCommand, Reply, number, shown,
};
use quorate_script::{Failure, Owner, Pool, Script, Settings};

use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::TIMEOUT;
use crate::redis::store::encoding::check_key;

/// The maximum size of a script, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// How many scripts a frontend remembers for each credential, and their maximum size together in
/// bytes. Clients send a script again if the frontend does not know it.
const KNOWN_MAX: usize = 10_000;
const KNOWN_BYTES_MAX: usize = 8 << 20;

/// The scripts of a frontend.
pub(crate) struct ScriptEngine {
    /// By the names of the credentials. Only valid ones get here, so their number is limited.
    known: Mutex<HashMap<Option<Arc<str>>, ScriptCache>>,
    /// The child processes in which scripts run.
    pub(super) pool: Pool,
}

#[derive(Default)]
struct ScriptCache {
    by_digest: HashMap<String, Script>,
    bytes: usize,
}

/// A script with what its client passes.
pub(crate) struct ScriptCall {
    pub(crate) script: Script,
    pub(super) may_write: bool,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) arguments: Vec<Bytes>,
}

/// The error for a transaction that has waited too long.
pub(super) fn deadline_exceeded() -> Error {
    let why = format!(
        "script or transaction timed out after {} s waiting for a worker or key access; no \
         changes were applied",
        TIMEOUT.as_secs()
    );
    Error::Unavailable(why.into())
}

/// The keys among the arguments of `EVAL`. `None` if their number is wrong.
pub(crate) fn script_keys(arguments: &[Bytes]) -> Option<&[Bytes]> {
    let count = usize::try_from(number(arguments.get(1)?)?).ok()?;
    arguments[2..].get(..count)
}

/// For whom a child process runs the scripts of this caller.
pub(super) fn owner_of(caller: &ClientContext) -> Owner {
    Owner {
        credential: caller.credential.clone(),
        bucket: caller.bucket().into(),
    }
}

/// Checks that the caller may use scripts.
fn check_scripts(caller: &ClientContext) -> Result<(), Error> {
    if caller.context.rules.rejects_scripts {
        let why = "scripting is disabled on this node; see the redis_scripts setting";
        return Err(Error::Unsupported(why.into()));
    }
    caller.check_reads()
}

/// The error for a script that could not run, or has exceeded a limit.
pub(super) fn error_of_failure(failure: &Failure) -> Error {
    let kind = match failure {
        Failure::Shebang(_) | Failure::DoesNotCompile(_) => Error::Invalid,
        Failure::Crashed | Failure::CannotConfine(_) => Error::Unavailable,
        Failure::Timeout(_)
        | Failure::Preempted
        | Failure::Memory
        | Failure::CallTooLarge
        | Failure::ReplyTooLarge => Error::TooLarge,
    };
    kind(failure.to_string().into())
}

fn script_of(text: &Bytes) -> Result<Script, Error> {
    if text.len() > TEXT_BYTES_MAX {
        let why = format!(
            "script too large: {} bytes (limit {TEXT_BYTES_MAX})",
            text.len()
        );
        return Err(Error::TooLarge(why.into()));
    }
    Script::new(text.clone()).map_err(|failure| error_of_failure(&failure))
}

impl ScriptEngine {
    pub(crate) fn new(settings: Settings) -> ScriptEngine {
        ScriptEngine {
            known: Mutex::default(),
            pool: Pool::new(settings),
        }
    }

    fn known<T>(&self, caller: &ClientContext, look: impl FnOnce(&mut ScriptCache) -> T) -> T {
        // Nothing panics under this lock.
        let all = self.known.lock();
        let mut all: MutexGuard<'_, _> = all.unwrap_or_else(PoisonError::into_inner);
        look(all.entry(caller.credential.clone()).or_default())
    }

    fn remember(&self, caller: &ClientContext, script: &Script) {
        self.known(caller, |known| {
            if known.by_digest.contains_key(script.digest()) {
                return;
            }
            let bytes = script.text().len();
            if known.by_digest.len() >= KNOWN_MAX || known.bytes + bytes > KNOWN_BYTES_MAX {
                *known = ScriptCache::default();
            }
            known.bytes += bytes;
            known
                .by_digest
                .insert(script.digest().to_owned(), script.clone());
        });
    }

    fn find(&self, caller: &ClientContext, digest: &[u8]) -> Option<Script> {
        let digest = shown(digest).to_ascii_lowercase();
        self.known(caller, |known| known.by_digest.get(&digest).cloned())
    }

    /// Reads `EVAL`, `EVALSHA`, or one of their forms that only read.
    pub(crate) fn script_call(
        &self,
        caller: &ClientContext,
        command: &Command,
        mut arguments: Arguments<'_>,
    ) -> Result<ScriptCall, Error> {
        check_scripts(caller)?;
        let (text, keys) = (arguments.bytes()?, arguments.integer()?);
        let negative = |_| Error::invalid("Number of keys can't be negative");
        let parts = arguments
            .rest()
            .split_at_checked(usize::try_from(keys).map_err(negative)?);
        let too_many = Error::invalid("Number of keys can't be greater than number of args");
        let (keys, arguments) = parts.ok_or(too_many)?;
        let script = if matches!(
            command.run,
            ExecutionMode::Frontend(FrontendCommand::EvalSha)
        ) {
            self.find(caller, text).ok_or(Error::Other(
                "NOSCRIPT No matching script. Please use EVAL.".into(),
            ))?
        } else {
            script_of(text).inspect(|script| self.remember(caller, script))?
        };
        keys.iter().try_for_each(|key| check_key(key))?;
        Ok(ScriptCall {
            may_write: script.may_write() && command.writes(),
            script,
            keys: keys.to_vec(),
            arguments: arguments.to_vec(),
        })
    }

    /// `SCRIPT`, scoped to the caller's credential.
    pub(crate) async fn script(
        &self,
        caller: &ClientContext,
        mut arguments: Arguments<'_>,
    ) -> Result<Reply, Error> {
        check_scripts(caller)?;
        let subcommand = arguments.option().unwrap_or_default();
        match (&subcommand[..], arguments.rest()) {
            ("load", [text]) => {
                let (script, owner) = (script_of(text)?, owner_of(caller));
                let compiling = async { self.pool.runner(&owner).await?.compile(&script).await };
                let compiled = tokio::time::timeout(TIMEOUT, compiling).await;
                let compiled = compiled.map_err(|_| deadline_exceeded())?;
                compiled.map_err(|failure| error_of_failure(&failure))?;
                self.remember(caller, &script);
                Ok(Reply::bulk(script.digest().to_owned()))
            }
            ("exists", digests) if (1..=KNOWN_MAX).contains(&digests.len()) => {
                let known = digests
                    .iter()
                    .map(|digest| self.find(caller, digest).is_some());
                Ok(Reply::Array(known.map(Reply::flag).collect()))
            }
            ("flush", [] | [_]) => {
                self.known(caller, std::mem::take);
                Ok(Reply::ok())
            }
            _ => Err(Error::unknown_subcommand("SCRIPT", &subcommand)),
        }
    }
}
