//! Discovery of the local `quorate dev` cluster through a lock file.
//!
//! `dev` writes a small file to a path that every program of the same user knows. It holds a lock
//! on the file while it runs. The lock shows that the cluster is running, because the operating
//! system releases it when the process ends for any reason. A process id in the file would not be
//! enough: after a crash, another process may have the same id.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The contents of the file.
#[derive(Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct LocalCluster {
    /// The process id, as information for people. Only the lock shows whether the cluster is
    /// running.
    pub pid: u32,
    /// The client.toml of the cluster.
    pub client_config: PathBuf,
}

/// The file of a running cluster. Dropping this value empties the file.
#[derive(Debug)]
pub struct LocalClusterFile {
    path: PathBuf,
    /// Kept open because it holds the lock.
    _file: File,
}

/// The path of the file: `$XDG_STATE_HOME/quorate/dev.json`, or `~/.local/state/quorate/dev.json`.
/// `None` for a user without a home directory.
#[must_use]
pub fn path() -> Option<PathBuf> {
    let absolute = |name| {
        let path = PathBuf::from(std::env::var_os(name)?);
        path.is_absolute().then_some(path)
    };
    let state =
        absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
    Some(state.join("quorate/dev.json"))
}

/// How often a new cluster tries to lock the file, and the pause after each attempt.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Writes the file. Returns `None` if it belongs to another running cluster.
///
/// # Errors
///
/// If the file cannot be written.
pub fn publish(path: &Path, local_cluster: &LocalCluster) -> io::Result<Option<LocalClusterFile>> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    // Do not truncate the file when opening it. It may belong to another cluster until the lock is
    // held.
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    // A program that looks for a cluster holds the lock for a moment.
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
    /// Empties the file instead of removing it. A lock belongs to the file, not to its name: if the
    /// file was removed, one process could lock the old file while another creates a new one.
    fn drop(&mut self) {
        let _ = fs::write(&self.path, b"");
    }
}

/// The client.toml of the cluster that this user runs with `quorate dev`, if there is one.
#[must_use]
pub fn client_config() -> Option<PathBuf> {
    Some(find(&path()?)?.client_config)
}

/// The running cluster, if there is one.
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
