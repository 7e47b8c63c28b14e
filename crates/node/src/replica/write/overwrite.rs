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
    /// record. The vnode must be loaded.
    pub(super) fn header_for_write(&self, write: &VnodeWrite) -> Option<Record> {
        let [plan] = &write.keys[..] else {
            return None;
        };
        if !plan.tries_header || plan.read.is_some() {
            return None;
        }
        let key_ref = KeyRef::new(write.vnode, plan.bucket, &plan.key);
        leaves::header(self.storage(), Leaf::for_key(key_ref))
    }

    /// The header into which another replica's write may be merged. `incoming` is one of its
    /// changes. `None` if the merge needs the record.
    pub(super) fn header_for_merge(
        &self,
        merge: &MergeRequest,
        incoming: &Record,
    ) -> Option<Record> {
        let key_ref = self.overwritten_key(merge, incoming)?;
        leaves::header(self.storage(), Leaf::for_key(key_ref))
            .filter(|header| incoming.replaces(header))
    }

    /// Returns a rule that prefetches only the key's Merkle leaf for a merge, if the record header
    /// in that leaf is probably enough.
    pub(crate) fn merge_prefetch_skip_rule(
        &self,
        merge: &MergeRequest,
    ) -> Option<PrefetchSkipRule> {
        let incoming = Record::decode(&merge.changes.first()?.record).ok()?;
        self.overwritten_key(merge, &incoming)
            .map(leaves::header_skip_rule)
    }

    /// Returns the merge's only key, if `incoming` is an overwrite with a large value that this
    /// vnode will accept in full. A vnode that rejects the new value keeps its old one.
    fn overwritten_key<'a>(
        &self,
        merge: &'a MergeRequest,
        incoming: &Record,
    ) -> Option<KeyRef<'a>> {
        let ([change], None) = (&merge.changes[..], merge.hint_for) else {
            return None;
        };
        let value = sole_value(incoming)?;
        let seen = self.vnodes.dots(merge.vnode)?.seen();
        let mut dots = incoming.live().iter().map(|sibling| sibling.range.dot);
        let is_accepted = value.payload.len() >= self.records.thresholds().header_value_bytes_min
            && !incoming.tombstones().is_empty()
            && self.vnodes.peer_seen(merge.vnode).is_none()
            && dots.all(|dot| !seen.contains(dot));
        is_accepted.then(|| KeyRef::new(merge.vnode, change.bucket, &change.key))
    }
}
