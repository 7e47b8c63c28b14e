//! Plain overwrites: writes that replace a record's whole contents with one value.
//!
//! - Such a write carries all tombstones of its key. Its record is then *self-contained*, and needs
//!   no garbage collection (rule R14).
//! - It reads only the *header* of the old record, from the Merkle leaf.
//!
//! *Invariant:* a header's value is truncated, so only a change that replaces this value is merged
//! into it, and a header is never sent or stored as a record.
//!
//! Otherwise, garbage collection would read and rewrite each overwritten record for a tombstone of
//! about 22 bytes, and each replica would read the old value before replacing it.
//!
//! The price is a larger leaf, and that an overwrite replaces a lost or corrupt record without
//! noticing. Tombstones that exceed the size limit, as with about five actors, are still purged.

use quorate_causal::{DotView as _, Record};
use quorate_crdt::sole_value;
use quorate_protocol::MergeRequest;
use quorate_storage::PrefetchSkipRule;

use crate::replica::Replica;
use crate::replica::rows::KeyRef;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::write::{KeyMutation, VnodeWrite};

/// An overwrite may exceed the usual tombstone size limit if its value is this many times larger
/// than the tombstones.
const VALUE_RATIO_MIN: usize = 16;

/// The tombstone size limit for a large value, in bytes. Leaves and session tokens contain the
/// tombstones too.
const BESIDE_LARGE_VALUE_BYTES_MAX: usize = 1024;

impl<W> Replica<W> {
    /// The self-contained record that results from a change of `local`. `None` unless the change is
    /// a plain overwrite, and the tombstones are small.
    pub(super) fn self_contained_overwrite(
        &self,
        plan: &KeyMutation,
        local: &Record,
        change: &Record,
    ) -> Option<Record> {
        let value = sole_value(change)?;
        if !change.replaces(local) {
            return None;
        }
        // A value from the pre-read cannot be self-contained, because other replicas may already
        // store it without these tombstones.
        if let Some(read) = &plan.read
            && read.find(value.range.dot).is_some()
        {
            return None;
        }
        let mut tombstones = local.tombstones().clone();
        tombstones.join(change.tombstones());
        let bytes_max = (value.payload.len() / VALUE_RATIO_MIN)
            .min(BESIDE_LARGE_VALUE_BYTES_MAX)
            .max(self.carried_tombstone_bytes_max);
        let is_small = tombstones.encoded_len() <= bytes_max;
        is_small
            .then(|| Record::from_parts(change.live().to_vec(), tombstones).into_self_contained())
    }

    /// The header from which a client's write may compute its change. `None` if the write needs the
    /// record. `leaves` has the leaf of each key. The vnode must be loaded.
    pub(super) fn header_for_write(
        &self,
        write: &VnodeWrite,
        leaves: &[Leaf<'_>],
    ) -> Option<Record> {
        let ([plan], [leaf]) = (&write.keys[..], leaves) else {
            return None;
        };
        if !plan.tries_header || plan.read.is_some() {
            return None;
        }
        leaves::header(self.storage(), *leaf)
    }

    /// The header into which another replica's write may be merged. `incoming` is one of its
    /// changes, for the key at `leaf`. `None` if the merge needs the record.
    pub(super) fn header_for_merge(
        &self,
        merge: &MergeRequest,
        leaf: Leaf<'_>,
        incoming: &Record,
    ) -> Option<Record> {
        if !self.is_accepted_overwrite(merge, incoming) {
            return None;
        }
        leaves::header(self.storage(), leaf).filter(|header| incoming.replaces(header))
    }

    /// Returns a rule that prefetches only the key's Merkle leaf for a merge, if the record header
    /// in that leaf is probably enough.
    pub(crate) fn merge_prefetch_skip_rule(
        &self,
        merge: &MergeRequest,
    ) -> Option<PrefetchSkipRule> {
        let change = merge.changes.first()?;
        let incoming = Record::decode(&change.record).ok()?;
        let key_ref = KeyRef::new(merge.vnode, change.bucket, &change.key);
        self.is_accepted_overwrite(merge, &incoming)
            .then(|| leaves::header_skip_rule(key_ref))
    }

    /// Whether `incoming` is the merge's only change, and an overwrite with a large value that this
    /// vnode will accept in full. A vnode that rejects the new value keeps its old one.
    fn is_accepted_overwrite(&self, merge: &MergeRequest, incoming: &Record) -> bool {
        let bytes_min = self.records.thresholds().header_value_bytes_min;
        let is_large_overwrite = merge.changes.len() == 1
            && merge.hint_for.is_none()
            && sole_value(incoming).is_some_and(|value| value.payload.len() >= bytes_min)
            && !incoming.tombstones().is_empty();
        if !is_large_overwrite || self.vnodes.peer_seen(merge.vnode).is_some() {
            return false;
        }
        self.vnodes.dots(merge.vnode).is_some_and(|dots| {
            let mut values = incoming.live().iter();
            values.all(|value| !dots.seen().contains(value.range.dot))
        })
    }
}
