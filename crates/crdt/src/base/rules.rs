//! The interface of a CRDT: its delta mutator, its query and its garbage collection.
//!
//! Replication treats all records alike. For type-specific behaviour, a node calls the bucket's
//! [`ValueSemantics`].

use std::fmt::Debug;

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, Dot, Record};
use quorate_redis::{KeyCommand, Reply};

use crate::base::context::CausalContext;
use crate::base::expiry::{CrdtExpiry, ExpiryUpdate};
use crate::base::index::CollectionIndex;
use crate::base::op_id::OpId;
use crate::base::properties::KindProperties;
use crate::base::value::Value;
use crate::base::write::{Action, Change, NextDot, Omission, Write, WriteContext, WriteError};

/// Defines how writes update the records of one value kind, and how clients read them.
///
/// `now_ms` is the wall-clock time in milliseconds since the Unix epoch. Pass 0 to ignore expiry.
/// A [`DecodeError`] means that the record does not belong to a bucket of this kind.
pub trait ValueSemantics: Debug + Sync {
    /// The properties needed to route, validate and maintain values of this kind.
    fn properties(&self) -> KindProperties;

    /// Whether values of this kind support an action.
    fn supports(&self, action: &Action) -> bool;

    /// Computes the delta of a write.
    ///
    /// # Panics
    /// If the kind does not [support](ValueSemantics::supports) the action.
    fn change(
        &self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, WriteError>;

    /// Trims a delta by omitting the items that earlier writes have already replicated. `own` is
    /// the record from which the delta was computed.
    fn trim(&self, _delta: &mut Record, _own: &Record) -> Omission {
        Omission::default()
    }

    /// The client-visible value of a record. `None` if the key has no value.
    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError>;

    /// Like [`ValueSemantics::show`], without a limit on the number of siblings.
    fn show_all(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        self.show(record, now_ms)
    }

    /// Returns the dots of the client-visible values or items. Empty if the key has no value.
    fn visible_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError>;

    /// Returns the causal context for a response that contains the whole record.
    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError>;

    /// Whether a record has a client-visible value.
    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(!self.visible_dots(record, now_ms)?.is_empty())
    }

    /// Removes expired values from a record, because clients must not see them.
    fn hide_expired(&self, record: &mut Record, now_ms: u64) {
        if !self.properties().is_ordered_by_time {
            record.hide_expired(now_ms);
        } else if matches!(self.has_value(record, now_ms), Ok(false)) {
            *record = Record::from_parts(Vec::new(), record.tombstones().clone());
        }
    }

    /// Whether the value is unchanged since a client read `context`. The default suits opaque
    /// values, and ignores removed siblings. Collections must compare all their items.
    fn is_unchanged(
        &self,
        record: &Record,
        context: &CausalContext,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        let visible = self.visible_dots(record, now_ms)?;
        Ok(visible.iter().all(|dot| context.has(*dot)))
    }

    /// Whether an expiry update would leave the record's expiry time unchanged. The default
    /// implementation suits opaque values, each of which has its own expiry time.
    fn keeps_expiry(
        &self,
        record: &Record,
        new: ExpiryUpdate,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        let visible = self.visible_dots(record, now_ms)?;
        let mut values = visible.iter().filter_map(|dot| record.find(*dot));
        Ok(values.all(|value| new.is_noop_for(value.expiry.at_ms())))
    }

    /// Whether the operation with this id was already counted, which makes the write a retry.
    fn was_counted(&self, _record: &Record, _id: OpId, _now_ms: u64) -> Result<bool, DecodeError> {
        Ok(false)
    }

    /// Runs read-only commands, if the kind [has commands](KindProperties::has_commands).
    /// `bytes_max` is the value size limit.
    fn run_reads(
        &self,
        _record: &Record,
        _commands: &[KeyCommand],
        _now_ms: u64,
        _bytes_max: usize,
    ) -> Result<Vec<Reply>, DecodeError> {
        Ok(Vec::new())
    }

    /// Indexes the items of a record, in linear time. `None` if the record cannot be indexed.
    fn index(&self, _record: &Record) -> Option<Box<dyn CollectionIndex>> {
        None
    }

    /// Returns a delta that prunes the record, to be applied only if all replicas have the same
    /// values. Empty if there is nothing to prune, or if the record is malformed.
    fn pruning_delta(&self, _record: &Record, _now_ms: u64) -> Record {
        Record::new()
    }

    /// Returns the digest of an encoded record's live dots. `None` if it has no visible value.
    fn digest(&self, record: &[u8], now_ms: u64) -> Result<Option<Digest>, DecodeError> {
        let hidden_ms = if self.properties().is_ordered_by_time {
            0
        } else {
            now_ms
        };
        let digest = Record::decode_digest(record, hidden_ms)?;
        let record = Record::decode(&Bytes::copy_from_slice(record))?;
        Ok(self.has_value(&record, now_ms)?.then_some(digest))
    }
}

/// Helper methods that all value kinds share, built on the trait's methods.
impl dyn ValueSemantics {
    /// Whether a write is a no-op, given the result of its pre-read. A delete is a no-op if the key
    /// has no values or tombstones, and an expiry update if it would not change the expiry time.
    /// `are_equal` is true if all replicas returned the same record.
    ///
    /// A delete is not a no-op if the read found only tombstones. It must replicate them again,
    /// because one replica may have the tombstone while another still has the value.
    pub fn is_noop_write(
        &self,
        write: &Write,
        read: &Record,
        are_equal: bool,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        Ok(match &write.action {
            Action::Delete => {
                let has_context = write
                    .context
                    .as_ref()
                    .is_some_and(|context| !context.is_empty());
                read.is_empty() && !has_context && !self.properties().is_ordered_by_time
            }
            Action::Expire(_) if !self.has_value(read, now_ms)? => true,
            Action::Expire(new) => are_equal && self.keeps_expiry(read, *new, now_ms)?,
            Action::Put(_) | Action::Change(_) => false,
        })
    }
}

/// The client-visible value of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordView {
    /// The value, or several concurrent ones.
    pub content: VisibleValue,
    /// The causal context, which covers exactly `content` (rule R8).
    pub context: CausalContext,
}

/// The content of a [`RecordView`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VisibleValue {
    /// One or more opaque values, in ascending dot order.
    Whole(Vec<OpaqueValue>),
    /// A CRDT, and when it expires.
    Crdt(Value, CrdtExpiry),
}

/// A value that the store does not interpret, and that a put replaces as a whole.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpaqueValue {
    /// The dot of the write that stored the value.
    pub dot: Dot,
    /// The value, as encoded by the client's write.
    pub payload: Bytes,
    /// When the value expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}
