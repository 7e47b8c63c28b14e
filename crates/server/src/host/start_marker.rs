//! The file `START` in a data directory, which lets a node start without an intact peer.
//!
//! The node deletes the file once it has acted on it, or replaces it with the reason for a
//! rejection. The file records its directory's inode and creation time, so a copy is invalid.
//! Otherwise a copy of the files from `quorate init` could create the cluster a second time.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use quorate_storage::disk::START_FILE;

const REJECTED_PREFIX: &str = "rejected: ";

/// The result of processing a [`StartMarker`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartOutcome {
    /// The node has not processed the marker yet, possibly because it is not running.
    Pending,
    /// The node has executed the command, and the result is durable.
    Accepted,
    /// The node has rejected the command, for this reason.
    Rejected(String),
}

/// The reason why a node may start without an intact peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartMarker {
    /// `quorate init` has created the directory together with the cluster.
    Init,
    /// `quorate create-cluster`: this node creates a new cluster, and admits the other initial
    /// members.
    Found,
    /// `quorate force-start`: no intact peer exists, so this node's layout is the current one.
    ForceStart,
}

impl StartMarker {
    /// How long a pending command remains valid. The operator may give up on a node and use another
    /// one, so a late start could split the cluster. [`StartMarker::Init`] does not expire.
    pub const TTL: Duration = Duration::from_secs(10 * 60);

    /// Writes the marker into a data directory, which is created if it is missing. The node may be
    /// running.
    ///
    /// # Errors
    /// If the directory or the file cannot be written. An incomplete file has no effect.
    pub fn write(self, data_dir: &Path) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(data_dir)?;
        let mut file = File::create(data_dir.join(START_FILE))?;
        file.write_all(self.line(data_dir)?.as_bytes())?;
        file.sync_all()?;
        File::open(data_dir)?.sync_all()
    }

    /// The outcome of the marker that was last written into a data directory.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn outcome(data_dir: &Path) -> io::Result<StartOutcome> {
        match fs::read_to_string(data_dir.join(START_FILE)) {
            Ok(text) => Ok(match text.strip_prefix(REJECTED_PREFIX) {
                Some(reason) => StartOutcome::Rejected(reason.trim_end().to_owned()),
                None => StartOutcome::Pending,
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(StartOutcome::Accepted),
            Err(error) => Err(error),
        }
    }

    /// Replaces the marker of a data directory with a rejection, atomically and durably.
    pub(crate) fn reject(data_dir: &Path, reason: &str) -> io::Result<()> {
        let mut temp_file = tempfile::NamedTempFile::new_in(data_dir)?;
        writeln!(temp_file, "{REJECTED_PREFIX}{reason}")?;
        temp_file.persist(data_dir.join(START_FILE))?;
        File::open(data_dir)?.sync_all()
    }

    /// Reads a data directory's marker. Returns `None` if there is none, or if it was written for
    /// another directory.
    pub(crate) fn read(data_dir: &Path) -> Option<StartMarker> {
        let found = fs::read_to_string(data_dir.join(START_FILE)).ok()?;
        [
            StartMarker::Init,
            StartMarker::Found,
            StartMarker::ForceStart,
        ]
        .into_iter()
        .find(|marker| marker.line(data_dir).is_ok_and(|line| line == found))
    }

    /// Whether this marker, which was read from `data_dir`, has outlived [`StartMarker::TTL`].
    pub(crate) fn is_expired(self, data_dir: &Path) -> bool {
        let written = fs::metadata(data_dir.join(START_FILE)).and_then(|file| file.modified());
        // A timestamp far in the future also counts as expired: the clock was reset, so the age is
        // unknown.
        let age = written.map(|time| time.elapsed().unwrap_or_else(|ahead| ahead.duration()));
        self != StartMarker::Init && !age.is_ok_and(|age| age <= Self::TTL)
    }

    /// Deletes the marker of a data directory durably.
    pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
        fs::remove_file(data_dir.join(START_FILE))?;
        File::open(data_dir)?.sync_all()
    }

    fn line(self, data_dir: &Path) -> io::Result<String> {
        let word = match self {
            StartMarker::Init => "init",
            StartMarker::Found => "found",
            StartMarker::ForceStart => "force-start",
        };
        // Identify the directory by both inode and creation time, because file systems reuse
        // inodes, and some record no creation time.
        let metadata = fs::metadata(data_dir)?;
        let created = metadata.created().unwrap_or(UNIX_EPOCH);
        let created_ns = created
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos();
        Ok(format!("{word} {} {created_ns}\n", metadata.ino()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn commands_expire_but_init_does_not() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        let now = SystemTime::now();
        for marker in [
            StartMarker::Init,
            StartMarker::Found,
            StartMarker::ForceStart,
        ] {
            for written in [now - 2 * StartMarker::TTL, now + 2 * StartMarker::TTL] {
                marker.write(dir).unwrap();
                assert!(!marker.is_expired(dir));
                let file = File::open(dir.join(START_FILE)).unwrap();
                file.set_modified(written).unwrap();
                assert_eq!(marker.is_expired(dir), marker != StartMarker::Init);
            }
        }
    }

    #[test]
    fn a_marker_survives_a_rename_but_not_a_copy() {
        let root = tempfile::tempdir().unwrap();
        let [staged, moved, copy] = ["staged", "moved", "copy"].map(|name| root.path().join(name));
        StartMarker::Init.write(&staged).unwrap();
        fs::rename(&staged, &moved).unwrap();
        fs::create_dir(&copy).unwrap();
        fs::copy(moved.join(START_FILE), copy.join(START_FILE)).unwrap();
        assert_eq!(StartMarker::read(&moved), Some(StartMarker::Init));
        assert_eq!(StartMarker::read(&copy), None);
        StartMarker::remove(&moved).unwrap();
        assert_eq!(StartMarker::read(&moved), None);
    }
}
