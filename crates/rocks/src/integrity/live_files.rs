//! Notices when the files of an open database are deleted, truncated, replaced or unmounted.
//!
//! Writes and syncs to such a file still succeed, but the next start would not find their data.
//! A flush repairs a damaged WAL file, because the memtables still hold all of its data.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorate_storage::disk::OpenError;
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};

use super::framing::HEADER_BYTES;
use crate::directory::io_error;
use crate::files::{self, DataFile, current_manifest, data_files, is_missing, is_wal_needed};
use crate::flush::flush_all;

/// The number of table and blob files that one check covers. It is limited because checks run on
/// the committer's thread.
const DATA_FILES_PER_CHECK: usize = 256;
/// The number of checks to wait between two full passes over the table and blob files.
const CHECKS_BETWEEN_PASSES: u32 = 10;
const TAIL_BYTES: u64 = 64;

/// The files of an open database, as of the previous check.
#[derive(Debug)]
pub(crate) struct LiveFiles {
    /// A handle to the database directory, to detect that its path now refers to a different
    /// directory.
    opened: File,
    manifest: Option<(PathBuf, Tail)>,
    wals: BTreeMap<PathBuf, Tail>,
    /// The latest sequence number when the newest WAL file last proved to receive the writes.
    probed_sequence: u64,
    /// The remainder of the current pass over the table and blob files.
    unchecked: Vec<DataFile>,
    checks_since_pass: u32,
}

impl LiveFiles {
    pub(crate) fn new(db: &DB) -> Result<Self, OpenError> {
        let path = db.path();
        let mut files = Self {
            opened: File::open(path).map_err(io_error("open", path))?,
            manifest: None,
            wals: BTreeMap::new(),
            probed_sequence: db.latest_sequence_number(),
            unchecked: Vec::new(),
            checks_since_pass: 0,
        };
        files
            .find_manifest_damage(path)
            .map_err(io_error("read", path))?;
        files.find_damaged_wal(db).map_err(io_error("read", path))?;
        Ok(files)
    }

    /// Checks that all data would survive a restart, and repairs the WAL if necessary.
    ///
    /// # Errors
    /// A description of the damage, with a recovery hint, or the reason why a write failed.
    pub(crate) fn check(&mut self, db: &DB) -> Result<(), String> {
        // Ignore I/O errors, which may be transient. If they persist, a write reports them.
        if let Ok(Some(damage)) = self.find_irreparable_damage(db) {
            return Err(format!(
                "database files were deleted, truncated, replaced or unmounted while the node was \
                 running: {damage}; restore them and restart, or move the data directory aside \
                 and restart to rebuild from other replicas"
            ));
        }
        let stale_wal = self
            .find_stale_wal(db)
            .map_err(rocksdb::Error::into_string)?;
        let damaged_wal = self.find_damaged_wal(db).unwrap_or(None);
        if let Some(wal) = damaged_wal.or(stale_wal) {
            flush_all(db).map_err(rocksdb::Error::into_string)?;
            // Record the new WAL file now. If it is replaced and gets a successor before the next
            // check, the probe cannot tell. Any damage found here is left to that check.
            let _ = self.find_damaged_wal(db);
            tracing::error!(
                file = %wal.display(),
                "write-ahead log was deleted, truncated or replaced, and its data was saved from \
                 memory; exclude the data directory from log rotation and cleanup"
            );
        }
        Ok(())
    }

    fn find_irreparable_damage(&mut self, db: &DB) -> io::Result<Option<String>> {
        let dir = db.path();
        let opened = self.opened.metadata()?;
        match dir.metadata() {
            Ok(found) if found.dev() == opened.dev() && found.ino() == opened.ino() => {}
            Err(error) if !is_missing(&error) => return Err(error),
            _ => return Ok(Some(format!("{} is missing or replaced", dir.display()))),
        }
        match self.find_manifest_damage(dir)? {
            None => self.find_data_file_damage(db),
            damage => Ok(damage),
        }
    }

    fn find_manifest_damage(&mut self, dir: &Path) -> io::Result<Option<String>> {
        let path = match current_manifest(dir) {
            Ok(Some(path)) => path,
            Err(error) if !is_missing(&error) => return Err(error),
            _ => return Ok(Some(format!("{} has no valid CURRENT file", dir.display()))),
        };
        self.manifest.take_if(|(known, _)| *known != path);
        let (_, tail) = self.manifest.get_or_insert((path.clone(), Tail::default()));
        // It is not damage if CURRENT has changed: RocksDB has just switched to a new MANIFEST.
        if tail.advance(&path)? || current_manifest(dir)?.as_ref() != Some(&path) {
            return Ok(None);
        }
        Ok(Some(format!("{} is missing or modified", path.display())))
    }

