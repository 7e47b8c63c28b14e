//! Deletes the blob files that a failed or interrupted flush or compaction has left.
//!
//! RocksDB deletes all other unreferenced files, but assumes that a blob file without a footer is
//! still being written. It adds a file to the MANIFEST only after syncing its footer. So no state
//! of the database needs these files, not even one that a damaged MANIFEST has lost.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rocksdb::DB;

use crate::files::{self, BLOB_FILE_OVERHEAD, data_files};

const FOOTER_BYTES: u64 = 32;
/// The first bytes of a footer.
const MAGIC_NUMBER: [u8; 4] = 0x0024_8f37_u32.to_le_bytes();

/// Deletes the unreferenced blob files that have no footer. `db` must be verified and read-only,
/// and the directory must be locked, so that no file is being written.
pub(crate) fn delete_incomplete_blobs(db: &DB) -> io::Result<()> {
    let referenced: BTreeSet<_> = data_files(db)?.into_iter().map(|file| file.path).collect();
    for blob in files::list(db.path(), "blob")? {
        if !referenced.contains(&blob) && !has_footer(&blob)? {
            fs::remove_file(&blob)?;
            tracing::info!(file = %blob.display(), "deleted an incomplete blob file");
        }
    }
    Ok(())
}

fn has_footer(blob: &Path) -> io::Result<bool> {
    let file = File::open(blob)?;
    let bytes = file.metadata()?.len();
    if bytes < BLOB_FILE_OVERHEAD {
        return Ok(false);
    }
    let mut magic_number = [0; MAGIC_NUMBER.len()];
    file.read_exact_at(&mut magic_number, bytes - FOOTER_BYTES)?;
    Ok(magic_number == MAGIC_NUMBER)
}
