//! The interface between the server and an engine that stores its data in a directory.
//!
//! `quorate-rocks` implements it, and the binary passes that [`Engine`] to the server. The server
//! therefore compiles without waiting for RocksDB's C++. The core uses nothing in this module.

mod counters;
mod files;
mod open_error;
mod options;
mod transient;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::{CommitEvent, Storage};
pub use counters::{Counters, Distribution};
pub use files::{CREATED_FILE, FORMAT_FILE, START_FILE, was_created_before_0_4};
pub use open_error::OpenError;
pub use options::{DatabaseOptions, Durability, SupportedVersions};
pub use transient::is_transient;

/// Opens databases. Only one process can use a data directory at a time.
pub trait Engine: Debug + Sync {
    /// Opens the database in a directory, and creates it if the directory is missing or empty.
    ///
    /// If commits were lost, `on_loss` must record that durably, before recovery discards the
    /// evidence. `on_event` is called on another thread, and must neither block nor panic.
    ///
    /// # Errors
    ///
    /// See [`OpenError`], which also says in which state each error leaves the directory.
    fn open(
        &self,
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        on_event: Box<dyn Fn(CommitEvent) + Send>,
    ) -> Result<Box<dyn Database>, OpenError>;

    /// Opens a database on a disk that cannot be written. The first [`Storage::submit`] reports a
    /// failure with `reason`.
    ///
    /// # Errors
    ///
    /// See [`OpenError`]. A directory without a database is rejected.
    fn open_read_only(
        &self,
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        reason: String,
    ) -> Result<Box<dyn Database>, OpenError>;
}

/// An open database, before the server gives it to the core.
pub trait Database: Storage {
    /// Returns a shared handle to the database's live counters.
    fn counters(&self) -> Arc<Counters>;

    /// Lets [`Storage::prefetch`] read rows on other threads. Until this is called, prefetching is
    /// a no-op.
    ///
    /// `on_prefetched` is called on one of these threads whenever a prefetch completes. It should
    /// forward the event and return, and must not panic.
    fn enable_prefetch(&mut self, on_prefetched: Box<dyn Fn() + Send + Sync>);
}

/// The loss of a database's latest commits. All earlier commits are complete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataLoss {
    /// Whether a power loss could explain the damage. If not, synced commits may be lost too.
    pub may_be_power_loss: bool,
    /// The damage that was found.
    pub reason: String,
}
