//! Opens the data directory of a node, and detects data loss.

use std::io;

use quorate_node::{DataLossCause, max_feature_level};
use quorate_protocol::FORMAT;
use quorate_ring::Layout;
use quorate_storage::disk::{
    DataLoss, Database, DatabaseOptions, Engine, OpenError, SupportedVersions, is_transient,
};
use quorate_storage::{CommitEvent, StorageError};
use tokio::sync::mpsc::UnboundedReceiver;

use super::identity::{self, IdentityError, IdentityRecord};
use super::reopening;
use super::shutdown_marker::ShutdownMarker;
use crate::config::ValidatedConfig;
use crate::feature_levels::feature_levels;
use crate::host::permissions;
use crate::node::event::{Event, EventSender};
use crate::node::revocations;
use crate::start_error::StartError;

/// Opens the data directory, and checks that it belongs to this node. If the directory cannot be
/// written now, for example because the disk is full, it is opened read-only. The database then
/// reports a failure at once, and is reopened later like any other failed database.
pub(crate) fn open_storage(
    engine: &dyn Engine,
    checked: &ValidatedConfig,
    events: &EventSender,
    queue: &mut UnboundedReceiver<Event>,
) -> Result<(Box<dyn Database>, ShutdownMarker, Layout), StartError> {
    let (mut storage, marker, first) = open_writable_or_read_only(engine, checked, events, queue)?;
    revocations::check_file(&checked.config.data_dir)
        .map_err(|reason| load_error(checked, reason))?;
    let events = events.clone();
    storage.enable_prefetch(Box::new(move || _ = events.push(Event::Prefetched)));
    Ok((storage, marker, first))
}

fn supported_versions() -> SupportedVersions {
    SupportedVersions {
        format: FORMAT,
        max_feature_level: max_feature_level(feature_levels()),
    }
}

fn open_writable_or_read_only(
    engine: &dyn Engine,
    checked: &ValidatedConfig,
    events: &EventSender,
    queue: &mut UnboundedReceiver<Event>,
) -> Result<(Box<dyn Database>, ShutdownMarker, Layout), StartError> {
    let ValidatedConfig { config, sizes, .. } = checked;
    let options = DatabaseOptions {
        durability: config.durability,
        block_cache_bytes: sizes.block_cache,
        // Randomize the buffer size. Replicas get the same writes, so with equal buffers they would
        // all flush at once.
        write_buffer_bytes: rand::random_range(sizes.write_buffers / 4 * 3..=sizes.write_buffers),
        file_bytes: sizes.file,
        open_files_max: sizes.open_files,
        compactions_max: sizes.compactions,
        databases_in_process: config.nodes_in_process,
    };
    let error = match open_writable(engine, checked, options.clone(), events, queue) {
        Err(error) if is_transient(&error.to_string()) => error,
        result => return result,
    };
    // Discard the events of the database that failed to open.
    if reopening::discard_events(queue) {
        events.push(Event::Stop);
    }
    let reason = error.to_string();
    // A directory that was never used cannot be opened read-only either. In that case, report the
    // original error.
    let Ok(mut storage) = engine.open_read_only(
        &config.data_dir,
        supported_versions(),
        options,
        &|loss| record_loss(checked, loss),
        reason,
    ) else {
        return Err(error);
    };
    let Ok(IdentityRecord { first, .. }) = identity::check(&mut *storage, checked) else {
        return Err(error);
    };
    match ShutdownMarker::open_read_only(&config.data_dir, config.durability) {
        Ok(marker) => Ok((storage, marker, first)),
        Err(_) => Err(error),
    }
}

fn open_writable(
    engine: &dyn Engine,
    checked: &ValidatedConfig,
    options: DatabaseOptions,
    events: &EventSender,
    queue: &mut UnboundedReceiver<Event>,
) -> Result<(Box<dyn Database>, ShutdownMarker, Layout), StartError> {
    let config = &checked.config;
    let committed = events.clone();
    let on_event = Box::new(move |event| {
        committed.push(Event::Commit(event));
    });
    let mut storage = engine.open(
        &config.data_dir,
        supported_versions(),
        options,
        &|loss| record_loss(checked, loss),
        on_event,
    )?;
    permissions::warn_if_shared(&checked.own.name, &config.data_dir);
    if let Some(warning) = checked.memory_warning() {
        tracing::warn!(node = checked.own.name, "{warning}");
    }
    let IdentityRecord { first, created } =
        identity::check(&mut *storage, checked).map_err(|error| match error {
            IdentityError::Storage(error @ StorageError::Corrupt { .. }) => {
                load_error(checked, error.to_string())
            }
            IdentityError::Storage(error) => StartError::Storage(error),
            IdentityError::FeatureLevel(reason) => StartError::FeatureLevel(reason),
            IdentityError::Rejected(reason) => StartError::NotThisNode {
                dir: config.data_dir.clone(),
                reason,
            },
        })?;
    // Mark the directory as in use before the node stores client data. Otherwise a loss of that
    // data could go unnoticed.
    let marker = ShutdownMarker::open(&config.data_dir, config.durability, created.is_some())
        .map_err(|source| OpenError::Io {
            doing: "access the shutdown marker in",
            path: config.data_dir.clone(),
            source,
        })?;
    // The runtime is not running yet, so events come only from the committer or from the node's
    // owner, such as a stop request. Requeue the owner's events for the running node.
    let mut early = Vec::new();
    while let Some(seq) = created {
        match queue.blocking_recv() {
            Some(Event::Commit(CommitEvent::Durable(durable_up_to))) => {
                storage.advance(durable_up_to);
                if durable_up_to.synced >= seq {
                    break;
                }
            }
            Some(Event::Commit(CommitEvent::DiskFailed(reason))) => {
                return Err(StorageError::DiskFailed { reason }.into());
            }
            Some(event) => early.push(event),
            None => unreachable!("a sender is still in scope"),
        }
    }
    for event in early {
        events.push(event);
    }
    Ok((storage, marker, first))
}

/// Logs data loss that the storage engine detected, and marks it on disk before the engine
/// recovers.
fn record_loss(checked: &ValidatedConfig, loss: &DataLoss) -> io::Result<()> {
    let config = &checked.config;
    tracing::error!(
        node = config.name,
        reason = loss.reason,
        "write-ahead log is damaged; the latest writes may be lost"
    );
    let cause = if loss.may_be_power_loss {
        DataLossCause::Unsynced
    } else {
        DataLossCause::Restored
    };
    ShutdownMarker::mark_loss(&config.data_dir, cause)
}

/// Converts a failure to load the stored state into a [`StartError`].
pub(crate) fn load_error(checked: &ValidatedConfig, reason: String) -> StartError {
    let dir = checked.config.data_dir.clone();
    // Match on the message, because the sans-I/O node reports `StorageError::Corrupt` as text.
    if reason.contains("corrupt data in") {
        OpenError::Corrupt { dir, what: reason }.into()
    } else {
        StartError::NotThisNode { dir, reason }
    }
}

/// Logs a warning if this node may have lost writes that it acknowledged.
pub(crate) fn log_loss(checked: &ValidatedConfig, marker: &ShutdownMarker) {
    let node = &checked.config.name;
    match marker.loss_cause() {
        None => {}
        Some(DataLossCause::Unsynced) => tracing::warn!(
            node,
            "unclean shutdown, unsynced writes may be lost; recovering from replicas before \
             serving reads"
        ),
        Some(DataLossCause::Restored) => tracing::warn!(
            node,
            "data directory was restored or damaged (RESTORED marker); recovering from replicas \
             before serving reads"
        ),
    }
}
