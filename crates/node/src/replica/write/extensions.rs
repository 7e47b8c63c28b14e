//! Protects TTL extensions that this replica has missed (rule R16).
//!
//! A value may have expired in this replica's record while other replicas know a later expiry time.
//! A write that would remove or reinitialize the value for that reason is deferred: its coordinator
//! first reads a quorum, and the write then runs against the merged record.

use quorate_causal::Record;
use quorate_crdt::{Action, CrdtExpiry, ExpiryRule, ExpiryUpdate, Operation, VisibleValue};
use quorate_protocol::Rejection;

use crate::replica::records::cache::LoadedRecord;
use crate::replica::write::{KeyMutation, VnodeWrite};

/// Why a replica did not apply a write. Nothing was changed, and no dot was consumed.
#[derive(Debug)]
pub(crate) enum LocalWriteError {
    Rejected(Rejection),
    /// The keys with these indexes have expired values. The coordinator must read them first.
    NeedsQuorumRead(Vec<usize>),
}

impl From<Rejection> for LocalWriteError {
    fn from(rejection: Rejection) -> Self {
        LocalWriteError::Rejected(rejection)
    }
}

/// Whether a write has read a key's expiry times from other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExpiryReadState {
    NotTried,
    /// The write reads the key for another reason.
    AlreadyPlanned,
    /// The write has read the key only for its expiry times. The read may have failed.
    Tried,
    /// The write has read the key only to look for a missed first TTL, and has found one.
    FoundFirstTtl,
}

impl VnodeWrite {
    /// Discards the results of the reads that have found a first TTL, except for the deadline,
    /// which then applies if the write creates a value. Returns whether there were any.
    pub(crate) fn discard_first_ttl_reads(&mut self, now_ms: u64) -> bool {
        let mut has_discarded = false;
        for key in &mut self.keys {
            if key.expiry_read == ExpiryReadState::FoundFirstTtl {
                key.expiry_read = ExpiryReadState::NotTried;
                key.inherit_deadline(now_ms);
                has_discarded = true;
            }
        }
        has_discarded
    }
}

impl KeyMutation {
    /// Replaces the result of the pre-read with its deadline, unless the write sets another one.
    fn inherit_deadline(&mut self, now_ms: u64) {
        let read = self.read.take().unwrap_or_default();
        if let Ok(Some(view)) = self.rules.show(&read, now_ms)
            && let VisibleValue::Crdt(_, CrdtExpiry { at_ms, .. }) = view.content
            && let Action::Change(change) = &mut self.write.action
            && change
                .expiry
                .is_none_or(|own| own.rule == ExpiryRule::IfNew)
        {
            let rule = ExpiryRule::IfNew;
            change.expiry = Some(ExpiryUpdate { at_ms, rule });
        }
    }

    /// Whether the write's effect depends on which values have expired. Any other write either
    /// replaces the value regardless of its expiry, or changes nothing.
    pub(super) fn depends_on_expiry(&self) -> bool {
        let kind = self.rules.properties();
        match &self.write.action {
            Action::Put(_) => kind.has_siblings && self.write.context.is_some(),
            Action::Change(change) if kind.has_commands => {
                let is_blind = change.operations.iter().all(Operation::is_blind);
                !self.write.only_reads() && (!is_blind || self.condition.is_some())
            }
            Action::Change(_) => true,
            Action::Delete | Action::Expire(_) => false,
        }
    }

    /// Whether the write depends on expired values in `local` whose expiry no quorum read has
    /// confirmed.
    pub(super) fn has_unconfirmed_expiry(&self, local: &LoadedRecord, now_ms: u64) -> bool {
        // Commands need the read only with several regions. In a single region, the write owner
        // knows every TTL extension, and a possibly stale owner reads first anyway.
        let may_miss_extensions = self.has_several_regions || !self.rules.properties().has_commands;
        self.expiry_read == ExpiryReadState::NotTried
            && may_miss_extensions
            && self.depends_on_expiry()
            && local.has_expired_values(now_ms)
    }

    /// Whether the write would create a new collection, because `local` has no visible value.
    pub(super) fn creates_new_collection(&self, local: &Record, now_ms: u64) -> bool {
        self.rules.properties().has_items && self.rules.has_value(local, now_ms) == Ok(false)
    }

    /// Whether a change removes expired values of `local` that its client has not replaced.
    pub(super) fn removes_expired(&self, local: &Record, change: &Record, now_ms: u64) -> bool {
        let context = self.write.context.as_ref();
        let mut expired = local.expired(now_ms).map(|range| range.dot);
        expired.any(|dot| {
            change.tombstones().contains(dot) && !context.is_some_and(|context| context.has(dot))
        })
    }
}
