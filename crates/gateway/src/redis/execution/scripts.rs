//! The script cache of each credential, for `EVAL`, `EVALSHA` and `SCRIPT`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::{
    Arguments, Command, Error, ExecutionMode, FrontendCommand, Reply, argument_excerpt, number,
};
use quorate_script::{Failure, Owner, Pool, Script, Settings};

use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::TIMEOUT;
use crate::redis::store::encoding::check_key;

/// The maximum size of a script, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of cached scripts per credential. Clients resend a script after a cache miss.
const CACHED_MAX: usize = 10_000;
/// The maximum total size of a credential's cached scripts, in bytes.
const CACHED_BYTES_MAX: usize = 8 << 20;

/// The script caches of a machine, keyed by credential name. Only valid credentials get an entry,
/// which bounds the map.
#[derive(Default)]
pub(crate) struct ScriptCaches(Mutex<HashMap<Option<Arc<str>>, ScriptCache>>);

/// The script caches, and the frontend's own process pool that runs the scripts.
pub(crate) struct ScriptEngine {
    caches: Arc<ScriptCaches>,
    /// The child processes in which scripts run.
    pub(super) pool: Pool,
}

#[derive(Default)]
struct ScriptCache {
    by_digest: HashMap<String, Script>,
    bytes: usize,
}

/// A script with the keys and arguments of one invocation.
pub(crate) struct ScriptCall {
    pub(crate) script: Script,
    pub(super) may_write: bool,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) arguments: Vec<Bytes>,
}

/// The error for a transaction that has waited too long.
pub(super) fn deadline_exceeded() -> Error {
    let message = format!(
        "script or transaction timed out after {} s waiting for a worker or key access; no \
         changes were applied",
        TIMEOUT.as_secs()
    );
    Error::Unavailable(message.into())
}

/// Returns the keys among the arguments of `EVAL`, or `None` if `numkeys` is invalid.
pub(crate) fn script_keys(arguments: &[Bytes]) -> Option<&[Bytes]> {
    let count = usize::try_from(number(arguments.get(1)?)?).ok()?;
    arguments[2..].get(..count)
}

/// Returns the identity by which this caller's scripts are isolated in child processes.
pub(super) fn script_owner(caller: &ClientContext) -> Owner {
    Owner {
        credential: caller.credential.clone(),
        bucket: caller.bucket().into(),
    }
}

/// Checks that the caller may use scripts.
fn check_scripts_allowed(caller: &ClientContext) -> Result<(), Error> {
    if caller.context.rules.rejects_scripts {
        let message = "scripting is disabled on this node; see the redis_scripts setting";
        return Err(Error::Unsupported(message.into()));
    }
    caller.check_reads()
}

/// The error for a script that could not run, or has exceeded a limit.
pub(super) fn error_from_script_failure(failure: &Failure) -> Error {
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

fn parse_script(text: &Bytes) -> Result<Script, Error> {
    if text.len() > TEXT_BYTES_MAX {
        let message = format!(
            "script too large: {} bytes (limit {TEXT_BYTES_MAX})",
            text.len()
        );
        return Err(Error::TooLarge(message.into()));
    }
    Script::new(text.clone()).map_err(|failure| error_from_script_failure(&failure))
}

impl ScriptEngine {
    pub(crate) fn new(settings: Settings, caches: Arc<ScriptCaches>) -> ScriptEngine {
        ScriptEngine {
            caches,
            pool: Pool::new(settings),
        }
    }

    fn with_cache<T>(
        &self,
        caller: &ClientContext,
        access: impl FnOnce(&mut ScriptCache) -> T,
    ) -> T {
        // Nothing panics under this lock.
        let mut caches: MutexGuard<'_, _> =
            self.caches.0.lock().unwrap_or_else(PoisonError::into_inner);
        access(caches.entry(caller.credential.clone()).or_default())
    }

    fn cache_script(&self, caller: &ClientContext, script: &Script) {
        // Free a full cache outside the lock, which the colocated nodes need too.
        let _evicted = self.with_cache(caller, |cache| {
            if cache.by_digest.contains_key(script.digest()) {
                return None;
            }
            let bytes = script.text().len();
            let is_full =
                cache.by_digest.len() >= CACHED_MAX || cache.bytes + bytes > CACHED_BYTES_MAX;
            let evicted = is_full.then(|| std::mem::take(cache));
            cache.bytes += bytes;
            cache
                .by_digest
                .insert(script.digest().to_owned(), script.clone());
            evicted
        });
    }

    fn find(&self, caller: &ClientContext, digest: &[u8]) -> Option<Script> {
        let digest = argument_excerpt(digest).to_ascii_lowercase();
        self.with_cache(caller, |cache| cache.by_digest.get(&digest).cloned())
    }

    /// Parses `EVAL`, `EVALSHA`, or one of their read-only variants.
    pub(crate) fn parse_script_call(
        &self,
        caller: &ClientContext,
        command: &Command,
        mut arguments: Arguments<'_>,
    ) -> Result<ScriptCall, Error> {
        check_scripts_allowed(caller)?;
        let text = arguments.bytes()?;
        let key_count = usize::try_from(arguments.integer()?)
            .map_err(|_| Error::invalid("Number of keys can't be negative"))?;
        let (keys, arguments) =
            arguments
                .rest()
                .split_at_checked(key_count)
                .ok_or(Error::invalid(
                    "Number of keys can't be greater than number of args",
                ))?;
        let script = if matches!(
            command.run,
            ExecutionMode::Frontend(FrontendCommand::EvalSha)
        ) {
            self.find(caller, text).ok_or(Error::Other(
                "NOSCRIPT No matching script. Please use EVAL.".into(),
            ))?
        } else {
            parse_script(text).inspect(|script| self.cache_script(caller, script))?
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
    pub(crate) async fn run_script_command(
        &self,
        caller: &ClientContext,
        mut arguments: Arguments<'_>,
    ) -> Result<Reply, Error> {
        check_scripts_allowed(caller)?;
        let subcommand = arguments.option().unwrap_or_default();
        match (&subcommand[..], arguments.rest()) {
            ("load", [text]) => {
                let script = parse_script(text)?;
                let owner = script_owner(caller);
                let compiling = async { self.pool.runner(&owner).await?.compile(&script).await };
                let compiled = tokio::time::timeout(TIMEOUT, compiling)
                    .await
                    .map_err(|_| deadline_exceeded())?;
                compiled.map_err(|failure| error_from_script_failure(&failure))?;
                self.cache_script(caller, &script);
                Ok(Reply::bulk(script.digest().to_owned()))
            }
            ("exists", digests) if (1..=CACHED_MAX).contains(&digests.len()) => {
                let known = digests
                    .iter()
                    .map(|digest| self.find(caller, digest).is_some());
                Ok(Reply::Array(known.map(Reply::flag).collect()))
            }
            ("flush", [] | [_]) => {
                // The colocated nodes share the cache, and this node may have missed a revocation.
                let ready = caller.backend.ready();
                ready.map_err(|reason| Error::Loading(reason.into()))?;
                self.with_cache(caller, std::mem::take);
                Ok(Reply::ok())
            }
            _ => Err(Error::unknown_subcommand("SCRIPT", &subcommand)),
        }
    }
}
