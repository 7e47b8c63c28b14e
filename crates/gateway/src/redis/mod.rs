//! The Redis frontend: serves RESP2 and RESP3 on top of the store.
//!
//! Each numbered Redis database is a bucket of kind `redis`. The command table is in
//! `quorate_redis`. A key command is sent to the key's coordinator, which runs it and returns the
//! reply.
//!
//! The layers, from top to bottom:
//!
//! - `connection`: sockets, connection state and command dispatch.
//! - `execution`: pipelines, optimistic transactions, scripts and scans.
//! - `pubsub`: channels, subscribers and keyspace notifications.
//! - `store`: the store client, with authorization, rate limits and backpressure.
//! - `budget` and `stats`: memory accounting and statistics.
//!
//! *Invariant:* a command that is not in the table is rejected, and changes nothing.
//!
//! *Invariant:* the frontend reserves memory before it retains anything on a client's behalf, and
//! regularly yields to other tasks during long-running work.

mod budget;
mod connection;
mod execution;
mod pubsub;
mod stats;
mod store;

pub use connection::frontend::SharedRedisState;
pub use connection::serve::RedisFrontend;
pub use stats::{CommandCount, Outcome, RedisStats};
pub use store::pop_reply_bytes_max;
