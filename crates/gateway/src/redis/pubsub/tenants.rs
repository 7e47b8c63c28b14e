//! The subscription table of a frontend, with fair queuing of messages between tenants.
//!
//! A *tenant* is a credential, or the client address if there is no credential. Each tenant has its
//! own message queue, and one task that matches the messages and delivers them to its subscribers.
//! A tenant with expensive subscriptions therefore delays only its own messages. When queue memory
//! is exhausted, the longest queue is dropped and its subscribers are disconnected.

use std::collections::btree_map::Range;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use quorate_protocol::SubscriptionFilter;
use quorate_redis::{Budget, Error, Pattern, Reply};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use super::keyspace::keyspace_channel_database;
use super::receivers::{GroupId, Receivers, SEND_STEPS, SubscriptionKey, TENANT_STEPS};
use super::subscriber::{PayloadPermit, Subscriber, Subscription};
use crate::shared::resource_pool::{QuotaKey, ResourcePermit, ResourcePool};

/// The memory charged per message, in addition to its channel and payload.
const MESSAGE_BYTES: usize = 256;
/// The memory charged per entry in a tenant's message queue.
const PLACE_BYTES: usize = 16;

/// A key that sorts after all channel subscriptions, and before all pattern subscriptions.
pub(super) const FIRST_PATTERN: SubscriptionKey = (true, Bytes::new(), 0);
/// Channels or patterns, each with its number of subscribers.
pub(super) type SubscriberCounts = Vec<(Bytes, u32)>;

/// All subscriptions of a frontend.
pub(super) struct TenantRegistry {
    all: HashMap<QuotaKey, Tenant>,
    /// The tenants that subscribe to each channel. `None` stands for any pattern.
    index: BTreeSet<GroupId>,
    receivers: Arc<Receivers>,
    /// The memory pool for all queues. A message is charged once, because the queues share it.
    memory: Arc<ResourcePool>,
}

struct Tenant {
    subscriptions: BTreeMap<SubscriptionKey, Subscription>,
    /// A bit for each database that any of the tenant's subscribers may read, or could read before.
    readable: Arc<AtomicU16>,
    queue: VecDeque<Arc<Message>>,
    queue_bytes: usize,
    has_messages: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

struct Message {
    database: u16,
    channel: Bytes,
    payload: Bytes,
    bytes: usize,
    _memory: ResourcePermit,
}

/// The channel of a subscription in [`TenantRegistry::index`].
fn channel_index_key(key: &SubscriptionKey) -> Option<Bytes> {
    let (is_pattern, name, _) = key;
    (!is_pattern).then(|| name.clone())
}

impl Tenant {
    fn start(spawn: impl FnOnce(Arc<Notify>) -> JoinHandle<()>) -> Tenant {
        let has_messages = Arc::new(Notify::new());
        Tenant {
            subscriptions: BTreeMap::new(),
            readable: Arc::default(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            _task: AbortOnDropHandle::new(spawn(Arc::clone(&has_messages))),
            has_messages,
        }
    }

    fn allow_reads_of(&self, subscriber: &Subscriber) {
        let databases = subscriber.readable_databases();
        self.readable.fetch_or(databases, Ordering::Relaxed);
    }

    fn may_read(&self, database: u16) -> bool {
        self.readable.load(Ordering::Relaxed) & (1 << database) != 0
    }

    /// Returns the subscriptions to a channel, or all pattern subscriptions if `channel` is `None`.
    fn subscriptions_to(
        &self,
        channel: Option<&Bytes>,
    ) -> Range<'_, SubscriptionKey, Subscription> {
        let Some(name) = channel else {
            return self.subscriptions.range(FIRST_PATTERN..);
        };
        let key = |id| (false, name.clone(), id);
        self.subscriptions.range(key(0)..=key(i64::MAX))
    }

    /// Returns the subscriptions that match a message, and the work budget spent on matching.
    fn matching_subscriptions(
        &self,
        database: u16,
        channel: &Bytes,
    ) -> (Vec<&Subscription>, usize) {
        let mut budget = Budget::with_steps(TENANT_STEPS);
        let mut found = Vec::new();
        let mut steps = 0;
        for (_, subscription) in self
            .subscriptions_to(Some(channel))
            .chain(self.subscriptions_to(None))
        {
            steps += Budget::STEPS_PER_NAME;
            if subscription.matches(database, channel, &mut budget) {
                found.push(subscription);
            }
        }
        steps += TENANT_STEPS - budget.steps() + (1 + found.len()) * SEND_STEPS;
        (found, steps)
    }

