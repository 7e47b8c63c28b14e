//! Task supervision: the node stops if one of its tasks panics.

use tokio::task::JoinSet;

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
