//! The interface of a CRDT: its delta mutator, its query and its garbage collection.
//!
//! A node replicates all records alike, and calls the [`ValueSemantics`] of the bucket's type for
//! the rest.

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

/// How writes change the records of one kind, and what clients see of them.
///
/// `now_ms` is the time of day, in milliseconds since the Unix epoch. With 0, nothing has expired.
/// A [`DecodeError`] means that the record does not belong to a bucket of this kind.
pub trait ValueSemantics: Debug + Sync {
    /// The properties needed to route, validate and maintain values of this kind.
    fn properties(&self) -> KindProperties;

    /// Whether values of this kind support an action.
    fn supports(&self, action: &Action) -> bool;

    /// Computes the change that a write makes to a record.
    ///
    /// # Panics
    /// If the kind does not [support](Rules::supports) the action.
    fn change(
        &self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, WriteError>;

    /// Removes the items from a delta that earlier writes have already replicated. `own` is the
    /// record from which the delta was computed.
    fn trim(&self, _delta: &mut Record, _own: &Record) -> Omission {
        Omission::default()
    }

    /// The client-visible value of a record. `None` if the key has no value.
    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError>;

    /// Like [`ValueSemantics::show`], without a limit on the number of siblings.
    fn show_all(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        self.show(record, now_ms)
    }

    /// The dots of what clients see. Empty if the key has no value.
    fn shown_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError>;

    /// The context of a response that shows everything in this record.
    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError>;

    /// Whether a record shows any value.
    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(!self.shown_dots(record, now_ms)?.is_empty())
    }

    /// Whether the value is still the one that a client's `context` names. The default is for whole
    /// values: it ignores that a sibling was removed. A value of many items must compare them all.
    fn is_unchanged(
        &self,
        record: &Record,
        context: &CausalContext,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        let shown = self.shown_dots(record, now_ms)?;
        Ok(shown.iter().all(|dot| context.has(*dot)))
    }

    /// Whether a new expiry time changes nothing, because the value keeps its present one. The
    /// default is for whole values, each of which has its own expiry time.
    fn keeps_expiry(
        &self,
        record: &Record,
        new: ExpiryUpdate,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        let shown = self.shown_dots(record, now_ms)?;
        let mut values = shown.iter().filter_map(|dot| record.find(*dot));
        Ok(values.all(|value| new.keeps(value.expiry.at_ms())))
    }

    /// Whether the operation with this id was counted before. Then its write is a retry.
    fn was_counted(&self, _record: &Record, _id: OpId, _now_ms: u64) -> Result<bool, DecodeError> {
        Ok(false)
    }

    /// Runs commands that only read, if the kind [has commands](KindProperties::has_commands).
    /// `bytes_max` is the limit of a value.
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

    /// The part of a record that may be pruned if all replicas have the same values. Empty if there
    /// is none, or if the record is malformed.
    fn dispensable(&self, _record: &Record, _now_ms: u64) -> Record {
        Record::new()
    }

    /// The digest of the live dots of an encoded record. `None` if it shows no value.
    fn digest(&self, record: &[u8], now_ms: u64) -> Result<Option<Digest>, DecodeError> {
        let hidden_ms = if self.properties().is_ordered_by_time {
            0
        } else {
            now_ms
        };
        let digest = Record::digest_of(record, hidden_ms)?;
        let record = Record::decode(&Bytes::copy_from_slice(record))?;
        Ok(self.has_value(&record, now_ms)?.then_some(digest))
    }
}

/// Derived behaviour that all kinds share.
impl dyn ValueSemantics {
    /// Leaves out what clients do not see any more, because it has expired.
    pub fn hide_expired(&self, record: &mut Record, now_ms: u64) {
        if !self.properties().is_ordered_by_time {
            record.hide_expired(now_ms);
        } else if matches!(self.has_value(record, now_ms), Ok(false)) {
            *record = Record::from_parts(Vec::new(), record.tombstones().clone());
        }
    }

    /// Whether a write whose read has returned this record has nothing to do. This is so for a
    /// delete if there is no trace of the key, and for a new expiry time if the value keeps its
    /// present one. `are_equal` says whether all replicas have returned the same.
    ///
    /// If the read has found tombstones alone, a delete writes them again. One of them may be on a
    /// single replica, while another replica still has the value.
    pub fn has_nothing_to_do(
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
    /// The context of the response: exactly what `content` shows (rule R8).
    pub context: CausalContext,
}

/// The content of a [`RecordView`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VisibleValue {
    /// At least one value, in ascending order of the dots.
    Whole(Vec<OpaqueValue>),
    /// A CRDT, and when it expires.
    Crdt(Value, CrdtExpiry),
}

/// A whole value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpaqueValue {
    /// The dot of the write that stored it.
    pub dot: Dot,
    /// The value, as the client's write has encoded it.
    pub payload: Bytes,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}
