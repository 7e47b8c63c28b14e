//! Generates the unique write ids of a vnode, its *dots*: pairs of an actor id and a counter (rule
//! R1).

use quorate_causal::{Actor, Dot, IntervalSet, Record};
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
#[derive(Clone, Debug, Default)]
pub(crate) struct DotGenerator {
    /// The actor id. The vnode chooses a new one for its first dot after each start (rule R1). If
    /// it continued an earlier one, a node whose disk was restored from a copy would create dots
    /// that other nodes already know.
    actor: Option<Actor>,
    /// The last counter that was used. It is separate from the clock, because a dot that was
    /// created but never committed leaves a gap in the clock.
    last_counter: u64,
    /// The role in which this actor has added to the total of a CRDT, if it has.
    counted_as: Option<Role>,
    /// Whether this node may have only an earlier total of this actor, and not its latest one.
    has_old_total: bool,
}

impl DotGenerator {
    /// The next dot.
    pub(crate) fn next_dot(&mut self, rng: &mut impl RngCore) -> Dot {
        let actor = *self.actor.get_or_insert_with(|| {
            Actor((u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64()))
        });
        self.last_counter += 1;
        let counter = self.last_counter;
        Dot { actor, counter }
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

    /// Records that a lost value was restored to this vnode. If this actor wrote the value, it may
    /// be one of its earlier totals.
    pub(crate) fn value_restored(&mut self, dot: Dot) {
        self.has_old_total |= self.counted_as.is_some() && self.actor == Some(dot.actor);
    }

    /// Records that a record is corrupt or lost. It may have contained the latest total of this
    /// actor.
    pub(crate) fn record_lost(&mut self) {
        self.has_old_total |= self.counted_as.is_some();
    }

    /// Records that the hints on this node may no longer contain the latest total of this actor.
    /// This happens when a hint is deleted, or when a write is stored only on the primaries.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_get_a_new_actor_if_their_last_total_may_be_lost() {
        let mut rng = <rand_chacha::ChaCha12Rng as rand::SeedableRng>::from_seed([0; 32]);
        let mut generator = DotGenerator::default();
        let first = generator.next_dot(&mut rng);
        // The actor has not counted anything yet, so no earlier total of it can exist.
        generator.value_restored(first);
        generator.prepare_to_count(Role::Replica);
        let mut counts = |generator: &mut DotGenerator, role| {
            generator.prepare_to_count(role);
            generator.next_dot(&mut rng).actor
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
}
