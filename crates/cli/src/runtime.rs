//! The single-threaded tokio runtime for commands, and signal handling.

use std::future::Future;
use std::pin::{Pin, pin};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Runs a command's future to completion on a single thread. The work is socket I/O, so waking a
/// second thread would cost more than it gains.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut result = None;
    run(pin!(async { result = Some(work.await) }))?;
    result.expect("task panicked or was cancelled")
}

/// Builds the runtime and runs `work` on it. Deliberately not generic, so that the runtime code is
/// compiled once instead of once per command.
fn run(work: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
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
