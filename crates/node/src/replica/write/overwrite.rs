//! Plain overwrites: writes that replace everything in a record by one whole value (decision 51).
//!
//! - Such a write carries all tombstones of its key. Its record is then *self-contained*, and needs
//!   no garbage collection (rule R14).
//! - It reads only the *header* of the old record, from the Merkle leaf.
//!
//! *Invariant:* a header has a truncated value. So only a change that replaces this value is merged
//! into it, and no header is stored as a record or sent.

use quorate_causal::{DotView as _, Record};
use quorate_crdt::sole_value;
use quorate_protocol::MergeRequest;
use quorate_storage::PrefetchSkipRule;

use crate::replica::Replica;
use crate::replica::rows::KeyRef;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::write::VnodeWrite;
use crate::replica::write::change::KeyMutation;

/// An overwrite may exceed the usual limit of tombstones if its value is this many times larger.
const VALUE_RATIO_MIN: usize = 16;

/// The limit of tombstones beside a large value, in bytes. Leaves and session tokens contain them.
const BESIDE_LARGE_VALUE_BYTES_MAX: usize = 1024;

impl<W> Replica<W> {
    /// The self-contained record that results from a change of `own`. `None` unless the change is a
    /// plain overwrite, and the tombstones are small.
    pub(super) fn self_contained(
        &self,
        plan: &KeyMutation,
        own: &Record,
        change: &Record,
    ) -> Option<Record> {
        let value = sole_value(change).filter(|_| change.replaces(own))?;
        // Other replicas may have a value of the read already, without these tombstones.
        if (plan.read.as_ref()).is_some_and(|read| read.find(value.range.dot).is_some()) {
            return None;
        }
        let mut tombstones = own.tombstones().clone();
        tombstones.join(change.tombstones());
        let bytes_max = (value.payload.len() / VALUE_RATIO_MIN)
            .min(BESIDE_LARGE_VALUE_BYTES_MAX)
            .max(self.carried_tombstone_bytes_max);
        let is_small = tombstones.encode().len() <= bytes_max;
        is_small
            .then(|| Record::from_parts(change.live().to_vec(), tombstones).into_self_contained())
    }

    /// The header from which a client's write may compute its change. `None` if the write needs the
    /// record. The vnode must be loaded.
    pub(super) fn header_to_write(&self, write: &VnodeWrite) -> Option<Record> {
        let [plan] = &write.keys[..] else {
            return None;
        };
        if !plan.tries_header || plan.read.is_some() {
            return None;
        }
        let at = KeyRef::new(write.vnode, plan.bucket, &plan.key);
        leaves::header(self.storage(), Leaf::of(at))
    }

    /// The header into which another replica's write may be merged. `incoming` is one of its
    /// changes. `None` if the merge needs the record.
    pub(super) fn header_to_merge(
        &self,
        merge: &MergeRequest,
        incoming: &Record,
    ) -> Option<Record> {
        let at = self.overwritten_key(merge, incoming)?;
        leaves::header(self.storage(), Leaf::of(at)).filter(|header| incoming.replaces(header))
    }

    /// The leaf to prefetch for a merge, if its header is probably enough.
    pub(crate) fn shortcut_to_merge(&self, merge: &MergeRequest) -> Option<PrefetchSkipRule> {
        let incoming = Record::decode(&merge.changes.first()?.record).ok()?;
        self.overwritten_key(merge, &incoming).map(leaves::shortcut)
    }

    /// The only key of a merge, if `incoming` is an overwrite with a large value, and this vnode
    /// will accept all of it. A vnode keeps its old value if it rejects the new one.
    fn overwritten_key<'a>(
        &self,
        merge: &'a MergeRequest,
        incoming: &Record,
    ) -> Option<KeyRef<'a>> {
        let ([change], None) = (&merge.changes[..], merge.hint_for) else {
            return None;
        };
        let (value, seen) = (sole_value(incoming)?, self.dots(merge.vnode)?.seen());
        let mut dots = incoming.live().iter().map(|one| one.range.dot);
        let is_accepted = value.payload.len() >= self.thresholds.header_value_bytes_min
            && !incoming.tombstones().is_empty()
            && self.peer_seen(merge.vnode).is_none()
            && dots.all(|dot| !seen.contains(dot));
        is_accepted.then(|| KeyRef::new(merge.vnode, change.bucket, &change.key))
    }
}
