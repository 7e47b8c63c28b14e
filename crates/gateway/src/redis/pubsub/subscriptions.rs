//! `SUBSCRIBE`, `UNSUBSCRIBE`, and their pattern variants.
//!
//! Confirmations share a queue with messages, so a client receives a channel's messages only
//! between the subscribe and unsubscribe confirmations. Keyspace notification channels are fed by
//! watches.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::redis::from_text;
use quorate_notify::{Event, Target, Watch};
use quorate_protocol::Rejection;
use quorate_redis::{Budget, DATABASES, Error, Pattern, Reply};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::channels::{ChannelRegistry, WAIT_TIMEOUT, parse_channel_name};
use super::keyspace::{keyspace_channel_prefix, parse_keyspace_target};
use super::receivers::{SubscriptionKey, TENANT_STEPS};
use super::subscriber::{PayloadPermit, Subscriber, Subscription};
use super::tenants::FIRST_PATTERN;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::databases::bucket_name;
use crate::redis::store::errors::error_from_rejection;
use crate::shared::access::RestrictedBackend;
use crate::shared::notify::ReadinessCheck;
use crate::shared::resource_pool::{ClientAddress, QuotaKey};

/// The maximum number of subscriptions per connection.
const NAMES_MAX: usize = 1 << 16;
/// The memory charged per subscription.
const NAME_BYTES: usize = 512;
/// The memory charged per byte of a subscribed pattern.
const PATTERN_FACTOR: usize = 80;
/// The CPU throttle units charged for handling one channel, pattern or keyspace event.
const NAME_STEPS: usize = 1 << 10;
/// The CPU throttle units charged for starting or stopping a watch.
const WATCH_STEPS: usize = 8 << 10;

/// A connection's subscriptions, which are cancelled on drop.
pub(crate) struct Subscriptions {
    channels: Arc<ChannelRegistry>,
    pub(crate) subscriber: Arc<Subscriber>,
    /// The subscriber id. It differs from the connection id, because old subscriptions are removed
    /// asynchronously after `RESET`.
    id: i64,
    /// The connection's keys in the frontend's subscription table, each with its number of watches.
    keys: BTreeMap<SubscriptionKey, usize>,
    /// The total number of watches.
    watches: usize,
    /// The subscriptions that the current command is adding, by channel or pattern.
    pending: BTreeMap<Bytes, PendingSubscription>,
    readiness: ReadinessCheck,
    /// The tokens that are charged for the watches' reads. A later `AUTH` does not change them.
    watch_tokens: BTreeMap<QuotaKey, RestrictedBackend>,
}

/// A subscription that is not confirmed yet, and its watches with their databases.
type PendingSubscription = (Subscription, Vec<(u16, Watch)>);

/// Waits until the subscriber's throttle admits the work for one channel or pattern and `watches`
/// watches.
async fn wait_for_throttle(subscriber: &Subscriber, watches: usize) {
    let steps = NAME_STEPS + watches * WATCH_STEPS;
    subscriber.account.throttle.acquire_time_slice(steps).await;
}

/// Drops subscriptions that were never confirmed.
async fn discard_pending_subscriptions(pending: &mut BTreeMap<Bytes, PendingSubscription>) {
    while let Some((_, (subscription, watches))) = pending.pop_first() {
        wait_for_throttle(&subscription.subscriber, watches.len()).await;
    }
}

/// Skips the initial values of a new watch, until it is ready to report changes.
async fn skip_initial_values(subscriber: &Subscriber, watch: &mut Watch) -> Result<(), Error> {
    loop {
        wait_for_throttle(subscriber, 0).await;
        let event = timeout(WAIT_TIMEOUT, watch.next())
            .await
            .map_err(|_| Error::Loading("timed out initializing keyspace notifications".into()))?
            .map_err(|error| error_from_rejection(&Rejection::from(error), false))?;
        if event == Event::Ready {
            return Ok(());
        }
    }
}

/// Turns the changes of a watch into messages for a subscription.
async fn forward_keyspace_events(
    channels: Arc<ChannelRegistry>,
    subscriber: Arc<Subscriber>,
    key: SubscriptionKey,
    database: u16,
    mut watch: Watch,
) {
    let account = &subscriber.account;
    loop {
        let (changed, event) = match watch.next().await {
            Ok(Event::Key(changed, value)) => (changed, value.map_or("del", |_| "set")),
            Ok(Event::Ready) => continue,
            Err(error) => return subscriber.close(Error::TooLarge, &error.to_string()),
        };
        wait_for_throttle(&subscriber, 0).await;
        let channel = Bytes::from(
            [
                keyspace_channel_prefix(database),
                from_text(&changed).into(),
            ]
            .concat(),
        );
        let mut budget = Budget::with_steps(TENANT_STEPS);
        let table = channels.table();
        if let Some(subscription) = table.tenants.get(&account.quota_key, &key)
            && subscription.matches(database, &channel, &mut budget)
        {
            subscription.send(&channel, &event.into(), &PayloadPermit::new());
        }
        account.throttle.charge(TENANT_STEPS - budget.steps());
    }
}

