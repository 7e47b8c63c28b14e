//! Task supervision: the node stops if one of its tasks panics.

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;

use super::peers::links::ReaderTask;

/// Propagates the panic of a task. Tasks that end without a panic are ignored.
pub(crate) async fn propagate_panics(tasks: &mut JoinSet<()>) {
    loop {
        match tasks.join_next().await {
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}

/// Runs the connection reader tasks, and propagates the panic of any of them.
pub(crate) async fn supervise_readers(
    new: &mut UnboundedReceiver<ReaderTask>,
    running: &mut JoinSet<()>,
) {
    loop {
        tokio::select! {
            Some(reader) = new.recv() => {
                running.spawn(reader);
            }
            () = propagate_panics(running) => {}
        }
    }
}
