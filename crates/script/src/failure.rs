//! The errors of a script run: compile errors, exceeded limits and crashes.

use std::time::Duration;

/// Why a script has no reply. The caller must discard what the script has written. An error that
/// the script raises itself is not a failure: it is the script's reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The first line begins with `#!`, and is wrong.
    #[error("{0}")]
    Shebang(String),
    /// The text is not Lua.
    #[error("Error compiling script (new function): {0}")]
    DoesNotCompile(String),
    /// The script has reached [`Settings::time_max`](crate::Settings::time_max).
    #[error(
        "script timed out after {} s; no changes were applied",
        .0.as_secs_f64()
    )]
    Timeout(Duration),
    /// The script was slow, and so were too many others, while scripts waited for a child.
    #[error("script preempted: too many slow scripts are running; no changes were applied")]
    Preempted,
    /// The script has reached [`Settings::memory_bytes_max`](crate::Settings::memory_bytes_max).
    #[error("script exceeded its memory limit; no changes were applied")]
    Memory,
    /// The text, the keys and arguments, or the arguments of one `redis.call` are too large.
    #[error("script source, arguments or commands too large; no changes were applied")]
    CallTooLarge,
    /// The return value is too large or nested too deeply.
    #[error("script reply too large; no changes were applied")]
    ReplyTooLarge,
    /// The child has ended, or has sent something that a child does not send.
    #[error("script worker crashed; no changes were applied")]
    Crashed,
    /// No child could be started and confined, for this reason.
    #[error("scripting unavailable: failed to start sandbox: {0}")]
    CannotConfine(String),
}
