//! Turns a client's write into record deltas (*changes*), and assigns their write ids (dots).
//!
//! `quorate_crdt` decides what a write does to the record of its key. This node merges the change
//! and sends it to the other replicas.

use std::borrow::Cow;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, DotView, Record, Union};
use quorate_crdt::{Action, Budget, CausalContext, Change, LazyIndex, Limits, Reply, WriteContext};
use quorate_protocol::{Rejection, SIBLINGS_BYTES_FACTOR, VnodeId};
use rand::RngExt as _;

use crate::permissions::Permission;
use crate::replica::Replica;
use crate::replica::records::cache::LoadedRecord;
use crate::replica::rows::{KeyRef, corrupt};
use crate::replica::units::value_bytes;
use crate::replica::write::extensions::{ExpiryReadState, LocalWriteError};
use crate::replica::write::{KeyMutation, Role, VnodeWrite, WriteResult};

impl KeyMutation {
    /// Whether the write requires a quorum read on every path. An oversized value arrives in parts,
    /// and its size check must include those that this replica has missed.
    pub(crate) fn needs_read(&self) -> bool {
        self.allow_oversized || self.write.needs_read()
    }

    /// Whether the pre-read only has to confirm that other replicas have the same live values as
    /// this one. That is enough for commands that increment, add or overwrite. Removals and
    /// conditions also depend on tombstones, which digests do not cover.
    pub(crate) fn needs_only_freshness_check(&self) -> bool {
        self.rules.properties().runs_commands(&self.write.action)
            && self.condition.is_none()
            && !self.write.needs_value()
    }

    /// Whether the delta must include what the pre-read has found. `record` is the local one.
    fn must_carry_read(&self, record: &Record) -> bool {
        let Some(read) = &self.read else {
            return false;
        };
        // An addition takes only the TTL from this read. The replicas that sent it have the rest.
        if self.expiry_read == ExpiryReadState::FoundFirstTtl {
            return false;
        }
        // Omit the pre-read's result only if a quorum stores it and the local record is unchanged.
        // A change since the read may not have reached a quorum.
        if self.is_read_replicated && read == record {
            return false;
        }
        // Commands, bounded increments and writes to expired values use the pre-read only to check
        // that this replica is current. If it is, the delta contains just their own change, because
        // a bootstrapping replica may reject the other values that it is about to receive.
        let is_freshness_check = self.rules.properties().runs_commands(&self.write.action)
            || self.expiry_read == ExpiryReadState::Tried
            || (self.replicas_agree && self.write.reads_only_for_bounds());
        !is_freshness_check || !read.missing_in(record).is_empty()
    }

    fn limits(&self, write: &VnodeWrite) -> Limits {
        let limits = Limits {
            siblings_max: self.max_siblings,
            siblings_bytes_max: write.siblings_bytes_max,
            value_bytes_max: write.siblings_bytes_max / SIBLINGS_BYTES_FACTOR,
            tombstones_kept_ms: write.tombstones_kept_ms,
            chunk_ids_max: write.chunk_ids_max,
            totals_bytes_max: write.totals_bytes_max,
            history_bytes_max: write.totals_bytes_max / quorate_crdt::HISTORY_SHARE_DIVISOR,
            id_bytes_max: write.id_bytes_max,
            ..Limits::default()
        };
        if self.allow_oversized {
            limits.for_oversized_restore()
        } else {
            limits
        }
    }

    /// Rejects a change after which the encoded record would have more than `limit` bytes.
    fn check_record_size(
        &self,
        record: &Record,
        change: &Record,
        limit: usize,
    ) -> Result<(), Rejection> {
        let mut merged = record.clone();
        if let Some(read) = &self.read {
            merged.merge(read);
        }
        merged.merge(change);
        let size = merged.encode().len();
        if size > limit {
            return Err(Rejection::LimitExceeded(format!(
                "record too large to replicate: {size} bytes (limit {limit}); raise \
                 value_bytes_max on the nodes"
            )));
        }
        Ok(())
    }

    /// Adds this key's name to a rejection, unless it is the write's only key.
    pub(super) fn add_key_to_rejection(
        &self,
        rejection: Rejection,
        is_only_key: bool,
    ) -> Rejection {
        if is_only_key {
            rejection
        } else {
            rejection.with_key_prefix(&self.bucket_name, &String::from_utf8_lossy(&self.key))
        }
    }
}

impl WriteResult {
    /// Builds the result of `change`. `record` is the key's record after the change.
    pub(in crate::replica) fn new(plan: &KeyMutation, change: Change, record: Arc<Record>) -> Self {
        let stored = match plan.write.action {
            Action::Put(_) => plan.rules.context(&change.record).unwrap_or_default(),
            _ => CausalContext::default(),
        };
        WriteResult {
            delta: change.record.encode(),
            omission: change.omission,
            has_effect: !change.record.is_empty(),
            stored,
            overwritten: change.overwritten,
            record,
            may_show: true,
            replies: if change.replies.is_empty() {
                Bytes::new()
            } else {
                Reply::encode(&change.replies)
            },
        }
    }
}

