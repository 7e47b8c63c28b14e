//! The clean-shutdown marker: detects whether a data directory may have lost acknowledged writes.
//!
//! With durability "os" a write is acknowledged when the operating system has it. Such a write
//! survives a crash of the process, but maybe not a crash of the machine. The file `DIR/LAST_OPEN`
//! therefore records the machine's boot id and the durability. When the storage engine closes, the
//! file is replaced by one that says "closed". Writes may be lost if the directory was not closed,
//! was used with "os", and the machine has booted since. They may also be lost if the disk failed.
//!
//! An operator creates the empty file `DIR/RESTORED` after restoring the directory from a backup.
//! Peers usually detect a restore by themselves, but not if they never learned of the writes that
//! are missing from the backup.
//!
//! A node that finds a damaged write-ahead log marks the loss with the same two files.
//!
//! *Invariant:* a data loss marker is kept until the database has durably recorded the loss.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_node::DataLossCause;
use quorate_trust::replace_file;
use serde::{Deserialize, Serialize};

use crate::config::Durability;

const LAST_OPEN: &str = "LAST_OPEN";
const RESTORED: &str = "RESTORED";
/// The file with an identifier of the machine's current boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The contents of `LAST_OPEN`, which describe the current or most recent run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct DataDirUsageRecord {
    /// `None` if the system does not provide it.
    boot_id: Option<String>,
    /// Whether the durability was "os".
    os: bool,
    closed: bool,
    /// Increases at every start. If other nodes have two descriptions of this node, they use the
    /// one with the greater generation.
    generation: u64,
}

/// Records how a data directory is used, and detects whether the last run may have lost writes.
#[derive(Debug)]
pub(crate) struct ShutdownMarker {
    dir: PathBuf,
    now: DataDirUsageRecord,
    loss_cause: Option<DataLossCause>,
    /// Whether the loss must still be recorded in the database.
    has_unrecorded_loss: bool,
    /// Whether the database was opened read-only, in which case `LAST_OPEN` is never modified.
    read_only: bool,
}

impl ShutdownMarker {
    /// Inspects a newly opened directory, before anything is written to it. `new` is true if the
    /// directory was just created.
    ///
    /// # Errors
    /// If the directory cannot be read or written.
    pub(crate) fn open(
        dir: &Path,
        durability: Durability,
        new: bool,
    ) -> io::Result<ShutdownMarker> {
        Self::open_with_boot_id(dir, durability, new, boot_id())
    }

