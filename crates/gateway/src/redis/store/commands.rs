//! Function shipping: sends unconditional commands to the replica, which runs them.
//!
//! Neighbouring commands of one hash tag become one request. The first replica runs all of them in
//! one step, also if they only read. Commands that are too much for one request are divided,
//! between [units](Part::unit) if that is possible.
//!
//! *Invariant:* this module never divides a transaction. A limit refuses all its parts.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{Answer, Get, KeyAnswer, Options, Refusal, Request, WRITE_KEYS_MAX};
use quorate_redis::{Budget, Draft, Error, KeyCommand, Reply};

use super::client::{Store, now_ms};
use super::encoding::{EXISTS, RequestSize, decoded, encoded, name_of};
use super::errors::{error_of, is_too_large, too_large_together, too_much};
use crate::redis::budget::{Memory, Padding, SMALL_REPLY_BYTES};

/// What a command does to one key.
#[derive(Clone)]
pub(crate) struct Part {
    pub(crate) key: Bytes,
    pub(crate) command: KeyCommand,
    /// The parts of one command, or of one transaction, have the same number.
    pub(crate) unit: usize,
}

impl Part {
    /// A part of the only unit of its request.
    pub(crate) fn alone(key: &Bytes, command: KeyCommand) -> Part {
        Part {
            key: key.clone(),
            command,
            unit: 0,
        }
    }
}

/// What has become of a request.
enum Sent {
    /// The replies to the first parts, at least one.
    Answered(Vec<Reply>),
    /// Nothing was done, and smaller requests may succeed.
    MustDivide,
    /// The parts only read, and the first replica has not answered them. They are sent again in
    /// pieces. This function says whether two neighbours stay in one piece.
    MustReadApart(fn(&Part, &Part) -> bool),
}

/// Whether these neighbouring parts belong to one transaction.
fn is_one_transaction(parts: &[Part]) -> bool {
    parts[0].command.is_in_transaction() && parts[0].unit == parts[parts.len() - 1].unit
}

/// Divides several parts near the middle, between two units if there are several.
fn divide(parts: &[Part]) -> (&[Part], &[Part]) {
    let middle = parts.len() / 2;
    let between_units = (1..parts.len()).filter(|at| parts[at - 1].unit != parts[*at].unit);
    let nearest = between_units.min_by_key(|at| at.abs_diff(middle));
    parts.split_at(nearest.unwrap_or(middle))
}

impl Store {
    /// Runs commands on the keys of one hash tag, in order. Usually, this takes one request.
    pub(crate) async fn run(&self, parts: &[Part], memory: &Memory) -> Vec<Reply> {
        // The last of the pieces is sent next.
        let (mut replies, mut pieces) = (Vec::with_capacity(parts.len()), vec![parts]);
        while let Some(next) = pieces.pop() {
            if next.is_empty() {
                continue;
            }
            let has_writes = !next.iter().all(|part| part.command.only_reads());
            match self.send_with_padding(next, has_writes, memory).await {
                Ok(Sent::Answered(answered)) => {
                    pieces.push(&next[answered.len()..]);
                    replies.extend(kept(answered, next, memory));
                }
                Ok(Sent::MustDivide) if is_one_transaction(next) => {
                    replies.extend(vec![Reply::Error(too_much()); next.len()]);
                }
                Ok(Sent::MustDivide) => {
                    let (first, second) = divide(next);
                    pieces.extend([second, first]);
                }
                Ok(Sent::MustReadApart(stay)) => pieces.extend(next.chunk_by(stay).rev()),
                Err(error @ (Error::NoPermission(_) | Error::NoRoom(_))) if has_writes => {
                    replies.extend(Box::pin(self.run_only_reads(next, error, memory)).await);
                }
                Err(error) => replies.extend(vec![Reply::Error(error); next.len()]),
            }
        }
        replies
    }

    /// Charges the [`Padding`] of the parts, and sends them.
    async fn send_with_padding(
        &self,
        parts: &[Part],
        has_writes: bool,
        memory: &Memory,
    ) -> Result<Sent, Error> {
        let (mut padding, bytes_max) = (Padding::default(), self.caller.bytes_max());
        for part in parts {
            padding.add(&part.key, &part.command, bytes_max);
        }
        let bytes = padding.bytes();
        if bytes > bytes_max {
            return Ok(Sent::MustDivide);
        } else if bytes > 0 {
            memory.take(bytes)?;
            self.caller.charge_bytes(bytes);
        }
        let sent = self.send(parts, has_writes, memory).await;
        memory.release(bytes);
        sent
    }

