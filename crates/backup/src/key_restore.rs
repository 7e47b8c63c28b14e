//! Restores one key, into a closed bucket or, if the key is absent, into a live one.
//!
//! A key is first written within the ordinary limits. If it exceeds them, it is retried with
//! `allow_oversized`. In a closed bucket, it is also split into parts as needed.

use quorate_client::{Bucket, Client, Context, Error as ClientError, RejectionKind, internal};
use quorate_crdt::{KeyCommand, Operation, Value};
use quorate_protocol::{Options, Quorum, Rejection};

use crate::clock::Clock;
use crate::error::Error;
use crate::parts::{PART_BYTES, PART_REDIS_ITEMS_MAX, PART_SIBLINGS_MAX, slice_redis, split_crdt};
use crate::remainder::{Remainder, remainder};
use crate::restore::Outcome;
use crate::retries::{LARGE_VALUE_TIMEOUT, RetryState};
use crate::target::{Access, RestoreTarget};
use crate::write::{BackupPayload, StoredCrdt, expiry_spec, to_new_values};

/// The allowance for clock skew: a node may consider a value expired this many milliseconds early.
const EXPIRES_SOON_MS: u64 = 60_000;

/// Why a write of a key has failed.
enum WriteError {
    Client(ClientError),
    /// No retry can store the value, for this reason.
    Unsupported(String),
}

impl From<ClientError> for WriteError {
    fn from(error: ClientError) -> Self {
        WriteError::Client(error)
    }
}

/// The state of one key's restore, across retries.
pub(crate) struct KeyRestore<'a> {
    client: Client,
    target: &'a RestoreTarget,
    key: String,
    /// Whether an attempt of this run may have modified the key.
    has_written: bool,
    /// Whether the key may have a value, so that it must be read before the next write.
    may_exist: bool,
    /// Whether the key is written with `allow_oversized`.
    is_oversized: bool,
    /// The number of siblings or Redis items per oversized request. It is halved until a request
    /// fits.
    part_len: Option<usize>,
}

impl<'a> KeyRestore<'a> {
    pub(crate) fn new(client: Client, target: &'a RestoreTarget, key: String) -> Self {
        KeyRestore {
            client,
            target,
            key,
            has_written: false,
            may_exist: target.may_have_keys,
            is_oversized: false,
            part_len: None,
        }
    }

    /// Writes the key, with retries. An error aborts the restore of the whole bucket.
    pub(crate) async fn run(
        mut self,
        clock: &dyn Clock,
        mut content: BackupPayload,
    ) -> Result<Outcome, Error> {
        let bucket = &self.target.name;
        if content.bytes() > PART_BYTES {
            self.client = self.client.with_timeout(LARGE_VALUE_TIMEOUT);
        }
        let mut retries = RetryState::default();
        let reason = loop {
            if !retain_unexpired(&mut content, clock.now_ms()) {
                return Ok(Outcome::Expired);
            }
            let result = match self.target.access {
                Access::Closed { .. } => self.write_remainder(&content).await,
                Access::Live { .. } => self.create_if_absent(&content).await,
            };
            let error = match result {
                Ok(outcome) => return Ok(outcome),
                Err(WriteError::Unsupported(reason)) => break reason,
                Err(WriteError::Client(error)) => error,
            };
            self.has_written |= error.is_outcome_unknown();
            // Every retry reads the key first, so it is safe in every kind of bucket.
            if self.try_adapt_to_limits(&error) || retries.wait(&error).await {
                continue;
            }
            if error.is_retryable()
                || matches!(
                    internal::rejection(&error),
                    None | Some(Rejection::NotFound(_))
                )
            {
                let context = format!("failed to write key '{}' in bucket '{bucket}'", self.key);
                return Err(Error::cluster(context)(error));
            }
            let siblings = content.siblings();
            if !retain_unexpired(&mut content, clock.now_ms() + EXPIRES_SOON_MS) {
                return Ok(Outcome::Expired);
            }
            if content.siblings() == siblings {
                break self.rejection_text(&error);
            }
        };
        Ok(Outcome::Rejected(format!(
            "key '{}' in bucket '{bucket}': {reason}",
            self.key
        )))
    }

    /// Deletes the key from a closed bucket, with retries.
    pub(crate) async fn delete(self) -> Result<Outcome, Error> {
        let mut retries = RetryState::default();
        while let Err(error) = self.delete_once().await {
            if !retries.wait(&error).await {
                let bucket = &self.target.name;
                let context = format!("failed to delete key '{}' in bucket '{bucket}'", self.key);
                return Err(Error::cluster(context)(error));
            }
        }
        Ok(Outcome::Deleted)
    }