    /// Like [`ShutdownMarker::open`], for a directory that is not writable now. It never writes to
    /// the directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub(crate) fn open_read_only(dir: &Path, durability: Durability) -> io::Result<ShutdownMarker> {
        let marker = Self::inspect(dir, durability, false, boot_id())?;
        Ok(ShutdownMarker {
            read_only: true,
            ..marker
        })
    }

    /// Makes every open of this directory report a loss, until the database has recorded it. Needs
    /// no free data blocks.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub(crate) fn mark_loss(dir: &Path, cause: DataLossCause) -> io::Result<()> {
        match cause {
            DataLossCause::Unsynced => remove_if_exists(&dir.join(LAST_OPEN))?,
            DataLossCause::Restored => match File::create_new(dir.join(RESTORED)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                file => file?.sync_all()?,
            },
        }
        File::open(dir)?.sync_all()
    }

    fn open_with_boot_id(
        dir: &Path,
        durability: Durability,
        new: bool,
        boot_id: Option<String>,
    ) -> io::Result<ShutdownMarker> {
        let marker = Self::inspect(dir, durability, new, boot_id)?;
        if marker.loss_cause.is_none() {
            marker.write()?;
        }
        Ok(marker)
    }

    fn inspect(
        dir: &Path,
        durability: Durability,
        new: bool,
        boot_id: Option<String>,
    ) -> io::Result<ShutdownMarker> {
        let os = durability == Durability::Os;
        let last = read(dir)?;
        // The generation is the greater of the recorded one and the clock. The clock is ahead if
        // the directory was restored from a backup. The recorded generation is ahead if the clock
        // was set back.
        let clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let clock_ms = clock.map_or(0, |since| since.as_millis() as u64);
        let generation = last.as_ref().map_or(0, |last| last.generation + 1);
        let loss_cause = if dir.join(RESTORED).try_exists()? {
            Some(DataLossCause::Restored)
        } else {
            let unsynced = match last {
                Some(last) => {
                    let same_boot = last.boot_id.is_some() && last.boot_id == boot_id;
                    last.os && !last.closed && !same_boot
                }
                // Without a record, assume a loss unless the directory is new, regardless of the
                // current durability setting. The file may have been deleted to mark a loss.
                None => !new,
            };
            unsynced.then_some(DataLossCause::Unsynced)
        };
        Ok(ShutdownMarker {
            dir: dir.to_owned(),
            now: DataDirUsageRecord {
                boot_id,
                os,
                closed: false,
                generation: generation.max(clock_ms),
            },
            loss_cause,
            has_unrecorded_loss: loss_cause.is_some(),
            read_only: false,
        })
    }

    /// Why acknowledged writes may be missing. `None` if none are.
    pub(crate) fn loss_cause(&self) -> Option<DataLossCause> {
        self.loss_cause
    }

    /// Returns a number that increases with every start, unless the directory was restored from a
    /// backup and the clock was also set back.
    pub(crate) fn generation(&self) -> u64 {
        self.now.generation
    }

    /// Whether a loss must still be recorded in the database.
    pub(crate) fn has_unrecorded_loss(&self) -> bool {
        self.has_unrecorded_loss
    }

    /// Removes the data loss markers, once the database has durably recorded the loss.
    ///
    /// # Errors
    /// If the directory cannot be written. The caller can try again. If a loss is reported twice,
    /// the node only recovers its data once more.
    pub(crate) fn on_loss_recorded(&mut self) -> io::Result<()> {
        self.write()?;
        remove_if_exists(&self.dir.join(RESTORED))?;
        File::open(&self.dir)?.sync_all()?;
        self.has_unrecorded_loss = false;
        Ok(())
    }

    /// Records that a write or sync failed. With durability "os", writes that the operating system
    /// had accepted may never reach the disk, and may be gone from memory too. The next start
    /// therefore treats this like a crash of the machine.
    ///
    /// # Errors
    /// If the directory cannot be written either.
    pub(crate) fn on_disk_failed(&mut self) -> io::Result<()> {
        self.now.boot_id = None;
        if !self.now.os || self.has_unrecorded_loss || self.read_only {
            return Ok(());
        }
        // If the file cannot be written, as on a full disk, delete it instead. A missing file also
        // makes the next start assume that writes may be lost.
        self.write()
            .or_else(|_| fs::remove_file(self.dir.join(LAST_OPEN)))
    }

    /// Records that the storage engine was closed after all writes reached the disk.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub(crate) fn on_closed(&mut self) -> io::Result<()> {
        if !self.has_unrecorded_loss && !self.read_only {
            self.now.closed = true;
            self.write()?;
        }
        Ok(())
    }

    fn write(&self) -> io::Result<()> {
        let text = serde_json::to_vec(&self.now).map_err(io::Error::other)?;
        replace_file(&self.dir.join(LAST_OPEN), &text, 0o644)
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The identifier of the machine's current boot, if the system provides it.
fn boot_id() -> Option<String> {
    let id = fs::read_to_string(BOOT_ID).ok()?;
    Some(id.trim().to_owned())
}

/// Reads how a directory was last used. An unreadable record counts as one with durability "os"
/// that was not closed.
fn read(dir: &Path) -> io::Result<Option<DataDirUsageRecord>> {
    match fs::read(dir.join(LAST_OPEN)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).unwrap_or(
            DataDirUsageRecord {
                boot_id: None,
                os: true,
                closed: false,
                generation: 0,
            },
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, durability: Durability, new: bool, boot: &str) -> ShutdownMarker {
        ShutdownMarker::open_with_boot_id(dir, durability, new, Some(boot.to_owned()))
            .expect("a directory")
    }

    #[test]
    fn a_reboot_without_a_clean_close_may_lose_unsynced_writes() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path();
        assert_eq!(open(dir, Durability::Os, true, "a").loss_cause(), None);
        // The process was killed, but the machine did not reboot.
        assert_eq!(open(dir, Durability::Os, false, "a").loss_cause(), None);
        // The directory was closed, and then the machine rebooted.
        open(dir, Durability::Os, false, "a")
            .on_closed()
            .expect("the directory is writable");
        assert_eq!(open(dir, Durability::Os, false, "b").loss_cause(), None);
        // The machine crashed while the node was running. The durability setting of that run is
        // what matters.
        let mut marker = open(dir, Durability::Fsync, false, "c");
        assert_eq!(marker.loss_cause(), Some(DataLossCause::Unsynced));
        assert!(marker.has_unrecorded_loss());
        // The process was killed before the loss was recorded, and started again. The loss is still
        // known, even if the directory is closed properly this time.
        open(dir, Durability::Fsync, false, "c")
            .on_closed()
            .expect("the directory is writable");
        assert_eq!(
            open(dir, Durability::Fsync, false, "c").loss_cause(),
            Some(DataLossCause::Unsynced)
        );
        marker
            .on_loss_recorded()
            .expect("the directory is writable");
        assert!(!marker.has_unrecorded_loss());
        assert_eq!(
            open(dir, Durability::Os, false, "d").loss_cause(),
            None,
            "fsync"
        );
    }

    #[test]
    fn every_start_increases_the_generation() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = open(dir.path(), Durability::Os, true, "a").generation();
        let second = open(dir.path(), Durability::Os, false, "a").generation();
        assert!(0 < first && first < second, "{first} {second}");
        // The clock was far ahead at an earlier start.
        let text = fs::read_to_string(dir.path().join(LAST_OPEN)).expect("it is there");
        let ahead = text.replace(&second.to_string(), &(2 * second).to_string());
        fs::write(dir.path().join(LAST_OPEN), ahead).expect("written");
        let third = open(dir.path(), Durability::Os, false, "a").generation();
        assert_eq!(third, 2 * second + 1);
    }

    #[test]
    fn a_failed_disk_may_lose_unsynced_writes_without_a_reboot() {
        for (durability, loss_cause) in [
            (Durability::Os, Some(DataLossCause::Unsynced)),
            (Durability::Fsync, None),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let mut failed = open(dir.path(), durability, true, "a");
            failed.on_disk_failed().expect("the directory is writable");
            assert_eq!(
                open(dir.path(), durability, false, "a").loss_cause(),
                loss_cause
            );
        }
    }

    #[test]
    fn without_a_boot_id_a_reboot_is_assumed() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = |new| ShutdownMarker::open_with_boot_id(dir.path(), Durability::Os, new, None);
        assert_eq!(open(true).expect("a directory").loss_cause(), None);
        assert_eq!(
            open(false).expect("a directory").loss_cause(),
            Some(DataLossCause::Unsynced)
        );
    }

    #[test]
    fn missing_or_torn_record_implies_data_loss() {
        for durability in [Durability::Os, Durability::Fsync] {
            let dir = tempfile::tempdir().expect("a directory");
            // On a full disk, the node has deleted the record when a write failed.
            let missing = open(dir.path(), durability, false, "a");
            assert_eq!(missing.loss_cause(), Some(DataLossCause::Unsynced));
            fs::write(dir.path().join(LAST_OPEN), "{").expect("written");
            let torn = open(dir.path(), durability, false, "a");
            assert_eq!(torn.loss_cause(), Some(DataLossCause::Unsynced));
        }
    }

    #[test]
    fn restored_marker_is_kept_until_the_loss_is_recorded() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let dir = temp_dir.path();
        open(dir, Durability::Fsync, true, "a")
            .on_closed()
            .expect("the directory is writable");
        fs::write(dir.join(RESTORED), "").expect("written");
        for _ in 0..2 {
            let mut marker = open(dir, Durability::Fsync, false, "a");
            assert_eq!(marker.loss_cause(), Some(DataLossCause::Restored));
            marker.on_closed().expect("the directory is writable");
        }
        let mut marker = open(dir, Durability::Fsync, false, "a");
        marker
            .on_loss_recorded()
            .expect("the directory is writable");
        assert!(!dir.join(RESTORED).exists());
        marker.on_closed().expect("the directory is writable");
        assert_eq!(open(dir, Durability::Fsync, false, "a").loss_cause(), None);
    }
}
