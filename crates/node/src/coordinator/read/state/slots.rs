//! The progress of one read on each replica: its latest query and its reply.

use quorate_causal::{Digest, DotSet, Record};
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// A replica's reply.
#[derive(Debug)]
pub(super) enum ReadReply {
    Digest(Digest),
    Record(Record),
    /// The replica rejected the query or became unreachable.
    Lost,
}

/// A query for a replica's record or digest.
#[derive(Debug)]
pub(super) struct ReadAttempt {
    /// Whether the latest query requested the full record.
    pub(super) whole: bool,
    /// The time of the latest query, which may be a record request that followed a digest request.
    pub(super) at: Time,
    /// The dots of the hints received before the latest query. See `stale_hints`.
    pub(super) hinted_dots: DotSet,
    /// How often the replica was queried again because it lacked a value found in a hint.
    pub(super) repeats: u32,
}

/// What a read knows about one primary or fallback.
#[derive(Debug, Default)]
pub(super) struct ReadSlot {
    pub(super) attempt: Option<ReadAttempt>,
    pub(super) reply: Option<ReadReply>,
    /// The digest of the latest record in `reply`, which is expensive for a large record.
    pub(super) record_digest: Option<Digest>,
    /// The queried dots that the replica once stored but no longer has. The queried dots come from
    /// the session or from hints.
    pub(super) removed: DotSet,
    /// Whether this is a disconnected primary. Reads are idempotent, so they can be retried after a
    /// reconnect.
    pub(super) is_disconnected: bool,
}

impl ReadSlot {
    /// Whether the replica has rejected the query or disconnected.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.reply, Some(ReadReply::Lost))
    }

    /// Whether the replica was queried, and is not lost.
    pub(super) fn may_respond(&self) -> bool {
        self.attempt.is_some() && !self.is_lost()
    }

    /// Whether the latest query requested the full record.
    pub(super) fn is_record_requested(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.whole)
    }

    /// Whether the reply to the latest query is outstanding.
    pub(super) fn is_awaited(&self) -> bool {
        match self.reply {
            None => self.attempt.is_some(),
            Some(ReadReply::Digest(_)) => self.is_record_requested(),
            Some(ReadReply::Record(_) | ReadReply::Lost) => false,
        }
    }
}

/// One slot per replica that was queried or has replied. Iteration is in node id order, which
/// determines the order of repeated queries, merges and repairs.
#[derive(Debug, Default)]
pub(super) struct ReadSlots(SmallMap<NodeId, ReadSlot>);

impl ReadSlots {
    pub(super) fn get(&self, node: NodeId) -> Option<&ReadSlot> {
        self.0.get(&node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut ReadSlot> {
        self.0.get_mut(&node)
    }

    pub(super) fn get_or_insert(&mut self, node: NodeId) -> &mut ReadSlot {
        self.0.entry(node).or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &ReadSlot)> {
        self.0.iter().map(|(node, slot)| (*node, slot))
    }

    pub(super) fn attempt(&self, node: NodeId) -> Option<&ReadAttempt> {
        self.get(node)?.attempt.as_ref()
    }

    pub(super) fn reply(&self, node: NodeId) -> Option<&ReadReply> {
        self.get(node)?.reply.as_ref()
    }

    /// The replicas that were queried.
    pub(super) fn attempts(&self) -> impl Iterator<Item = (NodeId, &ReadAttempt)> {
        self.iter()
            .filter_map(|(node, slot)| Some((node, slot.attempt.as_ref()?)))
    }

    /// The replicas that have replied or are lost.
    pub(super) fn replies(&self) -> impl Iterator<Item = (NodeId, &ReadReply)> {
        self.iter()
            .filter_map(|(node, slot)| Some((node, slot.reply.as_ref()?)))
    }

    /// Whether any replica is lost.
    pub(super) fn has_lost_replica(&self) -> bool {
        self.0.values().any(ReadSlot::is_lost)
    }

    /// Whether any replica has sent only its digest.
    pub(super) fn has_digest_reply(&self) -> bool {
        self.replies()
            .any(|(_, reply)| matches!(reply, ReadReply::Digest(_)))
    }
}
