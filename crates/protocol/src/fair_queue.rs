//! Start-time fair queueing (Goyal, Vin and Cheng, 1996) of a thread's processing time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The maximum debt of a key: how far its start tag may run ahead of the virtual time. Without this
/// cap, a key that had the thread to itself would starve once a second key arrives.
const DEBT_MAX: Duration = Duration::from_millis(100);

/// The minimum charge per item, so that keys with zero-cost items are served round-robin.
const ITEM_TIME_MIN: Duration = Duration::from_micros(1);

/// Idle keys are evicted once they outnumber the keys with queued items by this much.
const IDLE_KEYS_MAX: usize = 1024;

/// A set of per-key FIFO queues, which serves the key that has used the least time first.
///
/// An item's processing time is not known in advance, so the caller [charges](FairQueue::charge) it
/// afterwards. A key earns no credit while its queue is empty.
///
/// ```
/// use std::time::Duration;
///
/// let mut queue = quorate_protocol::FairQueue::default();
/// queue.charge("heavy", Duration::from_millis(8));
/// queue.push("heavy", 1);
/// queue.push("light", 2);
/// assert_eq!(queue.next_key(), Some("light"));
/// assert_eq!(queue.pop("light"), Some(2));
/// ```
#[derive(Debug)]
pub struct FairQueue<K, T> {
    queues: BTreeMap<K, Queue<T>>,
    /// The keys with queued items, ordered by start tag (the virtual time at which each is due).
    waiting: BTreeSet<(Duration, K)>,
    /// The lowest start tag that a key gets when its first item arrives.
    virtual_time: Duration,
    len: usize,
}

#[derive(Debug)]
struct Queue<T> {
    start_tag: Duration,
    items: VecDeque<T>,
}

impl<K, T> Default for FairQueue<K, T> {
    fn default() -> Self {
        FairQueue {
            queues: BTreeMap::new(),
            waiting: BTreeSet::new(),
            virtual_time: Duration::ZERO,
            len: 0,
        }
    }
}

impl<K: Copy + Ord, T> FairQueue<K, T> {
    /// The total number of queued items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no key has an item.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The key to serve next. `None` if there are no items.
    #[must_use]
    pub fn next_key(&self) -> Option<K> {
        self.waiting.first().map(|(_, key)| *key)
    }

    /// Iterates over the keys with queued items, each with its oldest item.
    pub fn heads(&self) -> impl Iterator<Item = (K, &T)> {
        self.waiting
            .iter()
            .map(|&(_, key)| (key, &self.queues[&key].items[0]))
    }

    /// Appends an item to the queue of a key.
    pub fn push(&mut self, key: K, item: T) {
        self.len += 1;
        self.update(key, |queue| queue.items.push_back(item));
    }

    /// Returns an item to the head of the queue of a key.
    pub fn push_front(&mut self, key: K, item: T) {
        self.len += 1;
        self.update(key, |queue| queue.items.push_front(item));
    }

    /// Removes the oldest item of `key`, even if another key is next in line.
    pub fn pop(&mut self, key: K) -> Option<T> {
        self.pop_with(key, VecDeque::pop_front)
    }

    /// Like [`FairQueue::pop`], for the newest item.
    pub fn pop_newest(&mut self, key: K) -> Option<T> {
        self.pop_with(key, VecDeque::pop_back)
    }

    fn pop_with(&mut self, key: K, pop: fn(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        if let Some((lowest, _)) = self.waiting.first() {
            self.virtual_time = *lowest;
        }
        let item = self.update(key, |queue| pop(&mut queue.items))?;
        self.len -= 1;
        self.charge(key, ITEM_TIME_MIN);
        Some(item)
    }

    /// Charges processing time to `key`, even if its item was never queued.
    pub fn charge(&mut self, key: K, elapsed: Duration) {
        let latest = self.virtual_time + DEBT_MAX;
        self.update(key, |queue| {
            queue.start_tag = latest.min(queue.start_tag + elapsed);
        });
    }

    /// Applies `change` to the queue of `key`, and updates its entry in `waiting`.
    fn update<R>(&mut self, key: K, change: impl FnOnce(&mut Queue<T>) -> R) -> R {
        if self.queues.len() > 2 * self.waiting.len() + IDLE_KEYS_MAX {
            self.queues.retain(|_, queue| !queue.items.is_empty());
        }
        let queue = self.queues.entry(key).or_insert_with(|| Queue {
            start_tag: Duration::ZERO,
            items: VecDeque::new(),
        });
        if queue.items.is_empty() {
            queue.start_tag = queue.start_tag.max(self.virtual_time);
        } else {
            self.waiting.remove(&(queue.start_tag, key));
        }
        let result = change(queue);
        if queue.items.is_empty() {
            queue.items.shrink_to(1);
        } else {
            self.waiting.insert((queue.start_tag, key));
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves two permanently backlogged keys for one second. Returns the milliseconds that each
    /// used.
    fn serve(queue: &mut FairQueue<usize, ()>, costs_ms: [u64; 2]) -> [u64; 2] {
        let mut used_ms = [0, 0];
        queue.push(0, ());
        queue.push(1, ());
        while used_ms[0] + used_ms[1] < 1_000 {
            let key = queue.next_key().unwrap();
            queue.push(key, ());
            queue.pop(key);
            queue.charge(key, Duration::from_millis(costs_ms[key]));
            used_ms[key] += costs_ms[key];
        }
        used_ms
    }

    #[test]
    fn keys_get_equal_time_whatever_their_items_cost() {
        assert_eq!(serve(&mut FairQueue::default(), [10, 1]), [500, 500]);
    }

    #[test]
    fn uncontended_time_is_charged_only_up_to_the_debt_cap() {
        let mut queue = FairQueue::default();
        queue.charge(0, Duration::from_secs(3_600));
        assert_eq!(serve(&mut queue, [1, 1]), [450, 550]);
    }

    #[test]
    fn idle_keys_take_bounded_memory() {
        let mut queue = FairQueue::default();
        queue.push(0, ());
        for key in 1..100_000 {
            queue.charge(key, ITEM_TIME_MIN);
        }
        assert!(queue.queues.len() <= IDLE_KEYS_MAX + 3);
        assert_eq!(queue.pop(0), Some(()));
    }
}
