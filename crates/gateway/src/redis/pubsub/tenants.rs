//! The subscription table of a frontend, with fair queuing of messages between tenants.
//!
//! A *tenant* is a credential, or the address of clients without one. Each tenant has its own
//! queue of messages, and one task that matches them and passes them to its subscribers. So a
//! tenant with expensive subscriptions delays only its own messages. If the queues have no more
//! room, the longest one is dropped, and its subscribers are closed.

use std::collections::btree_map::Range;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::SubscriptionFilter;
use quorate_redis::{Budget, Error, Pattern, Reply};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use super::keyspace::database_in;
use super::subscriber::{PayloadPermit, Subscriber, Subscription};
use crate::shared::resource_pool::{QuotaKey, ResourcePermit, ResourcePool};

/// The steps for the patterns of one tenant and one message. They take about a millisecond.
pub(super) const TENANT_STEPS: usize = 1 << 19;
/// The steps for passing a message to one tenant or subscriber.
const SEND_STEPS: usize = 4 * Budget::STEPS_PER_ITEM;
/// The memory for a message without its channel and payload, and for its place in one queue.
const MESSAGE_BYTES: usize = 256;
const PLACE_BYTES: usize = 16;

/// Whether a subscription has a pattern, its name, and the id of its subscriber.
pub(super) type SubscriptionKey = (bool, Bytes, i64);
/// Sorts after all channels, and before all patterns.
pub(super) const FIRST_PATTERN: SubscriptionKey = (true, Bytes::new(), 0);
/// Channels or patterns, each with its number of subscribers.
pub(super) type SubscriberCounts = Vec<(Bytes, u32)>;

/// All subscriptions of a frontend.
pub(super) struct TenantRegistry {
    all: HashMap<QuotaKey, Tenant>,
    /// The tenants that subscribe to each channel. `None` stands for any pattern.
    index: BTreeSet<(Option<Bytes>, QuotaKey)>,
    /// The memory for all queues. A message counts once, because they share it.
    memory: Arc<ResourcePool>,
}

struct Tenant {
    subscriptions: BTreeMap<SubscriptionKey, Subscription>,
    /// A bit for each database that any of its subscribers may read, or could read before.
    readable: u16,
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
fn indexed(key: &SubscriptionKey) -> Option<Bytes> {
    let (is_pattern, name, _) = key;
    (!is_pattern).then(|| name.clone())
}

impl Tenant {
    fn start(spawn: impl FnOnce(Arc<Notify>) -> JoinHandle<()>) -> Tenant {
        let has_messages = Arc::new(Notify::new());
        Tenant {
            subscriptions: BTreeMap::new(),
            readable: 0,
            queue: VecDeque::new(),
            queue_bytes: 0,
            _task: AbortOnDropHandle::new(spawn(Arc::clone(&has_messages))),
            has_messages,
        }
    }

    fn reads(&self, database: u16) -> bool {
        self.readable & (1 << database) != 0
    }

    /// The subscriptions to a channel. `None` stands for all patterns.
    fn of(&self, channel: Option<&Bytes>) -> Range<'_, SubscriptionKey, Subscription> {
        let Some(name) = channel else {
            return self.subscriptions.range(FIRST_PATTERN..);
        };
        let key = |id| (false, name.clone(), id);
        self.subscriptions.range(key(0)..=key(i64::MAX))
    }

    /// The subscriptions that get a message, and the steps that the search has taken.
    fn receivers(&self, database: u16, channel: &Bytes) -> (Vec<&Subscription>, usize) {
        let (mut budget, mut found, mut steps) = (Budget::of_steps(TENANT_STEPS), Vec::new(), 0);
        for (_, one) in self.of(Some(channel)).chain(self.of(None)) {
            steps += Budget::STEPS_PER_NAME;
            if one.wants(database, channel, &mut budget) {
                found.push(one);
            }
        }
        steps += TENANT_STEPS - budget.steps() + (1 + found.len()) * SEND_STEPS;
        (found, steps)
    }

    /// Delivers the oldest message of the queue, and returns the steps for that.
    fn deliver_next(&mut self) -> Option<usize> {
        let Some(message) = self.queue.pop_front() else {
            self.queue.shrink_to_fit();
            return None;
        };
        self.queue_bytes -= message.bytes;
        let (receivers, steps) = self.receivers(message.database, &message.channel);
        let paid = PayloadPermit::new();
        for one in receivers {
            one.send(&message.channel, &message.payload, &paid);
        }
        Some(steps + message.bytes)
    }

    fn drop_queue(&mut self) {
        (self.queue, self.queue_bytes, self.readable) = (VecDeque::new(), 0, 0);
        for one in self.subscriptions.values() {
            let why = "per-client message delivery limit exceeded";
            one.subscriber.close(Error::OutOfMemory, why);
        }
    }
}

