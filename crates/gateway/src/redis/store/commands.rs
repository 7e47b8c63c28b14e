//! Function shipping: sends unconditional commands to the replica, which runs them.
//!
//! Consecutive commands on one hash tag become one request, which the first replica runs
//! atomically, even if the commands only read. Commands that exceed the request limits are split
//! into several requests, between [units](KeyOperation::unit) if possible.
//!
//! *Invariant:* this module never splits a transaction. Exceeding a limit rejects all its parts.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{Get, KeyResponse, Rejection, Request, Response, WRITE_KEYS_MAX};
use quorate_redis::{Budget, Error, KeyCommand, Reply, ValueBuffer};

use super::client::{Store, read_options};
use super::encoding::{EXISTS, RequestSize, decode_replies, encode_commands, to_store_key};
use super::errors::{
    error_from_response, is_too_large, transaction_rejected_as_too_large, transaction_too_large,
};
use super::response_memory::{ResponseMemory, is_pop};
use crate::redis::budget::{MemoryBudget, PaddingBudget, SMALL_REPLY_BYTES};

/// The part of a command that applies to one key.
#[derive(Clone)]
pub(crate) struct KeyOperation {
    pub(crate) key: Bytes,
    pub(crate) command: KeyCommand,
    /// Identifies the command or `MULTI` transaction that this operation belongs to.
    pub(crate) unit: usize,
}

impl KeyOperation {
    /// Creates the operation for a request that contains only this command.
    pub(crate) fn single(key: &Bytes, command: KeyCommand) -> KeyOperation {
        KeyOperation {
            key: key.clone(),
            command,
            unit: 0,
        }
    }
}

/// The outcome of a request.
enum SendOutcome {
    /// The replies to a non-empty prefix of the operations that were sent.
    Responded(Vec<Reply>),
    /// Nothing was applied, and smaller requests may succeed.
    MustSplit,
    /// The operations are read-only, and the first replica did not serve them, so they are retried
    /// in chunks. The function decides whether two adjacent operations belong to the same chunk.
    MustSplitReads(fn(&KeyOperation, &KeyOperation) -> bool),
}

/// Whether these consecutive operations all belong to one transaction.
fn is_one_transaction(parts: &[KeyOperation]) -> bool {
    parts[0].command.is_in_transaction() && parts[0].unit == parts[parts.len() - 1].unit
}

/// Splits the operations near the middle, between two commands or transactions if possible.
fn split_in_half(parts: &[KeyOperation]) -> (&[KeyOperation], &[KeyOperation]) {
    let middle = parts.len() / 2;
    let between_units =
        (1..parts.len()).filter(|index| parts[index - 1].unit != parts[*index].unit);
    let nearest = between_units.min_by_key(|index| index.abs_diff(middle));
    parts.split_at(nearest.unwrap_or(middle))
}

impl Store {
    /// Runs commands on the keys of one hash tag, in order. Usually, this takes one request.
    pub(crate) async fn run(&self, parts: &[KeyOperation], memory: &MemoryBudget) -> Vec<Reply> {
        let mut replies = Vec::with_capacity(parts.len());
        // A stack: the last chunk is sent next.
        let mut chunks = vec![parts];
        while let Some(next) = chunks.pop() {
            if next.is_empty() {
                continue;
            }
            let has_writes = !next.iter().all(|part| part.command.only_reads());
            let mut reserved = if next.iter().any(|part| is_pop(&part.command)) {
                ResponseMemory::guaranteed(memory, next.len())
            } else {
                ResponseMemory::from_permit(memory)
            };
            match self
                .send_with_padding(next, has_writes, &mut reserved)
                .await
            {
                Ok(SendOutcome::Responded(responded)) => {
                    chunks.push(&next[responded.len()..]);
                    replies.extend(retain_replies(responded, next, reserved));
                }
                Ok(SendOutcome::MustSplit) if is_one_transaction(next) => {
                    replies.extend(vec![Reply::Error(transaction_too_large()); next.len()]);
                }
                Ok(SendOutcome::MustSplit) => {
                    let (first, second) = split_in_half(next);
                    chunks.extend([second, first]);
                }
                Ok(SendOutcome::MustSplitReads(is_same_chunk)) => {
                    chunks.extend(next.chunk_by(is_same_chunk).rev())
                }
                Err(error @ (Error::NoPermission(_) | Error::OutOfMemory(_))) if has_writes => {
                    drop(reserved);
                    replies.extend(Box::pin(self.run_only_reads(next, error, memory)).await);
                }
                Err(error) => replies.extend(vec![Reply::Error(error); next.len()]),
            }
        }
        replies
    }

