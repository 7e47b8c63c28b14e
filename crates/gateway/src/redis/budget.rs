//! Memory accounting and cooperative yielding for the work of one connection.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::{ARGUMENT_BYTES, Error, KeyCommand};

use crate::shared::resource_pool::ResourcePermit;

/// After handling so many bytes, a connection lets other tasks run. They take about a millisecond.
const SLICE_BYTES: usize = 256 << 10;

/// Errors and replies up to this size need no memory of their own, in bytes.
pub(crate) const SMALL_REPLY_BYTES: usize = 256;

/// The memory of the arguments of a command and of a small reply, in bytes.
pub(crate) fn size_of(argv: &[Bytes]) -> usize {
    SMALL_REPLY_BYTES
        + argv
            .iter()
            .map(|argument| ARGUMENT_BYTES + argument.len())
            .sum::<usize>()
}

/// The error for a command that was not run, because its reply has no room.
pub(crate) fn out_of_memory() -> Error {
    let why = "reply memory limit reached: the command was not applied; reduce the pipeline depth";
    Error::OutOfMemory(why.into())
}

/// The memory of a connection, or of a pipeline. A little is its own, so that small commands work
/// while other clients use all they can. The rest is a share of the frontend's memory. Clones count
/// together, and the last one releases the share.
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

    /// See [`ResourcePermit::assign`].
    pub(crate) fn assign(&self, credential: &Arc<str>) -> bool {
        self.lock().share.assign(credential)
    }

    /// Takes more memory.
    ///
    /// # Errors
    /// If there is no room. Then nothing is taken.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Error> {
        let mut taken = self.lock();
        let bytes = taken.bytes.saturating_add(bytes);
        taken.resize(bytes).then_some(()).ok_or_else(out_of_memory)
    }

    /// Releases memory that was taken.
    pub(crate) fn release(&self, bytes: usize) {
        let mut taken = self.lock();
        let bytes = taken.bytes - bytes;
        taken.resize(bytes);
    }

    /// Takes or releases memory, so that it has this size. Returns false if there is no room.
    pub(crate) fn resize(&self, bytes: usize) -> bool {
        self.lock().resize(bytes)
    }
}

impl MemoryUsage {
    fn resize(&mut self, bytes: usize) -> bool {
        let [old, new] = [self.bytes, bytes].map(|all| all.saturating_sub(self.own_bytes));
        if new < old {
            self.share.shrink(old - new);
        } else if new > old && !self.share.grow(new - old) {
            return false;
        }
        self.bytes = bytes;
        true
    }
}

/// The bytes that the commands of one write may create without carrying them. The frontend counts
/// them as if the client had sent them, because all replicas receive and store them.
#[derive(Default)]
pub(crate) struct PaddingBudget {
    by_key: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl PaddingBudget {
    /// Adds a command. `bytes_max` is the limit of a value.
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

/// Divides long work into slices. The frontend shares its thread with all other clients, and with
/// the node itself.
#[derive(Default)]
pub(crate) struct YieldBudget {
    bytes: usize,
}

impl YieldBudget {
    /// Counts bytes that were handled. Lets other tasks run at the end of a slice.
    pub(crate) async fn spend(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= SLICE_BYTES {
            self.bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}
