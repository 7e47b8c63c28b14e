//! The read set and the buffered writes of optimistic transactions, and their atomic commit.
//!
//! This is optimistic concurrency control (Kung and Robinson, 1981). A key is read from its first
//! replica when a command needs it. The commit is a single write of the commands that changed
//! anything, which the replica runs again, on condition that none of the used keys has changed.
//!
//! A script that only reads is checked in the same way. Reading its keys twice would miss a value
//! that came and went in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_crdt::redis;
use quorate_protocol::{Condition, KeyWrite, Rejection, Response, WRITE_KEYS_MAX};
use quorate_redis::{
    Budget, Command, Error, KeyCommand, Reply, ValueBuffer, argument_excerpt, hash_tag_of,
};

use crate::redis::budget::{MemoryBudget, PaddingBudget, YieldBudget};
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::random_u64;
use crate::redis::store::encoding::{EXISTS, RequestSize};
use crate::redis::store::errors::{
    error_from_response, is_too_large, transaction_rejected_as_too_large, transaction_too_large,
};
use crate::redis::store::keys::Snapshot;

/// The prefix of the error for a script key with a different hash tag.
pub(super) const SECOND_HASH_TAG: &str = "script keys must share one hash tag";
/// The maximum number of keys that are prefetched concurrently.
pub(super) const AHEAD_MAX: usize = 16;

/// A commit that creates at most this many bytes of padding (such as the zeros of `SETRANGE`)
/// bypasses the connection's `padding_gate`.
const PADDING_FREE_BYTES: usize = 4 << 10;

/// The hint in errors about keys with different hash tags.
pub(super) const USE_ONE_HASH_TAG: &str = "use a common hash tag, such as the key prefix '{shop}:'";

/// The snapshots of the keys that were read, and the buffered writes to them.
pub(super) struct ReadSet<'a> {
    caller: &'a Arc<ClientContext>,
    /// The memory for the snapshots.
    memory: &'a MemoryBudget,
    /// How many bytes the snapshots have grown by since they were read.
    grown_bytes: usize,
    /// The hash tag that all keys must share. `None` until the first key determines it.
    hash_tag: Option<Bytes>,
    /// The id of the reservation that the reads acquire, if any.
    reservation: Option<u32>,
    /// The result of each read.
    read: BTreeMap<Bytes, Result<Snapshot, Error>>,
    /// The keys that commands have used.
    used: BTreeSet<Bytes>,
    /// The first key used by the current transaction.
    first_of_transaction: Option<Bytes>,
    /// Whether a transaction has used several keys.
    has_combined: bool,
    /// The commands that have changed a snapshot, and the conditions of watches.
    writes: Vec<(Bytes, KeyCommand)>,
    size: RequestSize,
    padding: PaddingBudget,
    /// The work budget shared by all writes, because they are sent as one request.
    budget: Budget,
    yield_budget: YieldBudget,
}

/// An error that aborts execution, whose writes must then be discarded. A script cannot catch it.
pub(super) struct AbortError(pub(super) Error);

/// The outcome of committing the changes.
pub(super) enum CommitOutcome {
    Done,
    /// Nothing was stored, because another client has changed a key.
    KeyChanged,
    /// Nothing was stored, because the keys are too large for one request.
    TooLarge(Error),
}

impl<'a> ReadSet<'a> {
    /// Creates an empty read set. If `takes_reservation` is set, other clients of the hash tag are
    /// blocked from the first read until the commit.
    pub(super) fn new(
        caller: &'a Arc<ClientContext>,
        memory: &'a MemoryBudget,
        hash_tag: Option<Bytes>,
        takes_reservation: bool,
    ) -> Self {
        ReadSet {
            caller,
            memory,
            grown_bytes: 0,
            hash_tag,
            reservation: (takes_reservation && caller.allows_writes()).then(|| random_u64() as u32),
            read: BTreeMap::new(),
            used: BTreeSet::new(),
            first_of_transaction: None,
            has_combined: false,
            writes: Vec::new(),
            size: RequestSize::default(),
            padding: PaddingBudget::default(),
            budget: Budget::for_values(caller.value_bytes_max()),
            yield_budget: YieldBudget::default(),
        }
    }