    /// Charges the operations' [`PaddingBudget`], and sends them.
    async fn send_with_padding(
        &self,
        parts: &[KeyOperation],
        has_writes: bool,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<SendOutcome, Error> {
        let mut padding = PaddingBudget::default();
        let bytes_max = self.caller.value_bytes_max();
        for part in parts {
            padding.add(&part.key, &part.command, bytes_max);
        }
        let bytes = padding.bytes();
        if bytes > bytes_max {
            return Ok(SendOutcome::MustSplit);
        } else if bytes > 0 {
            memory.budget().take(bytes)?;
            self.caller.charge_bytes(bytes);
        }
        let sent = self.send(parts, has_writes, memory).await;
        memory.budget().release(bytes);
        sent
    }

    async fn send(
        &self,
        parts: &[KeyOperation],
        has_writes: bool,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<SendOutcome, Error> {
        let mut size = RequestSize::default();
        let bytes_max = self.caller.value_bytes_max();
        match parts
            .iter()
            .try_for_each(|p| size.add(&p.command, bytes_max))
        {
            Err(_) if parts.len() > 1 => return Ok(SendOutcome::MustSplit),
            fits => fits?,
        }
        if !has_writes && parts.iter().all(|part| part.key == parts[0].key) {
            let replies = self.get(parts, size, memory).await?;
            // A transaction must not be continued in a second request, which could read a different
            // value.
            let boundary = parts.get(replies.len().saturating_sub(1)..=replies.len());
            return Ok(if boundary.is_some_and(is_one_transaction) {
                SendOutcome::MustSplit
            } else {
                SendOutcome::Responded(replies)
            });
        }
        // Group the operations' indices by key.
        let mut by_key = BTreeMap::<&Bytes, Vec<usize>>::new();
        for (index, part) in parts.iter().enumerate() {
            by_key.entry(&part.key).or_default().push(index);
        }
        if by_key.len() > WRITE_KEYS_MAX {
            return Ok(SendOutcome::MustSplit);
        }
        // Append an `EXISTS` per key, for the hit and miss statistics.
        let exists = (!has_writes).then_some(&*EXISTS);
        let keys = by_key
            .iter()
            .map(|(key, positions)| {
                let commands = positions.iter().map(|index| &parts[*index].command);
                self.key_write(key, commands.chain(exists))
            })
            .collect::<Result<_, _>>()?;
        let response = if has_writes {
            self.write_with_memory(keys, None, memory).await?
        } else {
            self.read_atomically(keys, None, memory.budget()).await?
        };
        let responses = match response {
            Response::Keys(responses) if responses.len() == by_key.len() => responses,
            // Only the exclusive commands need the home region's majority.
            Response::Rejected(Rejection::Unavailable { .. }) if has_mixed_units(parts) => {
                return Ok(SendOutcome::MustSplit);
            }
            other if by_key.len() > 1 || parts.iter().any(|p| p.command.is_in_transaction()) => {
                let is_denied = matches!(other, Response::Rejected(Rejection::PermissionDenied(_)));
                if is_denied && !has_writes && !has_multiple_units(parts) {
                    Box::pin(self.check_split_reads_allowed()).await?;
                }
                return split_or_fail(parts, other, has_writes);
            }
            other => return Err(error_from_response(other, has_writes)),
        };
        // Put the replies back into command order. Replies can be missing at the end only if the
        // request has one key and no transaction.
        let mut replies = vec![None; parts.len()];
        for (positions, response) in by_key.values().zip(responses) {
            let KeyResponse::Replies(key_replies) = response else {
                return Err(error_from_response(response.into(), has_writes));
            };
            let key_replies = self.count_hits(decode_replies(&key_replies)?, positions.len());
            for (index, reply) in positions.iter().zip(key_replies) {
                replies[*index] = Some(reply);
            }
        }
        Ok(SendOutcome::Responded(
            replies.into_iter().map_while(|r| r).collect(),
        ))
    }

    /// Runs read-only operations on a single key. Returns the replies to a non-empty prefix of
    /// them.
    async fn get(
        &self,
        parts: &[KeyOperation],
        mut size: RequestSize,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Vec<Reply>, Error> {
        let caller = &self.caller;
        let name = to_store_key(&parts[0].key)?;
        // Append an `EXISTS` if it fits, for the hit and miss statistics.
        let exists = size
            .add(&EXISTS, caller.value_bytes_max())
            .ok()
            .map(|()| &*EXISTS);
        let commands = || parts.iter().map(|part| &part.command).chain(exists);
        let get = |options| {
            Request::Get(Get {
                commands: Some(encode_commands(commands())),
                ..Get::new(caller.bucket(), &name, options)
            })
        };
        let response =
            Store::call_with_response_memory(&caller.backend, read_options(), memory, get);
        let replies = match response.await?.into_key_response() {
            Ok(KeyResponse::Replies(replies)) => decode_replies(&replies)?,
            // The bucket does not exist, so run the commands locally on an empty value.
            Ok(KeyResponse::Absent) => ValueBuffer::new(None, None, self.now_ms())
                .run_within_budget(commands(), &mut Budget::for_values(0)),
            Ok(_) => return Err(self.kind_mismatch()),
            Err(response) => return Err(error_from_response(response, false)),
        };
        Ok(self.count_hits(replies, parts.len()))
    }

    /// Counts `reads` reads of one key as hits or misses, using the reply to the `EXISTS` that was
    /// appended to them, and removes that reply. Does nothing if there is no such reply.
    fn count_hits(&self, mut replies: Vec<Reply>, reads: usize) -> Vec<Reply> {
        if replies.len() > reads {
            let is_hit = replies.pop() == Some(Reply::Int(1));
            for _ in 0..reads {
                self.caller.context.stats.count_key_read(is_hit);
            }
        }
        replies
    }

    /// Fails the write operations with `error`, and runs only the reads. If `error` reports an
    /// exceeded limit, reads inside transactions also fail.
    async fn run_only_reads(
        &self,
        parts: &[KeyOperation],
        error: Error,
        memory: &MemoryBudget,
    ) -> Vec<Reply> {
        let should_run = |part: &KeyOperation| {
            part.command.only_reads() && !(error.is_limit() && part.command.is_in_transaction())
        };
        let reads: Vec<KeyOperation> = parts
            .iter()
            .filter(|part| should_run(part))
            .cloned()
            .collect();
        let mut responses = self.run(&reads, memory).await.into_iter();
        let replies = parts.iter().map(|part| {
            let response = should_run(part).then(|| responses.next()).flatten();
            response.unwrap_or_else(|| Reply::Error(error.clone()))
        });
        replies.collect()
    }
}

/// Whether the operations belong to several commands or transactions.
fn has_multiple_units(parts: &[KeyOperation]) -> bool {
    parts.iter().any(|part| part.unit != parts[0].unit)
}

/// Whether only some of the commands or transactions are exclusive.
fn has_mixed_units(parts: &[KeyOperation]) -> bool {
    let mut units = parts
        .chunk_by(|a, b| a.unit == b.unit)
        .map(|unit| unit.iter().any(|part| part.command.is_exclusive()));
    let first = units.next();
    units.any(|is_exclusive| Some(is_exclusive) != first)
}

/// Decides whether a failed multi-key or transactional request is split and retried, or fails.
fn split_or_fail(
    parts: &[KeyOperation],
    response: Response,
    has_writes: bool,
) -> Result<SendOutcome, Error> {
    use Rejection::{DiskFull, NotFound, PermissionDenied};
    let has_multiple_units = has_multiple_units(parts);
    match response {
        Response::Rejected(rejection) if is_too_large(&rejection) => {
            if is_one_transaction(parts) {
                Err(transaction_rejected_as_too_large(&rejection))
            } else {
                Ok(SendOutcome::MustSplit)
            }
        }
        // Split the request, because a node with a full disk still accepts commands that only
        // delete.
        Response::Rejected(DiskFull { .. }) if has_multiple_units => Ok(SendOutcome::MustSplit),
        // Split the reads, because any replica can serve a command that reads a single key.
        _ if has_multiple_units && !has_writes => {
            Ok(SendOutcome::MustSplitReads(|a, b| a.unit == b.unit))
        }
        // Retry the reads one key at a time. The request was rejected because the bucket does not
        // exist, or because this gateway has a read-only certificate.
        Response::Rejected(NotFound(_) | PermissionDenied(_)) if !has_writes => {
            Ok(SendOutcome::MustSplitReads(|a, b| a.key == b.key))
        }
        other => Err(error_from_response(other, has_writes)),
    }
}

/// Reserves memory for the replies of one response, or replaces them with errors if that fails.
/// They share one buffer, so they are kept or dropped together.
fn retain_replies(
    mut replies: Vec<Reply>,
    parts: &[KeyOperation],
    memory: ResponseMemory<'_>,
) -> Vec<Reply> {
    let sizes = replies.iter().map(Reply::size);
    let Err(error) = memory.keep_replies(sizes.filter(|bytes| *bytes > SMALL_REPLY_BYTES).sum())
    else {
        return replies;
    };
    let message = "reply memory limit reached: the command was applied, but its reply was dropped";
    for (reply, part) in replies.iter_mut().zip(parts) {
        if reply.size() > Reply::BYTES && !matches!(reply, Reply::Simple(_) | Reply::Error(_)) {
            let command = &part.command;
            *reply = Reply::Error(if command.only_reads() && !command.is_in_transaction() {
                error.clone()
            } else {
                Error::Unconfirmed(message.into())
            });
        }
    }
    replies
}
