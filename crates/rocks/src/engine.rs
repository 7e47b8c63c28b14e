//! The interface through which the server opens a [`Rocks`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_storage::CommitEvent;
use quorate_storage::disk::{
    Counters, DataLoss, Database, DatabaseOptions, Engine, OpenError, SupportedVersions,
};

use crate::Rocks;
use crate::readers::ReaderPool;

/// Opens databases with [`Rocks::open`] and [`Rocks::open_read_only`].
#[derive(Debug)]
pub struct RocksEngine;

impl Engine for RocksEngine {
    fn open(
        &self,
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        on_event: Box<dyn Fn(CommitEvent) + Send>,
    ) -> Result<Box<dyn Database>, OpenError> {
        let rocks = Rocks::open(dir, supported, options, on_loss, on_event)?;
        Ok(Box::new(rocks))
    }

    fn open_read_only(
        &self,
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        reason: String,
    ) -> Result<Box<dyn Database>, OpenError> {
        let rocks = Rocks::open_read_only(dir, supported, options, on_loss, reason)?;
        Ok(Box::new(rocks))
    }
}

impl Database for Rocks {
    fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    fn enable_prefetch(&mut self, on_prefetched: Box<dyn Fn() + Send + Sync>) {
        let db = Arc::clone(&self.db);
        let times = Arc::clone(&self.times);
        self.readers = Some(ReaderPool::new(db, times, self.counters(), on_prefetched));
    }
}
