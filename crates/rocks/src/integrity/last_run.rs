//! The file `db/LAST_RUN`: what the next start can expect of the WAL and the MANIFEST.
//!
//! It is replaced before the first write of a run, and after the flush at shutdown. It only enables
//! stricter checks, so a missing or damaged file is ignored.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::framing::Framing;
use crate::files::{LAST_RUN, current_manifest, is_missing};

/// The state in which the previous run left the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalState {
    /// Any number of writes may be unsynced.
    Buffered,
    /// Each write was synced before the next one.
    Synced,
    /// All writes were flushed to table files.
    Flushed,
}

impl WalState {
    fn name(self) -> &'static str {
        match self {
            Self::Buffered => "buffered",
            Self::Synced => "synced",
            Self::Flushed => "flushed",
        }
    }
}

#[derive(Debug)]
pub(crate) struct LastRun {
    pub(super) wal: WalState,
    pub(super) manifest: PathBuf,
    /// The synced length of the MANIFEST file. RocksDB itself would accept a truncated MANIFEST as
    /// an older state of the database.
    pub(super) manifest_bytes: u64,
}

impl LastRun {
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(dir.join(LAST_RUN)) {
            Ok(bytes) => Ok(Self::parse(dir, &String::from_utf8_lossy(&bytes))),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn parse(dir: &Path, text: &str) -> Option<Self> {
        let (line, copy) = text.strip_suffix('\n')?.split_once('\n')?;
        if line != copy {
            return None;
        }
        let mut words = line.split(' ');
        let state_name = words.next()?;
        Some(Self {
            wal: [WalState::Buffered, WalState::Synced, WalState::Flushed]
                .into_iter()
                .find(|state| state.name() == state_name)?,
            manifest: dir.join(words.next()?),
            manifest_bytes: words.next()?.parse().ok()?,
        })
    }

    /// Replaces the `LAST_RUN` file durably. For [`WalState::Flushed`], RocksDB's background work
    /// must have stopped.
    pub(crate) fn record(dir: &Path, wal: WalState) -> io::Result<()> {
        let path = current_manifest(dir)?.ok_or(io::Error::other("invalid CURRENT file"))?;
        let manifest = File::open(&path)?;
        let valid_bytes = Framing::read(&path)?.valid_bytes;
        manifest.sync_all()?;
        if wal == WalState::Flushed && valid_bytes != manifest.metadata()?.len() {
            return Err(io::Error::other("MANIFEST has an incomplete record"));
        }
        let name = path.file_name().unwrap_or_default();
        let line = format!("{} {} {valid_bytes}\n", wal.name(), name.display());
        let temporary = dir.join(LAST_RUN).with_extension("new");
        let mut file = File::create(&temporary)?;
        // The second copy of the line serves as a checksum.
        file.write_all(line.repeat(2).as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, dir.join(LAST_RUN))?;
        File::open(dir)?.sync_all()
    }
}
