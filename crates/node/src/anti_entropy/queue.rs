//! A queue of exchanges, indexed by vnode and by peer. It is consulted once per exchange, so a
//! linear search would make a round of anti-entropy quadratic in the number of vnodes.

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::small_map::SmallMap;

/// Pairs of a vnode and a peer, each with a value. The vnode type `K` is generic so that a test can
/// count comparisons.
#[derive(Debug)]
pub(super) struct ExchangeQueue<V, K = VnodeId> {
    /// The queued pairs, in ascending order. A vector allows a random choice in constant time.
    pairs: Vec<((K, NodeId), V)>,
    /// The number of pairs per peer.
    counts: SmallMap<NodeId, usize>,
}

impl<V, K> Default for ExchangeQueue<V, K> {
    fn default() -> Self {
        ExchangeQueue {
            pairs: Vec::new(),
            counts: SmallMap::new(),
        }
    }
}

impl<V, K: Ord + Copy> ExchangeQueue<V, K> {
    pub(super) fn len(&self) -> usize {
        self.pairs.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    fn search(&self, pair: &(K, NodeId)) -> Result<usize, usize> {
        self.pairs.binary_search_by(|(other, _)| other.cmp(pair))
    }

    pub(super) fn contains(&self, pair: &(K, NodeId)) -> bool {
        self.search(pair).is_ok()
    }

    pub(super) fn insert(&mut self, pair: (K, NodeId), value: V) {
        match self.search(&pair) {
            Ok(index) => self.pairs[index].1 = value,
            Err(index) => {
                self.pairs.insert(index, (pair, value));
                *self.counts.entry(pair.1).or_default() += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, pair: &(K, NodeId)) -> Option<V> {
        let index = self.search(pair).ok()?;
        *self.counts.entry(pair.1).or_default() -= 1;
        Some(self.pairs.remove(index).1)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&(K, NodeId)) -> bool) {
        self.pairs.retain(|(pair, _)| is_kept(pair));
        self.counts = SmallMap::new();
        for ((_, peer), _) in &self.pairs {
            *self.counts.entry(*peer).or_default() += 1;
        }
    }

    /// Whether any queued peer matches `is_peer`.
    pub(super) fn has_peer(&self, is_peer: impl Fn(NodeId) -> bool) -> bool {
        self.counts
            .iter()
            .any(|(peer, count)| *count > 0 && is_peer(*peer))
    }

    /// Whether `vnode` is queued with a peer that matches `is_peer`.
    pub(super) fn has_vnode(&self, vnode: K, is_peer: impl Fn(NodeId) -> bool) -> bool {
        let first = self
            .pairs
            .partition_point(|((queued, _), _)| *queued < vnode);
        self.pairs[first..]
            .iter()
            .map(|(pair, _)| *pair)
            .take_while(|(queued, _)| *queued == vnode)
            .any(|(_, peer)| is_peer(peer))
    }

    /// Returns the index of the first queued pair that sorts after `pair`.
    pub(super) fn index_after(&self, pair: (K, NodeId)) -> usize {
        self.pairs.partition_point(|(other, _)| *other <= pair)
    }

    /// The next pair that can begin, in round-robin order from the index `first`.
    pub(super) fn find(
        &self,
        first: usize,
        is_available: impl Fn(NodeId) -> bool,
        can_begin: impl Fn((K, NodeId)) -> bool,
    ) -> Option<(K, NodeId)> {
        if !self.has_peer(&is_available) {
            return None;
        }
        let (before, after) = self.pairs.split_at(first);
        let mut pairs = after.iter().chain(before).map(|(pair, _)| *pair);
        pairs.find(|pair| is_available(pair.1) && can_begin(*pair))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;

    use super::*;

    /// A vnode that counts its comparisons.
    #[derive(Clone, Copy)]
    struct CountingVnode<'a>(usize, &'a Cell<usize>);

    impl Ord for CountingVnode<'_> {
        fn cmp(&self, other: &Self) -> Ordering {
            self.1.set(self.1.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountingVnode<'_> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for CountingVnode<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.cmp(other).is_eq()
        }
    }

    impl Eq for CountingVnode<'_> {}

    /// Counts the steps needed to exchange all vnodes with one peer, which is busy after each
    /// exchange begins.
    fn comparisons_per_round(vnodes: usize) -> usize {
        let steps = Cell::new(0);
        let counted = |result: bool| {
            steps.set(steps.get() + 1);
            result
        };
        let mut queue: ExchangeQueue<(), CountingVnode<'_>> = ExchangeQueue::default();
        for vnode in 0..vnodes {
            queue.insert((CountingVnode(vnode, &steps), NodeId(1)), ());
        }
        while let Some(pair) = queue.find(queue.len() / 2, |_| counted(true), |_| true) {
            assert!(queue.has_vnode(pair.0, |peer| peer == NodeId(1)));
            queue.remove(&pair);
            assert!(!queue.has_vnode(pair.0, |_| true));
            assert!(queue.find(0, |_| counted(false), |_| true).is_none());
        }
        assert!(queue.is_empty() && !queue.has_peer(|_| true));
        steps.get()
    }

    #[test]
    fn a_round_is_not_quadratic_in_the_number_of_vnodes() {
        let small = comparisons_per_round(256);
        let large = comparisons_per_round(16 * 256);
        assert!(large < 32 * small, "{small} and {large} steps");
    }
}
