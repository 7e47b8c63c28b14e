//! Backup configuration.

use std::path::PathBuf;
use std::time::Duration;

use quorate_backup::{Error, Key, Repository, RetentionPolicy, redact_location};

use super::ConfigError;
use super::sources::MergedSettings;

/// A node's settings for scheduled backups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupConfig {
    /// The backup location: a directory or a URL.
    pub to: String,
    /// The path of the backup encryption key.
    pub key: PathBuf,
    /// The interval between backups, measured from start to start.
    pub interval: Duration,
    /// The retention policy. `None` keeps all backups.
    pub keep: Option<RetentionPolicy>,
    /// The maximum rate at which values are read.
    pub bytes_per_second: usize,
}

impl BackupConfig {
    /// Returns the location without secrets, for logs and errors.
    pub(crate) fn redacted_location(&self) -> String {
        redact_location(&self.to)
    }

    /// Opens the backup repository.
    ///
    /// # Errors
    /// Fails if the key or the directory is missing, or if the URL is invalid.
    pub(crate) fn open(&self) -> Result<Repository, Error> {
        Repository::open(&self.to, Key::load(&self.key)?)
    }
}

impl MergedSettings<'_> {
    /// Parses the backup settings. They are validated even if backups are disabled.
    pub(super) fn backups(&self) -> Result<Option<BackupConfig>, ConfigError> {
        let key = self.backup_key()?;
        let keep = self.backup_retention()?;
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
