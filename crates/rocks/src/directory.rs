//! The data directory: its lock file, format and feature level.
//!
//! ```text
//!   DIR/LOCK         locked (flock) by the process that uses the directory; contains its id
//!   DIR/FORMAT       the format and feature level; exists only once the directory is complete
//!   DIR/FORMAT.new   the same, temporarily, during creation or a feature level upgrade
//!   DIR/CREATED      the version that created the directory; missing if that was before 0.4.0
//!   DIR/START        belongs to the server; may exist before the directory is created
//!   DIR/db/          the RocksDB database
//! ```
//!
//! A rejected directory is left unchanged. An interrupted creation is repeated, because nothing was
//! committed yet. A directory with a FORMAT file but no database has lost data. It is never
//! silently recreated, because the replica would start empty, unaware that it lost acknowledged
//! writes.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use quorate_storage::FeatureLevel;
use quorate_storage::disk::{
    CREATED_FILE, FORMAT_FILE, OpenError, START_FILE, SupportedVersions, is_transient,
};
use rustix::fs::{FlockOperation, flock};

use crate::files;

const LOCK_FILE: &str = "LOCK";
const FORMAT_DRAFT: &str = "FORMAT.new";
const DATABASE: &str = "db";
/// The prefix of the FORMAT file in every version.
const FORMAT_START: &str = "quorate data directory, ";
/// The labels in the FORMAT file that precede the format number, the feature level, and the first
/// version that supports this level. They never change, so that every version can report which
/// version a directory requires.
const FORMAT_WORDS: [&str; 3] = ["format ", ", level ", ", since version "];
/// The maximum size of a FORMAT file. A longer file was not written by Quorate.
const FORMAT_BYTES_MAX: u64 = 256;

/// Returns a function that wraps an I/O error in [`OpenError::Io`].
pub(crate) fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io {
        doing,
        path,
        source,
    }
}

/// The state in which a directory was found.
#[derive(PartialEq, Eq, Debug)]
enum State {
    /// A fully initialized directory with this supported feature level.
    Complete(u32),
    /// A missing or empty directory, or the remains of an interrupted creation.
    Fresh,
}

/// A data directory that this process holds. Dropping it releases the lock, so it must outlive the
/// database.
#[derive(Debug)]
pub(crate) struct Directory {
    dir: PathBuf,
    /// Whether the database must still be created.
    fresh: bool,
    /// The format number in the FORMAT file.
    format: u32,
    /// The feature level in the FORMAT file.
    level: u32,
    /// The lock is held while this file is open.
    _lock: File,
}

impl Directory {
    /// Locks the directory for this process. Creates it if it is missing, and starts initializing
    /// it if it is empty.
    pub(crate) fn claim(dir: &Path, supported: SupportedVersions) -> Result<Directory, OpenError> {
        // Inspect the directory before locking it, so that no lock file is created in a directory
        // that is rejected. It is inspected again under the lock.
        inspect(dir, supported)?;
        create_private_dir(dir)?;
        let lock = take_lock(dir)?;
        let state = inspect(dir, supported)?;
        let directory = Directory {
            dir: dir.to_owned(),
            fresh: state == State::Fresh,
            format: supported.format,
            level: match state {
                State::Complete(level) => level,
                State::Fresh => FeatureLevel::FIRST.number,
            },
            _lock: lock,
        };
        // A full disk is tolerated: the lock still holds, and another process's "in use" error
        // merely lacks the process id.
        match write_pid(&directory._lock) {
            Err(error) if !is_transient(&error.to_string()) => {
                return Err(io_error("write", &dir.join(LOCK_FILE))(error));
            }
            _ => {}
        }
        if directory.fresh {
            // Only the existence of this file matters, and the next step syncs its directory entry.
            let created = dir.join(CREATED_FILE);
            std::fs::write(&created, concat!(env!("CARGO_PKG_VERSION"), "\n"))
                .map_err(io_error("write", &created))?;
            directory.write_temporary_format(FeatureLevel::FIRST)?;
        }
        Ok(directory)
    }

    /// The path of the database.
    pub(crate) fn database_path(&self) -> PathBuf {
        self.dir.join(DATABASE)
    }

    /// Returns the error that reports damage to this directory.
    pub(crate) fn corruption_error(&self, what: String) -> OpenError {
        OpenError::Corrupt {
            dir: self.dir.clone(),
            what,
        }
    }

