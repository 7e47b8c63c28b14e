//! Multi-key commands across hash tags, which Redis Cluster rejects with `CROSSSLOT`. They are not
//! atomic: each key is read and written separately. `RENAME` therefore needs `non_atomic_multi`.

use std::sync::Arc;

use bytes::Bytes;
use quorate_redis::{Budget, Command, Error, ExecutionMode, KeyScope, Reply, ValueBuffer};
use tokio::time::Instant;

use super::read_set::{AbortError, CommitOutcome, ReadSet, USE_ONE_HASH_TAG};
use super::watch::detect_changes;
use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::TIMEOUT;
use crate::redis::store::commands::KeyOperation;

/// Checks that a command supports keys with different hash tags.
pub(super) fn check_supported(command: &Command) -> Result<(), Error> {
    if let ExecutionMode::MultiKey(_, KeyScope::AnyHashTags) = command.run {
        return Ok(());
    }
    let name = command.name.to_uppercase();
    let message =
        format!("{name} keys must share one hash tag: no changes were applied; {USE_ONE_HASH_TAG}");
    Err(Error::Unsupported(message.into()))
}

/// Runs a command that has passed [`check_supported`].
pub(super) async fn run(
    caller: &Arc<ClientContext>,
    command: &'static Command,
    arguments: &[Bytes],
    memory: &MemoryBudget,
) -> Result<Reply, Error> {
    // `RENAME` is the only write command that may span hash tags.
    if command.writes() {
        let store = caller.acquire_store().await?;
        store.check_non_atomic_allowed("RENAME").await?;
        drop(store);
        return rename(caller, command, arguments, memory).await;
    }
    let mut read_set = ReadSet::new(caller, memory, None, false);
    let keys = command.keys(arguments);
    let combining = async {
        read_set.read_all(&keys).await?;
        read_set.evaluate_multi_key(command, arguments, &keys).await
    };
    let (reply, _) = combining.await.map_err(|AbortError(error)| error)?;
    if let Some(watch) = &caller.watch {
        detect_changes(watch, &read_set);
    }
    Ok(reply)
}

/// `RENAME` across hash tags. Writes the destination first, then deletes the source only if it is
/// unchanged, so that no update to the source is lost. Other clients of the source wait meanwhile.
async fn rename(
    caller: &Arc<ClientContext>,
    command: &'static Command,
    keys: &[Bytes],
    memory: &MemoryBudget,
) -> Result<Reply, Error> {
    let deadline = Instant::now() + TIMEOUT / 2;
    let mut is_copied = false;
    let error = loop {
        let mut source = ReadSet::new(caller, memory, None, true);
        let moving = async {
            source.use_keys(&[&keys[0]]).await?;
            let buffers = [
                &source.snapshot(&keys[0])?.buffer,
                &ValueBuffer::new(None, None, 0),
            ];
            let (reply, writes) = command.run_multi_key(&buffers, keys, &mut Budget::new(0));
            abort_on_error(&[reply])?;
            let (deletes, copy): (Vec<_>, _) =
                writes.into_iter().partition(|(index, _)| *index == 0);
            let copy: Vec<KeyOperation> = copy
                .into_iter()
                .map(|(_, command)| KeyOperation::single(&keys[1], command))
                .collect();
            let store = caller.acquire_store().await.map_err(AbortError)?;
            abort_on_error(&store.run(&copy, memory).await)?;
            is_copied = true;
            for (_, delete) in deletes {
                source.run(&keys[0], delete).await?;
            }
            Ok(())
        };
        // Commit even after an error, because that releases the reservation.
        match (moving.await, source.commit().await) {
            (Err(AbortError(error)), _) | (_, Err(error) | Ok(CommitOutcome::TooLarge(error))) => {
                break error;
            }
            (_, Ok(CommitOutcome::Done)) => return Ok(Reply::ok()),
            _ if Instant::now() < deadline => {}
            _ => break Error::Unavailable("too many concurrent updates to the key".into()),
        }
    };
    let message = format!(
        "rename incomplete: destination written, but the source key may still exist: {error}"
    );
    if is_copied {
        Err(Error::Unconfirmed(message.into()))
    } else {
        Err(error)
    }
}

fn abort_on_error(replies: &[Reply]) -> Result<(), AbortError> {
    let error = replies.iter().find_map(Reply::error);
    error.map_or(Ok(()), |error| Err(AbortError(error.clone())))
}
