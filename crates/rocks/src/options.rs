//! The RocksDB settings, and the reasons for them.

use quorate_storage::Family;
use quorate_storage::disk::DatabaseOptions;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, Env, LogLevel, LruCacheOptions, Options,
};

/// RocksDB's `format_version` for table files. Change it only with a new feature level.
const TABLE_FORMAT: i32 = 7;

/// Bits per key in the Bloom filters. Most reads that precede a write look for an absent key. With
/// 10 bits per key, only 1 in 100 of these reads reaches the disk.
const BLOOM_BITS: f64 = 10.0;

/// Size of a memtable's Bloom filter as a fraction of the memtable. This makes about 150 bits per
/// key with values of a kilobyte, and about 20 with the smallest values.
const MEMTABLE_BLOOM_RATIO: f64 = 0.02;

/// RocksDB compacts a file if half of `DELETIONS_WINDOW` consecutive rows in it are deletions, or
/// if `DELETIONS_SHARE` of all its rows are.
const DELETIONS_WINDOW: usize = 512;
const DELETIONS_SHARE: f64 = 0.5;

/// The column families that store large values in blob files.
pub(crate) const BLOB_FAMILIES: [Family; 3] = [Family::Records, Family::Hints, Family::Snapshots];

/// In [`BLOB_FAMILIES`], values of at least this many bytes are stored in blob files. A seek reads
/// the next entry's data block even if that entry is out of range, so an inline 8 MiB value would
/// make each seek read 8 MiB. Smaller values remain inline, because a blob costs a second read.
pub(crate) const BLOB_BYTES_MIN: u64 = 16 << 10;

/// The minimum size of a block cache shard (RocksDB's default is 512 KiB). A value larger than its
/// shard evicts the whole shard and is not cached, so the event loop would read it again after its
/// prefetch.
const CACHE_SHARD_BYTES_MIN: usize = 64 << 20;

/// The row cache takes this fraction of the block cache's memory.
const ROW_CACHE_DIVISOR: usize = 4;

/// The maximum size of the row cache. Growing a larger hash table would block the event loop for
/// too long.
const ROW_CACHE_BYTES_MAX: usize = 64 << 20;

/// The most that one compaction should rewrite, in bytes. The disk needs this much free space.
pub(crate) const COMPACTION_BYTES_MAX: u64 = 1600 << 20;

/// The highest rate at which flushes and compactions write.
const BACKGROUND_BYTES_PER_SECOND_MAX: i64 = 1 << 30;

/// The level-0 file count at which RocksDB starts to throttle writes. Writes stop completely at 36
/// files, and RocksDB's default threshold of 20 leaves too few throttling steps before that.
const LEVEL0_SLOWDOWN_FILES: i32 = 12;

/// The nice value of compaction threads. On busy CPU cores, each such thread gets about a quarter
/// of a normal thread's CPU time. RocksDB's own choice, 19, would leave it 1.5 %, and level 0 would
/// then grow for as long as the load lasts.
#[cfg(target_os = "linux")]
const COMPACTION_NICENESS: i32 = 6;

/// Starts `count` compaction threads with reduced priority.
fn start_compaction_threads(count: i32) {
    let start = move || {
        // The nice value is per thread only on Linux. Elsewhere, this would affect the whole
        // process.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::nice(COMPACTION_NICENESS);
        if let Ok(mut env) = Env::new() {
            env.set_low_priority_background_threads(count);
        }
    };
    // If spawning fails, RocksDB starts enough threads for one database, at normal priority.
    if let Ok(thread) = std::thread::Builder::new().spawn(start) {
        let _ = thread.join();
    }
}

/// How to treat WAL damage when opening. A database in use is always [`WalRecovery::Strict`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalRecovery {
    /// Rejects all damage, except for a short newest file. The MANIFEST tracks the synced files,
    /// and each file describes its predecessor.
    Strict,
    /// Like `Strict`, but does not verify each WAL file's predecessor, and accepts a database
    /// without WAL files.
    Unchained,
    /// Replays the WAL up to the first damage. Fails if a column family was flushed beyond that
    /// point.
    PointInTime,
    /// Accepts any damage to untracked files. Safe only if all families were flushed.
    Ignore,
}

