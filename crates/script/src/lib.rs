//! Lua scripting as in Redis's `EVAL`, sandboxed by seccomp in a pool of child processes.
//!
//! Lua 5.1 is C code that was not written for hostile input, and a node's process holds the node's
//! private keys. Scripts therefore run in a child process that can only compute and use its two
//! pipes. The parent serves each `redis.call`, kills the child at the deadline, and trusts nothing
//! that the child sends. This crate knows nothing about values, roles or replication: the caller's
//! [`Host`] executes the commands.
//!
//! ```no_run
//! # use bytes::Bytes;
//! # use quorate_redis::Reply;
//! # use quorate_script::{Failure, Owner, Pool, Script, Settings};
//! # async fn example() -> Result<(), Failure> {
//! // The first line of `main`, because a child is the same program.
//! quorate_script::run_if_child();
//!
//! let pool = Pool::new(Settings::default());
//! let owner = Owner { credential: None, bucket: "redis-0".into() };
//! let script = Script::new(Bytes::from("return redis.call('GET', KEYS[1]) + 1"))?;
//! let mut runner = pool.runner(&owner).await?;
//! let reply = runner.run(&script, &["k".into()], &[], &mut |_argv| Reply::Int(41)).await?;
//! assert_eq!(reply, Reply::Int(42));
//! # Ok(())
//! # }
//! ```
//!
//! `pool` is the parent's side, `child` is the child's side, and `wire` defines the frames between
//! them. `system` contains the Linux-specific code.
//!
//! # Child processes
//!
//! - A child is started from `/proc/self/exe`, because a package may replace the binary under a
//!   running node. So both sides always have the same version, and their frames need none.
//! - A child executes itself twice. The allocator reserves a gigabyte before `main` begins, and a
//!   later limit would not apply within this space. So the first start only sets the limits.
//! - Each child has its own thread in the parent, because Linux kills a child when the thread that
//!   started it ends.
//! - A forbidden system call fails instead of killing the child, because allocators try optional
//!   calls.
//! - A child keeps its Lua state and compiled scripts, because a new state costs more than a
//!   typical script. Each script gets new globals, and a copy of each library that it uses. A child
//!   serves one credential in one bucket, so a fault in this separation exposes no other client.
//! - Half of the children are kept for short scripts. Slowness is measured in CPU time, so that a
//!   busy machine does not stop short scripts.
//!
//! Each `redis.call` is a round trip through two pipes. If more pairs of a credential and a bucket
//! run scripts than the pool has children, the children are replaced often.

mod child;
mod failure;
mod pool;
mod script;
mod settings;
#[cfg_attr(not(target_os = "linux"), path = "system/other.rs")]
#[cfg_attr(target_os = "linux", path = "system/linux.rs")]
mod system;
mod wire;

pub use child::run_if_child;
pub use failure::Failure;
pub use pool::{Host, Owner, Pool, Runner};
pub use script::Script;
pub use settings::Settings;

/// Internals that are exposed for tests and fuzzers.
#[doc(hidden)]
pub mod internals {
    pub use crate::system::confine;
    pub use crate::wire::{ChildMessage, ELEMENTS_MAX};
}
