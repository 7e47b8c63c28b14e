//! The errors of a script run: compile errors, exceeded limits and crashes.

use std::time::Duration;

/// The reason why a script produced no reply. The caller must discard the script's writes. An error
/// that the script raises itself is not a failure, but the script's reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The script has an invalid `#!` line.
    #[error("{0}")]
    Shebang(String),
    /// The source is not valid Lua.
    #[error("Error compiling script (new function): {0}")]
    DoesNotCompile(String),
    /// The script has reached [`Settings::time_max`](crate::Settings::time_max).
    #[error(
        "script timed out after {} s; no changes were applied",
        .0.as_secs_f64()
    )]
    Timeout(Duration),
    /// The script was killed to free its child process: too many slow scripts were running while
    /// others were queued.
    #[error("script preempted: too many slow scripts are running; no changes were applied")]
    Preempted,
    /// The script has reached [`Settings::memory_bytes_max`](crate::Settings::memory_bytes_max).
    #[error("script exceeded its memory limit; no changes were applied")]
    Memory,
    /// The source, the keys and arguments, or the arguments of one `redis.call` are too large.
    #[error("script source, arguments or commands too large; no changes were applied")]
    CallTooLarge,
    /// The return value is too large or nested too deeply.
    #[error("script reply too large; no changes were applied")]
    ReplyTooLarge,
    /// The child process exited or violated the protocol.
    #[error("script worker crashed; no changes were applied")]
    Crashed,
    /// No child process could be started and sandboxed. Contains the reason.
    #[error("scripting unavailable: failed to start sandbox: {0}")]
    CannotConfine(String),
}
