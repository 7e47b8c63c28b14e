//! Notices when the files of an open database are deleted, moved or replaced, or when their file
//! system is unmounted.
//!
//! A deleted file exists until the process closes it. So writes and syncs still succeed, but the
//! next start would not find their data.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::OpenError;
use crate::directory::failed;

/// The directory of an open database.
#[derive(Debug)]
pub(crate) struct LiveFiles {
    path: PathBuf,
    /// The directory that the path named when the database was opened.
    opened: File,
    /// A file of the write-ahead log. The database always has at least one.
    log: PathBuf,
}

impl LiveFiles {
    /// `path` is the directory of a database that was just opened.
    pub(crate) fn new(path: PathBuf) -> Result<LiveFiles, OpenError> {
        let opened = File::open(&path).map_err(failed("open", &path))?;
        let log = PathBuf::new();
        Ok(LiveFiles { path, opened, log })
    }

    /// Checks that the files are still where the next start looks for them.
    ///
    /// # Errors
    /// The missing files, and a recovery hint.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        match self.is_complete() {
            // The file system may be slow or reject access for a moment. A write reports that.
            Ok(true) | Err(_) => Ok(()),
            Ok(false) => Err(format!(
                "files in {} were deleted, moved or unmounted while the node was running; \
                 restore them and restart, or start with an empty data directory to rebuild \
                 from other replicas",
                self.path.display()
            )),
        }
    }

    fn is_complete(&mut self) -> io::Result<bool> {
        let id = |directory: std::fs::Metadata| (directory.dev(), directory.ino());
        let named = match self.path.metadata() {
            Err(error) if is_missing(&error) => return Ok(false),
            named => named?,
        };
        if id(named) != id(self.opened.metadata()?) {
            return Ok(false);
        }
        // The database replaces its log from time to time, and creates the new file first.
        if !self.log.try_exists()? {
            match find_log(&self.path)? {
                Some(log) => self.log = log,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

fn find_log(dir: &Path) -> io::Result<Option<PathBuf>> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