    async fn send(&self, parts: &[Part], has_writes: bool, memory: &Memory) -> Result<Sent, Error> {
        let (mut size, bytes_max) = (RequestSize::default(), self.caller.bytes_max());
        match parts
            .iter()
            .try_for_each(|p| size.add(&p.command, bytes_max))
        {
            Err(_) if parts.len() > 1 => return Ok(Sent::MustDivide),
            fits => fits?,
        }
        if !has_writes && parts.iter().all(|part| part.key == parts[0].key) {
            let replies = self.get(parts, size, memory).await?;
            // A second request would show the rest of a transaction another value.
            let at_cut = parts.get(replies.len().saturating_sub(1)..=replies.len());
            return Ok(if at_cut.is_some_and(is_one_transaction) {
                Sent::MustDivide
            } else {
                Sent::Answered(replies)
            });
        }
        // The positions of the parts of each key.
        let mut by_key = BTreeMap::<&Bytes, Vec<usize>>::new();
        for (at, part) in parts.iter().enumerate() {
            by_key.entry(&part.key).or_default().push(at);
        }
        if by_key.len() > WRITE_KEYS_MAX {
            return Ok(Sent::MustDivide);
        }
        // One more command shows whether a key has a value, for the statistics.
        let exists = (!has_writes).then_some(&*EXISTS);
        let keys = by_key.iter().map(|(key, positions)| {
            let commands = positions.iter().map(|at| &parts[*at].command);
            self.key_write(key, commands.chain(exists))
        });
        let keys = keys.collect::<Result<_, _>>()?;
        let answer = if has_writes {
            self.write(keys, None, memory).await?
        } else {
            self.read_together(keys, None, memory).await?
        };
        let answers = match answer {
            Answer::Keys(answers) if answers.len() == by_key.len() => answers,
            // Fallbacks alone still accept the units that do not need the value.
            Answer::Refused(Refusal::Unavailable { answered: 0, .. }) if has_units(parts) => {
                return Ok(Sent::MustDivide);
            }
            other if by_key.len() > 1 || parts.iter().any(|p| p.command.is_in_transaction()) => {
                return after_failure(parts, other, has_writes);
            }
            other => return Err(error_of(other, has_writes)),
        };
        // Only a request with one key and no transaction can have fewer replies than commands.
        let mut replies = vec![None; parts.len()];
        for (positions, answer) in by_key.values().zip(answers) {
            let KeyAnswer::Replies(of_key) = answer else {
                return Err(error_of(answer.into(), has_writes));
            };
            let of_key = self.count_hits(decoded(&of_key)?, positions.len());
            for (at, reply) in positions.iter().zip(of_key) {
                replies[*at] = Some(reply);
            }
        }
        Ok(Sent::Answered(
            replies.into_iter().map_while(|r| r).collect(),
        ))
    }

    /// Reads one key. Returns the replies to the first parts, at least one.
    async fn get(
        &self,
        parts: &[Part],
        mut size: RequestSize,
        memory: &Memory,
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
        let answer = Store::call_with_room(&caller.backend, Options::default(), memory, get);
        let replies = match answer.await?.of_key() {
            Ok(KeyAnswer::Replies(replies)) => decoded(&replies)?,
            // The bucket was not created yet.
            Ok(KeyAnswer::Absent) => {
                Draft::new(None, None, now_ms()).run_some(all(), &mut Budget::for_values(0))
            }
            Ok(_) => return Err(self.other_kind()),
            Err(answer) => return Err(error_of(answer, false)),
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

    /// The store has refused the writes among these parts with an error. The reads still run,
    /// unless a limit has refused their transaction.
    async fn run_only_reads(&self, parts: &[Part], error: Error, memory: &Memory) -> Vec<Reply> {
        let runs = |part: &Part| {
            part.command.only_reads() && !(error.is_limit() && part.command.is_in_transaction())
        };
        let reads = parts.iter().filter(|part| runs(part));
        let reads: Vec<Part> = reads.cloned().collect();
        let mut answers = self.run(&reads, memory).await.into_iter();
        let replies = parts.iter().map(|part| {
            let answer = runs(part).then(|| answers.next()).flatten();
            answer.unwrap_or_else(|| Reply::Error(error.clone()))
        });
        replies.collect()
    }
}

/// Whether the parts belong to several commands or transactions.
fn has_units(parts: &[Part]) -> bool {
    parts.iter().any(|part| part.unit != parts[0].unit)
}

/// Decides what follows if a request with several keys, or with a transaction, has failed.
fn after_failure(parts: &[Part], answer: Answer, has_writes: bool) -> Result<Sent, Error> {
    use Refusal::{DiskFull, NotAllowed, NotFound};
    let has_units = has_units(parts);
    match answer {
        Answer::Refused(why) if is_too_large(&why) => {
            if is_one_transaction(parts) {
                Err(too_large_together(&why))
            } else {
                Ok(Sent::MustDivide)
            }
        }
        // A full disk still accepts the units that only remove.
        Answer::Refused(DiskFull { .. }) if has_units => Ok(Sent::MustDivide),
        // Any replica can answer a unit with one key.
        _ if has_units && !has_writes => Ok(Sent::MustReadApart(|a, b| a.unit == b.unit)),
        // The bucket does not exist yet, or the certificate of this gateway may only read.
        Answer::Refused(NotFound(_) | NotAllowed(_)) if !has_writes => {
            Ok(Sent::MustReadApart(|a, b| a.key == b.key))
        }
        other => Err(error_of(other, has_writes)),
    }
}

/// Takes the memory for the replies of one answer. They share it, so they are kept or dropped
/// together.
fn kept(mut replies: Vec<Reply>, parts: &[Part], memory: &Memory) -> Vec<Reply> {
    let sizes = replies.iter().map(Reply::size);
    let Err(error) = memory.take(sizes.filter(|bytes| *bytes > SMALL_REPLY_BYTES).sum()) else {
        return replies;
    };
    let done = "the command was carried out, but too many replies are in memory to return its own";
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
