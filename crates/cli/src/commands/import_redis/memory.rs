//! Keeps an import from making its source evict keys.
//!
//! Redis counts the buffers of its clients toward `maxmemory`. Large pipelines therefore make a
//! server that is almost full evict keys, or reject the writes of other clients.

use redis::{InfoDict, cmd};

use super::source::RedisSource;
use crate::failure::Failure;
use crate::output::human_bytes;

/// The memory that Redis needs for a connection, and for the statistics of its commands.
const CONNECTION_BYTES: u64 = 512 << 10;

/// The share of the free memory that one pipeline's replies may use. Redis rounds its buffers up,
/// and other clients need memory too.
const FREE_MEMORY_DIVISOR: u64 = 4;

/// The batch size for a full source that evicts nothing. It rejects writes anyway.
const HARMLESS_BATCH_BYTES: u64 = 256 << 10;

const EVICTION_HINT: &str = "raise maxmemory during the import, or import from a replica";

/// Watches the memory of the source.
pub(super) struct MemoryGuard {
    /// The source's `evicted_keys` before the import.
    evicted_keys: u64,
}

/// The memory that the source has for replies.
#[derive(Clone, Copy)]
pub(super) struct Headroom {
    free_bytes: u64,
    /// Whether the source evicts keys once its memory is full.
    evicts: bool,
}

impl MemoryGuard {
    pub(super) fn new(source: &mut RedisSource) -> Result<Self, Failure> {
        let info: InfoDict = source.query(&cmd("INFO"))?;
        Headroom::from_info(&info).check(1)?;
        Ok(MemoryGuard {
            evicted_keys: number(&info, "evicted_keys"),
        })
    }

    /// Returns the current headroom. Fails if the source has evicted keys since the import began,
    /// because those look deleted, and their only copy may be in the cluster.
    pub(super) fn check(&self, source: &mut RedisSource) -> Result<Headroom, Failure> {
        let info: InfoDict = source.query(&cmd("INFO"))?;
        let evicted = number(&info, "evicted_keys").saturating_sub(self.evicted_keys);
        if evicted > 0 {
            return Err(Failure::new(format!(
                "source is evicting keys: {evicted} since the import began; {EVICTION_HINT}"
            )));
        }
        Ok(Headroom::from_info(&info))
    }
}

impl Headroom {
    fn from_info(info: &InfoDict) -> Self {
        let limit = number(info, "maxmemory");
        let text = |name| info.get::<String>(name).unwrap_or_default();
        // A replica ignores its limit by default.
        if limit == 0 || text("role") == "slave" {
            return Headroom {
                free_bytes: u64::MAX,
                evicts: false,
            };
        }
        let used =
            number(info, "used_memory").saturating_sub(number(info, "mem_not_counted_for_evict"));
        Headroom {
            free_bytes: limit.saturating_sub(used + CONNECTION_BYTES),
            evicts: text("maxmemory_policy") != "noeviction",
        }
    }

    /// Returns the size that the replies to one pipeline may have.
    pub(super) fn batch_bytes(self) -> usize {
        let least = if self.evicts { 0 } else { HARMLESS_BATCH_BYTES };
        let bytes = (self.free_bytes / FREE_MEMORY_DIVISOR).max(least);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Fails if a reply of this size could make the source evict keys.
    pub(super) fn check(self, reply_bytes: usize) -> Result<(), Failure> {
        let needed = 2 * reply_bytes as u64;
        if !self.evicts || needed <= self.free_bytes {
            return Ok(());
        }
        Err(Failure::new(format!(
            "source memory too full: reading needs {} free, and would evict keys; {EVICTION_HINT}",
            human_bytes(needed + CONNECTION_BYTES)
        )))
    }
}

fn number(info: &InfoDict, name: &str) -> u64 {
    info.get(name).unwrap_or(0)
}
