//! The settings with which a database is opened.

/// The data versions that the caller can read. Any other data directory is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SupportedVersions {
    /// The row format number, which is also written to new directories.
    pub format: u32,
    /// The highest feature level that the caller supports.
    pub max_feature_level: u32,
}

/// When a batch counts as written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Every write is synced before it is reported. Written batches survive a power loss.
    #[default]
    Fsync,
    /// The operating system syncs when it decides to, commonly within half a minute. Written
    /// batches survive a process crash, but not a power loss. A
    /// [`DurabilityLevel::Synced`](crate::DurabilityLevel::Synced) still forces a sync.
    Os,
}

/// Options for opening a database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseOptions {
    /// When a batch counts as written. [`Durability::Fsync`] by default.
    pub durability: Durability,
    /// The size of the block cache, including filters, indexes and the row cache, in bytes. 64 MiB
    /// by default. Memory is allocated as the cache fills.
    pub block_cache_bytes: usize,
    /// The total size of the memtables of all column families, in bytes. 256 MiB by default. Memory
    /// is allocated as they fill. Below about 4 MiB, the many small flushed files outweigh the
    /// memory saved. The WAL and level sizes derive from this value, so it also determines the
    /// recovery time after a crash.
    pub write_buffer_bytes: usize,
    /// The size of the files that compactions write, in bytes. 64 MiB by default. A compaction
    /// commonly needs free disk space for a dozen of them.
    pub file_bytes: usize,
    /// The maximum number of concurrent compactions. 1 by default. RocksDB runs more than one only
    /// while it has a backlog.
    pub compactions_max: usize,
    /// The number of databases in this process. They share the threads for flushes and compactions.
    pub databases_in_process: usize,
    /// Maximum number of files that the database has open, at least 64. 512 by default: a process
    /// may commonly have 1024 open, and the other half is left for sockets.
    pub open_files_max: u32,
}

impl Default for DatabaseOptions {
    fn default() -> Self {
        DatabaseOptions {
            durability: Durability::default(),
            block_cache_bytes: 64 << 20,
            write_buffer_bytes: 256 << 20,
            file_bytes: 64 << 20,
            compactions_max: 1,
            databases_in_process: 1,
            open_files_max: 512,
        }
    }
}