    async fn delete_once(&self) -> Result<(), ClientError> {
        let delete = self.bucket().delete(&self.key).options(self.read_options());
        delete.w(Quorum::Majority).await?;
        Ok(())
    }

    /// Switches to oversized writes or smaller parts if that may avoid `error`. Returns whether
    /// anything changed.
    fn try_adapt_to_limits(&mut self, error: &ClientError) -> bool {
        match (self.is_oversized, error.rejection(), self.part_len) {
            (false, ..) if may_exceed_limit(error) => {
                self.is_oversized = true;
                self.client = self.client.with_timeout(LARGE_VALUE_TIMEOUT);
            }
            (true, Some(RejectionKind::TooLarge), Some(len @ 2..)) => {
                self.part_len = Some(len.div_ceil(2));
            }
            _ => return false,
        }
        true
    }

    fn rejection_text(&self, error: &ClientError) -> String {
        let message = error.message(None);
        let hint = match self.target.access {
            Access::Closed { .. } if error.rejection() == Some(RejectionKind::TooLarge) => {
                "raise value_bytes_max on the nodes and rerun with --continue"
            }
            Access::Live { .. } if may_exceed_limit(error) => {
                "restore the whole bucket under another name with --as"
            }
            _ => return message,
        };
        // Replace the node's hint, which is meant for applications.
        let condition = message.split("; ").next().unwrap_or_default();
        format!("{condition}; {hint}")
    }

    /// Makes a key of a closed bucket equal to `wanted`, part by part.
    async fn write_remainder(&mut self, wanted: &BackupPayload) -> Result<Outcome, WriteError> {
        let mut has_deleted = false;
        loop {
            let (existing, context) = self.read().await?.unzip();
            let missing = match existing
                .as_ref()
                .map(|existing| remainder(wanted, existing))
            {
                None => wanted.clone(),
                Some(Remainder::Missing(missing)) => missing,
                Some(Remainder::Nothing) if self.has_written => return Ok(Outcome::Written),
                Some(Remainder::Nothing) => return Ok(Outcome::Present),
                Some(Remainder::Mismatch) if has_deleted => {
                    let reason = "value changed during the restore; run one restore at a time";
                    return Err(WriteError::Unsupported(reason.to_owned()));
                }
                Some(Remainder::Mismatch) => {
                    self.delete_once().await?;
                    has_deleted = true;
                    continue;
                }
            };
            let part = self.first_part(&missing);
            self.write(&part, wanted, existing.as_ref(), context)
                .await?;
            if part == missing {
                return Ok(Outcome::Written);
            }
        }
    }

    /// Creates a key of a live bucket if no primary has a value. It uses a single request, so
    /// clients never see a part of the value.
    async fn create_if_absent(&mut self, wanted: &BackupPayload) -> Result<Outcome, WriteError> {
        let Some((existing, _)) = self.read().await? else {
            self.write(wanted, wanted, None, None).await?;
            return Ok(Outcome::Written);
        };
        if self.has_written && remainder(wanted, &existing) == Remainder::Nothing {
            Ok(Outcome::Written)
        } else {
            Ok(Outcome::Present)
        }
    }

    fn bucket(&self) -> Bucket {
        self.client.bucket(&self.target.name)
    }

    /// Returns the options of reads and conditions. They ignore the bucket's own quorums, and
    /// fallbacks do not count.
    fn read_options(&self) -> Options {
        let (quorum, closed_generation) = match self.target.access {
            Access::Closed { generation } => (Quorum::Majority, Some(generation)),
            Access::Live { .. } => (Quorum::All, None),
        };
        Options {
            r: Some(quorum),
            pr: Some(quorum),
            closed_generation,
            ..Options::default()
        }
    }

    /// Reads the key. The first write to a new closed bucket needs no read.
    async fn read(&mut self) -> Result<Option<(BackupPayload, Context)>, ClientError> {
        if !self.may_exist {
            self.may_exist = true;
            return Ok(None);
        }
        let options = Options {
            allow_oversized: true,
            ..self.read_options()
        };
        let found = self.bucket().get_entry(&self.key).options(options).await?;
        Ok(found.map(|entry| {
            let context = entry.context.clone();
            (BackupPayload::from(entry), context)
        }))
    }

