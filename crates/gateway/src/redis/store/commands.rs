//! Function shipping: sends unconditional commands to the replica, which runs them.
//!
//! Neighbouring commands of one hash tag become one request. The first replica runs all of them in
//! one step, also if they only read. Commands that are too much for one request are divided,
//! between [units](Part::unit) if that is possible.
//!
//! *Invariant:* this module never divides a transaction. A limit rejects all its parts.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{Get, KeyResponse, Options, Rejection, Request, Response, WRITE_KEYS_MAX};
use quorate_redis::{Budget, Error, KeyCommand, Reply, ValueBuffer};

use super::client::{Store, now_ms};
use super::encoding::{EXISTS, RequestSize, decoded, encoded, name_of};
use super::errors::{error_of, is_too_large, too_large_together, too_much};
use super::response_memory::{ResponseMemory, is_pop};
use crate::redis::budget::{MemoryBudget, PaddingBudget, SMALL_REPLY_BYTES};

/// The part of a command that applies to one key.
#[derive(Clone)]
pub(crate) struct KeyOperation {
    pub(crate) key: Bytes,
    pub(crate) command: KeyCommand,
    /// The parts of one command, or of one transaction, have the same number.
    pub(crate) unit: usize,
}

impl KeyOperation {
    /// A part of the only unit of its request.
    pub(crate) fn alone(key: &Bytes, command: KeyCommand) -> KeyOperation {
        KeyOperation {
            key: key.clone(),
            command,
            unit: 0,
        }
    }
}

/// The outcome of a request.
enum SendOutcome {
    /// The replies to the first parts, at least one.
    Responded(Vec<Reply>),
    /// Nothing was done, and smaller requests may succeed.
    MustSplit,
    /// The parts only read, and the first replica has not responded to them. They are sent again in
    /// pieces. This function says whether two neighbours stay in one piece.
    MustSplitReads(fn(&KeyOperation, &KeyOperation) -> bool),
}

/// Whether these neighbouring parts belong to one transaction.
fn is_one_transaction(parts: &[KeyOperation]) -> bool {
    parts[0].command.is_in_transaction() && parts[0].unit == parts[parts.len() - 1].unit
}

/// Divides several parts near the middle, between two units if there are several.
fn divide(parts: &[KeyOperation]) -> (&[KeyOperation], &[KeyOperation]) {
    let middle = parts.len() / 2;
    let between_units = (1..parts.len()).filter(|at| parts[at - 1].unit != parts[*at].unit);
    let nearest = between_units.min_by_key(|at| at.abs_diff(middle));
    parts.split_at(nearest.unwrap_or(middle))
}

impl Store {
    /// Runs commands on the keys of one hash tag, in order. Usually, this takes one request.
    pub(crate) async fn run(&self, parts: &[KeyOperation], memory: &MemoryBudget) -> Vec<Reply> {
        // The last of the pieces is sent next.
        let (mut replies, mut pieces) = (Vec::with_capacity(parts.len()), vec![parts]);
        while let Some(next) = pieces.pop() {
            if next.is_empty() {
                continue;
            }
            let has_writes = !next.iter().all(|part| part.command.only_reads());
            let mut reserved = if next.iter().any(|part| is_pop(&part.command)) {
                ResponseMemory::guaranteed(memory, next.len())
            } else {
                ResponseMemory::of_permit(memory)
            };
            match self
                .send_with_padding(next, has_writes, &mut reserved)
                .await
            {
                Ok(SendOutcome::Responded(responded)) => {
                    pieces.push(&next[responded.len()..]);
                    replies.extend(kept(responded, next, reserved));
                }
                Ok(SendOutcome::MustSplit) if is_one_transaction(next) => {
                    replies.extend(vec![Reply::Error(too_much()); next.len()]);
                }
                Ok(SendOutcome::MustSplit) => {
                    let (first, second) = divide(next);
                    pieces.extend([second, first]);
                }
                Ok(SendOutcome::MustSplitReads(stay)) => pieces.extend(next.chunk_by(stay).rev()),
                Err(error @ (Error::NoPermission(_) | Error::OutOfMemory(_))) if has_writes => {
                    drop(reserved);
                    replies.extend(Box::pin(self.run_only_reads(next, error, memory)).await);
                }
                Err(error) => replies.extend(vec![Reply::Error(error); next.len()]),
            }
        }
        replies
    }

