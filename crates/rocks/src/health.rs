//! Asks RocksDB whether a write has failed, on any of its threads.

use rocksdb::{DB, Error, ErrorKind, WriteBatch, WriteOptions};

/// Fails if RocksDB has stopped accepting writes, which it does after every failed MANIFEST write.
/// A compaction that only lacked space for its output does not stop it. Needs no disk space.
pub(crate) fn check_health(db: &DB) -> Result<(), Error> {
    // Flushing the unused default column family only waits for earlier writes. Behind a stalled
    // one, the next write would return before RocksDB has checked for errors.
    let _ = db.flush();
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    match db.write_opt(WriteBatch::default(), &options) {
        // `Incomplete` reports a write stall. RocksDB checks for errors first, so it has none.
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(()),
        result => result,
    }
}