/// Returns the database-wide RocksDB options.
pub(crate) fn database_options(
    options: &DatabaseOptions,
    create: bool,
    recovery: WalRecovery,
) -> Options {
    let is_chained = matches!(recovery, WalRecovery::Strict | WalRecovery::PointInTime);
    // `delayed_write_rate` applies from `LEVEL0_SLOWDOWN_FILES` on. RocksDB lowers it by a fifth
    // whenever the compaction debt grows. By default, it would be the rate limiter's full rate.
    //
    // With `fallocate`, the first write to a new log preallocates all of it. On tmpfs, that blocked
    // the committer for up to 180 ms.
    //
    // Without `avoid_flush_during_shutdown`, the unlogged write of `check_health` would make
    // RocksDB flush at shutdown, even after a failure.
    let mut db = Options::default()
        .get_options_from_string(format!(
            "delayed_write_rate=67108864;allow_fallocate=false;avoid_flush_during_shutdown=true;\
             track_and_verify_wals={is_chained}"
        ))
        .expect("RocksDB has these options");
    // Create a database only in a directory that is known to be new: see `directory`.
    db.create_if_missing(create);
    db.create_missing_column_families(create);
    db.set_track_and_verify_wals_in_manifest(true);
    db.set_wal_recovery_mode(match recovery {
        WalRecovery::Strict | WalRecovery::Unchained => {
            DBRecoveryMode::TolerateCorruptedTailRecords
        }
        WalRecovery::PointInTime => DBRecoveryMode::PointInTime,
        WalRecovery::Ignore => DBRecoveryMode::SkipAnyCorruptedRecord,
    });
    db.set_paranoid_checks(true);
    // Disable concurrent memtable writes, as in-place updates require. There is only one writer at
    // a time anyway.
    db.set_allow_concurrent_memtable_write(false);

    db.set_db_write_buffer_size(options.write_buffer_bytes);
    // Limit the WAL size, because a node replays the WAL at about 100 MB per second before it is
    // ready. Without a limit, a rarely written column family would also retain old WAL files
    // forever.
    db.set_max_total_wal_size(options.write_buffer_bytes as u64);
    db.set_max_open_files(i32::try_from(options.open_files_max.max(64)).unwrap_or(i32::MAX));
    // The additional background job is for flushes.
    let count = |number: usize| i32::try_from(number.max(1)).unwrap_or(i32::MAX);
    db.set_max_background_jobs(count(options.compactions_max + 1));
    if let Ok(mut env) = Env::new() {
        // Size the shared thread pools for all databases in the process. By default, RocksDB starts
        // only enough threads for one.
        let databases = options.databases_in_process;
        start_compaction_threads(count(databases * options.compactions_max));
        // Flushes keep the normal priority, because writes stop when the write buffers are full.
        env.set_high_priority_background_threads(count(databases));
        db.set_env(&env);
    }
    // Sync files incrementally as they are written. Otherwise a WAL sync queues behind a whole
    // flushed file.
    db.set_bytes_per_sync(1 << 20);
    db.set_wal_bytes_per_sync(1 << 20);
    // The rate limiter spreads flushes and compactions over time. It tunes itself between a
    // twentieth of the maximum and the maximum. Its period of 10 ms keeps each burst short.
    db.set_auto_tuned_ratelimiter(BACKGROUND_BYTES_PER_SECOND_MAX, 10_000, 10);
    // Without this option, dropping an iterator may free a memtable or delete files on the event
    // loop.
    db.set_avoid_unnecessary_blocking_io(true);

    // RocksDB's own log is for its developers. It is kept small, without periodic statistics.
    db.set_log_level(LogLevel::Warn);
    db.set_max_log_file_size(1 << 20);
    db.set_keep_log_file_num(4);
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    db
}

/// Returns the part of `block_cache_bytes` that goes to the row cache.
pub(crate) fn row_cache_bytes(options: &DatabaseOptions) -> usize {
    (options.block_cache_bytes / ROW_CACHE_DIVISOR).min(ROW_CACHE_BYTES_MAX)
}

/// Returns the descriptors of all column families, which share one block cache.
pub(crate) fn family_descriptors(options: &DatabaseOptions) -> Vec<ColumnFamilyDescriptor> {
    let cache_bytes = options.block_cache_bytes - row_cache_bytes(options);
    let shards = (cache_bytes / CACHE_SHARD_BYTES_MIN).clamp(1, 64);
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(cache_bytes);
    cache.set_num_shard_bits(shards.ilog2() as i32);
    let cache = Cache::new_lru_cache_opts(&cache);
    Family::ALL
        .into_iter()
        .map(|family| family_descriptor(family, options, &cache))
        .collect()
}

