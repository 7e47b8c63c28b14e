//! Start-time fair queueing (Goyal, Vin and Cheng, 1996), by the time of a thread.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A key is at most this far ahead of the virtual time. Otherwise a key that has had the thread to
/// itself would starve when a second one arrives.
const DEBT_MAX: Duration = Duration::from_millis(100);

/// The least charge for an item. Keys whose items are free are served round-robin.
const ITEM_TIME_MIN: Duration = Duration::from_micros(1);

/// Keys without items are forgotten when they are this many more than the keys with items.
const IDLE_KEYS_MAX: usize = 1024;

/// One FIFO queue for each key. The next key is the one that has used the least time.
///
/// The time of an item is not known in advance, so the caller [charges](FairQueue::charge) it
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
    /// The keys with items, by their start tags.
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
    /// The number of items of all keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no key has an item.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of items of one key.
    #[must_use]
    pub fn len_of(&self, key: K) -> usize {
        self.queues.get(&key).map_or(0, |queue| queue.items.len())
    }

    /// The key whose turn it is. `None` if there are no items.
    #[must_use]
    pub fn next_key(&self) -> Option<K> {
        self.waiting.first().map(|(_, key)| *key)
    }

    /// The oldest item of each key.
    pub fn heads(&self) -> impl Iterator<Item = (K, &T)> {
        let keys = self.waiting.iter().map(|(_, key)| *key);
        keys.map(|key| (key, &self.queues[&key].items[0]))
    }

    /// Appends an item to the queue of a key.
    pub fn push(&mut self, key: K, item: T) {
        self.len += 1;
        self.update(key, |queue| queue.items.push_back(item));
    }

    /// Takes the oldest item of a key, whether it is the key's turn or not.
    pub fn pop(&mut self, key: K) -> Option<T> {
        self.take(key, VecDeque::pop_front)
    }

    /// Like [`FairQueue::pop`], for the newest item.
    pub fn pop_newest(&mut self, key: K) -> Option<T> {
        self.take(key, VecDeque::pop_back)
    }

    fn take(&mut self, key: K, pop: fn(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        if let Some((lowest, _)) = self.waiting.first() {
            self.virtual_time = *lowest;
        }
        let item = self.update(key, |queue| pop(&mut queue.items))?;
        self.len -= 1;
        self.charge(key, ITEM_TIME_MIN);
        Some(item)
    }

    /// Counts time that was used for a key, also if its item never had to wait.
    pub fn charge(&mut self, key: K, took: Duration) {
        let latest = self.virtual_time + DEBT_MAX;
        self.update(key, |queue| {
            queue.start_tag = latest.min(queue.start_tag + took);
        });
    }

    /// Changes the queue of a key, and keeps `waiting` in order.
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

    /// Serves two keys that always have items, for a second. Returns the milliseconds of each.
    fn serve(queue: &mut FairQueue<usize, ()>, costs_ms: [u64; 2]) -> [u64; 2] {
        let mut used_ms = [0, 0];
        (0..2).for_each(|key| queue.push(key, ()));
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
    fn the_time_that_a_key_had_alone_hardly_counts() {
        let mut queue = FairQueue::default();
        queue.charge(0, Duration::from_secs(3_600));
        assert_eq!(serve(&mut queue, [1, 1]), [450, 550]);
    }

    #[test]
    fn idle_keys_take_bounded_memory() {
        let mut queue = FairQueue::default();
        queue.push(0, ());
        (1..100_000).for_each(|key| queue.charge(key, ITEM_TIME_MIN));
        assert!(queue.queues.len() <= IDLE_KEYS_MAX + 3);
        assert_eq!(queue.pop(0), Some(()));
    }
}