impl<W> Replica<W> {
    /// Computes one change per key of a write. `records` holds each key's current record, in the
    /// same order. The vnode must be loaded.
    ///
    /// # Errors
    /// Returns a rejection, or the keys that need a quorum read first. Nothing is changed, and no
    /// dot is consumed.
    pub(crate) fn compute_changes(
        &mut self,
        write: &VnodeWrite,
        records: &mut [LoadedRecord],
        role: Role,
    ) -> Result<Vec<Change>, LocalWriteError> {
        let before = self.vnodes.generator(write.vnode).clone();
        let changes = self
            .compute_changes_and_dots(write, records, role)
            .inspect_err(|_| {
                // Roll back the generator, because a dot that is created but never sent would leave
                // a permanent gap in every clock.
                *self.vnodes.generator(write.vnode) = before;
            })?;
        self.cache_dots(write, records, &changes, role);
        Ok(changes.into_iter().map(|(change, _)| change).collect())
    }

    /// Like [`Replica::compute_changes`], but uses only the header of the write's single record.
    /// Returns `None` without consuming a dot if the write is rejected or keeps the old value. The
    /// caller must then retry with the full record.
    pub(super) fn compute_change_from_header(
        &mut self,
        write: &VnodeWrite,
        header: &mut LoadedRecord,
    ) -> Option<Change> {
        let before = self.vnodes.generator(write.vnode).clone();
        let records = slice::from_mut(header);
        match self.compute_changes_and_dots(write, records, Role::Replica) {
            Ok(mut changes) if changes[0].0.record.replaces(&records[0].record) => {
                self.cache_dots(write, records, &changes, Role::Replica);
                changes.pop().map(|(change, _)| change)
            }
            _ => {
                *self.vnodes.generator(write.vnode) = before;
                None
            }
        }
    }

    /// Caches the last dot of each key of a write.
    fn cache_dots(
        &mut self,
        write: &VnodeWrite,
        records: &[LoadedRecord],
        changes: &[(Change, Option<Dot>)],
        role: Role,
    ) {
        for ((plan, loaded), (_, last_dot)) in write.keys.iter().zip(records).zip(changes) {
            let Some(dot) = *last_dot else { continue };
            let row = KeyRef::new(write.vnode, plan.bucket, &plan.key).row();
            if needs_dot_ranges(&loaded.record, role) {
                self.records.dot_cache_mut().insert(&row, dot);
            } else {
                self.records.dot_cache_mut().update(&row, dot);
            }
        }
    }

    fn compute_changes_and_dots(
        &mut self,
        write: &VnodeWrite,
        records: &mut [LoadedRecord],
        role: Role,
    ) -> Result<Vec<(Change, Option<Dot>)>, LocalWriteError> {
        let is_single_key = write.keys.len() == 1;
        let now_ms = self.wall_clock.now_ms;
        // Find the keys whose expiry a quorum read must confirm. A fallback skips this, because it
        // cannot reach the replicas that may know of a TTL extension.
        let unconfirmed: Vec<_> = (0..records.len())
            .filter(|&i| {
                role == Role::Replica && write.keys[i].has_unconfirmed_expiry(&records[i], now_ms)
            })
            .collect();
        if unconfirmed
            .iter()
            .any(|&i| write.keys[i].creates_new_collection(&records[i].record, now_ms))
        {
            return Err(LocalWriteError::NeedsQuorumRead(unconfirmed));
        }
        // Do this before the first key, so that all dots of a write have the same actor id.
        if write.keys.iter().any(|key| key.write.increments_counter()) {
            self.vnodes.generator(write.vnode).prepare_for_increment();
        }
        let mut changes = Vec::with_capacity(write.keys.len());
        let mut steps = 0;
        let mut reply_bytes = 0;
        let mut change_bytes = 0;
        for (key, LoadedRecord { record, large }) in write.keys.iter().zip(&mut *records) {
            let index = large.as_mut().map(|large| &mut large.index);
            let change =
                self.change(write, key, record, index, role)
                    .and_then(|(mut change, last_dot)| {
                        change.omission = key.rules.trim(&mut change.record, record);
                        if role == Role::Replica && quorate_crdt::adds_value(record, &change.record)
                        {
                            self.disk.check_space_for_bucket(key.bucket)?;
                        }
                        Ok((change, last_dot))
                    });
            // Track the key here, because a key at the size limit rejects increments, so no stored
            // write would report it.
            if let Some(large) = &large {
                let key_ref = KeyRef::new(write.vnode, key.bucket, &key.key);
                let rejected = change.is_err().then_some(&**record);
                self.records
                    .track_counter_size(key_ref, &large.info, rejected);
            }
            let (mut change, last_dot) =
                change.map_err(|rejection| key.add_key_to_rejection(rejection, is_single_key))?;
            if key.allow_oversized {
                key.check_record_size(record, &change.record, write.record_bytes_max)?;
            }
            if let Some(whole) = self.self_contained_overwrite(key, record, &change.record) {
                change.record = whole;
            }
            if !change.replies.is_empty() {
                steps += change.steps;
                reply_bytes += change.replies.iter().map(Reply::size).sum::<usize>();
                change_bytes += value_bytes(&change.record);
            }
            // All keys share the budget of one request.
            let exceeds_budget =
                steps > Budget::STEPS || reply_bytes.max(change_bytes) > write.siblings_bytes_max;
            if exceeds_budget && !is_single_key {
                let reason = "batch exceeds the work or memory limit; split the batch";
                return Err(Rejection::InvalidArgument(reason.to_owned()).into());
            }
            changes.push((change, last_dot));
        }
        let removes_expired = unconfirmed.iter().any(|&i| {
            write.keys[i].removes_expired(&records[i].record, &changes[i].0.record, now_ms)
        });
        if removes_expired {
            return Err(LocalWriteError::NeedsQuorumRead(unconfirmed));
        }
        check_response_bytes(reply_bytes, write.response_bytes_max)?;
        Ok(changes)
    }

