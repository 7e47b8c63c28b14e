//! Walks directory trees in sorted order, and maps each regular file to a key.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use quorate_protocol::KEY_BYTES_MAX;

/// A directory on the command line: `PATH`, or `NAME=PATH` for keys that begin with `NAME/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceDirectory {
    /// The key prefix, including its trailing `/`. May be empty.
    prefix: String,
    path: PathBuf,
}

impl SourceDirectory {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl FromStr for SourceDirectory {
    type Err = String;

    /// Text that begins with `/`, `./` or `../` is always a path, even if it contains `=`.
    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain_path = ["/", "./", "../"]
            .iter()
            .any(|start| text.starts_with(start));
        let (name, path) = match text.split_once('=') {
            Some((name, path)) if !is_plain_path => (name.trim_end_matches('/'), path),
            _ => ("", text),
        };
        if path.is_empty() {
            return Err("missing directory: expected PATH or NAME=PATH".to_owned());
        }
        let prefix = if name.is_empty() {
            String::new()
        } else {
            format!("{name}/")
        };
        Ok(SourceDirectory {
            prefix,
            path: path.into(),
        })
    }
}

/// An entry yielded by [`Walk`].
#[derive(Debug)]
pub(crate) enum WalkEntry {
    /// A regular file that can be stored as a value.
    File {
        key: String,
        path: PathBuf,
        /// The size in bytes at the time of the walk.
        size: u64,
    },
    /// An entry that is skipped on purpose.
    Skipped(PathBuf, SkipReason),
    /// An entry that could not be read.
    Unreadable(PathBuf, io::Error),
}

/// Why an entry is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SkipReason {
    /// The file exceeds the maximum value size.
    ValueTooLarge,
    /// The key would exceed the maximum key length.
    KeyTooLong,
    /// The name is not UTF-8, but keys must be.
    NotUtf8,
    /// A symbolic link. Links are not followed, because the target is either imported under its own
    /// path or lies outside the directory.
    Symlink,
    /// A socket, a pipe or a device.
    NotAFile,
}

impl SkipReason {
    /// All variants.
    pub(crate) const ALL: [SkipReason; 5] = [
        SkipReason::ValueTooLarge,
        SkipReason::KeyTooLong,
        SkipReason::NotUtf8,
        SkipReason::Symlink,
        SkipReason::NotAFile,
    ];

    /// Returns the reason's identifier in JSON output.
    pub(crate) fn name(self) -> &'static str {
        match self {
            SkipReason::ValueTooLarge => "value_too_large",
            SkipReason::KeyTooLong => "key_too_long",
            SkipReason::NotUtf8 => "name_not_utf8",
            SkipReason::Symlink => "symlink",
            SkipReason::NotAFile => "not_a_file",
        }
    }

    /// Returns a human-readable description.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            SkipReason::ValueTooLarge => "file exceeds the value size limit",
            SkipReason::KeyTooLong => "key too long (limit 1024 bytes)",
            SkipReason::NotUtf8 => "file name is not valid UTF-8",
            SkipReason::Symlink => "symbolic link",
            SkipReason::NotAFile => "not a regular file",
        }
    }
}

/// Walks directories depth first. The entries of a directory are sorted by name. Memory use depends
/// on the entries of the open directories, not on the size of the tree.
pub(crate) struct Walk<'a> {
    roots: std::slice::Iter<'a, SourceDirectory>,
    /// The stack of open directories, innermost last. Each holds its key prefix and its unvisited
    /// entries in reverse order.
    open: Vec<(String, Vec<DirEntry>)>,
    value_bytes_max: u64,
}

impl<'a> Walk<'a> {
    /// Walks all files under `roots`, one root after the other.
    pub(crate) fn new(roots: &'a [SourceDirectory], value_bytes_max: u64) -> Walk<'a> {
        Walk {
            roots: roots.iter(),
            open: Vec::new(),
            value_bytes_max,
        }
    }

    /// Pushes a directory onto the stack. Returns an `Unreadable` entry if it cannot be read.
    fn enter_directory(&mut self, prefix: String, path: &Path) -> Option<WalkEntry> {
        let entries =
            fs::read_dir(path).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        match entries {
            Ok(mut entries) => {
                entries.sort_by_key(|entry| std::cmp::Reverse(entry.file_name()));
                self.open.push((prefix, entries));
                None
            }
            Err(error) => Some(WalkEntry::Unreadable(path.to_owned(), error)),
        }
    }

    /// Classifies a directory entry, or descends into it if it is a directory.
    fn visit(&mut self, prefix: &str, entry: &DirEntry) -> Option<WalkEntry> {
        let path = entry.path();
        let name = entry.file_name();
        let Some(name) = name.to_str() else {
            return Some(WalkEntry::Skipped(path, SkipReason::NotUtf8));
        };
        let key = format!("{prefix}{name}");
        // `DirEntry::metadata` does not follow symbolic links.
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            Err(error) => return Some(WalkEntry::Unreadable(path, error)),
        };
        if metadata.is_dir() {
            return self.enter_directory(format!("{key}/"), &path);
        }
        let size = metadata.len();
        Some(if metadata.is_symlink() {
            WalkEntry::Skipped(path, SkipReason::Symlink)
        } else if !metadata.is_file() {
            WalkEntry::Skipped(path, SkipReason::NotAFile)
        } else if key.len() > KEY_BYTES_MAX {
            WalkEntry::Skipped(path, SkipReason::KeyTooLong)
        } else if size > self.value_bytes_max {
            WalkEntry::Skipped(path, SkipReason::ValueTooLarge)
        } else {
            WalkEntry::File { key, path, size }
        })
    }
}