    /// Whether the database must still be created.
    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Marks the directory as complete. Call it once the database exists.
    pub(crate) fn mark_complete(&mut self) -> Result<(), OpenError> {
        let draft = self.dir.join(FORMAT_DRAFT);
        std::fs::rename(&draft, self.dir.join(FORMAT_FILE)).map_err(io_error("rename", &draft))?;
        sync_dir(&self.dir)?;
        self.fresh = false;
        Ok(())
    }

    /// See [`quorate_storage::Storage::mark_feature_level`].
    pub(crate) fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), OpenError> {
        if level.number > self.level {
            self.write_temporary_format(level)?;
            self.mark_complete()?;
            self.level = level.number;
        }
        Ok(())
    }

    /// Syncs the database's WAL files. Only as reliable as the operating system's report of
    /// success.
    pub(crate) fn sync_logs(&self) -> Result<(), OpenError> {
        let database = self.database_path();
        for path in files::list(&database, "log").map_err(io_error("read", &database))? {
            File::open(&path)
                .and_then(|log| log.sync_data())
                .map_err(io_error("sync", &path))?;
        }
        Ok(())
    }

    fn write_temporary_format(&self, level: FeatureLevel) -> Result<(), OpenError> {
        let draft = self.dir.join(FORMAT_DRAFT);
        let write = || {
            let mut file = File::create(&draft)?;
            let [before_format, before_level, before_since] = FORMAT_WORDS;
            writeln!(
                file,
                "{FORMAT_START}{before_format}{}{before_level}{}{before_since}{}",
                self.format, level.number, level.since
            )?;
            file.sync_all()
        };
        write().map_err(io_error("write", &draft))?;
        sync_dir(&self.dir)
    }
}

/// Determines the directory's state without modifying it.
fn inspect(dir: &Path, supported: SupportedVersions) -> Result<State, OpenError> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(State::Fresh),
        Err(error) => return Err(io_error("read", dir)(error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(io_error("read", dir))?.file_name();
        names.push(name.to_string_lossy().into_owned());
    }
    names.sort_unstable();
    let has = |name: &str| names.iter().any(|n| n == name);

    if has(FORMAT_FILE) {
        let found = read_format(dir, FORMAT_FILE, supported.format)?;
        let (level, since) = found.ok_or_else(|| OpenError::Corrupt {
            dir: dir.to_owned(),
            what: "invalid FORMAT file".to_owned(),
        })?;
        if level > supported.max_feature_level {
            return Err(OpenError::FeatureLevel {
                dir: dir.to_owned(),
                found: level,
                newest: supported.max_feature_level,
                since,
            });
        }
        // Report a missing CURRENT file as corruption, so that RocksDB never replaces the lost
        // database with an empty one.
        if !dir.join(DATABASE).join("CURRENT").exists() {
            return Err(OpenError::Corrupt {
                dir: dir.to_owned(),
                what: format!("database not found in {DATABASE}/"),
            });
        }
        return Ok(State::Complete(level));
    }

    // If LAST_RUN exists, FORMAT was lost, because LAST_RUN is written only after FORMAT.
    if dir.join(DATABASE).join(files::LAST_RUN).exists() {
        return Err(OpenError::Corrupt {
            dir: dir.to_owned(),
            what: "FORMAT file is missing".to_owned(),
        });
    }

    // Allow `lost+found`, which exists if the directory is the root of a file system.
    let mut known_names = vec![
        LOCK_FILE,
        CREATED_FILE,
        FORMAT_DRAFT,
        START_FILE,
        "lost+found",
    ];
    if has(FORMAT_DRAFT) && read_format(dir, FORMAT_DRAFT, supported.format)?.is_some() {
        // Allow a database directory too, because an interrupted creation may leave one after it
        // has synced FORMAT.new.
        known_names.push(DATABASE);
    }
    match names
        .into_iter()
        .find(|name| !known_names.contains(&name.as_str()))
    {
        None => Ok(State::Fresh),
        Some(found) => Err(OpenError::ForeignFiles {
            dir: dir.to_owned(),
            found,
        }),
    }
}