    pub(super) fn database(&self) -> u16 {
        self.caller.database
    }

    /// Marks the start of the next transaction in the batch.
    pub(super) fn begin_transaction(&mut self) {
        self.first_of_transaction = None;
    }

    pub(super) fn has_read(&self, key: &Bytes) -> bool {
        self.read.contains_key(key)
    }

    /// All keys that were read, with their snapshots.
    pub(super) fn snapshots(&self) -> impl Iterator<Item = (&Bytes, &Snapshot)> + Clone {
        self.read
            .iter()
            .filter_map(|(key, read)| Some((key, read.as_ref().ok()?)))
    }

    /// The number of keys that were read.
    pub(super) fn read_count(&self) -> usize {
        self.read.len()
    }

    /// The number of commands that the commit will carry.
    pub(super) fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// Whether a command has changed a snapshot.
    pub(super) fn has_writes(&self) -> bool {
        self.writes.iter().any(|(_, command)| !command.only_reads())
    }

    /// Adds a condition on a used key to the commit.
    pub(super) fn add_condition(
        &mut self,
        key: &Bytes,
        condition: KeyCommand,
    ) -> Result<(), AbortError> {
        let added = self.size.add(&condition, self.caller.value_bytes_max());
        added.map_err(|_| AbortError(transaction_too_large()))?;
        self.writes.push((key.clone(), condition));
        Ok(())
    }

    /// Checks the size limits of the values changed by all but the first `count` writes.
    pub(super) fn check_sizes_after(&self, count: usize) -> Result<(), AbortError> {
        for (key, _) in &self.writes[count..] {
            let buffer = &self.snapshot(key)?.buffer;
            buffer.check_deferred_limits().map_err(AbortError)?;
        }
        Ok(())
    }

    /// Discards all but the first `count` writes. The snapshots still contain the discarded
    /// changes, so no further command may run.
    pub(super) fn discard_writes_after(&mut self, count: usize) {
        self.writes.truncate(count);
    }

    /// Prefetches up to [`AHEAD_MAX`] unread keys concurrently.
    pub(super) async fn read_ahead(&mut self, keys: &[&Bytes]) {
        let mut new = BTreeSet::new();
        for key in keys.iter().filter(|key| !self.has_read(key)) {
            if new.len() < AHEAD_MAX {
                new.insert((*key).clone());
            }
        }
        let caller = self.caller;
        let reservation = self.reservation;
        let memory = self.memory;
        let reads = new.into_iter().map(|key| async move {
            let read = async {
                caller
                    .acquire_store()
                    .await?
                    .read(&key, reservation, memory)
                    .await
            };
            let snapshot = read.await;
            (key, snapshot)
        });
        self.read.extend(join_all(reads).await);
    }

    /// Reads keys and marks them as used, without checking their hash tags.
    pub(super) async fn read_all(&mut self, keys: &[&Bytes]) -> Result<(), AbortError> {
        for chunk in keys.chunks(AHEAD_MAX) {
            self.read_ahead(chunk).await;
            for key in chunk {
                self.snapshot(key)?;
                if self.used.len() == WRITE_KEYS_MAX && !self.used.contains(*key) {
                    let message = format!(
                        "too many keys in one transaction or script (limit {WRITE_KEYS_MAX})"
                    );
                    return Err(AbortError(Error::TooLarge(message.into())));
                }
                self.used.insert((*key).clone());
                self.has_combined |= self
                    .first_of_transaction
                    .get_or_insert_with(|| (*key).clone())
                    != *key;
            }
            self.yield_budget
                .record_work(chunk.len() * Reply::BYTES)
                .await;
        }
        Ok(())
    }

    /// Checks that all keys have the read set's hash tag. If it has none yet, the first keys that
    /// pass this check determine it.
    pub(super) fn check_hash_tag(&mut self, keys: &[&Bytes]) -> Result<(), Error> {
        let mut hash_tag = self.hash_tag.clone();
        for key in keys {
            let hash_tag = hash_tag.get_or_insert_with(|| key.slice_ref(hash_tag_of(key)));
            if hash_tag != hash_tag_of(key) {
                let message = format!(
                    "{SECOND_HASH_TAG}: '{}' does not have the hash tag '{}'; no changes were \
                     applied; {USE_ONE_HASH_TAG}",
                    argument_excerpt(key),
                    argument_excerpt(hash_tag)
                );
                return Err(Error::Unsupported(message.into()));
            }
        }
        self.hash_tag = hash_tag;
        Ok(())
    }

