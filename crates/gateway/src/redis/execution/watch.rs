//! `WATCH` (optimistic locking): reads the versions of keys, which `EXEC` then validates.
//!
//! The versions are stored with the connection, so nodes keep no state for a watch.
//!
//! A version has two parts. The context covers the values that clients see. The version vector also
//! covers tombstones, so that the replica detects a key that was created and deleted again. Because
//! `FLUSHDB` leaves no tombstones, a watch also records the bucket's generation.
//!
//! All of the client's commands on the watched hash tag run as optimistic transactions, which also
//! compare the contexts. *Invariant:* if `EXEC` succeeds, the client has seen only the watched
//! version of each key.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{KeyResponse, Rejection, Response, WRITE_KEYS_MAX};
use quorate_redis::{ChangeSet, Error, KeyCommand, Reply, argument_excerpt, hash_tag_of};

use super::read_set::{AHEAD_MAX, AbortError, ReadSet, USE_ONE_HASH_TAG};
use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::encoding::decode_replies;
use crate::redis::store::errors::error_from_response;
use crate::redis::store::watched::Watch;

/// Sends one read-only command per key to the first replica.
async fn send_request(
    caller: &Arc<ClientContext>,
    commands: Vec<(&Bytes, KeyCommand)>,
    memory: &MemoryBudget,
) -> Result<Response, Error> {
    let store = caller.acquire_store().await?;
    let keys = commands
        .iter()
        .map(|(key, command)| store.key_write(key, [command]))
        .collect::<Result<_, _>>()?;
    store.read_atomically(keys, None, memory).await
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
    match send_request(caller, commands, memory).await? {
        Response::Keys(responses) => responses.into_iter().map(extract_vector).collect(),
        // Return empty version vectors, because the bucket is created only by the first write.
        Response::Rejected(Rejection::NotFound(_)) => Ok(vec![Bytes::new(); keys.len()]),
        // This gateway has a read-only certificate and cannot fetch version vectors. Comparing
        // causal contexts is enough to protect its reads.
        Response::Rejected(Rejection::PermissionDenied(_)) => Ok(Vec::new()),
        other => Err(error_from_response(other, false)),
    }
}

fn extract_vector(response: KeyResponse) -> Result<Bytes, Error> {
    if let KeyResponse::Replies(replies) = &response
        && let [Reply::Bulk(vector)] = &decode_replies(replies)?[..]
    {
        return Ok(Bytes::copy_from_slice(vector));
    }
    Err(error_from_response(response.into(), false))
}

/// Checks the watch's [conditions](Watch::conditions) at the first replica, and records a conflict
/// if they fail.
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
    watch.record_comparison(differs);
}

/// Compares the snapshots of watched keys with their watched versions. Returns whether this or any
/// earlier comparison found a change.
pub(super) fn detect_changes(watch: &Watch, read_set: &ReadSet<'_>) -> bool {
    let differs = read_set.database() == watch.database
        && read_set.snapshots().any(|(key, snapshot)| {
            // A transaction's uncommitted change to the snapshot also counts.
            watch
                .has_context(key, &snapshot.context)
                .is_some_and(|is_same| {
                    !is_same || *snapshot.buffer.changes() != ChangeSet::default()
                })
        });
    watch.record_comparison(differs)
}

/// Adds keys to the watch and reads their versions. Keys that are already watched keep their
/// original version.
///
/// # Errors
/// If a key has a different hash tag or cannot be read. The caller must set `has_failed`.
pub(crate) async fn watch_keys(
    watch: &mut Watch,
    caller: &Arc<ClientContext>,
    keys: &[Bytes],
    memory: &MemoryBudget,
) -> Result<(), Error> {
    if watch.keys().len() + keys.len() > WRITE_KEYS_MAX {
        let message = format!("too many watched keys (limit {WRITE_KEYS_MAX} per connection)");
        return Err(Error::TooLarge(message.into()));
    }
    if let Some(key) = keys
        .iter()
        .find(|key| !watch.covers(caller.database, hash_tag_of(key)))
    {
        let message = format!(
            "WATCH keys must share one hash tag and database: '{}' is not colocated with '{}'; \
             {USE_ONE_HASH_TAG}",
            argument_excerpt(key),
            argument_excerpt(&watch.hash_tag)
        );
        return Err(Error::Unsupported(message.into()));
    }
    for _ in 1..keys.len() {
        caller.wait_for_quota().await;
    }
    if watch.keys().len() == 0 {
        watch.generation = caller.acquire_store().await?.generation().await?;
    }
    let distinct: BTreeSet<_> = keys.iter().collect();
    let vectors = read_vectors(caller, &distinct, memory).await?;
    for (key, vector) in distinct.into_iter().zip(vectors) {
        watch.add_vector(key, vector);
    }
    for chunk in keys.chunks(AHEAD_MAX) {
        let mut read_set = ReadSet::new(caller, memory, None, false);
        let chunk_keys: Vec<_> = chunk.iter().collect();
        read_set
            .read_all(&chunk_keys)
            .await
            .map_err(|AbortError(error)| error)?;
        for (key, snapshot) in read_set.snapshots() {
            watch.add_context(key, &snapshot.context);
        }
    }
    Ok(())
}
