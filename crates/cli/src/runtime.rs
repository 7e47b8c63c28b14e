//! The single-threaded runtime of a command, and its signals.

use std::future::Future;
use std::pin::{Pin, pin};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Runs the asynchronous part of a command to its end. It uses one thread: the work is socket I/O,
/// and waking a second thread would cost more than it gains.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut result = None;
    run(pin!(async { result = Some(work.await) }))?;
    result.expect("task panicked or was cancelled")
}

/// This function is not generic, so that the compiler generates the code of the runtime once, and
/// not for each command.
fn run(work: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::io("start the runtime", &error))?;
    runtime.block_on(work);
    // Do not wait for threads that read or write files: a network file system may hang for ever.
    runtime.shutdown_background();
    Ok(())
}

/// SIGHUP, which makes a process reload its files.
pub(crate) fn reload_signal() -> Result<Signal, Failure> {
    signal(SignalKind::hangup()).map_err(|error| Failure::io("install signal handlers", &error))
}

/// Listens for SIGINT and SIGTERM from now on. The future resolves to the name of the first one.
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