impl TenantRegistry {
    pub(super) fn new(queue_bytes_max: usize) -> TenantRegistry {
        TenantRegistry {
            all: HashMap::new(),
            index: BTreeSet::new(),
            memory: ResourcePool::new(queue_bytes_max, 0, 0, None),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn get(&self, quota_key: &QuotaKey, key: &SubscriptionKey) -> Option<&Subscription> {
        self.all.get(quota_key)?.subscriptions.get(key)
    }

    /// The subscriber of each subscription.
    pub(super) fn subscribers(&self) -> impl Iterator<Item = &Subscriber> {
        let all = self.all.values().flat_map(|one| one.subscriptions.values());
        all.map(|one| &*one.subscriber)
    }

    /// Delivers the oldest message of a tenant, and returns the steps for that.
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
        self.index.insert((indexed(&key), quota_key.clone()));
        let tenant = self.all.entry(quota_key);
        let tenant = tenant.or_insert_with(|| Tenant::start(spawn));
        tenant.readable |= subscriber.readable();
        tenant.subscriptions.insert(key, subscription);
    }

    /// A subscriber has got another token.
    pub(super) fn on_authorized(&mut self, subscriber: &Subscriber) {
        if let Some(tenant) = self.all.get_mut(&subscriber.account.quota_key) {
            tenant.readable |= subscriber.readable();
        }
    }

    pub(super) fn remove(&mut self, quota_key: &QuotaKey, key: &SubscriptionKey) {
        let Some(tenant) = self.all.get_mut(quota_key) else {
            return;
        };
        tenant.subscriptions.remove(key);
        if tenant.of(indexed(key).as_ref()).next().is_none() {
            self.index.remove(&(indexed(key), quota_key.clone()));
        }
        if tenant.subscriptions.is_empty() {
            self.all.remove(quota_key);
        }
    }

    /// The tenants that subscribe to a channel. `None` stands for any pattern.
    fn of(&self, channel: Option<Bytes>) -> impl Iterator<Item = &QuotaKey> {
        let rest = self.index.range((channel.clone(), QuotaKey::Local)..);
        rest.map_while(move |(name, quota_key)| (*name == channel).then_some(quota_key))
    }

    /// The tenants that may want a message.
    pub(super) fn candidates(&self, database: u16, channel: &Bytes) -> BTreeSet<QuotaKey> {
        let all = self.of(Some(channel.clone())).chain(self.of(None));
        let all = all.filter(|quota_key| self.all[*quota_key].reads(database));
        all.cloned().collect()
    }

    /// How many subscriptions of a tenant get a message, and the steps for the search.
    pub(super) fn receivers(
        &self,
        quota_key: &QuotaKey,
        db: u16,
        channel: &Bytes,
    ) -> (usize, usize) {
        let found = self
            .all
            .get(quota_key)
            .map(|one| one.receivers(db, channel));
        found.map_or((0, 0), |(receivers, steps)| (receivers.len(), steps))
    }

    /// Adds a message to the queues. Returns the steps for that.
    pub(super) fn enqueue(&mut self, database: u16, channel: Bytes, payload: Bytes) -> usize {
        let payers = self.candidates(database, &channel);
        // A client with a certificate can append any channel to the messages of its database.
        if payers.is_empty() || database_in(&channel).is_some_and(|own| own != database) {
            return SEND_STEPS;
        }
        let bytes = MESSAGE_BYTES + channel.len() + payload.len();
        let mut memory = self.memory.share(None);
        // A message that is larger than all the memory passes while no other one waits.
        while !memory.grow(bytes + payers.len() * PLACE_BYTES)
            && let Some(longest) = self.all.values_mut().max_by_key(|one| one.queue_bytes)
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
        for quota_key in &payers {
            if let Some(tenant) = self.all.get_mut(quota_key) {
                tenant.queue.push_back(Arc::clone(&message));
                tenant.queue_bytes += bytes;
                tenant.has_messages.notify_one();
            }
        }
        payers.len() * SEND_STEPS
    }

    /// Responds to a question of `PUBSUB`. All readers of the database can see the response, so it
    /// reveals only names that belong to this database.
    pub(super) fn count(
        &self,
        database: u16,
        about: &SubscriptionFilter,
        budget: &mut Budget,
    ) -> Result<SubscriberCounts, Error> {
        let tenants = self.all.values().filter(|one| one.reads(database));
        let (mut ranges, mut pattern) = (Vec::new(), &b"*"[..]);
        match about {
            SubscriptionFilter::Named(names) => {
                for name in names {
                    for quota_key in self.of(Some(name.clone())) {
                        budget.spend_steps(Budget::STEPS_PER_ITEM)?;
                        ranges.push(self.all[quota_key].of(Some(name)));
                    }
                }
            }
            SubscriptionFilter::Matching(wanted) => {
                ranges.extend(tenants.map(|one| one.subscriptions.range(..FIRST_PATTERN)));
                pattern = wanted;
            }
            SubscriptionFilter::Patterns => ranges.extend(tenants.map(|one| one.of(None))),
        }
        let is_named = matches!(about, SubscriptionFilter::Named(_));
        let (pattern, mut counts) = (Pattern::new(pattern, budget)?, BTreeMap::new());
        for (_, one) in ranges.into_iter().flatten() {
            budget.spend_steps(Budget::STEPS_PER_NAME)?;
            // For an ordinary channel, `PUBLISH` in this database would return the same count.
            let is_visible = one.database == database || (is_named && one.reporters.is_empty());
            if !is_visible || !one.subscriber.reads(database) {
                continue;
            }
            if let Some(count) = counts.get_mut(&one.name) {
                *count += 1;
            } else if pattern.matches(&one.name, budget)? {
                budget.spend_bytes(Reply::BYTES + one.name.len())?;
                counts.insert(one.name.clone(), 1);
            }
        }
        Ok(counts.into_iter().collect())
    }
}
