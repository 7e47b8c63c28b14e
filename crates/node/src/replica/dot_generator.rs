//! Generates the unique write ids of a vnode, its *dots*: pairs of an actor id and a counter (rule
//! R1).

use std::collections::BTreeMap;

use quorate_causal::{Actor, Dot, DotRange, IntervalSet, Record};
use rand::RngCore;

/// The role in which a node writes to a vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// As a replica, to its own record.
    Replica,
    /// As a fallback, to the hints that it stores for replicas.
    Fallback,
}

/// The actor id of a vnode, and the counters that it has used.
#[derive(Debug, Default)]
pub(crate) struct DotGenerator {
    /// The actor id. The vnode chooses a new one for its first dot after each start (rule R1). If
    /// it continued an earlier one, a node whose disk was restored from a copy would create dots
    /// that other nodes already know.
    actor: Option<Actor>,
    /// The last counter that was used. It is separate from the clock, because a dot that was
    /// created but never committed leaves a gap in the clock.
    last_counter: u64,
    /// The last counter of each recently written key.
    recent: Recent,
    /// The role in which this actor has added to the total of a CRDT, if it has.
    counted_as: Option<Role>,
    /// Whether this node may have only an earlier total of this actor, and not its latest one.
    has_old_total: bool,
}

impl DotGenerator {
    /// The next dot, for the record at `key`.
    pub(crate) fn next_dot(&mut self, key: &[u8], rng: &mut impl RngCore) -> DotRange {
        let actor = *self.actor.get_or_insert_with(|| {
            Actor((u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64()))
        });
        self.last_counter += 1;
        let counter = self.last_counter;
        DotRange {
            dot: Dot { actor, counter },
            after: self.recent.replace(key, counter).unwrap_or(counter - 1),
        }
    }

    /// A copy that creates the same dots. It does not know the recently written keys, so it costs
    /// little.
    pub(crate) fn copy(&self) -> DotGenerator {
        DotGenerator {
            recent: Recent::default(),
            ..*self
        }
    }

    /// Takes back the dots that were created since `before` was copied. No record and no message
    /// may contain them.
    pub(crate) fn take_back(&mut self, before: DotGenerator) {
        if (self.actor, self.last_counter) != (before.actor, before.last_counter) {
            *self = before;
        }
    }

    /// Call this before adding to a total in a CRDT. An actor may add only to its latest
    /// total (decision 23). If this node may have only an earlier total, this function makes the
    /// vnode take a new actor id. Otherwise, everything that was counted after the earlier total
    /// would be lost.
    pub(crate) fn prepare_to_count(&mut self, role: Role) {
        if self.has_old_total || self.counted_as.is_some_and(|before| before != role) {
            *self = DotGenerator::default();
        }
        self.counted_as = Some(role);
    }

    /// Notes that a lost value was restored to this vnode. If this actor wrote the value, it may be
    /// one of its earlier totals.
    pub(crate) fn value_restored(&mut self, dot: Dot) {
        self.has_old_total |= self.counted_as.is_some() && self.actor == Some(dot.actor);
    }

    /// Notes that a record is corrupt or lost. It may have contained the latest total of this
    /// actor.
    pub(crate) fn record_lost(&mut self) {
        self.has_old_total |= self.counted_as.is_some();
    }

    /// Notes that the hints on this node may no longer contain the latest total of this actor. This
    /// happens when a hint is deleted, or when a write is stored only on the primaries.
    pub(crate) fn hints_outdated(&mut self) {
        self.has_old_total |= self.counted_as == Some(Role::Fallback);
    }

    /// Whether a dot has this actor id. The vnode has then created it since its start.
    pub(crate) fn has_created(&self, dot: Dot) -> bool {
        self.actor == Some(dot.actor)
    }

    /// Whether a record contains a dot with this actor id that the vnode never created.
    pub(crate) fn has_uncreated_dot(&self, record: &Record) -> bool {
        let Some(actor) = self.actor else {
            return false;
        };
        let live = record.live().iter().map(|s| s.range.dot);
        let live = live.filter(|d| d.actor == actor).map(|d| d.counter);
        let removed = record
            .tombstones()
            .intervals(actor)
            .and_then(IntervalSet::max);
        live.chain(removed)
            .any(|counter| counter > self.last_counter)
    }
}

/// The last counter of each recently written key, in bounded memory.
///
/// There are two maps. A key that is written moves to the young map. When the young map is full, it
/// replaces the old one. To forget a key costs only space: the next overwrite of the key then
/// leaves a tombstone interval of its own until garbage collection.
#[derive(Debug, Default)]
struct Recent {
    young: BTreeMap<Box<[u8]>, u64>,
    old: BTreeMap<Box<[u8]>, u64>,
}

/// The maximum number of keys in one map of one vnode. With 256 partitions on a node and short
/// keys, this takes some 10 MB at most.
const RECENT_KEYS: usize = 256;

impl Recent {
    /// Sets the last counter of a key. Returns the previous one, if it is remembered.
    fn replace(&mut self, key: &[u8], counter: u64) -> Option<u64> {
        if let Some(last) = self.young.get_mut(key) {
            return Some(std::mem::replace(last, counter));
        }
        if self.young.len() >= RECENT_KEYS {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key.into(), counter);
        self.old.remove(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_get_a_new_actor_if_their_last_total_may_be_lost() {
        let mut rng = <rand_chacha::ChaCha12Rng as rand::SeedableRng>::from_seed([0; 32]);
        let mut generator = DotGenerator::default();
        let first = generator.next_dot(b"k", &mut rng).dot;
        // The actor has not counted anything yet, so no earlier total of it can exist.
        generator.value_restored(first);
        generator.prepare_to_count(Role::Replica);
        let mut counts = |generator: &mut DotGenerator, role| {
            generator.prepare_to_count(role);
            generator.next_dot(b"k", &mut rng).dot.actor
        };
        assert_eq!(counts(&mut generator, Role::Replica), first.actor);
        let stranger = Dot {
            actor: Actor(1),
            counter: 1,
        };
        generator.value_restored(stranger);
        generator.hints_outdated();
        assert_eq!(counts(&mut generator, Role::Replica), first.actor);
        generator.value_restored(first);
        let second = counts(&mut generator, Role::Replica);
        assert_ne!(second, first.actor);
        assert_eq!(counts(&mut generator, Role::Replica), second);
        let third = counts(&mut generator, Role::Fallback);
        assert_ne!(third, second);
        assert_eq!(counts(&mut generator, Role::Fallback), third);
        generator.hints_outdated();
        let fourth = counts(&mut generator, Role::Fallback);
        assert_ne!(fourth, third);
        generator.record_lost();
        assert_ne!(counts(&mut generator, Role::Fallback), fourth);
    }

    #[test]
    fn recent_keeps_the_busy_keys_in_bounded_memory() {
        let mut recent = Recent::default();
        assert_eq!(recent.replace(b"hot", 1), None);
        for counter in 2..5_000u64 {
            let cold = format!("cold-{counter}");
            assert_eq!(recent.replace(cold.as_bytes(), counter), None);
            if counter % 100 == 0 {
                assert!(recent.replace(b"hot", counter).is_some());
            }
        }
        assert!(recent.young.len() + recent.old.len() <= 2 * RECENT_KEYS);
        assert_eq!(recent.replace(b"cold-2", 5_000), None);
    }
}