fn family_descriptor(
    family: Family,
    options: &DatabaseOptions,
    cache: &Cache,
) -> ColumnFamilyDescriptor {
    let mut table = BlockBasedOptions::default();
    // Pin the table format, because a RocksDB upgrade may change the default. Earlier Quorate
    // versions must be able to read the files until the feature level is raised.
    table.set_format_version(TABLE_FORMAT);
    table.set_block_cache(cache);
    table.set_bloom_filter(BLOOM_BITS, false);
    // Indexes and filters count against the cache, so memory stays bounded however much is
    // stored.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Indexes and filters are split into partitions. For a file with a million small keys, an
    // unsplit index or filter takes a megabyte. Each cache miss would load all of it, which
    // takes a millisecond.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(4 << 10);
    table.set_pin_top_level_index_and_filter(true);

    // Evict a file's blocks from the cache once a compaction has replaced the file. Otherwise
    // overwrites fill the whole cache with obsolete blocks, however little data there is. At
    // 300, RocksDB gives up on a file if fewer than 5 % of its blocks appear to be cached.
    //
    // After each range delete, the next read sorts all range tombstones in the memtable, so
    // their number is capped. A much lower cap would fill level 0 with tiny files.
    let mut cf = Options::default()
        .get_options_from_string("uncache_aggressiveness=300;memtable_max_range_deletions=1000")
        .expect("RocksDB has these options");
    cf.set_block_based_table_factory(&table);
    cf.set_compression_type(DBCompressionType::Lz4);
    if family == Family::Vnodes {
        // Every put rewrites one of a few dot clock rows, whose size hardly changes. By
        // default, RocksDB adds a new entry per version, so within a minute this memtable would
        // be as large as the one for records, and a put would cost about 8 % more. In-place
        // updates are safe here, because the node reads each row only once, before its first
        // write. They rule out reverse iteration.
        cf.set_inplace_update_support(true);
        cf.set_inplace_update_locks(64);
    }
    if matches!(
        family,
        Family::Records | Family::Trees | Family::Tombstones | Family::Purged
    ) {
        // Memtables get a Bloom filter too. Otherwise each lookup of an absent key searches
        // every memtable. Other families are rarely read by key, so a filter would only slow
        // down their writes.
        cf.set_memtable_whole_key_filtering(true);
        cf.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
    }
    if BLOB_FAMILIES.contains(&family) {
        cf.set_enable_blob_files(true);
        cf.set_min_blob_size(BLOB_BYTES_MIN);
        // Without a blob cache, the prefetch check would treat every large value as uncached.
        cf.set_blob_cache(cache);
        cf.set_blob_compression_type(DBCompressionType::Lz4);
        cf.set_enable_blob_gc(true);
        // Start with an age cutoff of 0. The `space` module raises it while there is garbage, and
        // RocksDB then rewrites the oldest blob files immediately.
        cf.set_blob_gc_age_cutoff(0.0);
        cf.set_blob_gc_force_threshold(0.0);
    }
    // Deleted entries take space, and slow down scans, until they are compacted. Files with
    // many of them are therefore compacted soon.
    cf.add_compact_on_deletion_collector_factory(
        DELETIONS_WINDOW,
        DELETIONS_WINDOW / 2,
        DELETIONS_SHARE,
    );
    // One memtable fills while earlier ones are flushed. Writes wait only if all are full.
    // Smaller memtables make more files, and more compactions.
    cf.set_write_buffer_size(options.write_buffer_bytes / 4);
    cf.set_max_write_buffer_number(4);
    cf.set_level_zero_slowdown_writes_trigger(LEVEL0_SLOWDOWN_FILES);
    let file_bytes = options.file_bytes as u64;
    cf.set_target_file_size_base(file_bytes);
    // Limit the size of one compaction. RocksDB's default limit is 25 files, however large they
    // are.
    cf.set_max_compaction_bytes((25 * file_bytes).min(COMPACTION_BYTES_MAX));
    // Size the first level to match level 0 at the start of its compaction.
    cf.set_max_bytes_for_level_base(options.write_buffer_bytes as u64);
    ColumnFamilyDescriptor::new(family.name(), cf)
}