impl Iterator for Walk<'_> {
    type Item = WalkEntry;

    fn next(&mut self) -> Option<WalkEntry> {
        loop {
            let found = match self.open.pop() {
                Some((prefix, mut entries)) => match entries.pop() {
                    Some(entry) => {
                        self.open.push((prefix.clone(), entries));
                        self.visit(&prefix, &entry)
                    }
                    None => None,
                },
                None => {
                    let root = self.roots.next()?;
                    self.enter_directory(root.prefix.clone(), &root.path)
                }
            };
            if found.is_some() {
                return found;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn source_directory_parses_an_optional_prefix() {
        let root = |text: &str| text.parse::<SourceDirectory>().map(|r| (r.prefix, r.path));
        let parsed = |prefix: &str, path: &str| Ok((prefix.to_owned(), PathBuf::from(path)));
        assert_eq!(root("src"), parsed("", "src"));
        assert_eq!(
            root("serde-1.0=/x/serde=1"),
            parsed("serde-1.0/", "/x/serde=1")
        );
        assert_eq!(root("a/b/=c"), parsed("a/b/", "c"));
        assert_eq!(root("/a=b/c"), parsed("", "/a=b/c"));
        assert_eq!(root("./a=b"), parsed("", "./a=b"));
        assert!(root("a=").is_err());
        assert!(root("").is_err());
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn walk_is_sorted_and_skips_unsupported_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        fs::create_dir_all(path_of("b/c")).unwrap();
        fs::create_dir(path_of("empty")).unwrap();
        for (name, size) in [("z", 0), ("a", 3), ("b/c/d", 10), ("b/large", 11)] {
            fs::write(path_of(name), vec![b'x'; size]).unwrap();
        }
        std::os::unix::fs::symlink(path_of("a"), path_of("link")).unwrap();
        std::os::unix::fs::symlink(dir.path(), path_of("loop")).unwrap();
        fs::write(dir.path().join(std::ffi::OsStr::from_bytes(b"n\xff")), b"").unwrap();

        let roots = ["x", ""].map(|prefix| SourceDirectory {
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
            path: if prefix.is_empty() {
                path_of("b")
            } else {
                dir.path().to_owned()
            },
        });
        let mut files = Vec::new();
        let mut skips = Vec::new();
        for found in Walk::new(&roots, 10) {
            match found {
                WalkEntry::File { key, size, .. } => files.push((key, size)),
                WalkEntry::Skipped(_, reason) => skips.push(reason),
                WalkEntry::Unreadable(path, error) => panic!("{}: {error}", path.display()),
            }
        }
        let files: Vec<(&str, u64)> = files.iter().map(|(k, s)| (k.as_str(), *s)).collect();
        assert_eq!(
            files,
            [("x/a", 3), ("x/b/c/d", 10), ("x/z", 0), ("c/d", 10)]
        );
        skips.sort();
        let large = SkipReason::ValueTooLarge;
        assert_eq!(
            skips,
            [
                large,
                large,
                SkipReason::NotUtf8,
                SkipReason::Symlink,
                SkipReason::Symlink
            ]
        );
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn too_long_keys_are_skipped_and_missing_roots_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join(vec!["n".repeat(200); 5].join("/"));
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("n".repeat(200)), b"").unwrap();
        let roots = [
            dir.path().to_str().unwrap().parse().unwrap(),
            "/nonexistent/q".parse().unwrap(),
        ];
        let found: Vec<WalkEntry> = Walk::new(&roots, 10).collect();
        assert!(
            matches!(
                &found[..],
                [
                    WalkEntry::Skipped(_, SkipReason::KeyTooLong),
                    WalkEntry::Unreadable(..)
                ]
            ),
            "{found:?}"
        );
    }
}
