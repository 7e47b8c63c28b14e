//! Generates the unique write ids of a vnode, its *dots*: pairs of an actor id and a counter (rule
//! R1).

use quorate_causal::{Actor, Dot, IntervalSet, Record};
use rand::Rng;

/// The actor id of a vnode, and the counters that it has used.
#[derive(Clone, Debug, Default)]
pub(crate) struct DotGenerator {
    /// The actor id, chosen anew for the first dot after a start unless it is resumed (rule R1). If
    /// an earlier id were simply reused, a node restored from a disk copy would create dots that
    /// other nodes already know.
    actor: Option<Actor>,
    /// The last dot before a clean shutdown, whose actor id the vnode may resume or has resumed.
    sealed: Option<Dot>,
    /// The last counter that was used. It is separate from the clock, because a dot that was
    /// created but never committed leaves a gap in the clock.
    last_counter: u64,
    /// Whether this actor has incremented a CRDT counter.
    has_counted: bool,
    /// Whether the local copy of a CRDT counter total that this actor wrote may be stale.
    has_old_total: bool,
}

impl DotGenerator {
    /// Creates a generator that can [resume](Self::resume) after the dot `sealed`.
    pub(crate) fn from_sealed(sealed: Dot) -> Self {
        DotGenerator {
            sealed: Some(sealed),
            has_counted: true,
            ..DotGenerator::default()
        }
    }

    /// Returns the dot after which the next run may continue. `None` if a new actor id costs
    /// nothing, because this one has no counter total that it could continue.
    pub(crate) fn to_sealed(&self) -> Option<Dot> {
        let has_totals = self.has_counted && !self.has_old_total;
        has_totals.then(|| self.last_dot()).flatten()
    }

    /// Continues with the sealed actor id, unless the vnode has already chosen another one.
    pub(crate) fn resume(&mut self) {
        if let (None, Some(sealed)) = (self.actor, self.sealed) {
            self.actor = Some(sealed.actor);
            self.last_counter = sealed.counter;
        }
    }

    /// Gives up an actor id from before the start, because the node may have lost its totals.
    pub(crate) fn abandon_sealed(&mut self) {
        let sealed = self.sealed.take();
        if sealed.is_some_and(|sealed| self.actor == Some(sealed.actor)) {
            *self = DotGenerator::default();
        }
    }

    /// Allocates the next dot.
    pub(crate) fn next_dot(&mut self, rng: &mut impl Rng) -> Dot {
        let actor = *self.actor.get_or_insert_with(|| {
            Actor((u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64()))
        });
        self.last_counter += 1;
        let counter = self.last_counter;
        Dot { actor, counter }
    }

    /// The latest dot of the current actor id.
    pub(crate) fn last_dot(&self) -> Option<Dot> {
        let counter = self.last_counter;
        self.actor.map(|actor| Dot { actor, counter })
    }

    /// Call this before incrementing a CRDT total. An actor may only add to its latest total, or
    /// the increments in between would be lost. This switches to a new actor id if the local total
    /// may be stale.
    pub(crate) fn prepare_for_increment(&mut self) {
        if self.has_old_total {
            *self = DotGenerator::default();
        }
        self.has_counted = true;
    }

    /// Records that a lost value was restored to this vnode. If this actor wrote the value, the
    /// value may be an outdated counter total.
    pub(crate) fn on_value_restored(&mut self, dot: Dot) {
        let actor = self.actor.or(self.sealed.map(|sealed| sealed.actor));
        self.has_old_total |= self.has_counted && actor == Some(dot.actor);
    }

    /// Records that a record is corrupt or lost. It may have contained the latest total of this
    /// actor.
    pub(crate) fn on_record_lost(&mut self) {
        self.has_old_total |= self.has_counted;
    }

    /// Whether this vnode has created the dot since startup, judging by its actor id.
    pub(crate) fn has_created(&self, dot: Dot) -> bool {
        let is_from_earlier_run = self
            .sealed
            .is_some_and(|sealed| sealed.actor == dot.actor && dot.counter <= sealed.counter);
        self.actor == Some(dot.actor) && !is_from_earlier_run
    }

    /// Whether a record contains a dot with this actor id that the vnode never created.
    pub(crate) fn has_uncreated_dot(&self, record: &Record) -> bool {
        let Some(actor) = self.actor else {
            return false;
        };
        let live = record
            .live()
            .iter()
            .map(|s| s.range.dot)
            .filter(|d| d.actor == actor)
            .map(|d| d.counter);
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
        // The actor has not incremented anything yet, so it cannot have a stale total.
        generator.on_value_restored(first);
        generator.prepare_for_increment();
        let mut actor_of_increment = |generator: &mut DotGenerator| {
            generator.prepare_for_increment();
            generator.next_dot(&mut rng).actor
        };
        assert_eq!(actor_of_increment(&mut generator), first.actor);
        let foreign_dot = Dot {
            actor: Actor(1),
            counter: 1,
        };
        generator.on_value_restored(foreign_dot);
        assert_eq!(actor_of_increment(&mut generator), first.actor);
        generator.on_value_restored(first);
        let second = actor_of_increment(&mut generator);
        assert_ne!(second, first.actor);
        assert_eq!(actor_of_increment(&mut generator), second);
        generator.on_record_lost();
        assert_ne!(actor_of_increment(&mut generator), second);
    }

    #[test]
    fn a_sealed_actor_is_resumed_only_if_its_totals_are_intact() {
        let mut rng = <rand_chacha::ChaCha12Rng as rand::SeedableRng>::from_seed([0; 32]);
        let sealed = Dot {
            actor: Actor(1),
            counter: 7,
        };
        let mut next_after = |event: fn(&mut DotGenerator, Dot)| {
            let mut generator = DotGenerator::from_sealed(sealed);
            event(&mut generator, sealed);
            generator.resume();
            generator.prepare_for_increment();
            let next = generator.next_dot(&mut rng);
            assert!(generator.has_created(next) && !generator.has_created(sealed));
            (next.actor == sealed.actor).then_some(next.counter)
        };
        assert_eq!(next_after(|_, _| {}), Some(8));
        assert_eq!(next_after(DotGenerator::on_value_restored), None);
        assert_eq!(next_after(|generator, _| generator.on_record_lost()), None);
        assert_eq!(next_after(|generator, _| generator.abandon_sealed()), None);
    }
}
