//! A copy of a frontend's subscriptions, in which `PUBLISH` counts receivers from any thread.
//!
//! The subscription table is locked during matching and delivery, so colocated nodes must not use
//! it. The locks here are only held to copy or change pointers. Publishers match a snapshot without
//! a lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use quorate_notify::Throttle;
use quorate_redis::{Budget, Pattern};

use super::subscriber::{Subscriber, Subscription};
use crate::shared::resource_pool::QuotaKey;

/// The work budget for matching one message against one tenant's patterns, about a millisecond.
pub(super) const TENANT_STEPS: usize = 1 << 19;
/// The work budget charged for passing a message to one tenant or subscriber.
pub(super) const SEND_STEPS: usize = 4 * Budget::STEPS_PER_ITEM;

/// Identifies a subscription: whether it is a pattern, the channel or pattern, and the subscriber
/// id.
pub(super) type SubscriptionKey = (bool, Bytes, i64);

/// A channel and a tenant that subscribes to it. `None` stands for any pattern.
pub(super) type GroupId = (Option<Bytes>, QuotaKey);

/// A tenant's subscriptions to one channel, or to all its patterns.
#[derive(Clone)]
struct Group {
    /// A bit for each database that the tenant may read.
    readable: Arc<AtomicU16>,
    members: BTreeMap<SubscriptionKey, (Arc<Subscriber>, Option<Arc<Pattern>>)>,
}

impl Group {
    /// Returns how many subscriptions match a message, and the work budget spent.
    fn count(&self, database: u16, channel: &[u8]) -> (usize, usize) {
        let mut budget = Budget::with_steps(TENANT_STEPS);
        let matching = self.members.values().filter(|(subscriber, pattern)| {
            subscriber.wants(pattern.as_deref(), database, channel, &mut budget)
        });
        let count = matching.count();
        let visits = self.members.len() * Budget::STEPS_PER_NAME;
        (count, visits + TENANT_STEPS - budget.steps())
    }
}

/// The subscriptions of one frontend. A group is copied if it changes while a publisher reads it.
#[derive(Default)]
pub(super) struct Receivers(Mutex<BTreeMap<GroupId, Arc<Group>>>);

impl Receivers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<Group>>> {
        // Nothing panics or blocks under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a subscription. `readable` has a bit for each database that its tenant may read.
    pub(super) fn insert(
        &self,
        id: GroupId,
        key: SubscriptionKey,
        subscription: &Subscription,
        readable: &Arc<AtomicU16>,
    ) {
        let member = (
            Arc::clone(&subscription.subscriber),
            subscription.pattern.clone(),
        );
        let mut groups = self.lock();
        let group = groups.entry(id).or_insert_with(|| {
            Arc::new(Group {
                readable: Arc::clone(readable),
                members: BTreeMap::new(),
            })
        });
        Arc::make_mut(group).members.insert(key, member);
    }

    pub(super) fn remove(&self, id: &GroupId, key: &SubscriptionKey) {
        let mut groups = self.lock();
        if let Some(group) = groups.get_mut(id) {
            Arc::make_mut(group).members.remove(key);
            if group.members.is_empty() {
                groups.remove(id);
            }
        }
    }

    /// Returns the groups that may match a message.
    fn snapshot(&self, database: u16, channel: &Bytes) -> Vec<Arc<Group>> {
        let groups = self.lock();
        let candidates = [Some(channel.clone()), None].into_iter().flat_map(|name| {
            let rest = groups.range((name.clone(), QuotaKey::Local)..);
            rest.map_while(move |((other, _), group)| (*other == name).then_some(group))
        });
        candidates
            .filter(|group| group.readable.load(Ordering::Relaxed) & (1 << database) != 0)
            .cloned()
            .collect()
    }
}

/// The subscriptions of a machine's running frontends.
#[derive(Default)]
pub(crate) struct MachineChannels(Mutex<Arc<[Weak<Receivers>]>>);

impl MachineChannels {
    fn lock(&self) -> MutexGuard<'_, Arc<[Weak<Receivers>]>> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a frontend, and forgets those that have stopped.
    pub(super) fn add_frontend(&self) -> Arc<Receivers> {
        let receivers = Arc::default();
        let mut all = self.lock();
        let running = all.iter().filter(|other| other.strong_count() > 0);
        *all = running
            .cloned()
            .chain([Arc::downgrade(&receivers)])
            .collect();
        receivers
    }

    /// Returns how many subscriptions match a message. Charges the work to the publisher's
    /// `throttle`.
    pub(super) async fn count_receivers(
        &self,
        database: u16,
        channel: &Bytes,
        throttle: &Throttle,
    ) -> usize {
        let frontends = Arc::clone(&self.lock());
        let running = frontends.iter().filter_map(Weak::upgrade);
        let groups: Vec<_> = running
            .flat_map(|receivers| receivers.snapshot(database, channel))
            .collect();
        let mut total = 0;
        for group in groups {
            throttle.acquire_time_slice(0).await;
            let (count, steps) = group.count(database, channel);
            throttle.charge(steps + (1 + count) * SEND_STEPS);
            total += count;
        }
        total
    }
}
