//! Tracks the table and blob files in which RocksDB has found a corrupt block.
//!
//! Rewriting a row hides its corrupt block from lookups, but the next compaction of that file still
//! fails and stops all writes. So a file stays listed in `db/CORRUPT_FILES` for as long as it is
//! part of the database.
//!
//! A separate thread maintains the list. It keeps running after a failed write, and neither reads
//! nor commits wait for it.
//!
//! The list is a file, because the database accepts no writes after a failed compaction. It is
//! inside `db/`, so that a rebuild or a restore replaces it. RocksDB's errors name a corrupt table,
//! but not a corrupt blob file. All current blob files are listed then, so the warning can outlast
//! the damage.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use rocksdb::{DB, ErrorKind};

use crate::files::{CORRUPT_FILES, data_files, is_missing};
use crate::health::check_health;

/// How often the thread looks for failed compactions and deleted files, and retries a failed save.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the error queue. Further errors are dropped, because they mostly repeat these.
const QUEUED_ERRORS_MAX: usize = 64;
/// The maximum number of file names in the node's status.
const NAMES_MAX: usize = 8;

/// A file that has or may have a corrupt block.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Suspect {
    name: String,
    /// Distinguishes the file from another one that reuses its number, as after a restore.
    bytes: u64,
}

impl Suspect {
    fn parse(line: &str) -> Option<Suspect> {
        let (name, bytes) = line.split_once(' ')?;
        Some(Suspect {
            name: name.to_owned(),
            bytes: bytes.parse().ok()?,
        })
    }

    /// Whether this file may have caused an error. RocksDB names a corrupt table, but not a corrupt
    /// blob file. If the error names neither kind, any file may have caused it.
    fn may_have_caused(&self, error: &str) -> bool {
        if error.contains(".sst") || error.contains(".blob") {
            error.contains(&format!("/{}", self.name))
        } else if error.contains("blob") || error.contains("Blob") {
            self.name.contains(".blob")
        } else {
            true
        }
    }
}

/// The first few file names, shared with the thread.
#[derive(Clone, Debug, Default)]
struct SharedNames(Arc<Mutex<Vec<String>>>);

impl SharedNames {
    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().expect("nothing panics under this lock")
    }
}

/// The handle to the list of corrupt files. Dropping it saves the list, and ends the thread.
#[derive(Debug)]
pub(crate) struct CorruptFiles {
    names: SharedNames,
    /// The error queue and the thread that reads it. `None` only during the drop.
    thread: Option<(SyncSender<String>, JoinHandle<()>)>,
}

impl CorruptFiles {
    /// Loads the list of an open database, and starts the thread.
    pub(crate) fn start(db: Arc<DB>) -> io::Result<Self> {
        let names = SharedNames::default();
        let saved = load(db.path());
        let mut tracker = Tracker {
            db,
            names: names.clone(),
            suspects: saved.clone(),
            saved,
            has_save_failed: false,
            background_errors: 0,
        };
        tracker.update(&[]);
        let (sender, errors) = sync_channel(QUEUED_ERRORS_MAX);
        let thread = Builder::new()
            .name("corrupt-files".to_owned())
            .spawn(move || tracker.run(&errors))?;
        Ok(CorruptFiles {
            names,
            thread: Some((sender, thread)),
        })
    }

    /// Reports the message of a read that failed because of corruption. Never blocks.
    pub(crate) fn report(&self, error: &str) {
        if let Some((sender, _)) = &self.thread {
            let _ = sender.try_send(error.to_owned());
        }
    }

    /// Returns the names of the first few files.
    pub(crate) fn names(&self) -> Vec<String> {
        self.names.lock().clone()
    }
}

impl Drop for CorruptFiles {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            let _ = thread.join();
        }
    }
}

/// The state of the thread.
struct Tracker {
    db: Arc<DB>,
    names: SharedNames,
    suspects: BTreeSet<Suspect>,
    /// The contents of `CORRUPT_FILES`.
    saved: BTreeSet<Suspect>,
    has_save_failed: bool,
    /// RocksDB's count of failed flushes and compactions at the last check.
    background_errors: u64,
}

impl Tracker {
    fn run(&mut self, queue: &Receiver<String>) {
        loop {
            let received = queue.recv_timeout(CHECK_INTERVAL);
            let is_closing = received == Err(RecvTimeoutError::Disconnected);
            let mut errors: Vec<String> = received.into_iter().collect();
            errors.extend(queue.try_iter().take(QUEUED_ERRORS_MAX));
            errors.extend(self.new_background_corruption());
            self.update(&errors);
            self.save_changes();
            if is_closing {
                return;
            }
        }
    }

    /// Returns the error of a flush or compaction that has found corruption since the last call.
    fn new_background_corruption(&mut self) -> Option<String> {
        let Ok(Some(count)) = self.db.property_int_value("rocksdb.background-errors") else {
            return None;
        };
        if count == self.background_errors {
            return None;
        }
        self.background_errors = count;
        let error = check_health(&self.db).err()?;
        (error.kind() == ErrorKind::Corruption).then(|| error.into_string())
    }

    /// Adds the files that may have caused these errors, and removes those that have left the
    /// database. Reads nothing from the disk.
    fn update(&mut self, errors: &[String]) {
        if errors.is_empty() && self.suspects.is_empty() {
            return;
        }
        if let Ok(mut live) = live_files(&self.db) {
            live.retain(|file| {
                self.suspects.contains(file) || errors.iter().any(|e| file.may_have_caused(e))
            });
            if let Some(reason) = errors.first()
                && !live.is_subset(&self.suspects)
            {
                tracing::error!(
                    dir = %self.db.path().display(),
                    reason,
                    "corrupt block detected; rebuild this node"
                );
            }
            self.suspects = live;
        }
        let first = self.suspects.iter().take(NAMES_MAX);
        *self.names.lock() = first.map(|file| file.name.clone()).collect();
    }

    /// Saves the list if it has changed. After a failure, the next call tries again.
    fn save_changes(&mut self) {
        if self.suspects == self.saved {
            return;
        }
        let result = save(self.db.path(), &self.suspects);
        match &result {
            Ok(()) => self.saved.clone_from(&self.suspects),
            Err(error) if !self.has_save_failed => {
                tracing::warn!(%error, "failed to save the list of corrupt files; retrying");
            }
            Err(_) => {}
        }
        self.has_save_failed = result.is_err();
    }
}

fn live_files(db: &DB) -> io::Result<BTreeSet<Suspect>> {
    let files = data_files(db)?.into_iter().filter_map(|file| {
        Some(Suspect {
            name: file.path.file_name()?.to_str()?.to_owned(),
            bytes: file.bytes,
        })
    });
    Ok(files.collect())
}

/// Reads the list, and skips damaged lines. An unreadable list must not prevent a start.
fn load(dir: &Path) -> BTreeSet<Suspect> {
    let bytes = fs::read(dir.join(CORRUPT_FILES)).unwrap_or_else(|error| {
        if !is_missing(&error) {
            tracing::warn!(%error, "failed to read the list of corrupt files");
        }
        Vec::new()
    });
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(Suspect::parse).collect()
}

/// Replaces the list atomically and durably.
fn save(dir: &Path, suspects: &BTreeSet<Suspect>) -> io::Result<()> {
    let path = dir.join(CORRUPT_FILES);
    let temporary = path.with_extension("new");
    let mut text = Vec::new();
    for Suspect { name, bytes } in suspects {
        writeln!(text, "{name} {bytes}")?;
    }
    let mut file = File::create(&temporary)?;
    file.write_all(&text)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(dir)?.sync_all()
}
