//! Discovery of the local `quorate dev` cluster through a lock file.
//!
//! `quorate dev` writes a small file to a well-known per-user path, and locks it while it runs. The
//! lock proves that the cluster is running, because the operating system releases it however the
//! process exits. A process id alone would not, because it can be reused after a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The contents of the lock file.
#[derive(Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct LocalCluster {
    /// The process id, for information only. The file lock shows whether the cluster is running.
    pub pid: u32,
    /// The path of the cluster's client.toml.
    pub client_config: PathBuf,
}

/// A guard for a running cluster's lock file. Dropping it empties the file.
#[derive(Debug)]
pub struct LocalClusterFile {
    path: PathBuf,
    /// Kept open because it holds the lock.
    _file: File,
}

/// Returns the path of the lock file: `$XDG_STATE_HOME/quorate/dev.json`, or
/// `~/.local/state/quorate/dev.json`. Returns `None` if the user has no home directory.
#[must_use]
pub fn path() -> Option<PathBuf> {
    let state_dir = match absolute_path_from_env("XDG_STATE_HOME") {
        Some(dir) => dir,
        None => absolute_path_from_env("HOME")?.join(".local/state"),
    };
    Some(state_dir.join("quorate/dev.json"))
}

fn absolute_path_from_env(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(name)?);
    path.is_absolute().then_some(path)
}

/// How many times a starting cluster retries locking the file.
const LOCK_ATTEMPTS: u32 = 10;
/// The pause between attempts to lock the file.
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Locks and writes the file. Returns `None` if another running cluster holds the lock.
///
/// # Errors
///
/// If the file cannot be written.
pub fn publish(path: &Path, local_cluster: &LocalCluster) -> io::Result<Option<LocalClusterFile>> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    // Do not truncate before the lock is held, because the file may belong to another cluster.
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    // Retry, because a client that is checking for a cluster holds the lock briefly.
    let mut attempts = 0..LOCK_ATTEMPTS;
    while file.try_lock().is_err() {
        if attempts.next().is_none() {
            return Ok(None);
        }
        std::thread::sleep(LOCK_PAUSE);
    }
    let text = serde_json::to_vec(local_cluster)?;
    file.set_len(0)?;
    file.write_all(&text)?;
    Ok(Some(LocalClusterFile {
        path: path.to_owned(),
        _file: file,
    }))
}

impl Drop for LocalClusterFile {
    /// Empties the file instead of removing it. Locks apply to files rather than paths, so after a
    /// removal one process could lock the old file while another creates a new one.
    fn drop(&mut self) {
        let _ = fs::write(&self.path, b"");
    }
}

/// Returns the client.toml path of the current user's `quorate dev` cluster, if one is running.
#[must_use]
pub fn client_config() -> Option<PathBuf> {
    Some(find(&path()?)?.client_config)
}

/// Reads the lock file. Returns `None` unless the cluster that wrote it is still running.
fn find(path: &Path) -> Option<LocalCluster> {
    let mut file = File::open(path).ok()?;
    // If the lock is free, the cluster that wrote the file no longer runs.
    if file.try_lock_shared().is_ok() {
        return None;
    }
    let mut text = Vec::new();
    file.read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_valid_while_its_process_runs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state/dev.json");
        assert_eq!(find(&path), None);

        let local_cluster = LocalCluster {
            pid: 7,
            client_config: "/tmp/client.toml".into(),
        };
        let published = publish(&path, &local_cluster)
            .unwrap()
            .expect("nobody else's");
        assert_eq!(find(&path), Some(local_cluster));
        let other = LocalCluster {
            pid: 8,
            client_config: "/tmp/other.toml".into(),
        };
        assert!(
            publish(&path, &other).unwrap().is_none(),
            "the first one stays"
        );
        drop(published);
        assert_eq!(find(&path), None);

        // The state after SIGKILL: the file has its content, but is not locked.
        fs::write(&path, serde_json::to_vec(&other).unwrap()).unwrap();
        assert_eq!(find(&path), None);
        let published = publish(&path, &other).unwrap().expect("taken over");
        assert_eq!(find(&path), Some(other));
        drop(published);
    }
}