/// Parses a FORMAT file into its feature level and the first version that supports that level.
/// Returns `None` if the file is incomplete or was not written by Quorate.
///
/// # Errors
/// [`OpenError::Format`] if the file does not name `format`.
fn read_format(dir: &Path, name: &str, format: u32) -> Result<Option<(u32, String)>, OpenError> {
    let path = dir.join(name);
    let mut bytes = Vec::new();
    File::open(&path)
        .and_then(|file| file.take(FORMAT_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(io_error("read", &path))?;
    let text = String::from_utf8_lossy(&bytes);
    let line = text.split_once('\n').map(|(line, _)| line);
    let Some(found) = line.and_then(|line| line.strip_prefix(FORMAT_START)) else {
        return Ok(None);
    };
    let [before_format, before_level, before_since] = FORMAT_WORDS;
    let Some(rest) = found.strip_prefix(&format!("{before_format}{format}{before_level}")) else {
        return Err(OpenError::Format {
            dir: dir.to_owned(),
            found: found.to_owned(),
            format,
        });
    };
    let words = rest.split_once(before_since);
    Ok(words.and_then(|(level, since)| {
        let level = level.parse().ok().filter(|&level| level > 0)?;
        Some((level, since.to_owned()))
    }))
}

/// Creates the directory and any missing parents, and syncs their directory entries. Only the owner
/// may access the directory itself, because it contains all values unencrypted.
fn create_private_dir(dir: &Path) -> Result<(), OpenError> {
    let missing: Vec<&Path> = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .collect();
    if let Some(parent) = dir.parent() {
        std::fs::create_dir_all(parent).map_err(io_error("create", parent))?;
    }
    // With `recursive`, an existing directory is not an error, and keeps its mode.
    let mut private = DirBuilder::new();
    private.recursive(true).mode(0o700);
    private.create(dir).map_err(io_error("create", dir))?;
    for created in missing {
        match created.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => sync_dir(parent)?,
            _ => sync_dir(Path::new("."))?,
        }
    }
    Ok(())
}

/// Syncs a directory, which makes its entries durable.
fn sync_dir(dir: &Path) -> Result<(), OpenError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error("sync", dir))
}

fn take_lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let mut file = options.open(&path).map_err(io_error("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(error) if error == rustix::io::Errno::WOULDBLOCK => {
            let mut text = String::new();
            // The holder may not have written its process id yet. The error then omits it.
            let _ = Read::by_ref(&mut file).take(32).read_to_string(&mut text);
            Err(OpenError::InUse {
                dir: dir.to_owned(),
                pid: text.trim().parse().ok(),
            })
        }
        Err(error) => Err(io_error("lock", &path)(error.into())),
    }
}

/// Writes the process id into the lock file, for another process's "in use" error.
fn write_pid(mut file: &File) -> io::Result<()> {
    file.set_len(0)?;
    file.write_all(format!("{}\n", std::process::id()).as_bytes())
}

