//! Memory accounting and cooperative yielding for the work of one connection.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::{ARGUMENT_BYTES, Error, KeyCommand};

use crate::shared::resource_pool::ResourcePermit;

/// A connection yields to other tasks after processing this many bytes, about a millisecond of
/// work.
const SLICE_BYTES: usize = 256 << 10;

/// Errors and replies up to this many bytes need no separate memory reservation.
pub(crate) const SMALL_REPLY_BYTES: usize = 256;

/// Returns the bytes to reserve for a command's arguments and a small reply.
pub(crate) fn command_bytes(argv: &[Bytes]) -> usize {
    SMALL_REPLY_BYTES
        + argv
            .iter()
            .map(|argument| ARGUMENT_BYTES + argument.len())
            .sum::<usize>()
}

/// Returns the error for a command that was not run because there is no memory for its reply.
pub(crate) fn out_of_memory() -> Error {
    let message =
        "reply memory limit reached: the command was not applied; reduce the pipeline depth";
    Error::OutOfMemory(message.into())
}

/// The memory budget of a connection or a pipeline. The first `own_bytes` are guaranteed, so that
/// small commands still work when other clients have exhausted the frontend's memory pool. The rest
/// is charged to that pool. Clones share one budget, which is released with the last clone.
#[derive(Clone)]
pub(crate) struct MemoryBudget(Arc<Mutex<MemoryUsage>>);

struct MemoryUsage {
    bytes: usize,
    own_bytes: usize,
    share: ResourcePermit,
}

impl MemoryBudget {
    pub(crate) fn new(share: ResourcePermit, own_bytes: usize) -> MemoryBudget {
        MemoryBudget(Arc::new(Mutex::new(MemoryUsage {
            bytes: 0,
            own_bytes,
            share,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, MemoryUsage> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Charges the budget to this credential. See [`ResourcePermit::assign_to_credential`].
    pub(crate) fn assign_to_credential(&self, credential: &Arc<str>) -> bool {
        self.lock().share.assign_to_credential(credential)
    }

    /// Reserves `bytes` more.
    ///
    /// # Errors
    /// If the pool is exhausted. The reservation is then unchanged.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Error> {
        let mut usage = self.lock();
        let bytes = usage.bytes.saturating_add(bytes);
        usage.resize(bytes).then_some(()).ok_or_else(out_of_memory)
    }

    /// Releases part of the reservation.
    pub(crate) fn release(&self, bytes: usize) {
        let mut usage = self.lock();
        let bytes = usage.bytes - bytes;
        usage.resize(bytes);
    }

    /// Grows or shrinks the reservation to `bytes`. Returns false if the pool is exhausted.
    pub(crate) fn resize(&self, bytes: usize) -> bool {
        self.lock().resize(bytes)
    }
}

impl MemoryUsage {
    fn resize(&mut self, bytes: usize) -> bool {
        let old = self.bytes.saturating_sub(self.own_bytes);
        let new = bytes.saturating_sub(self.own_bytes);
        if new < old {
            self.share.shrink(old - new);
        } else if new > old && !self.share.grow(new - old) {
            return false;
        }
        self.bytes = bytes;
        true
    }
}

/// Counts padding: the bytes that the commands of one write can create beyond their own arguments,
/// such as the zeros of a `SETRANGE` at a large offset. The frontend charges padding as if the
/// client had sent it, because all replicas receive and store it.
#[derive(Default)]
pub(crate) struct PaddingBudget {
    by_key: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl PaddingBudget {
    /// Adds a command's padding. `bytes_max` is the value size limit.
    pub(crate) fn add(&mut self, key: &Bytes, command: &KeyCommand, bytes_max: usize) {
        let bytes = command.padding_bytes(bytes_max);
        let counted = self.by_key.get(key).copied().unwrap_or(0);
        if bytes > counted {
            self.by_key.insert(key.clone(), bytes);
            self.bytes += bytes - counted;
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Splits long-running work into time slices, because the frontend shares its thread with all other
/// clients and with the node itself.
#[derive(Default)]
pub(crate) struct YieldBudget {
    bytes: usize,
}

impl YieldBudget {
    /// Accounts for processed bytes, and yields to other tasks after every `SLICE_BYTES`.
    pub(crate) async fn record_work(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= SLICE_BYTES {
            self.bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}
