//! The tokio runtime for commands, and signal handling.

use std::future::Future;
use std::pin::{Pin, pin};

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// The maximum number of worker threads. It leaves the other cores of a large machine to its nodes.
const WORKERS_MAX: usize = 4;

/// Runs a command's future to completion on a single thread. The work is socket I/O, so waking a
/// second thread would cost more than it gains.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    block_on_with(Builder::new_current_thread(), work)
}

/// Like [`block_on`], for a command that one core would limit. The tasks that it spawns run on
/// worker threads, which use at most half of the cores, because nodes may run on the same machine.
/// A single worker would only add wake-ups, so small machines have none.
pub(crate) fn block_on_workers<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = (cores / 2).min(WORKERS_MAX);
    if workers < 2 {
        return block_on(work);
    }
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers);
    block_on_with(builder, work)
}

fn block_on_with<T>(
    builder: Builder,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut result = None;
    run(builder, pin!(async { result = Some(work.await) }))?;
    result.expect("task panicked or was cancelled")
}

/// Builds the runtime and runs `work` on it. Deliberately not generic, so that the runtime code is
/// compiled once instead of once per command.
fn run(mut builder: Builder, work: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Failure> {
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| Failure::io("start the runtime", &error))?;
    runtime.block_on(work);
    // Do not wait for threads doing file I/O, because a network file system may hang forever.
    runtime.shutdown_background();
    Ok(())
}

/// Listens for SIGHUP, which asks a process to reload its files.
pub(crate) fn reload_signal() -> Result<Signal, Failure> {
    signal(SignalKind::hangup()).map_err(|error| Failure::io("install signal handlers", &error))
}

/// Listens for SIGINT and SIGTERM. The future resolves to the name of the first signal received.
///
/// The handlers are installed before this function returns, so no signal is lost before the first
/// poll.
pub(crate) fn stop_signal() -> Result<impl Future<Output = &'static str>, Failure> {
    let listen =
        |kind| signal(kind).map_err(|error| Failure::io("install signal handlers", &error));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
        }
    })
}
