//! `WATCH` (optimistic locking): reads the versions of keys, which `EXEC` then validates.
//!
//! Only the connection knows them, so nodes keep no state for a watch.
//!
//! A version has two parts. The context covers what clients see. The version vector also covers
//! tombstones, so the replica detects a value that came and went. `FLUSHDB` leaves no tombstones,
//! so a watch also has the generation of the bucket.
//!
//! All commands of the client on the watched hash tag run as optimistic transactions, and compare
//! the contexts, too.
//! *Invariant:* if `EXEC` succeeds, the client has seen only the watched version of each key.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{KeyResponse, Rejection, Response, WRITE_KEYS_MAX};
use quorate_redis::{ChangeSet, Error, KeyCommand, Reply, hash_tag_of, shown};

use super::read_set::{AHEAD_MAX, AbortError, ReadSet, USE_ONE_HASH_TAG};
use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::encoding::decoded;
use crate::redis::store::errors::error_of;
use crate::redis::store::keys::Snapshot;
use crate::redis::store::watched::Watch;

/// Sends one command for each key to the first replica. The commands only read.
async fn send_request(
    caller: &Arc<ClientContext>,
    commands: Vec<(&Bytes, KeyCommand)>,
    memory: &MemoryBudget,
) -> Result<Response, Error> {
    let store = caller.enter().await?;
    let keys = commands
        .iter()
        .map(|(key, one)| store.key_write(key, [one]));
    let keys = keys.collect::<Result<_, _>>()?;
    store.read_together(keys, None, memory).await
}

/// Reads the version vectors of these keys.
async fn read_vectors(
    caller: &Arc<ClientContext>,
    keys: &BTreeSet<&Bytes>,
    memory: &MemoryBudget,
) -> Result<Vec<Bytes>, Error> {
    let commands = keys
        .iter()
        .map(|key| (*key, KeyCommand::version()))
        .collect();
    let vector_in = |response: KeyResponse| {
        if let KeyResponse::Replies(replies) = &response
            && let [Reply::Bulk(vector)] = &decoded(replies)?[..]
        {
            return Ok(Bytes::copy_from_slice(vector));
        }
        Err(error_of(response.into(), false))
    };
    match send_request(caller, commands, memory).await? {
        Response::Keys(responses) => responses.into_iter().map(vector_in).collect(),
        // The bucket is created with the first write.
        Response::Rejected(Rejection::NotFound(_)) => Ok(vec![Bytes::new(); keys.len()]),
        // The certificate of this gateway may only read. The contexts protect what it reads.
        Response::Rejected(Rejection::PermissionDenied(_)) => Ok(Vec::new()),
        other => Err(error_of(other, false)),
    }
}

/// Asks the first replica whether the [conditions](Watch::conditions) hold, and notes a change.
pub(super) async fn check_versions(
    watch: &Watch,
    caller: &Arc<ClientContext>,
    memory: &MemoryBudget,
) {
    let response = send_request(caller, watch.conditions(), memory).await;
    let differs = matches!(
        response,
        Ok(Response::Rejected(Rejection::ConditionFailed(_)))
    );
    watch.note_change(differs);
}

/// Compares the snapshots of watched keys with their versions. Returns whether any comparison
/// so far has found a change.
pub(super) fn notice_changes(watch: &Watch, read_set: &ReadSet<'_>) -> bool {
    // A transaction may have changed a snapshot.
    let differs = |(key, snapshot): (&Bytes, &Snapshot)| {
        watch
            .has_context(key, &snapshot.context)
            .is_some_and(|is_same| !is_same || *snapshot.draft.changes() != ChangeSet::default())
    };
    let differs = read_set.database() == watch.database && read_set.all().any(differs);
    watch.note_change(differs)
}

/// Reads the versions of further keys. A key that is watched already keeps its version.
///
/// # Errors
/// If a key has another hash tag, or cannot be read. The caller must set `has_failed`.
pub(crate) async fn watch_keys(
    watch: &mut Watch,
    caller: &Arc<ClientContext>,
    keys: &[Bytes],
    memory: &MemoryBudget,
) -> Result<(), Error> {
    if watch.keys().len() + keys.len() > WRITE_KEYS_MAX {
        let why = format!("too many watched keys (limit {WRITE_KEYS_MAX} per connection)");
        return Err(Error::TooLarge(why.into()));
    }
    if let Some(key) = keys
        .iter()
        .find(|key| !watch.covers(caller.database, hash_tag_of(key)))
    {
        let why = format!(
            "WATCH keys must share one hash tag and database: '{}' is not colocated with '{}'; \
             {USE_ONE_HASH_TAG}",
            shown(key),
            shown(&watch.hash_tag)
        );
        return Err(Error::Unsupported(why.into()));
    }
    for _ in 1..keys.len() {
        caller.wait_for_quota().await;
    }
    if watch.keys().len() == 0 {
        watch.generation = caller.enter().await?.generation().await?;
    }
    let distinct = BTreeSet::from_iter(keys);
    let vectors = read_vectors(caller, &distinct, memory).await?;
    for (key, vector) in distinct.into_iter().zip(vectors) {
        watch.add_vector(key, vector);
    }
    for some in keys.chunks(AHEAD_MAX) {
        let mut read_set = ReadSet::new(caller, memory, None, false);
        let read = read_set.read_all(&Vec::from_iter(some)).await;
        read.map_err(|AbortError(error)| error)?;
        for (key, snapshot) in read_set.all() {
            watch.add_context(key, &snapshot.context);
        }
    }
    Ok(())
}