    /// Computes the change that a write makes to the record of one key. Also returns the last dot
    /// that it has created.
    fn change(
        &mut self,
        write: &VnodeWrite,
        plan: &KeyMutation,
        record: &Record,
        index: Option<&mut LazyIndex>,
        role: Role,
    ) -> Result<(Change, Option<Dot>), Rejection> {
        let now_ms = self.wall_clock.now_ms;
        let no_record = Record::new();
        let no_dots = DotSet::new();
        let read = plan.read.as_ref().unwrap_or(&no_record);
        let confirmed = if role == Role::Replica
            && !self.vnodes.may(Permission::ServeQuorumReads, write.vnode)
        {
            self.confirmed_for_write(write.vnode, plan, record)?
        } else {
            Cow::Borrowed(record)
        };
        plan.check_condition(&confirmed, write.session.as_deref(), now_ms)?;
        let kind = plan.rules.properties();
        if kind.retains_pre_read_values(&plan.write.action) {
            self.reject_missing_values(write.vnode, plan, record, read)?;
        }
        let record = if plan.uses_only_confirmed_values() {
            &*confirmed
        } else {
            record
        };
        // Write no deletion marker for an absent key while the disk is full. A full disk still
        // accepts such markers, so clients could use them to fill its reserve.
        let marks_absent = plan.has_several_regions && !self.disk.is_full();
        let dots = self
            .vnodes
            .dots_mut(write.vnode)
            .expect("the vnode was just loaded");
        let (seen, generator) = dots.seen_and_generator();
        let random = if kind.has_commands {
            self.rng.random()
        } else {
            0
        };
        // Keep expired siblings if the clock cannot be trusted, by passing the time 0. A put
        // normally removes expired siblings that its client has not seen, but with a wrong clock
        // they may be live. A put with a TTL uses the real time: it has passed the clock check, and
        // must not inherit a past expiry time.
        let keeps_expired = kind.has_siblings
            && matches!(plan.write.action, Action::Put(_))
            && plan.write.context.is_some()
            && !kind.stores_time(&plan.write)
            && !(self.wall_clock.has_majority() && self.wall_clock.is_confirmed());
        if plan.condition.is_some() || (plan.depends_on_expiry() && !keeps_expired) {
            self.wall_clock.check_expiry_is_confirmed(record)?;
            self.wall_clock.check_expiry_is_confirmed(read)?;
        }
        let inputs = WriteContext {
            own: record,
            read,
            must_carry_read: plan.must_carry_read(record),
            is_conditional: plan.condition.is_some(),
            clock: match role {
                Role::Replica => &seen,
                Role::Fallback => &no_dots,
            },
            marks_absent,
            sync_state: write.sync_state,
            stores_write_times: write.stores_write_times,
            actor: generator.last_dot().map(|dot| dot.actor),
            now_ms: if keeps_expired { 0 } else { now_ms },
            random,
            not_before_ms: write.not_before_ms,
            limits: plan.limits(write),
        };
        let mut last_dot = None;
        let mut next_dot = || {
            let dot = generator.next_dot(&mut self.rng);
            // Extend only the write's first dot to a range. Each later dot directly follows another
            // dot of the same key.
            if last_dot.replace(dot).is_none() && needs_dot_ranges(record, role) {
                let row = KeyRef::new(write.vnode, plan.bucket, &plan.key).row();
                self.records.dot_cache_mut().range(&row, dot)
            } else {
                DotRange::single(dot)
            }
        };
        // Do not use the index if only part of the record is confirmed, because the index describes
        // the whole record.
        let index = match confirmed {
            Cow::Borrowed(_) => index,
            Cow::Owned(_) => None,
        };
        let has_index = index.is_some();
        let indexed =
            index.and_then(|index| index.change(plan.rules, &plan.write, inputs, &mut next_dot));
        let is_indexed = indexed.is_some();
        let change =
            indexed.map_or_else(|| plan.rules.change(&plan.write, inputs, &mut next_dot), Ok);
        if has_index {
            self.records.cache_mut().count_operation(is_indexed);
        }
        Ok((change.map_err(to_rejection)?, last_dot))
    }

