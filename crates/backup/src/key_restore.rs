//! Restores one key while clients may write to it.
//!
//! *Invariant:* a restore never replaces a value that a majority of the key's replicas had before.
//! Each write either only adds siblings, or has a condition that a majority of primaries checks.
//!
//! A key is first written within the ordinary limits, which requires only the role `write`. If it
//! exceeds them, it is retried with `allow_oversized`, and split into parts as needed.

use quorate_client::{Bucket, Client, Error as ClientError, RejectionKind, internal};
use quorate_crdt::redis::RedisValue;
use quorate_crdt::{KeyCommand, Operation, Value};
use quorate_protocol::{Options, Quorum, Rejection};

use crate::clock::Clock;
use crate::error::Error;
use crate::parts::{
    PART_BYTES, PART_REDIS_ITEMS_MAX, PART_SIBLINGS_MAX, may_split_redis, slice_redis,
};
use crate::restore::Outcome;
use crate::retries::{LARGE_VALUE_TIMEOUT, RetryState};
use crate::target::RestoreTarget;
use crate::write::{BackupPayload, StoredValue, expiry_spec, to_new_values};

/// The allowance for clock skew: a node may consider a value expired this many milliseconds early.
const EXPIRES_SOON_MS: u64 = 60_000;

const MAY_BE_INCOMPLETE: &str = "large value was modified during the restore and may be \
                                 incomplete; restore into a new bucket with --as and compare";

/// Returns the options for a read or condition that sees every value stored on a majority of the
/// primaries, regardless of the bucket's own quorums. Fallbacks do not count.
pub(crate) fn majority_read() -> Options {
    Options {
        r: Some(Quorum::Majority),
        pr: Some(Quorum::Majority),
        ..Options::default()
    }
}

/// The progress that earlier attempts of the current restore have made on one key.
#[derive(Default)]
pub(crate) struct KeyProgress {
    /// Whether an attempt may have modified the key.
    pub(crate) has_written: bool,
    /// The index of the next part to merge, for a counter, set or map that is split across
    /// requests.
    pub(crate) next_part: usize,
}

impl KeyProgress {
    /// Returns the outcome for a key that needs no further writes.
    pub(crate) fn outcome(&self) -> Outcome {
        if self.has_written {
            Outcome::Written
        } else {
            Outcome::Present
        }
    }
}

/// Whether a key is written under the ordinary size limits or with `allow_oversized`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LimitMode {
    Ordinary,
    Oversized,
    /// The ordinary limits apply, because oversized writes need the `buckets` role, which the
    /// client lacks.
    Denied,
}

/// The state of one key's restore, across retries.
pub(crate) struct KeyRestore<'a> {
    client: Client,
    target: &'a RestoreTarget,
    key: String,
    /// Whether an earlier, interrupted restore may have written the key.
    continues: bool,
    progress: KeyProgress,
    limits: LimitMode,
    /// The number of siblings or Redis items per oversized request. It is halved until a request
    /// fits.
    part_len: Option<usize>,
}

