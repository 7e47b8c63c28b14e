//! A bounded producer-consumer pipeline for commands that process many files. One thread reads the
//! files in order, and they are processed concurrently. The number of files in memory and their
//! total size are bounded.

use std::fs::File;
use std::future::Future;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{JoinSet, spawn_blocking};

use crate::failure::Failure;
use crate::problems::ErrorReport;
use crate::progress::RunProgress;
use crate::tree::{SkipReason, SourceDirectory, Walk, WalkEntry};

/// The maximum number of files in flight. With three nodes on one disk, throughput stops improving
/// beyond a few dozen, because the group commit batches are full.
const IN_FLIGHT_MAX: usize = 64;

/// The maximum total size of the files in memory, in KiB. This fits thousands of source files, or
/// seven maximum-size values because sizes are rounded up. A larger file is processed alone.
const KIB_IN_FLIGHT_MAX: u32 = 64 * 1024;

/// A file loaded into memory.
pub(crate) struct LoadedFile {
    pub(crate) key: String,
    pub(crate) path: PathBuf,
    pub(crate) data: Bytes,
    /// The file's share of the memory budget, released on drop.
    _share: OwnedSemaphorePermit,
}

/// A message from the reader thread.
enum ReadResult {
    LoadedFile(LoadedFile),
    Skipped(PathBuf, SkipReason),
    Unreadable(PathBuf, io::Error),
}

/// Passes every file under `roots` to `work`, and the result to `done`. Files that are skipped or
/// cannot be read are recorded in `problems`.
pub(crate) async fn process_files<T, W, F>(
    roots: Vec<SourceDirectory>,
    value_bytes_max: u64,
    problems: &mut ErrorReport,
    work: W,
    mut done: impl FnMut(&mut ErrorReport, T),
) -> Result<(), Failure>
where
    T: Send + 'static,
    W: Fn(LoadedFile) -> F,
    F: Future<Output = T> + Send + 'static,
{
    for root in &roots {
        if !root.path().is_dir() {
            return Err(Failure::new(format!(
                "{} is not a directory",
                root.path().display()
            )));
        }
    }
    let roots = Arc::new(roots);
    let counted = spawn_blocking({
        let roots = roots.clone();
        move || count_files_and_bytes(&roots, value_bytes_max)
    });
    let (files, bytes) = counted.await.map_err(Failure::new)?;
    let mut progress = RunProgress::start("files", Some(files), Some(bytes));

    let (sender, mut results) = mpsc::channel(IN_FLIGHT_MAX);
    let handle = Handle::current();
    let reader = spawn_blocking(move || read_all(&roots, value_bytes_max, &handle, &sender));
    let mut working = JoinSet::new();
    let mut more = true;
    while more || !working.is_empty() {
        tokio::select! {
            next = results.recv(), if more && working.len() < IN_FLIGHT_MAX => match next {
                Some(ReadResult::LoadedFile(item)) => {
                    let size = item.data.len() as u64;
                    let work = work(item);
                    working.spawn(async move { (size, work.await) });
                }
                Some(ReadResult::Skipped(path, reason)) => problems.skip(&path, reason),
                Some(ReadResult::Unreadable(path, error)) => problems.fail(
                    &path.display().to_string(),
                    &error.to_string(),
                ),
                None => more = false,
            },
            Some(finished) = working.join_next() => {
                let (size, outcome) = finished.map_err(Failure::new)?;
                progress.advance(size);
                done(problems, outcome);
            }
            () = progress.tick() => progress.print_line(),
        }
    }
    reader.await.map_err(Failure::new)?;
    progress.finish();
    Ok(())
}

/// Counts the files and bytes under `roots`. Used only for the progress display.
fn count_files_and_bytes(roots: &[SourceDirectory], value_bytes_max: u64) -> (u64, u64) {
    let files = Walk::new(roots, value_bytes_max).filter_map(|entry| match entry {
        WalkEntry::File { size, .. } => Some(size),
        _ => None,
    });
    files.fold((0, 0), |(files, bytes), size| (files + 1, bytes + size))
}

/// Reads the files sequentially until all are read or the receiver is closed. Blocks while the
/// channel is full or the memory budget is exhausted.
fn read_all(
    roots: &[SourceDirectory],
    value_bytes_max: u64,
    handle: &Handle,
    results: &mpsc::Sender<ReadResult>,
) {
    let budget = Arc::new(Semaphore::new(KIB_IN_FLIGHT_MAX as usize));
    for entry in Walk::new(roots, value_bytes_max) {
        let next = match entry {
            WalkEntry::Skipped(path, reason) => ReadResult::Skipped(path, reason),
            WalkEntry::Unreadable(path, error) => ReadResult::Unreadable(path, error),
            WalkEntry::File { key, path, size } => {
                let kib = u32::try_from(size / 1024 + 1)
                    .unwrap_or(u32::MAX)
                    .min(KIB_IN_FLIGHT_MAX);
                let Ok(share) = handle.block_on(budget.clone().acquire_many_owned(kib)) else {
                    return;
                };
                match read_bounded(&path, value_bytes_max) {
                    Ok(Some(data)) => ReadResult::LoadedFile(LoadedFile {
                        key,
                        path,
                        data,
                        _share: share,
                    }),
                    Ok(None) => ReadResult::Skipped(path, SkipReason::ValueTooLarge),
                    Err(error) => ReadResult::Unreadable(path, error),
                }
            }
        };
        if results.blocking_send(next).is_err() {
            return;
        }
    }
}

/// Reads a file. Returns `None` if it has grown beyond `max` bytes since the walk found it.
fn read_bounded(path: &Path, max: u64) -> io::Result<Option<Bytes>> {
    let mut data = Vec::new();
    File::open(path)?
        .take(max.saturating_add(1))
        .read_to_end(&mut data)?;
    Ok((data.len() as u64 <= max).then(|| data.into()))
}
