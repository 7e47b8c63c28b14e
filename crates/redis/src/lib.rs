//! The Redis command set and its protocol (RESP2 and RESP3), as in Redis 7.2, on values in memory.
//! This crate knows nothing of replication, sockets or clocks.
//!
//! Each command consists of a row in the command table ([`Command`]) and a handler, both in its
//! data type's module under `commands/`. The frontend, scripts, `COMMAND`, metrics and replicas all
//! use this table.
//!
//! ```
//! use bytes::Bytes;
//! use quorate_redis::{Budget, Command, ValueBuffer, Reply};
//!
//! let argv = ["INCRBY", "visits", "5"].map(Bytes::from);
//! let command = Command::from_argv(&argv)?;
//! let (key, on_key) = command.split_by_key(&argv[1..]).next().unwrap();
//! assert_eq!(key, "visits");
//!
//! // The key has no value yet.
//! let mut buffer = ValueBuffer::new(None, None, 1_800_000_000_000);
//! assert_eq!(buffer.run(&on_key, &mut Budget::new(1_000)), Reply::Int(5));
//! assert_eq!(buffer.changes().added, Some(5.into()));
//! # Ok::<(), quorate_redis::Error>(())
//! ```
//!
//! *Invariant:* a command charges its [`Budget`] before it does the work. A failed command leaves
//! the value unchanged.

mod arguments;
mod budget;
mod commands;
mod draft;
mod encoding;
mod error;
mod hash_tag;
mod key_command;
mod numbers;
mod pattern;
mod rejected;
mod reply;
mod subcommands;
mod table;
mod value;
mod wire;

pub use arguments::{Arguments, argument_excerpt, number};
pub use budget::Budget;
pub use commands::server::{DATABASES, REDIS_VERSION};
pub use draft::{ChangeSet, FieldChange, ValueBuffer, ValueLimits};
pub use encoding::DecodeError;
pub use error::Error;
pub use hash_tag::hash_tag_of;
pub use key_command::KeyCommand;
pub use numbers::{Decimal, Score, format_double};
pub use pattern::Pattern;
pub use reply::Reply;
pub use subcommands::rejection_reason;
pub use table::{
    Command, Effect, ExecutionMode, FrontendCommand, KeyScope, Outcome, ReplyAggregation,
};
pub use value::RedisValue;
pub use wire::reader::{ARGUMENT_BYTES, CommandReader, Limits, ProtocolError};
pub use wire::writer::{ReplyWriter, Version};
