//! Multi-key commands across hash tags, which Redis Cluster rejects with `CROSSSLOT`. They are not
//! atomic: each key is read and written alone.

use std::sync::Arc;

use bytes::Bytes;
use quorate_redis::{Budget, Command, Error, ExecutionMode, KeyScope, Reply, ValueBuffer};
use tokio::time::Instant;

use super::read_set::{AbortError, CommitOutcome, ReadSet, USE_ONE_HASH_TAG};
use super::watch::notice_changes;
use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::TIMEOUT;
use crate::redis::store::commands::KeyOperation;

/// Checks that a command may have keys of several hash tags.
pub(super) fn check(command: &Command) -> Result<(), Error> {
    if let ExecutionMode::MultiKey(_, KeyScope::AnyHashTags) = command.run {
        return Ok(());
    }
    let name = command.name.to_uppercase();
    let why =
        format!("{name} keys must share one hash tag: no changes were applied; {USE_ONE_HASH_TAG}");
    Err(Error::Unsupported(why.into()))
}

/// Runs a command that has passed [`check`].
pub(super) async fn run(
    caller: &Arc<ClientContext>,
    command: &'static Command,
    arguments: &[Bytes],
    memory: &MemoryBudget,
) -> Result<Reply, Error> {
    // No other command of several hash tags writes.
    if command.writes() {
        return rename(caller, command, arguments, memory).await;
    }
    let mut read_set = ReadSet::new(caller, memory, None, false);
    let keys = command.keys(arguments);
    let combining = async {
        read_set.read_all(&keys).await?;
        read_set.combine(command, arguments, &keys).await
    };
    let (reply, _) = combining.await.map_err(|AbortError(error)| error)?;
    if let Some(watch) = &caller.watch {
        notice_changes(watch, &read_set);
    }
    Ok(reply)
}

/// `RENAME`. The target is stored first, and the source is deleted only if it has not changed
/// since. So no change of the source is lost. Other clients of the source wait meanwhile.
async fn rename(
    caller: &Arc<ClientContext>,
    command: &'static Command,
    keys: &[Bytes],
    memory: &MemoryBudget,
) -> Result<Reply, Error> {
    let (until, mut is_copied) = (Instant::now() + TIMEOUT / 2, false);
    let error = loop {
        let mut source = ReadSet::new(caller, memory, None, true);
        let moving = async {
            source.use_keys(&[&keys[0]]).await?;
            let drafts = [
                &source.snapshot(&keys[0])?.draft,
                &ValueBuffer::new(None, None, 0),
            ];
            let (reply, writes) = command.run_together(&drafts, keys, &mut Budget::new(0));
            first_error(&[reply])?;
            let (deletes, copy): (Vec<_>, _) = writes.into_iter().partition(|(at, _)| *at == 0);
            let part = |(_, command)| KeyOperation::alone(&keys[1], command);
            let copy: Vec<KeyOperation> = copy.into_iter().map(part).collect();
            let store = caller.enter().await.map_err(AbortError)?;
            first_error(&store.run(&copy, memory).await)?;
            is_copied = true;
            for (_, delete) in deletes {
                source.run(&keys[0], delete).await?;
            }
            Ok(())
        };
        // The commit ends the reservation, also after an error.
        match (moving.await, source.commit().await) {
            (Err(AbortError(error)), _) | (_, Err(error) | Ok(CommitOutcome::TooLarge(error))) => {
                break error;
            }
            (_, Ok(CommitOutcome::Done)) => return Ok(Reply::ok()),
            _ if Instant::now() < until => {}
            _ => break Error::Unavailable("too many concurrent updates to the key".into()),
        }
    };
    let why = format!(
        "rename incomplete: destination written, but the source key may still exist: {error}"
    );
    if is_copied {
        Err(Error::Unconfirmed(why.into()))
    } else {
        Err(error)
    }
}

fn first_error(replies: &[Reply]) -> Result<(), AbortError> {
    let error = replies.iter().find_map(Reply::error);
    error.map_or(Ok(()), |error| Err(AbortError(error.clone())))
}