impl Subscriptions {
    pub(crate) fn new(
        channels: &Arc<ChannelRegistry>,
        caller: &ClientContext,
        client: ClientAddress,
        id: i64,
    ) -> Subscriptions {
        let account = channels.accounts.account_for(&caller.backend);
        Subscriptions {
            channels: Arc::clone(channels),
            id,
            subscriber: Arc::new(Subscriber::new(caller, client, account)),
            keys: BTreeMap::new(),
            watches: 0,
            pending: BTreeMap::new(),
            readiness: ReadinessCheck::default(),
            watch_tokens: BTreeMap::new(),
        }
    }

    /// Applies the roles of the caller's token to the subscriber and to its tenant.
    pub(crate) fn authorize(&self, caller: &ClientContext) {
        self.subscriber.authorize(caller);
        let mut table = self.channels.table();
        table.tenants.on_authorized(&self.subscriber);
    }

    /// Disconnects a keyspace subscriber that would miss changes, because its node is not ready or
    /// the token it subscribed with is no longer valid.
    pub(crate) fn check_readiness(&mut self, caller: &ClientContext) {
        if self.watches == 0 {
            self.watch_tokens.clear();
        } else if self
            .watch_tokens
            .values()
            .any(|backend| backend.token_error().is_some())
        {
            let reason = "access token used to subscribe is no longer valid";
            self.subscriber.close(Error::NoAuth, reason);
        }
        if let (Err(reason), 1..) = (self.readiness.check(&caller.backend), self.watches) {
            let reason = format!("keyspace notifications unavailable: node is not ready: {reason}");
            self.subscriber.close(Error::Unavailable, &reason);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn send_confirmation(&self, command: &'static str, name: Reply) {
        let elements = vec![Reply::bulk(command), name, Reply::count(self.keys.len())];
        self.subscriber.push(elements, 0);
    }

    /// `SUBSCRIBE` or `PSUBSCRIBE`. On error, none of the new subscriptions is added.
    pub(crate) async fn add(
        &mut self,
        caller: &ClientContext,
        command: &'static str,
        names: &[Bytes],
    ) -> Result<(), Error> {
        if self.keys.len() + names.len() > NAMES_MAX {
            let reason = format!("too many subscriptions (limit {NAMES_MAX} per connection)");
            return Err(Error::TooLarge(reason.into()));
        }
        self.authorize(caller);
        if !(0..DATABASES).any(|database| self.subscriber.may_read(database)) {
            caller.check_reads()?;
        }
        let is_pattern = command == "psubscribe";
        if let Err(error) = self.prepare_subscriptions(caller, names, is_pattern).await {
            discard_pending_subscriptions(&mut self.pending).await;
            return Err(error);
        }
        for name in names {
            let pending = self.pending.remove(name);
            let count = pending.as_ref().map_or(0, |(_, watches)| watches.len());
            wait_for_throttle(&self.subscriber, count).await;
            // Hold the table lock, which delivery also needs, so that no message can overtake the
            // confirmation.
            let mut table = self.channels.table();
            if let Some((mut subscription, watches)) = pending {
                let key = (is_pattern, subscription.name.clone(), self.id);
                for (database, watch) in watches {
                    let channels = self.channels.clone();
                    let subscriber = self.subscriber.clone();
                    let report =
                        forward_keyspace_events(channels, subscriber, key.clone(), database, watch);
                    subscription.reporters.spawn(report);
                }
                self.watches += count;
                self.keys.insert(key.clone(), count);
                let quota_key = &self.subscriber.account.quota_key;
                table.tenants.insert(key, subscription, |has_messages| {
                    self.channels.spawn_delivery(quota_key, has_messages)
                });
            }
            self.send_confirmation(command, Reply::Bulk(name.clone()));
        }
        Ok(())
    }

    /// Adds the new channels or patterns to `pending`. Validates and charges all of them before
    /// reading any key.
    async fn prepare_subscriptions(
        &mut self,
        caller: &ClientContext,
        names: &[Bytes],
        is_pattern: bool,
    ) -> Result<(), Error> {
        let subscriber = &self.subscriber;
        let account = &self.subscriber.account;
        let mut wanted: BTreeMap<Target, Vec<(Bytes, Vec<u16>)>> = BTreeMap::new();
        for name in names {
            let name = parse_channel_name(name)?;
            let bytes = NAME_BYTES + name.len() * if is_pattern { PATTERN_FACTOR } else { 1 };
            account
                .throttle
                .acquire_time_slice(NAME_STEPS + bytes)
                .await;
            let key = (is_pattern, name.clone(), self.id);
            if self.keys.contains_key(&key) || self.pending.contains_key(&name) {
                continue;
            }
            let mut memory = account.memory_permit();
            if !memory.grow(bytes) {
                let reason = "client subscription memory limit exceeded";
                return Err(Error::OutOfMemory(reason.into()));
            }
            let (databases, target) = parse_keyspace_target(&name, is_pattern)?.unzip();
            let mut databases = databases.unwrap_or_else(|| (0..DATABASES).collect());
            databases.retain(|database| subscriber.may_read(*database));
            let selected = databases.iter().find(|n| **n == caller.database);
            let Some(&database) = selected.or(databases.first()) else {
                let reason = "permission denied: no read access to this channel's database";
                return Err(Error::NoPermission(reason.into()));
            };
            let pattern = is_pattern.then(|| Pattern::new(&name, &mut Budget::new(0)));
            let subscription = Subscription {
                subscriber: Arc::clone(subscriber),
                name: name.clone(),
                database,
                pattern: pattern.transpose()?.map(Arc::new),
                reporters: JoinSet::new(),
                _memory: memory,
            };
            self.pending
                .insert(name.clone(), (subscription, Vec::new()));
            if let Some(target) = target {
                wanted.entry(target).or_default().push((name, databases));
            }
        }
        for (target, names) in wanted {
            self.start_watches(caller, target, &names).await?;
        }
        self.channels.ensure_feed().await.map(drop)
    }

    /// Starts the watches of pending subscriptions that have the same key or prefix. They start
    /// together so that they can share their initial listings.
    async fn start_watches(
        &mut self,
        caller: &ClientContext,
        target: Target,
        names: &[(Bytes, Vec<u16>)],
    ) -> Result<(), Error> {
        let ready = caller.backend.ready();
        ready.map_err(|reason| Error::Loading(reason.into()))?;
        self.watch_tokens
            .insert(caller.backend.quota_key(), caller.backend.clone());
        let subscriber = &self.subscriber;
        let quotas = &caller.context.quotas;
        let budget = || subscriber.account.budget(&caller.backend, quotas);
        for (name, databases) in names {
            wait_for_throttle(subscriber, databases.len()).await;
            let (_, watches) = self.pending.get_mut(name).expect("the name is pending");
            for database in databases {
                let bucket = bucket_name(*database);
                let mut watch = self.channels.watches.watch(&bucket, target.clone(), budget);
                let reserved = watch.reserve();
                reserved.map_err(|error| Error::OutOfMemory(error.to_string().into()))?;
                watches.push((*database, watch));
            }
        }
        for (name, _) in names {
            let (_, watches) = self.pending.get_mut(name).expect("the name is pending");
            for (_, watch) in watches {
                skip_initial_values(subscriber, watch).await?;
            }
        }
        Ok(())
    }

    /// `UNSUBSCRIBE` or `PUNSUBSCRIBE`. Without names, cancels all channel or all pattern
    /// subscriptions, respectively.
    pub(crate) async fn remove(&mut self, command: &'static str, names: &[Bytes]) {
        let is_pattern = command == "punsubscribe";
        let mut names = names.to_vec();
        if names.is_empty() {
            let all = if is_pattern {
                self.keys.range(FIRST_PATTERN..)
            } else {
                self.keys.range(..FIRST_PATTERN)
            };
            names.extend(all.map(|((_, name, _), _)| name.clone()));
        }
        if names.is_empty() {
            self.send_confirmation(command, Reply::Nil);
        }
        for name in names {
            let key = (is_pattern, name, self.id);
            let subscriber = &self.subscriber;
            let watches = self.keys.remove(&key).unwrap_or(0);
            self.watches -= watches;
            unsubscribe(&self.channels, subscriber, &key);
            self.send_confirmation(command, Reply::Bulk(key.1));
            wait_for_throttle(subscriber, watches).await;
        }
    }
}

fn unsubscribe(channels: &ChannelRegistry, subscriber: &Subscriber, key: &SubscriptionKey) {
    let mut table = channels.table();
    table.tenants.remove(&subscriber.account.quota_key, key);
}

/// The subscriptions of a closed connection, which a task removes in time slices. If the runtime
/// drops that task, the remainder is removed immediately.
struct ClosedSubscriptions {
    channels: Arc<ChannelRegistry>,
    subscriber: Arc<Subscriber>,
    keys: BTreeMap<SubscriptionKey, usize>,
}

impl Drop for ClosedSubscriptions {
    fn drop(&mut self) {
        for key in self.keys.keys() {
            unsubscribe(&self.channels, &self.subscriber, key);
        }
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        self.subscriber.stop_delivery();
        let mut pending = std::mem::take(&mut self.pending);
        let mut closed = ClosedSubscriptions {
            channels: Arc::clone(&self.channels),
            subscriber: Arc::clone(&self.subscriber),
            keys: std::mem::take(&mut self.keys),
        };
        let removing = async move {
            discard_pending_subscriptions(&mut pending).await;
            while let Some((key, watches)) = closed.keys.pop_first() {
                unsubscribe(&closed.channels, &closed.subscriber, &key);
                wait_for_throttle(&closed.subscriber, watches).await;
            }
        };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(removing);
        }
    }
}