    /// Delivers the oldest queued message, and returns the work budget spent.
    fn deliver_next(&mut self) -> Option<usize> {
        let Some(message) = self.queue.pop_front() else {
            self.queue.shrink_to_fit();
            return None;
        };
        self.queue_bytes -= message.bytes;
        let (receivers, steps) = self.matching_subscriptions(message.database, &message.channel);
        let paid = PayloadPermit::new();
        for subscription in receivers {
            subscription.send(&message.channel, &message.payload, &paid);
        }
        Some(steps + message.bytes)
    }

    fn drop_queue(&mut self) {
        self.queue = VecDeque::new();
        self.queue_bytes = 0;
        self.readable.store(0, Ordering::Relaxed);
        for subscription in self.subscriptions.values() {
            let reason = "per-client message delivery limit exceeded";
            subscription.subscriber.close(Error::OutOfMemory, reason);
        }
    }
}

impl TenantRegistry {
    pub(super) fn new(queue_bytes_max: usize, receivers: Arc<Receivers>) -> TenantRegistry {
        TenantRegistry {
            all: HashMap::new(),
            index: BTreeSet::new(),
            receivers,
            memory: ResourcePool::new(queue_bytes_max, 0, 0, None),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn get(&self, quota_key: &QuotaKey, key: &SubscriptionKey) -> Option<&Subscription> {
        self.all.get(quota_key)?.subscriptions.get(key)
    }

    /// Returns the subscriber of each subscription.
    pub(super) fn subscribers(&self) -> impl Iterator<Item = &Subscriber> {
        self.all
            .values()
            .flat_map(|tenant| tenant.subscriptions.values())
            .map(|subscription| &*subscription.subscriber)
    }

    /// Delivers a tenant's oldest message, and returns the work budget spent.
    pub(super) fn deliver_next(&mut self, quota_key: &QuotaKey) -> Option<usize> {
        self.all.get_mut(quota_key)?.deliver_next()
    }

    /// Adds a subscription. For a new tenant, `spawn` starts the delivery task, which must call
    /// [`TenantRegistry::deliver_next`] when it is notified.
    pub(super) fn insert(
        &mut self,
        key: SubscriptionKey,
        subscription: Subscription,
        spawn: impl FnOnce(Arc<Notify>) -> JoinHandle<()>,
    ) {
        let subscriber = &subscription.subscriber;
        let quota_key = subscriber.account.quota_key.clone();
        let group = (channel_index_key(&key), quota_key.clone());
        self.index.insert(group.clone());
        let tenant = self
            .all
            .entry(quota_key)
            .or_insert_with(|| Tenant::start(spawn));
        tenant.allow_reads_of(subscriber);
        self.receivers
            .insert(group, key.clone(), &subscription, &tenant.readable);
        tenant.subscriptions.insert(key, subscription);
    }

    /// Extends the tenant's readable databases after a subscriber has authenticated with a new
    /// token.
    pub(super) fn on_authorized(&mut self, subscriber: &Subscriber) {
        if let Some(tenant) = self.all.get_mut(&subscriber.account.quota_key) {
            tenant.allow_reads_of(subscriber);
        }
    }

    pub(super) fn remove(&mut self, quota_key: &QuotaKey, key: &SubscriptionKey) {
        let Some(tenant) = self.all.get_mut(quota_key) else {
            return;
        };
        let group = (channel_index_key(key), quota_key.clone());
        self.receivers.remove(&group, key);
        tenant.subscriptions.remove(key);
        if tenant.subscriptions_to(group.0.as_ref()).next().is_none() {
            self.index.remove(&group);
        }
        if tenant.subscriptions.is_empty() {
            self.all.remove(quota_key);
        }
    }

    /// Returns the tenants that subscribe to a channel, or to any pattern if `channel` is `None`.
    fn subscribed_tenants(&self, channel: Option<Bytes>) -> impl Iterator<Item = &QuotaKey> {
        let rest = self.index.range((channel.clone(), QuotaKey::Local)..);
        rest.map_while(move |(name, quota_key)| (*name == channel).then_some(quota_key))
    }

    /// Returns the tenants that may have a subscription that matches a message.
    fn candidate_tenants(&self, database: u16, channel: &Bytes) -> BTreeSet<QuotaKey> {
        self.subscribed_tenants(Some(channel.clone()))
            .chain(self.subscribed_tenants(None))
            .filter(|quota_key| self.all[*quota_key].may_read(database))
            .cloned()
            .collect()
    }

    /// Adds a message to the queues of all tenants that may match it. Returns the work budget
    /// spent.
    pub(super) fn enqueue(&mut self, database: u16, channel: Bytes, payload: Bytes) -> usize {
        let recipients = self.candidate_tenants(database, &channel);
        // Ignore keyspace channels of other databases: a client with a certificate can append any
        // channel name to its own database's messages.
        if recipients.is_empty()
            || keyspace_channel_database(&channel).is_some_and(|named| named != database)
        {
            return SEND_STEPS;
        }
        let bytes = MESSAGE_BYTES + channel.len() + payload.len();
        let mut memory = self.memory.permit_for_address(None);
        // A message larger than the whole pool is still accepted once all queues are empty.
        while !memory.grow(bytes + recipients.len() * PLACE_BYTES)
            && let Some(longest) = self
                .all
                .values_mut()
                .max_by_key(|tenant| tenant.queue_bytes)
            && longest.queue_bytes > 0
        {
            longest.drop_queue();
        }
        let message = Arc::new(Message {
            database,
            channel,
            payload,
            bytes,
            _memory: memory,
        });
        for quota_key in &recipients {
            if let Some(tenant) = self.all.get_mut(quota_key) {
                tenant.queue.push_back(Arc::clone(&message));
                tenant.queue_bytes += bytes;
                tenant.has_messages.notify_one();
            }
        }
        recipients.len() * SEND_STEPS
    }

    /// Answers a `PUBSUB` query. All readers of the database can see the response, so it reveals
    /// only channels and patterns that belong to this database.
    pub(super) fn count_subscribers(
        &self,
        database: u16,
        filter: &SubscriptionFilter,
        budget: &mut Budget,
    ) -> Result<SubscriberCounts, Error> {
        let tenants = self.all.values().filter(|tenant| tenant.may_read(database));
        let mut ranges = Vec::new();
        let mut pattern = &b"*"[..];
        match filter {
            SubscriptionFilter::Named(names) => {
                for name in names {
                    for quota_key in self.subscribed_tenants(Some(name.clone())) {
                        budget.spend_steps(Budget::STEPS_PER_ITEM)?;
                        ranges.push(self.all[quota_key].subscriptions_to(Some(name)));
                    }
                }
            }
            SubscriptionFilter::Matching(wanted) => {
                ranges.extend(tenants.map(|tenant| tenant.subscriptions.range(..FIRST_PATTERN)));
                pattern = wanted;
            }
            SubscriptionFilter::Patterns => {
                ranges.extend(tenants.map(|tenant| tenant.subscriptions_to(None)))
            }
        }
        let is_named = matches!(filter, SubscriptionFilter::Named(_));
        let pattern = Pattern::new(pattern, budget)?;
        let mut counts = BTreeMap::new();
        for (_, subscription) in ranges.into_iter().flatten() {
            budget.spend_steps(Budget::STEPS_PER_NAME)?;
            // Also count other databases' subscriptions to an ordinary channel that the query
            // names. This reveals nothing new, because `PUBLISH` would return the same count.
            let is_visible = subscription.database == database
                || (is_named && subscription.reporters.is_empty());
            if !is_visible || !subscription.subscriber.may_read(database) {
                continue;
            }
            if let Some(count) = counts.get_mut(&subscription.name) {
                *count += 1;
            } else if pattern.matches(&subscription.name, budget)? {
                budget.spend_bytes(Reply::BYTES + subscription.name.len())?;
                counts.insert(subscription.name.clone(), 1);
            }
        }
        Ok(counts.into_iter().collect())
    }
}