impl<'a> KeyRestore<'a> {
    pub(crate) fn new(
        client: Client,
        target: &'a RestoreTarget,
        key: String,
        continues: bool,
    ) -> Self {
        KeyRestore {
            client,
            target,
            key,
            continues,
            progress: KeyProgress::default(),
            limits: LimitMode::Ordinary,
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
            let error = match self.try_write(&content, clock.now_ms()).await {
                Ok(Outcome::Rejected(reason)) => break reason,
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            self.progress.has_written |= error.is_outcome_unknown();
            if self.try_adapt_to_limits(&error) {
                continue;
            }
            // A restore replaces no value, so it can repeat a write in every kind of bucket.
            let should_retry = if error.is_outcome_unknown() {
                retries.wait(&error).await
            } else {
                retries.wait_to_write(&error, &self.client, bucket).await
            };
            if should_retry {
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

    /// Switches to oversized writes or smaller parts if that may avoid `error`. Returns whether
    /// anything changed.
    fn try_adapt_to_limits(&mut self, error: &ClientError) -> bool {
        match (self.limits, error.rejection(), self.part_len) {
            (LimitMode::Ordinary, ..) if may_exceed_limit(error) => {
                self.limits = LimitMode::Oversized;
                self.client = self.client.with_timeout(LARGE_VALUE_TIMEOUT);
            }
            (LimitMode::Oversized, Some(RejectionKind::PermissionDenied), _) => {
                self.limits = LimitMode::Denied;
            }
            (LimitMode::Oversized, Some(RejectionKind::TooLarge), Some(len @ 2..)) => {
                self.part_len = Some(len.div_ceil(2));
            }
            _ => return false,
        }
        true
    }

    fn rejection_text(&self, error: &ClientError) -> String {
        let hint = match error.rejection() {
            Some(RejectionKind::ConditionFailed) => {
                return "too many concurrent updates; pause its writers and rerun with --continue"
                    .to_owned();
            }
            _ if self.limits == LimitMode::Denied && may_exceed_limit(error) => {
                if self.target.crdts.is_some() && self.progress.has_written {
                    "partially restored, so restore it again with --as and the role 'buckets'"
                } else {
                    "to exceed the limits, rerun with --continue and the role 'buckets'"
                }
            }
            Some(RejectionKind::TooLarge) => {
                "raise value_bytes_max on the nodes and rerun with --continue"
            }
            _ => return error.message(None),
        };
        // Replace the node's hint, which is meant for applications.
        let message = error.message(None);
        let condition = message.split("; ").next().unwrap_or_default();
        format!("{condition}; {hint}")
    }

    async fn try_write(
        &mut self,
        content: &BackupPayload,
        now_ms: u64,
    ) -> Result<Outcome, ClientError> {
        let bucket = self.client.bucket(&self.target.name);
        let options = self.write_options(majority_read());
        match content {
            BackupPayload::Values(values) if self.target.keeps_siblings => {
                self.add_siblings(&bucket, values).await
            }
            BackupPayload::Values(values) => {
                let put = bucket
                    .restore(&self.key, to_new_values(values))
                    .options(options);
                self.progress.has_written |= was_created(put.if_absent().await)?;
                Ok(self.progress.outcome())
            }
            BackupPayload::Crdt(stored) => match (&stored.value, &self.target.crdts) {
                (Value::Redis(value), _) => {
                    self.write_redis(&bucket, value, stored.expires_ms).await
                }
                (_, Some(crdts)) => {
                    let progress = &mut self.progress;
                    crdts
                        .write(&bucket, &self.key, stored, options, progress, now_ms)
                        .await
                }
                (value, None) => Ok(Outcome::Rejected(format!(
                    "bucket kind mismatch: the backup has a {}; restore into a new bucket",
                    value.kind_name()
                ))),
            },
        }
    }

    fn write_options(&self, mut options: Options) -> Options {
        if self.limits == LimitMode::Oversized {
            options.allow_oversized = true;
            // Use a majority quorum, so that the read before the value's next part observes this
            // write.
            options.w = Some(Quorum::Majority);
        }
        options
    }

    /// How many of the `remaining` siblings or items to send in the next request.
    fn next_part_len(&mut self, remaining: usize, max: usize) -> usize {
        if self.limits != LimitMode::Oversized {
            return remaining;
        }
        let len = self.part_len.unwrap_or(max).min(remaining);
        self.part_len = Some(len);
        len
    }

    /// Adds the values as siblings of whatever clients have written, skipping those that an earlier
    /// attempt or run already restored.
    ///
    /// A value that a client has since replaced is indistinguishable from one that was never
    /// restored. It is added again, because a stale sibling is better than a lost value.
    async fn add_siblings(
        &mut self,
        bucket: &Bucket,
        values: &[StoredValue],
    ) -> Result<Outcome, ClientError> {
        let mut missing = values.to_vec();
        let read = Options {
            r: Some(Quorum::Majority),
            allow_oversized: true,
            ..Options::default()
        };
        if (self.continues || self.progress.has_written)
            && let Some(existing) = bucket.get(&self.key).options(read).await?
        {
            for sibling in existing.siblings.into_iter().map(StoredValue::from) {
                if let Some(index) = missing
                    .iter()
                    .position(|value| value.value == sibling.value)
                {
                    missing.swap_remove(index);
                }
            }
        }
        while !missing.is_empty() {
            let len = self.next_part_len(missing.len(), PART_SIBLINGS_MAX);
            bucket
                .restore(&self.key, to_new_values(&missing[..len]))
                .options(self.write_options(Options::default()))
                .context(None)
                .await?;
            self.progress.has_written = true;
            missing.drain(..len);
        }
        Ok(self.progress.outcome())
    }

    /// Creates a Redis value if the key is absent, or completes a partially restored one.
    async fn write_redis(
        &mut self,
        bucket: &Bucket,
        value: &RedisValue,
        expires_ms: Option<u64>,
    ) -> Result<Outcome, ClientError> {
        let options = Options {
            w: Some(Quorum::Majority),
            ..self.write_options(majority_read())
        };
        loop {
            let mut start = 0;
            let mut context = None;
            if (self.progress.has_written || (self.continues && may_split_redis(value)))
                && let Some(existing) = bucket.get_crdt(&self.key).options(majority_read()).await?
            {
                start = match existing.typed() {
                    Value::Redis(found) if found == value => return Ok(self.progress.outcome()),
                    Value::Redis(found) if *found == slice_redis(value, 0, found.items()) => {
                        found.items()
                    }
                    // A client has written to the key, possibly after only some items were
                    // restored, so report the value as possibly incomplete.
                    _ if value.items() > 1 => {
                        return Ok(Outcome::Rejected(MAY_BE_INCOMPLETE.to_owned()));
                    }
                    _ => return Ok(Outcome::Present),
                };
                context = Some(existing.context);
            }
            let len = self.next_part_len(value.items() - start, PART_REDIS_ITEMS_MAX);
            let part = slice_redis(value, start, len);
            if start == 0 {
                let create = bucket
                    .change(&self.key, &Operation::Redis(KeyCommand::restore(&part)))
                    .options(options)
                    .ttl(expiry_spec(expires_ms))
                    .if_absent();
                if self.progress.has_written {
                    // If the key exists, a delayed attempt may have created only its first part.
                    // The failed condition leads to a retry, which reads it again.
                    create.await?;
                } else if !was_created(create.await)? {
                    return Ok(Outcome::Present);
                }
            } else {
                bucket
                    .change(
                        &self.key,
                        &Operation::Redis(KeyCommand::restore_more(&part)),
                    )
                    .options(options)
                    .if_unchanged(context)
                    .await?;
            }
            self.progress.has_written = true;
            if start + len == value.items() {
                return Ok(Outcome::Written);
            }
        }
    }
}

/// Returns whether an `if_absent` write has created its key.
fn was_created<T>(result: Result<T, ClientError>) -> Result<bool, ClientError> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.rejection() == Some(RejectionKind::ConditionFailed) => Ok(false),
        Err(error) => Err(error),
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
