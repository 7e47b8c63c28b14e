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
        "the script has run for {} s, which is the limit: nothing was changed",
        .0.as_secs_f64()
    )]
    Timeout(Duration),
    /// The script was slow, and so were too many others, while scripts waited for a child.
    #[error(
        "the script was stopped, because too many slow scripts ran while others waited: nothing \
         was changed"
    )]
    Preempted,
    /// The script has reached [`Settings::memory_bytes_max`](crate::Settings::memory_bytes_max).
    #[error("the script needs more memory than it may use: nothing was changed")]
    Memory,
    /// The text, the keys and arguments, or the arguments of one `redis.call` are too large.
    #[error("the script or its arguments or commands are too large: nothing was changed")]
    CallTooLarge,
    /// What the script returns is too large, or nested too deep.
    #[error("the reply of the script is too large: nothing was changed")]
    ReplyTooLarge,
    /// The child has ended, or has sent something that a child does not send.
    #[error("the process of the script has crashed: nothing was changed")]
    Crashed,
    /// No child could be started and confined, for this reason.
    #[error("scripts are rejected, because this system cannot run them in a confined process: {0}")]
    CannotConfine(String),
}