    /// Rejects a write that builds on values from its pre-read, if this replica has seen some of
    /// them but no longer has them. They were either removed since the read, or lost here.
    fn reject_missing_values(
        &mut self,
        vnode: VnodeId,
        plan: &KeyMutation,
        record: &Record,
        read: &Record,
    ) -> Result<(), Rejection> {
        if read.live().is_empty() || read == record {
            return Ok(());
        }
        let mut read = Cow::Borrowed(read);
        if read.expired(self.wall_clock.now_ms).next().is_some() {
            read.to_mut().hide_expired(self.wall_clock.now_ms);
        }
        let dots = self.vnodes.dots(vnode).expect("the vnode was just loaded");
        let seen = Union(dots.seen(), self.vnodes.peer_seen(vnode));
        let missing: Vec<Dot> = read
            .live()
            .iter()
            .map(|s| s.range.dot)
            .filter(|&dot| {
                let is_known = record.find(dot).is_some() || record.tombstones().contains(dot);
                seen.contains(dot) && !is_known
            })
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.damage
            .queue_missing_value_check(vnode, plan.bucket, &plan.key, &missing);
        Err(Rejection::Recovering(
            "consistency check in progress for this key".to_owned(),
        ))
    }
}

/// Whether to admit a key to the dot cache. A key qualifies if its next dot range can coalesce with
/// its tombstones or items, and these are numerous or await their purge. A fallback lacks the full
/// record, so it admits every key.
///
/// Other keys are kept out of the dot cache, so that they do not evict hot keys. Their ranges would
/// also span a long time, and each clock gap in that span would leave a residual tombstone.
fn needs_dot_ranges(record: &Record, role: Role) -> bool {
    const ITEMS_MIN: usize = 4;
    let items = record
        .live()
        .len()
        .max(record.tombstones().interval_count());
    role == Role::Fallback || record.needs_purge() || items >= ITEMS_MIN
}

/// Rejects a request whose response would exceed its client's memory limit. See
/// [`Options::response_bytes_max`](quorate_protocol::Options::response_bytes_max).
pub(crate) fn check_response_bytes(bytes: usize, bytes_max: Option<u32>) -> Result<(), Rejection> {
    match (bytes as u64, bytes_max.map(u64::from)) {
        (size, Some(limit)) if size > limit => Err(Rejection::TooLarge { size, limit }),
        _ => Ok(()),
    }
}

/// Converts a CRDT write error into the rejection that clients receive.
fn to_rejection(error: quorate_crdt::WriteError) -> Rejection {
    use quorate_crdt::WriteError;
    match error {
        WriteError::Corrupt(error) => corrupt(error),
        WriteError::TooManySiblings { count, limit } => Rejection::TooManySiblings {
            count: count as u32,
            limit: limit as u32,
        },
        WriteError::SiblingsTooLarge { size, limit } => Rejection::SiblingsTooLarge {
            size: size as u64,
            limit: limit as u64,
        },
        WriteError::TooMany { .. }
        | WriteError::TooLarge { .. }
        | WriteError::TooManyIds { .. }
        | WriteError::TooManyTotals { .. } => Rejection::LimitExceeded(error.to_string()),
        WriteError::Command(error) if error.is_limit() => Rejection::LimitExceeded(error.message()),
        WriteError::NotOneValue(_) => Rejection::Conflict(error.to_string()),
        WriteError::Command(error) => Rejection::Conflict(error.message()),
        WriteError::OutOfBounds { .. } | WriteError::VersionChanged => {
            Rejection::ConditionFailed(error.to_string())
        }
        WriteError::Kind(..)
        | WriteError::Field(_)
        | WriteError::Contradiction(_)
        | WriteError::TooDeep
        | WriteError::RemovalTooLarge { .. }
        | WriteError::Overflow { .. }
        | WriteError::TooOld { .. } => Rejection::InvalidArgument(error.to_string()),
    }
}