#[cfg(test)]
mod tests {
    use quorate_storage::disk::was_created_before_0_4;

    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Every file below `dir`, with its content.
    fn read_tree(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                found.push((path.clone(), Vec::new()));
                found.extend(read_tree(&path));
            } else {
                found.push((path.clone(), std::fs::read(&path).unwrap()));
            }
        }
        found.sort();
        found
    }

    const READABLE: SupportedVersions = SupportedVersions {
        format: 7,
        max_feature_level: 1,
    };

    fn claim(dir: &Path) -> Result<Directory, OpenError> {
        Directory::claim(dir, READABLE)
    }

    /// Asserts that `dir` is rejected without being modified, and returns the error.
    fn expect_rejection(dir: &Path) -> OpenError {
        let before = read_tree(dir);
        let error = claim(dir).expect_err("it must be rejected");
        assert_eq!(read_tree(dir), before, "{error}");
        error
    }

    fn initialize(dir: &Path) {
        let mut directory = claim(dir).unwrap();
        assert!(directory.is_fresh());
        std::fs::create_dir_all(directory.database_path()).unwrap();
        std::fs::write(directory.database_path().join("CURRENT"), "").unwrap();
        directory.mark_complete().unwrap();
    }

    #[test]
    fn a_new_directory_is_created_and_can_be_opened_again() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("of/its/own");
        initialize(&dir);
        let format = std::fs::read_to_string(dir.join(FORMAT_FILE)).unwrap();
        assert_eq!(
            format,
            "quorate data directory, format 7, level 1, since version 0.2.0\n"
        );
        let mode = dir.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "only its owner may enter it");
        assert!(!claim(&dir).unwrap().is_fresh());
    }

    #[test]
    fn opening_a_directory_of_an_earlier_version_does_not_make_it_new() {
        let temp = tempfile::tempdir().unwrap();
        assert!(!was_created_before_0_4(temp.path()));
        initialize(temp.path());
        assert!(!was_created_before_0_4(temp.path()));
        std::fs::remove_file(temp.path().join(CREATED_FILE)).unwrap();
        claim(temp.path()).unwrap();
        assert!(was_created_before_0_4(temp.path()));
    }

    #[test]
    fn a_directory_in_use_names_its_process() {
        let temp = tempfile::tempdir().unwrap();
        initialize(temp.path());
        let held = claim(temp.path()).unwrap();
        let message = expect_rejection(temp.path()).to_string();
        let dir = temp.path().display();
        let pid = std::process::id();
        assert_eq!(
            message,
            format!(
                "data directory {dir} is in use by process {pid}; stop that process or use a \
                 different directory"
            )
        );
        drop(held);
        claim(temp.path()).unwrap();
    }

    #[test]
    fn directories_with_other_files_are_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("LOCK"), "").unwrap();
        std::fs::write(temp.path().join("thesis.tex"), "years").unwrap();
        let error = expect_rejection(temp.path());
        assert!(
            matches!(&error, OpenError::ForeignFiles { found, .. } if found == "thesis.tex"),
            "{error}"
        );

        // Without FORMAT.new, a database cannot stem from an interrupted creation.
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join(DATABASE)).unwrap();
        assert!(matches!(
            expect_rejection(temp.path()),
            OpenError::ForeignFiles { .. }
        ));
        std::fs::write(temp.path().join(FORMAT_DRAFT), "draft of a letter").unwrap();
        assert!(matches!(
            expect_rejection(temp.path()),
            OpenError::ForeignFiles { .. }
        ));
    }

    #[test]
    fn unsupported_feature_level_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        initialize(temp.path());
        let next = FeatureLevel {
            number: 2,
            since: "0.3.0",
        };
        claim(temp.path())
            .unwrap()
            .mark_feature_level(next)
            .unwrap();
        let message = expect_rejection(temp.path()).to_string();
        assert!(message.contains("has feature level 2"), "{message}");
        assert!(
            message.contains("install version 0.3.0 or later"),
            "{message}"
        );
        // The directory is also rejected if it has no lock file, as after a copy.
        std::fs::remove_file(temp.path().join(LOCK_FILE)).unwrap();
        assert!(matches!(
            expect_rejection(temp.path()),
            OpenError::FeatureLevel { .. }
        ));
        // A version that supports both feature levels never lowers the directory's level.
        let both = SupportedVersions {
            max_feature_level: next.number,
            ..READABLE
        };
        let mut directory = Directory::claim(temp.path(), both).unwrap();
        directory.mark_feature_level(FeatureLevel::FIRST).unwrap();
        drop(directory);
        assert!(matches!(
            expect_rejection(temp.path()),
            OpenError::FeatureLevel { .. }
        ));
    }

    #[test]
    fn every_other_format_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        initialize(temp.path());
        std::fs::remove_file(temp.path().join(LOCK_FILE)).unwrap();
        for found in [
            "format 4",
            "level 1, since version 0.1.0",
            "level 2, since version 0.2.0",
            "format 6, level 1, since version 0.2.0",
            "format 8, level 1, since version 0.2.0",
            "format 70, level 1, since version 0.2.0",
        ] {
            let line = format!("{FORMAT_START}{found}\n");
            std::fs::write(temp.path().join(FORMAT_FILE), line).unwrap();
            let message = expect_rejection(temp.path()).to_string();
            assert!(message.contains(found), "{message}");
            assert!(message.contains("quorate export"), "{message}");
        }
    }

    #[test]
    fn a_lost_database_is_not_replaced_by_an_empty_one() {
        let temp = tempfile::tempdir().unwrap();
        initialize(temp.path());
        std::fs::remove_dir_all(temp.path().join(DATABASE)).unwrap();
        let error = expect_rejection(temp.path());
        assert!(
            error.to_string().contains("database not found in db/"),
            "{error}"
        );
        std::fs::write(temp.path().join(FORMAT_FILE), "").unwrap();
        assert!(matches!(
            expect_rejection(temp.path()),
            OpenError::Corrupt { .. }
        ));
    }

    #[test]
    fn an_interrupted_creation_is_repeated() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join("lost+found")).unwrap();
        let directory = claim(temp.path()).unwrap();
        drop(directory); // interrupted before the database
        let directory = claim(temp.path()).unwrap();
        assert!(directory.is_fresh());
        std::fs::create_dir_all(directory.database_path()).unwrap();
        drop(directory); // interrupted while creating the database
        assert!(claim(temp.path()).unwrap().is_fresh());
        // FORMAT.new is written before the database, so a torn FORMAT.new means that no database
        // exists.
        std::fs::remove_dir(temp.path().join(DATABASE)).unwrap();
        std::fs::write(temp.path().join(FORMAT_DRAFT), FORMAT_START).unwrap();
        assert!(claim(temp.path()).unwrap().is_fresh());
    }
}
