//! Command execution: pipelining, and optimistic concurrency control for scripts and `WATCH`.
//!
//! `pipeline` groups commands by hash tag, and sends plain commands to the store. A script becomes
//! an optimistic `transaction` on a `read_set`, and `batch` commits several of these together. The
//! `executor` takes its batches from the `queues` that the frontends of a machine share.
//! `across_hash_tags` and `scan` implement the commands that span several hash tags.
//!
//! | type | meaning |
//! |---|---|
//! | `TransactionStep` | What one command does to one key, or to the keys of a hash tag. It has one reply. |
//! | `Task` | A step, with the position of its reply in the pipeline. |
//! | `TaskGroup` | The steps of one command or `MULTI` on one hash tag. They commit atomically. |
//! | `KeyOperation` | An unconditional single-key step, which is sent to the first replica to run. |

mod across_hash_tags;
mod batch;
pub(super) mod executor;
pub(super) mod pipeline;
pub(super) mod queues;
mod read_set;
pub(super) mod scan;
pub(super) mod scripts;
pub(super) mod transaction;
pub(super) mod watch;
