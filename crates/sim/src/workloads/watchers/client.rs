//! The state that a watch client builds from its events.

use std::collections::BTreeMap;

use quorate_causal::{ContextKey, Dot, DotSet};
use quorate_protocol::{BucketId, KeyContent};

use super::*;
use crate::clients::BUCKET;
use crate::types::KINDS;
use crate::workloads::{crdt, may_have_expired};
use crate::world::cluster::SECRET;

/// The keys that have a value, each with its content as returned by [`normalize_content`].
pub(super) type Values = BTreeMap<String, KeyContent>;

/// Strips the parts of `content` that may differ between two reads of the same state.
pub(super) fn normalize_content(mut content: KeyContent) -> KeyContent {
    match &mut content {
        KeyContent::Values { context, .. } => context.clear(),
        KeyContent::Crdt(crdt) => {
            crdt.context.clear();
            crdt.read_ms = None;
            crdt.partial_expiry_ms = None;
        }
    }
    content
}

/// The writes reflected in a key's content.
#[derive(Default)]
struct ObservedWrites {
    /// The dots in the context. Their ranges also cover counters of other keys.
    ranges: DotSet,
    /// The earliest expiry time.
    expires_ms: Option<u64>,
}

impl ObservedWrites {
    fn from_content(
        world: &World,
        bucket: &str,
        key: &str,
        content: &KeyContent,
    ) -> ObservedWrites {
        let secret = ContextKey::new(&SECRET);
        let body = world
            .cluster
            .possible_generations(bucket)
            .find_map(|generation| {
                let bucket = BucketId::new(bucket, generation).0;
                secret.open(bucket, key.as_bytes(), content.context()).ok()
            });
        // The dots follow a one-byte format tag.
        let dots = body.and_then(|body| quorate_causal::Reader::new(body.get(1..)?).dots().ok());
        ObservedWrites {
            ranges: dots.expect("the context of a read opens"),
            expires_ms: match content {
                KeyContent::Values { siblings, .. } => {
                    siblings.iter().filter_map(|s| s.expires_ms).min()
                }
                KeyContent::Crdt(crdt) => crdt.partial_expiry_ms.or(crdt.expires_ms),
            },
        }
    }

    /// Returns the last dot of each range in the context. Only these dots are known to be writes to
    /// this key.
    fn dots(&self) -> impl Iterator<Item = Dot> {
        self.ranges.iter().flat_map(|(actor, counters)| {
            counters
                .iter()
                .map(move |(_, counter)| Dot { actor, counter })
        })
    }
}

/// Whether it is certain that no client has shortened this key's expiry time. Otherwise a value may
/// expire earlier than the watch expects, and reappear on a node whose clock is behind.
fn is_expiry_never_shortened(world: &World, bucket: &str, key: &str) -> bool {
    let mut operations = world.actors.history();
    match bucket {
        BUCKET => {
            !operations.any(|op| op.expire.is_some_and(|new| !new.extend_only) && op.key == key)
        }
        _ => KINDS.iter().any(|kind| crdt::bucket_name(*kind) == bucket),
    }
}

/// The data a client has received for one key.
#[derive(Default)]
struct KeyState {
    /// The time of the latest event.
    at: u64,
    shown: ObservedWrites,
    /// The writes that appeared in one event and were missing from a later one.
    removed: DotSet,
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) values: Values,
    keys: BTreeMap<String, KeyState>,
}

impl Client {
    /// Applies an event for a key. If the event contains a write that the client had seen removed
    /// earlier, returns that write.
    pub(super) fn apply_event(
        &mut self,
        world: &World,
        bucket: &str,
        key: &str,
        content: Option<&KeyContent>,
    ) -> Option<Dot> {
        let mut shown = ObservedWrites::default();
        self.values.remove(key);
        if let Some(content) = content {
            shown = ObservedWrites::from_content(world, bucket, key, content);
            self.values
                .insert(key.to_owned(), normalize_content(content.clone()));
        }
        let state = self.keys.entry(key.to_owned()).or_default();
        let resurrected = shown.dots().find(|dot| state.removed.contains(*dot));
        let before = std::mem::replace(&mut state.shown, shown);
        // A node whose clock is behind may show an expired value again.
        let may_have_expired = before
            .expires_ms
            .is_some_and(|ms| may_have_expired(world, ms));
        if !may_have_expired && is_expiry_never_shortened(world, bucket, key) {
            let removed = before
                .dots()
                .filter(|dot| !state.shown.ranges.contains(*dot));
            state.removed.join(&removed.collect());
        }
        state.at = world.now;
        resurrected
    }

    /// Whether the client has received an event for `key` at or after `since`.
    pub(super) fn has_event_since(&self, key: &str, since: u64) -> bool {
        self.keys.get(key).is_some_and(|state| state.at >= since)
    }

    /// Returns the keys whose values at the client differ from `found`.
    pub(super) fn differing_keys(&self, found: &Values) -> BTreeSet<String> {
        let keys = self
            .values
            .keys()
            .chain(found.keys())
            .filter(|key| self.values.get(*key) != found.get(*key));
        keys.cloned().collect()
    }
}