    /// Charges the [`PaddingBudget`] of the parts, and sends them.
    async fn send_with_padding(
        &self,
        parts: &[KeyOperation],
        has_writes: bool,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<SendOutcome, Error> {
        let (mut padding, bytes_max) = (PaddingBudget::default(), self.caller.bytes_max());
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
        let (mut size, bytes_max) = (RequestSize::default(), self.caller.bytes_max());
        match parts
            .iter()
            .try_for_each(|p| size.add(&p.command, bytes_max))
        {
            Err(_) if parts.len() > 1 => return Ok(SendOutcome::MustSplit),
            fits => fits?,
        }
        if !has_writes && parts.iter().all(|part| part.key == parts[0].key) {
            let replies = self.get(parts, size, memory).await?;
            // A second request would show the rest of a transaction another value.
            let at_cut = parts.get(replies.len().saturating_sub(1)..=replies.len());
            return Ok(if at_cut.is_some_and(is_one_transaction) {
                SendOutcome::MustSplit
            } else {
                SendOutcome::Responded(replies)
            });
        }
        // The positions of the parts of each key.
        let mut by_key = BTreeMap::<&Bytes, Vec<usize>>::new();
        for (at, part) in parts.iter().enumerate() {
            by_key.entry(&part.key).or_default().push(at);
        }
        if by_key.len() > WRITE_KEYS_MAX {
            return Ok(SendOutcome::MustSplit);
        }
        // One more command shows whether a key has a value, for the statistics.
        let exists = (!has_writes).then_some(&*EXISTS);
        let keys = by_key.iter().map(|(key, positions)| {
            let commands = positions.iter().map(|at| &parts[*at].command);
            self.key_write(key, commands.chain(exists))
        });
        let keys = keys.collect::<Result<_, _>>()?;
        let response = if has_writes {
            self.write_within(keys, None, memory).await?
        } else {
            self.read_together(keys, None, memory.budget()).await?
        };
        let responses = match response {
            Response::Keys(responses) if responses.len() == by_key.len() => responses,
            // Fallbacks alone still accept the units that do not need the value.
            Response::Rejected(Rejection::Unavailable { responded: 0, .. }) if has_units(parts) => {
                return Ok(SendOutcome::MustSplit);
            }
            other if by_key.len() > 1 || parts.iter().any(|p| p.command.is_in_transaction()) => {
                let is_denied = matches!(other, Response::Rejected(Rejection::PermissionDenied(_)));
                if is_denied && !has_writes && !has_units(parts) {
                    Box::pin(self.check_split_reads()).await?;
                }
                return after_failure(parts, other, has_writes);
            }
            other => return Err(error_of(other, has_writes)),
        };
        // Only a request with one key and no transaction can have fewer replies than commands.
        let mut replies = vec![None; parts.len()];
        for (positions, response) in by_key.values().zip(responses) {
            let KeyResponse::Replies(of_key) = response else {
                return Err(error_of(response.into(), has_writes));
            };
            let of_key = self.count_hits(decoded(&of_key)?, positions.len());
            for (at, reply) in positions.iter().zip(of_key) {
                replies[*at] = Some(reply);
            }
        }
        Ok(SendOutcome::Responded(
            replies.into_iter().map_while(|r| r).collect(),
        ))
    }

    /// Reads one key. Returns the replies to the first parts, at least one.
    async fn get(
        &self,
        parts: &[KeyOperation],
        mut size: RequestSize,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Vec<Reply>, Error> {
        let (caller, name) = (&self.caller, name_of(&parts[0].key)?);
        // One more command shows whether the key has a value, for the statistics.
        let exists = size.add(&EXISTS, caller.bytes_max()).ok();
        let exists = exists.map(|()| &*EXISTS);
        let all = || parts.iter().map(|part| &part.command).chain(exists);
        let get = |options| {
            Request::Get(Get {
                commands: Some(encoded(all())),
                ..Get::new(caller.bucket(), &name, options)
            })
        };
        let response =
            Store::call_with_reservation(&caller.backend, Options::default(), memory, get);
        let replies = match response.await?.of_key() {
            Ok(KeyResponse::Replies(replies)) => decoded(&replies)?,
            // The bucket was not created yet.
            Ok(KeyResponse::Absent) => {
                ValueBuffer::new(None, None, now_ms()).run_some(all(), &mut Budget::for_values(0))
            }
            Ok(_) => return Err(self.kind_mismatch()),
            Err(response) => return Err(error_of(response, false)),
        };
        Ok(self.count_hits(replies, parts.len()))
    }

    /// Counts so many reads of one key as hits or misses, if a reply to `EXISTS` follows theirs.
    /// Returns the replies without that one.
    fn count_hits(&self, mut replies: Vec<Reply>, reads: usize) -> Vec<Reply> {
        if replies.len() > reads {
            let is_hit = replies.pop() == Some(Reply::Int(1));
            (0..reads).for_each(|_| self.caller.context.stats.read_key(is_hit));
        }
        replies
    }

    /// The store has rejected the writes among these parts with an error. The reads still run,
    /// unless a limit has rejected their transaction.
    async fn run_only_reads(
        &self,
        parts: &[KeyOperation],
        error: Error,
        memory: &MemoryBudget,
    ) -> Vec<Reply> {
        let runs = |part: &KeyOperation| {
            part.command.only_reads() && !(error.is_limit() && part.command.is_in_transaction())
        };
        let reads = parts.iter().filter(|part| runs(part));
        let reads: Vec<KeyOperation> = reads.cloned().collect();
        let mut responses = self.run(&reads, memory).await.into_iter();
        let replies = parts.iter().map(|part| {
            let response = runs(part).then(|| responses.next()).flatten();
            response.unwrap_or_else(|| Reply::Error(error.clone()))
        });
        replies.collect()
    }
}

/// Whether the parts belong to several commands or transactions.
fn has_units(parts: &[KeyOperation]) -> bool {
    parts.iter().any(|part| part.unit != parts[0].unit)
}

/// Decides what follows if a request with several keys, or with a transaction, has failed.
fn after_failure(
    parts: &[KeyOperation],
    response: Response,
    has_writes: bool,
) -> Result<SendOutcome, Error> {
    use Rejection::{DiskFull, NotFound, PermissionDenied};
    let has_units = has_units(parts);
    match response {
        Response::Rejected(why) if is_too_large(&why) => {
            if is_one_transaction(parts) {
                Err(too_large_together(&why))
            } else {
                Ok(SendOutcome::MustSplit)
            }
        }
        // A full disk still accepts the units that only remove.
        Response::Rejected(DiskFull { .. }) if has_units => Ok(SendOutcome::MustSplit),
        // Any replica can respond to a unit with one key.
        _ if has_units && !has_writes => Ok(SendOutcome::MustSplitReads(|a, b| a.unit == b.unit)),
        // The bucket does not exist yet, or the certificate of this gateway may only read.
        Response::Rejected(NotFound(_) | PermissionDenied(_)) if !has_writes => {
            Ok(SendOutcome::MustSplitReads(|a, b| a.key == b.key))
        }
        other => Err(error_of(other, has_writes)),
    }
}

/// Takes the memory for the replies of one response. They share it, so they are kept or dropped
/// together.
fn kept(mut replies: Vec<Reply>, parts: &[KeyOperation], memory: ResponseMemory<'_>) -> Vec<Reply> {
    let sizes = replies.iter().map(Reply::size);
    let Err(error) = memory.keep(sizes.filter(|bytes| *bytes > SMALL_REPLY_BYTES).sum()) else {
        return replies;
    };
    let done = "reply memory limit reached: the command was applied, but its reply was dropped";
    for (reply, part) in replies.iter_mut().zip(parts) {
        if reply.size() > Reply::BYTES && !matches!(reply, Reply::Simple(_) | Reply::Error(_)) {
            let command = &part.command;
            *reply = Reply::Error(if command.only_reads() && !command.is_in_transaction() {
                error.clone()
            } else {
                Error::Unconfirmed(done.into())
            });
        }
    }
    replies
}
