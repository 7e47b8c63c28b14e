//! Reopens a node's database after a transient failure, such as a full disk or too many open files.
//!
//! After a failed write or sync the storage engine acknowledges nothing more. It does not retry,
//! because the operating system may have dropped the pages that it could not write. The node can
//! therefore continue only with a newly opened database. Reopening works like every start: the
//! database recovers the synced writes from its log, and every vnode takes a new actor id. Until
//! the old database is closed, it still responds to reads.
//!
//! *Invariant:* a database is reopened only after the old one is closed, and after this process
//! could write to the directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_protocol::Backoff;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::node::environment::Environment;
use crate::node::event::{Event, EventSender};

/// The interval between attempts to write a probe file. A failed attempt on a full disk is cheap.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The exponential backoff before reopening a database that keeps failing. Each reopen makes the
/// node unavailable for about a second, so it must not happen too often.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

/// The backoff resets after the database has run for this long without a failure.
const STABLE_AFTER: Duration = Duration::from_secs(600);

/// The number of bytes that must be writable before the database is reopened. On opening, it
/// flushes up to this much data that was only in its memtables and write-ahead log. If its write
/// buffers are smaller, their size is used instead.
const PROBE_BYTES: usize = 64 << 20;
const PROBE: &str = "PROBE";

/// The number of file descriptors that must be free before the database is reopened. Opening takes
/// about ten, and the rest is for connections.
const PROBE_FILES: usize = 64;

/// The backoff state for reopening the database.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReopenBackoff {
    retries: u32,
    opened: Instant,
}

impl ReopenBackoff {
    /// Returns the initial backoff, for a database that was just opened.
    pub(crate) fn new() -> ReopenBackoff {
        ReopenBackoff {
            retries: 0,
            opened: Instant::now(),
        }
    }

    /// Returns how long to wait after a failure.
    pub(crate) fn delay(&self) -> Duration {
        BACKOFF.delay(self.recent_retries())
    }

    fn recent_retries(&self) -> u32 {
        if self.opened.elapsed() > STABLE_AFTER {
            0
        } else {
            self.retries
        }
    }

    /// Returns the backoff for a database that is being reopened now, with twice the current delay,
    /// up to the maximum.
    pub(crate) fn next_backoff(&self) -> ReopenBackoff {
        ReopenBackoff {
            retries: self.recent_retries() + 1,
            opened: Instant::now(),
        }
    }
}

/// Spawns the task that reopens the database. Signal the result after a transient failure.
pub(crate) fn spawn(
    env: &Environment<'_>,
    tasks: &mut JoinSet<()>,
    backoff: ReopenBackoff,
) -> oneshot::Sender<()> {
    let (signal, failed) = oneshot::channel();
    let dir = env.config.data_dir.clone();
    let write_buffer_bytes = env.checked.sizes.write_buffers;
    let events = env.handle.events.clone();
    tasks.spawn(watch(dir, write_buffer_bytes, backoff, failed, events));
    signal
}

/// Waits until the database has failed and the directory is writable again, then sends
/// [`Event::Reopen`].
async fn watch(
    dir: PathBuf,
    write_buffer_bytes: usize,
    backoff: ReopenBackoff,
    failed: oneshot::Receiver<()>,
    events: EventSender,
) {
    if failed.await.is_err() {
        return;
    }
    tokio::time::sleep(backoff.delay()).await;
    loop {
        let dir = dir.clone();
        match tokio::task::spawn_blocking(move || probe_disk(&dir, write_buffer_bytes)).await {
            Ok(Ok(())) => {
                events.push(Event::Reopen);
                return;
            }
            Ok(Err(error)) => tracing::debug!(%error, "data directory still not writable"),
            Err(error) => tracing::debug!(%error, "failed to start disk probe thread"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Tests whether there is enough disk space and enough file descriptors for a working database.
fn probe_disk(dir: &Path, write_buffer_bytes: usize) -> io::Result<()> {
    let path = dir.join(PROBE);
    let result = write_probe_file(&path, write_buffer_bytes);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => result,
    }
}

fn write_probe_file(path: &Path, write_buffer_bytes: usize) -> io::Result<()> {
    let mut probe = File::create(path)?;
    let chunk = vec![0; 1 << 20];
    for _ in 0..PROBE_BYTES.min(write_buffer_bytes) / chunk.len() {
        probe.write_all(&chunk)?;
    }
    probe.sync_all()?;
    let spare: io::Result<Vec<File>> = (0..PROBE_FILES).map(|_| File::open(path)).collect();
    spare.map(drop)
}

/// Discards the remaining events of a node whose database and connections are closed. Returns
/// whether they included a stop request.
pub(crate) fn discard_events(queue: &mut UnboundedReceiver<Event>) -> bool {
    let mut is_stopped = false;
    while let Ok(event) = queue.try_recv() {
        match event {
            Event::Stop => is_stopped = true,
            Event::Frontend(call) => call.reject_as_draining(),
            _ => {}
        }
    }
    is_stopped
}

/// Waits up to `backoff` for a stop request, and returns whether one arrived.
pub(crate) fn wait_for_stop(queue: &mut UnboundedReceiver<Event>, backoff: Duration) -> bool {
    let until = Instant::now() + backoff;
    while Instant::now() < until {
        if discard_events(queue) {
            return true;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_maximum() {
        let mut backoff = ReopenBackoff::new();
        let mut lengths = Vec::new();
        for _ in 0..8 {
            lengths.push(backoff.delay().as_secs());
            backoff = backoff.next_backoff();
        }
        assert_eq!(lengths, [1, 2, 4, 8, 16, 32, 60, 60]);
    }

    #[test]
    fn a_write_attempt_leaves_no_file() {
        let dir = tempfile::tempdir().expect("a directory");
        probe_disk(dir.path(), PROBE_BYTES).expect("there is room");
        assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);
        assert!(probe_disk(&dir.path().join("none"), PROBE_BYTES).is_err());
    }
}
