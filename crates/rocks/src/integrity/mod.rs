//! Detects missing, truncated and corrupt files.
//!
//! RocksDB's recovery deletes the evidence of damage. So [`verify`] first opens the database
//! read-only, in the strictest mode that succeeds. [`LiveFiles`] watches the open database.
//!
//! *Invariant:* a database opens only if all its non-empty column families are at the same commit.
//!
//! RocksDB's own checks are not enough:
//!
//! - Its `PointInTime` recovery treats any damage to the WAL as a torn tail, and reports success.
//! - Its log reader silently skips a block after a header of zeros, and loops forever on some
//!   flipped bits in a fragment type. So the node walks the headers first.
//! - It accepts a truncated MANIFEST as an older state. So `db/LAST_RUN` records the MANIFEST's
//!   length at each start and clean stop.
//! - It opens tables and blob files lazily. So the node compares their sizes with the MANIFEST.
//!
//! *Assumption:* after a power loss, the MANIFEST may be short or end in zeros, but has no record
//! of full length with wrong contents. This needs a file system that stores appended data before
//! the file's new length, as ext4 does by default.
//!
//! Atomic flushes would let more damaged nodes recover in place, but every flush of the records
//! would also flush all small families. Recording the WAL's synced length would detect a short
//! newest file, but needs a second sync per commit, and peers detect this case (rule R2).

mod framing;
mod last_run;
mod live_files;

use std::path::Path;

use quorate_storage::disk::{DataLoss, DatabaseOptions, OpenError};
use rocksdb::{DB, ErrorKind};

use crate::directory::{Directory, io_error};
use crate::files::{self, LAST_RUN, current_manifest, data_files, flushed_sequence, is_missing};
use crate::options::{self, WalRecovery};
use framing::Framing;
pub(crate) use last_run::{LastRun, WalState};
pub(crate) use live_files::LiveFiles;

/// The most batches that can be unsynced under [`WalState::Synced`]: the write in flight, and the
/// entry with which `flush_all` starts a new WAL file.
const UNSYNCED_BATCHES_MAX: usize = 2;

/// A database that can be recovered in place.
pub(crate) struct Verified {
    /// A read-only view of what recovery will leave.
    pub(crate) db: DB,
    pub(crate) recovery: WalRecovery,
    pub(crate) loss: Option<DataLoss>,
}

/// Checks an existing database. Changes no data, and deletes no file.
pub(crate) fn verify(
    directory: &Directory,
    options: &DatabaseOptions,
) -> Result<Verified, OpenError> {
    let dir = directory.database_path();
    let last_run = LastRun::read(&dir).map_err(io_error("read", &dir.join(LAST_RUN)))?;
    if let Some(damage) = find_manifest_damage(&dir, last_run.as_ref())? {
        return Err(directory.corruption_error(damage));
    }
    let state = last_run.map_or(WalState::Buffered, |run| run.wal);
    let verified = replay_wal(directory, options, state)?;
    for file in data_files(&verified.db).map_err(io_error("read", &dir))? {
        if let Some(damage) = file.damage().map_err(io_error("read", &dir))? {
            return Err(directory.corruption_error(damage));
        }
    }
    Ok(verified)
}

/// Describes damage to the MANIFEST that RocksDB would not report as corruption.
fn find_manifest_damage(
    dir: &Path,
    last_run: Option<&LastRun>,
) -> Result<Option<String>, OpenError> {
    let Some(path) = current_manifest(dir).map_err(io_error("read", &dir.join("CURRENT")))? else {
        return Ok(Some("invalid CURRENT file".to_owned()));
    };
    let name = path.display();
    let framing = match Framing::read(&path) {
        Err(error) if is_missing(&error) => return Ok(Some(format!("{name} is missing"))),
        result => result.map_err(io_error("read", &path))?,
    };
    if let Some(run) = last_run
        && run.manifest == path
        && framing.valid_bytes < run.manifest_bytes
    {
        return Ok(Some(format!(
            "{name} has {} valid bytes, expected at least {}",
            framing.valid_bytes, run.manifest_bytes
        )));
    }
    // Only nonzero data counts as damage. A power loss can leave a tail of zeros, which RocksDB can
    // safely ignore.
    if framing.has_invalid_data {
        framing
            .expose_invalid_header(&path)
            .map_err(io_error("write", &path))?;
    }
    Ok(None)
}

