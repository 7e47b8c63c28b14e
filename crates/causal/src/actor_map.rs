//! The storage of a [`DotSet`](crate::DotSet): an ordered map from actors to their counters.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::{iter, mem};

use crate::{Actor, IntervalSet};

/// The maximum number of actors in a sorted vector, in which an insertion shifts all later entries.
const FLAT_ACTORS_MAX: usize = 32;

/// A sorted vector that turns into a B-tree when it grows.
///
/// Every request builds and copies several sets of a few actors, for which a B-tree costs several
/// times as much. But an old counter may have thousands of actors, and inserting those into a
/// vector out of order would take quadratic time.
#[derive(Clone)]
pub(crate) enum ActorMap {
    Flat(Vec<(Actor, IntervalSet)>),
    #[expect(clippy::box_collection, reason = "keeps the map as small as a vector")]
    Tree(Box<BTreeMap<Actor, IntervalSet>>),
}

impl Default for ActorMap {
    fn default() -> Self {
        ActorMap::Flat(Vec::new())
    }
}

impl ActorMap {
    pub(crate) fn get(&self, actor: Actor) -> Option<&IntervalSet> {
        match self {
            ActorMap::Flat(entries) => Some(&entries[search(entries, actor).ok()?].1),
            ActorMap::Tree(tree) => tree.get(&actor),
        }
    }

    pub(crate) fn get_mut(&mut self, actor: Actor) -> Option<&mut IntervalSet> {
        match self {
            ActorMap::Flat(entries) => {
                let index = search(entries, actor).ok()?;
                Some(&mut entries[index].1)
            }
            ActorMap::Tree(tree) => tree.get_mut(&actor),
        }
    }

    /// Returns an actor's counters, which are empty if the actor is new.
    pub(crate) fn get_or_insert(&mut self, actor: Actor) -> &mut IntervalSet {
        if let ActorMap::Flat(entries) = self
            && entries.len() == FLAT_ACTORS_MAX
        {
            *self = ActorMap::Tree(Box::new(mem::take(entries).into_iter().collect()));
        }
        match self {
            ActorMap::Flat(entries) => {
                let index = search(entries, actor).unwrap_or_else(|index| {
                    entries.insert(index, (actor, IntervalSet::default()));
                    index
                });
                &mut entries[index].1
            }
            ActorMap::Tree(tree) => tree.entry(actor).or_default(),
        }
    }

    pub(crate) fn remove(&mut self, actor: Actor) {
        match self {
            ActorMap::Flat(entries) => entries.retain(|(other, _)| *other != actor),
            ActorMap::Tree(tree) => {
                tree.remove(&actor);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            ActorMap::Flat(entries) => entries.len(),
            ActorMap::Tree(tree) => tree.len(),
        }
    }

    /// Iterates in ascending actor order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Actor, &IntervalSet)> {
        let (mut flat, mut tree) = match self {
            ActorMap::Flat(entries) => (entries.iter(), None),
            ActorMap::Tree(tree) => ([].iter(), Some(tree.iter())),
        };
        iter::from_fn(move || match &mut tree {
            None => flat.next().map(|(actor, counters)| (*actor, counters)),
            Some(tree) => tree.next().map(|(actor, counters)| (*actor, counters)),
        })
    }
}

fn search(entries: &[(Actor, IntervalSet)], actor: Actor) -> Result<usize, usize> {
    entries.binary_search_by_key(&actor, |(actor, _)| *actor)
}

/// Compares the entries, whichever way they are stored.
impl PartialEq for ActorMap {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl Eq for ActorMap {}

impl Hash for ActorMap {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        for entry in self.iter() {
            entry.hash(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, RandomState};

    use super::*;

    #[test]
    fn a_map_has_the_same_entries_as_a_vector_and_as_a_tree() {
        let mut map = ActorMap::default();
        let mut model: BTreeMap<Actor, IntervalSet> = BTreeMap::new();
        for counter in 1..300_u64 {
            let actor = Actor(u128::from(counter * 37 % 101));
            map.get_or_insert(actor).insert(counter, counter);
            model.entry(actor).or_default().insert(counter, counter);
            if counter.is_multiple_of(3) {
                let removed = Actor(u128::from(counter / 2 * 37 % 101));
                map.remove(removed);
                model.remove(&removed);
            }
            assert_eq!(map.len(), model.len());
            assert!(map.iter().eq(model.iter().map(|(a, set)| (*a, set))));
            for actor in (0..101).map(Actor) {
                assert_eq!(map.get(actor), model.get(&actor));
                assert_eq!(map.get_mut(actor), model.get_mut(&actor));
            }
        }
        assert!(matches!(map, ActorMap::Tree(_)));

        for actor in model.keys().skip(2) {
            map.remove(*actor);
        }
        let flat = ActorMap::Flat(model.into_iter().take(2).collect());
        assert!(map == flat);
        let hasher = RandomState::new();
        assert_eq!(hasher.hash_one(&map), hasher.hash_one(&flat));
    }
}