    fn find_data_file_damage(&mut self, db: &DB) -> io::Result<Option<String>> {
        if self.unchecked.is_empty() {
            self.checks_since_pass += 1;
            if self.checks_since_pass >= CHECKS_BETWEEN_PASSES {
                self.checks_since_pass = 0;
                self.unchecked = data_files(db)?;
            }
        }
        let first = self.unchecked.len().saturating_sub(DATA_FILES_PER_CHECK);
        let mut suspects = Vec::new();
        for file in self.unchecked.drain(first..) {
            if let Some(damage) = file.damage()? {
                suspects.push((file, damage));
            }
        }
        if !suspects.is_empty() {
            // Check that the files are still live, because a compaction may have replaced them
            // since they were listed.
            let live = data_files(db)?;
            suspects.retain(|(file, _)| live.contains(file));
        }
        Ok(suspects.pop().map(|(_, damage)| damage))
    }

    /// Returns the newest WAL file if RocksDB's writes do not reach it. This detects a file that
    /// was deleted or replaced before any check had seen it. An idle database is not written to.
    fn find_stale_wal(&mut self, db: &DB) -> Result<Option<PathBuf>, rocksdb::Error> {
        let sequence = db.latest_sequence_number();
        if sequence == self.probed_sequence {
            return Ok(None);
        }
        let Ok(Some(before)) = newest_wal(db.path()) else {
            return Ok(None);
        };
        // An empty batch extends the WAL, but takes no sequence number.
        let mut options = WriteOptions::default();
        options.set_no_slowdown(true);
        match db.write_opt(WriteBatch::default(), &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => return Ok(None),
            result => result?,
        }
        let Ok(Some(after)) = newest_wal(db.path()) else {
            return Ok(None);
        };
        self.probed_sequence = sequence;
        Ok((after == before).then_some(after.path))
    }

    /// Returns a damaged WAL file that recovery would need.
    fn find_damaged_wal(&mut self, db: &DB) -> io::Result<Option<PathBuf>> {
        for wal in files::list(db.path(), "log")? {
            self.wals.entry(wal).or_default();
        }
        self.wals.retain(|wal, _| is_wal_needed(db, wal));
        // List the WAL files again, in case RocksDB has just created one.
        if self.wals.is_empty() && files::list(db.path(), "log")?.is_empty() {
            return Ok(Some(db.path().join("*.log")));
        }
        for (wal, tail) in &mut self.wals {
            if !tail.advance(wal)? && is_wal_needed(db, wal) {
                return Ok(Some(wal.clone()));
            }
        }
        Ok(None)
    }
}

#[derive(PartialEq, Eq, Debug)]
struct WalFile {
    path: PathBuf,
    bytes: u64,
}

fn newest_wal(dir: &Path) -> io::Result<Option<WalFile>> {
    let Some(path) = files::list(dir, "log")?.pop() else {
        return Ok(None);
    };
    let bytes = path.metadata()?.len();
    Ok(Some(WalFile { path, bytes }))
}

/// The last bytes of an append-only file. Its length would not reveal a truncation, because the
/// writer keeps its offset, and its next write fills the gap with zeros.
#[derive(Debug, Default)]
struct Tail {
    /// The file's inode. If a copy replaces the file, the writer keeps appending to the original.
    inode: Option<u64>,
    offset: u64,
    bytes: Vec<u8>,
}

impl Tail {
    /// Advances to the file's current end. Returns false if the file was replaced, or if the
    /// previous tail is missing or has changed.
    fn advance(&mut self, path: &Path) -> io::Result<bool> {
        let file = match File::open(path) {
            Err(error) if is_missing(&error) => return Ok(false),
            result => result?,
        };
        let metadata = file.metadata()?;
        if self.inode.is_some_and(|inode| inode != metadata.ino()) {
            return Ok(false);
        }
        let length = metadata.len();
        let offset = length.saturating_sub(TAIL_BYTES);
        let bytes = read_at(&file, offset, (length - offset) as usize)?;
        if read_at(&file, self.offset, self.bytes.len())? != self.bytes {
            return Ok(false);
        }
        // No valid header is all zeros, so this detects a truncation that preceded the first check.
        if read_at(&file, 0, HEADER_BYTES)? == [0; HEADER_BYTES] {
            return Ok(false);
        }
        *self = Self {
            inode: Some(metadata.ino()),
            offset,
            bytes,
        };
        Ok(true)
    }
}

/// Reads up to `length` bytes, starting at `offset`.
fn read_at(mut file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::with_capacity(length);
    file.take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