    /// Checks the keys' hash tag and reads them. The commit will validate that they are unchanged.
    pub(super) async fn use_keys(&mut self, keys: &[&Bytes]) -> Result<(), AbortError> {
        self.check_hash_tag(keys).map_err(AbortError)?;
        self.read_all(keys).await
    }

    /// The snapshot of a key that was read.
    pub(super) fn snapshot(&self, key: &Bytes) -> Result<&Snapshot, AbortError> {
        let read = self.read[key].as_ref();
        read.map_err(|error| AbortError(error.clone()))
    }

    /// Runs a command on the snapshot of each of its keys in turn. Its reads share one work budget.
    pub(super) async fn run_each(
        &mut self,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<Reply, AbortError> {
        self.use_keys(&command.keys(arguments)).await?;
        let mut budget = Budget::for_values(self.caller.value_bytes_max());
        let parts = command.split_by_key(arguments);
        let replies = parts
            .map(|(key, part)| self.apply(key, part.with_seed(random_u64()), &mut budget))
            .collect::<Result<_, _>>()?;
        self.yield_budget.record_work(budget.steps_spent()).await;
        Ok(command.join(replies))
    }

    /// Runs a command on the snapshot of its key.
    pub(super) async fn run(
        &mut self,
        key: &Bytes,
        command: KeyCommand,
    ) -> Result<Reply, AbortError> {
        self.use_keys(&[key]).await?;
        let mut budget = Budget::for_values(self.caller.value_bytes_max());
        let reply = self.apply(key, command, &mut budget);
        self.yield_budget.record_work(budget.steps_spent()).await;
        reply
    }

    /// Applies a command to the snapshot of a key that was already read. Read-only commands are
    /// charged to `read_budget`.
    fn apply(
        &mut self,
        key: &Bytes,
        command: KeyCommand,
        read_budget: &mut Budget,
    ) -> Result<Reply, AbortError> {
        let bytes_max = self.caller.value_bytes_max();
        let Some(Ok(Snapshot { buffer, .. })) = self.read.get_mut(key) else {
            unreachable!("the key was read");
        };
        if command.only_reads() {
            return buffer
                .run(&command, read_budget)
                .within_limits()
                .map_err(AbortError);
        }
        let mut size = self.size;
        let bytes_before = buffer.bytes();
        self.padding.add(key, &command, bytes_max);
        if size.add(&command, bytes_max).is_err() || self.padding.bytes() > bytes_max {
            return Err(AbortError(transaction_too_large()));
        }
        buffer.defer_limits();
        let reply = match buffer.run_with_short_lived_reply(&command, &mut self.budget) {
            Reply::Error(Error::OverBudget) => return Err(AbortError(transaction_too_large())),
            reply @ Reply::Error(_) => return reply.within_limits().map_err(AbortError),
            reply => reply,
        };
        let grown = buffer.bytes().saturating_sub(bytes_before);
        self.memory.take(grown).map_err(AbortError)?;
        self.size = size;
        self.grown_bytes += grown;
        // If an expiry time in the past deleted the value, send an explicit delete so that the
        // replica also removes it immediately.
        let is_deleted = buffer.value().is_none() && buffer.changes().is_renewed;
        let command = if is_deleted { redis::delete() } else { command };
        self.writes.push((key.clone(), command));
        Ok(reply)
    }

    /// Runs a command that combines several keys.
    pub(super) async fn run_multi_key(
        &mut self,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<Reply, AbortError> {
        let keys = command.keys(arguments);
        self.use_keys(&keys).await?;
        let (reply, writes) = self.evaluate_multi_key(command, arguments, &keys).await?;
        for (index, write) in writes {
            if let Reply::Error(error) = self.run(keys[index], write).await? {
                return Err(AbortError(error));
            }
        }
        reply.within_limits().map_err(AbortError)
    }

    /// Computes the reply and the writes of a multi-key command. Its keys must already be read.
    pub(super) async fn evaluate_multi_key(
        &mut self,
        command: &'static Command,
        arguments: &[Bytes],
        keys: &[&Bytes],
    ) -> Result<quorate_redis::Outcome, AbortError> {
        let buffers: Vec<&ValueBuffer> = keys
            .iter()
            .map(|key| Ok(&self.snapshot(key)?.buffer))
            .collect::<Result<_, AbortError>>()?;
        let mut budget = Budget::for_values(self.caller.value_bytes_max());
        let outcome = command.run_multi_key(&buffers, arguments, &mut budget);
        self.yield_budget.record_work(budget.steps_spent()).await;
        Ok(outcome)
    }

    /// Stores the changes if none of the used keys has changed, and releases the reservation.
    /// Without changes, it only validates that each transaction read a consistent snapshot.
    ///
    /// # Errors
    /// If the request failed. The error states whether the changes may have been stored.
    pub(super) async fn commit(self) -> Result<CommitOutcome, Error> {
        self.commit_if(|| Ok(())).await
    }

    /// Like [`ReadSet::commit`], but calls `before_send` once it has waited for its permits. If
    /// that fails, nothing is sent.
    pub(super) async fn commit_if(
        self,
        before_send: impl FnOnce() -> Result<(), Error>,
    ) -> Result<CommitOutcome, Error> {
        let has_writes = self.has_writes();
        if self.writes.is_empty() && !self.has_combined {
            self.end_reservation().await;
            return Ok(CommitOutcome::Done);
        }
        let _gate = match self.padding.bytes() {
            ..=PADDING_FREE_BYTES => None,
            bytes => {
                self.caller.charge_bytes(bytes);
                Some(self.caller.padding_gate.lock().await)
            }
        };
        let store = self.caller.acquire_store().await?;
        let mut by_key = BTreeMap::<&Bytes, Vec<&KeyCommand>>::new();
        for (key, command) in &self.writes {
            by_key.entry(key).or_default().push(command);
        }
        let used = self.snapshots().filter(|(key, _)| self.used.contains(*key));
        let were_absent = used.clone().all(|(_, read)| read.context.is_empty());
        let keys = used.map(|(key, read)| {
            let commands = by_key.remove(key).unwrap_or_else(|| vec![&*EXISTS]);
            Ok(KeyWrite {
                condition: Some(Condition::Unchanged),
                context: Some(read.context.clone()),
                ..store.key_write(key, commands)?
            })
        });
        let keys = keys.collect::<Result<_, Error>>()?;
        before_send()?;
        let memory = self.memory;
        let response = if has_writes {
            store.write(keys, self.reservation, memory).await
        } else {
            store.read_atomically(keys, self.reservation, memory).await
        };
        match response? {
            Response::Keys(_) => Ok(CommitOutcome::Done),
            // A missing bucket confirms that the keys are still absent, because the first write
            // creates the bucket.
            Response::Rejected(Rejection::NotFound(_)) if were_absent && !has_writes => {
                Ok(CommitOutcome::Done)
            }
            // Treat a rejected context as a conflict too: it means that the bucket was flushed
            // after the read.
            Response::Rejected(Rejection::ConditionFailed(_) | Rejection::BadContext(_)) => {
                Ok(CommitOutcome::KeyChanged)
            }
            Response::Rejected(rejection) if is_too_large(&rejection) => Ok(
                CommitOutcome::TooLarge(transaction_rejected_as_too_large(&rejection)),
            ),
            other => Err(error_from_response(other, has_writes)),
        }
    }

    /// Releases the reservation without writing. If this fails, the reservation expires shortly.
    async fn end_reservation(&self) {
        if let (Some(_), Some(key)) = (self.reservation, self.read.keys().next())
            && let Ok(store) = self.caller.acquire_store().await
            && let Ok(no_op) = store.key_write(key, [&*EXISTS])
        {
            let _ = store
                .read_atomically(vec![no_op], self.reservation, self.memory)
                .await;
        }
    }
}

impl Drop for ReadSet<'_> {
    fn drop(&mut self) {
        let read = self.read.values().flatten().map(|read| read.bytes);
        self.memory.release(self.grown_bytes + read.sum::<usize>());
    }
}