/// Replays the WAL in memory, and classifies any damage to it.
fn replay_wal(
    directory: &Directory,
    options: &DatabaseOptions,
    state: WalState,
) -> Result<Verified, OpenError> {
    let dir = directory.database_path();
    let wals = files::list(&dir, "log").map_err(io_error("read", &dir))?;
    let mut sequences = Vec::new();
    let mut newest_wal_start = None;
    for wal in &wals {
        let framing = Framing::read(wal).map_err(io_error("read", wal))?;
        framing
            .expose_invalid_header(wal)
            .map_err(io_error("write", wal))?;
        newest_wal_start = framing.sequences.first().copied();
        sequences.extend(framing.sequences);
    }

    let reason = match open_read_only(directory, options, WalRecovery::Strict) {
        Err(OpenError::Corrupt { what, .. }) => what,
        Err(error) => return Err(error),
        Ok(mut verified) => {
            // Detect a missing newest WAL file. Only closed WAL files are flushed, so if the newest
            // remaining file was flushed, a later one must have existed.
            let flushed = flushed_sequence(&verified.db).map_err(io_error("read", &dir))?;
            if state != WalState::Flushed && newest_wal_start.is_some_and(|start| start <= flushed)
            {
                verified.loss = Some(DataLoss {
                    may_be_power_loss: false,
                    reason: "the newest WAL file is missing".to_owned(),
                });
            }
            return Ok(verified);
        }
    };
    if state == WalState::Flushed {
        let verified = open_read_only(directory, options, WalRecovery::Ignore)?;
        tracing::warn!(
            dir = %dir.display(),
            reason,
            "write-ahead log damaged after a clean shutdown; no data was lost"
        );
        return Ok(verified);
    }
    if wals.is_empty() {
        let mut verified = open_read_only(directory, options, WalRecovery::Unchained)?;
        verified.loss = Some(DataLoss {
            may_be_power_loss: false,
            reason: "all WAL files are missing".to_owned(),
        });
        return Ok(verified);
    }
    // Refuse to recover if a tracked WAL file is missing. The MANIFEST may have lost the record of
    // the flush that replaced the file, and recovery would then delete the flushed tables.
    if reason.contains("Missing WAL") {
        return Err(directory.corruption_error(reason));
    }
    // Tolerate a WAL size mismatch, which occurs when a full disk truncates a write and RocksDB
    // switches to a new file. Nothing is lost, because RocksDB compares sizes only after it has
    // found the file's last batch.
    if reason.contains("Mismatched size of the WAL")
        && let Ok(verified) = open_read_only(directory, options, WalRecovery::Unchained)
    {
        return Ok(verified);
    }

    // Replay the WAL up to the damage. This fails if a column family was flushed beyond that point.
    let mut verified = open_read_only(directory, options, WalRecovery::PointInTime)?;
    let recovered = verified.db.latest_sequence_number();
    sequences.retain(|&sequence| sequence > recovered);
    // Count each lost sequence number once, because every interrupted recovery leaves an empty
    // batch that repeats the first one.
    sequences.sort_unstable();
    sequences.dedup();
    let lost_batches = sequences.len();
    verified.loss = Some(DataLoss {
        may_be_power_loss: state == WalState::Buffered || lost_batches <= UNSYNCED_BATCHES_MAX,
        reason,
    });
    Ok(verified)
}

fn open_read_only(
    directory: &Directory,
    options: &DatabaseOptions,
    recovery: WalRecovery,
) -> Result<Verified, OpenError> {
    let db = DB::open_cf_descriptors_read_only(
        &options::database_options(options, false, recovery),
        directory.database_path(),
        options::family_descriptors(options),
        false,
    )
    .map_err(|error| open_error(directory, error))?;
    Ok(Verified {
        db,
        recovery,
        loss: None,
    })
}

/// Distinguishes damaged files from other reasons why RocksDB did not open.
pub(crate) fn open_error(directory: &Directory, error: rocksdb::Error) -> OpenError {
    match error.kind() {
        // Treat `NotSupported` as corruption, because a damaged table footer can cause it.
        ErrorKind::Corruption | ErrorKind::NotSupported => {
            directory.corruption_error(error.into_string())
        }
        _ => OpenError::Database {
            path: directory.database_path(),
            reason: error.into_string(),
        },
    }
}