    /// Returns as much of `missing` as the next request should carry.
    fn first_part(&mut self, missing: &BackupPayload) -> BackupPayload {
        let stored = match missing {
            BackupPayload::Values(values) => {
                let len = self.next_part_len(values.len(), PART_SIBLINGS_MAX);
                return BackupPayload::Values(values[..len].to_vec());
            }
            BackupPayload::Crdt(stored) => stored,
        };
        let value = match &stored.value {
            Value::Redis(value) => {
                let len = self.next_part_len(value.items(), PART_REDIS_ITEMS_MAX);
                Value::Redis(slice_redis(value, 0, len))
            }
            value => {
                let first = split_crdt(value).into_iter().next();
                first.unwrap_or_else(|| value.clone())
            }
        };
        BackupPayload::Crdt(StoredCrdt {
            value,
            expires_ms: stored.expires_ms,
        })
    }

    /// How many of the `remaining` siblings or items to send in the next request.
    fn next_part_len(&mut self, remaining: usize, max: usize) -> usize {
        if !self.is_oversized {
            return remaining;
        }
        let len = self.part_len.unwrap_or(max).min(remaining);
        self.part_len = Some(len);
        len
    }

    /// Adds `part` of `wanted` to the key, provided that the key still has the `existing` content
    /// that was read with `context`.
    async fn write(
        &mut self,
        part: &BackupPayload,
        wanted: &BackupPayload,
        existing: Option<&BackupPayload>,
        context: Option<Context>,
    ) -> Result<(), WriteError> {
        let bucket = self.bucket();
        let options = Options {
            // Use a majority, so that the read before the value's next part observes this write.
            w: (self.is_oversized || matches!(part, BackupPayload::Crdt(_)))
                .then_some(Quorum::Majority),
            allow_oversized: self.is_oversized,
            ..self.read_options()
        };
        match part {
            BackupPayload::Values(values) => {
                let put = bucket.restore(&self.key, to_new_values(values));
                if self.target.keeps_siblings && self.target.is_closed() {
                    // Omit the condition, which would cost a read and replace the earlier parts.
                    let blind = Options {
                        r: None,
                        pr: None,
                        ..options
                    };
                    put.options(blind).context(None).await?;
                } else {
                    put.options(options).if_absent().await?;
                }
            }
            BackupPayload::Crdt(StoredCrdt { value, expires_ms }) => {
                let operation = add_operation(value, existing.is_some())?;
                let mut change = bucket.change(&self.key, &operation).options(options);
                change = match context {
                    Some(context) => change.if_unchanged(context),
                    None => change.if_absent().ttl(expiry_spec(*expires_ms)),
                };
                if operation.increments_counter() {
                    change = change.op_id(self.op_id(wanted, existing)).as_retry();
                }
                change.await?;
            }
        }
        self.has_written = true;
        Ok(())
    }

    /// Returns the operation id of an increment. A read can miss an interrupted write that reached
    /// only one replica. Its repetition has the same id, so the counter counts only one of them.
    fn op_id(&self, wanted: &BackupPayload, existing: Option<&BackupPayload>) -> String {
        let mut id = blake3::Hasher::new();
        if let Access::Live { run_id } = self.target.access {
            id.update(&run_id.to_le_bytes());
        }
        let contents = rmp_serde::to_vec(&(wanted, existing)).expect("contents serialise");
        id.update(&contents).finalize().to_hex().to_string()
    }
}

/// Returns the operation that adds `value` to a key.
fn add_operation(value: &Value, key_exists: bool) -> Result<Operation, WriteError> {
    match value {
        Value::Redis(items) if key_exists => Ok(Operation::Redis(KeyCommand::restore_more(items))),
        Value::Redis(items) => Ok(Operation::Redis(KeyCommand::restore(items))),
        _ => match value.change_from(None) {
            Ok(operation) => Ok(operation.expect("a value differs from an absent key")),
            Err(overflow) => Err(WriteError::Unsupported(overflow.to_string())),
        },
    }
}

/// Whether an item, size or counter limit can cause this error.
fn may_exceed_limit(error: &ClientError) -> bool {
    matches!(
        internal::rejection(error),
        Some(
            Rejection::TooLarge { .. }
                | Rejection::TooManySiblings { .. }
                | Rejection::SiblingsTooLarge { .. }
                | Rejection::LimitExceeded(_)
                | Rejection::Conflict(_)
                | Rejection::InvalidArgument(_)
                | Rejection::Malformed(_)
        )
    )
}

/// Drops the siblings that expire by `until_ms`. Returns whether the key still has a value.
fn retain_unexpired(content: &mut BackupPayload, until_ms: u64) -> bool {
    let remains = |expires_ms: Option<u64>| expires_ms.is_none_or(|end| end > until_ms);
    match content {
        BackupPayload::Values(values) => {
            values.retain(|stored| remains(stored.expires_ms));
            !values.is_empty()
        }
        BackupPayload::Crdt(stored) => remains(stored.expires_ms),
    }
}
