//! The configuration of the process pool and its children.

use std::path::PathBuf;
use std::time::Duration;

/// The limits of a [`Pool`](crate::Pool).
#[derive(Clone, Debug)]
pub struct Settings {
    /// The executable for child processes. It must call [`run_if_child`](crate::run_if_child). The
    /// default, `/proc/self/exe`, refers to the running binary even after a package upgrade has
    /// replaced the file.
    pub program: PathBuf,
    /// The maximum number of children, and thus of concurrent scripts.
    pub children_max: usize,
    /// The script timeout. It includes the script's Redis calls, but not the wait for a child.
    pub time_max: Duration,
    /// The idle timeout of a child. It is checked periodically, so a child may be idle for up to
    /// twice as long.
    pub idle_max: Duration,
    /// The Lua heap limit per child, in bytes.
    pub memory_bytes_max: usize,
    /// The maximum size of a script's source, of its keys and arguments, and of each of its
    /// commands, in bytes.
    pub call_bytes_max: usize,
    /// The maximum size of a script's return value, in bytes.
    pub reply_bytes_max: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            program: PathBuf::from("/proc/self/exe"),
            children_max: 8,
            time_max: Duration::from_secs(1),
            idle_max: Duration::from_secs(60),
            // Each of these limits fits several values of the maximum size, 8 MiB.
            memory_bytes_max: 64 << 20,
            call_bytes_max: 32 << 20,
            reply_bytes_max: 32 << 20,
        }
    }
}
