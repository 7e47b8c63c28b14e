//! Backup configuration.

use std::path::PathBuf;
use std::time::Duration;

use quorate_backup::{Error, Key, Repository, RetentionPolicy, redact_location};

use super::ConfigError;
use super::sources::MergedSettings;

/// How a node makes backups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupConfig {
    /// A directory or a URL.
    pub to: String,
    /// The file with the key of the backups.
    pub key: PathBuf,
    /// The time from the beginning of one backup to that of the next.
    pub interval: Duration,
    /// Which backups to keep. `None` for all.
    pub keep: Option<RetentionPolicy>,
    /// The maximum rate at which values are read.
    pub bytes_per_second: usize,
}

impl BackupConfig {
    /// Returns the location without secrets, for logs and errors.
    pub(crate) fn redacted_location(&self) -> String {
        redact_location(&self.to)
    }

    /// Opens the destination.
    ///
    /// # Errors
    /// If the key or the directory is missing, or the URL is wrong.
    pub(crate) fn open(&self) -> Result<Repository, Error> {
        Repository::open(&self.to, Key::load(&self.key)?)
    }
}

impl MergedSettings<'_> {
    /// The settings of backups. They are checked even if the node makes none.
    pub(super) fn backups(&self) -> Result<Option<BackupConfig>, ConfigError> {
        let (key, keep) = (self.backup_key()?, self.backup_retention()?);
        let interval = self.backup_interval()?;
        let bytes_per_second = self.background_bytes_per_second()?;
        Ok(self.backup_location()?.map(|to| BackupConfig {
            to,
            key,
            interval,
            keep,
            bytes_per_second,
        }))
    }
}
