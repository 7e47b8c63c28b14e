//! Cluster-wide pub/sub: `PUBLISH`, the fan-out of messages, and scatter-gather for `PUBSUB`.
//!
//! While a frontend has subscribers, it polls all nodes for the messages of all databases. One task
//! forwards the messages to the tenants' queues. It also responds to `PUBSUB` queries, which are
//! distributed like messages.
//!
//! Each frontend of a machine has its own feed and subscribers, so a node's failure affects only
//! its own connections. `PUBLISH` also counts the subscribers of the colocated nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_notify::{ClusterClient, Feed, FeedEvent, Throttle, WatchRegistry};
use quorate_protocol::{
    Notification, NotifyAction, Rejection, Response, SubscriptionFilter, Topic,
};
use quorate_redis::{Arguments, Budget, DATABASES, Error, Reply};
use quorate_ring::NodeId;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};

use super::keyspace::keyspace_channel_database;
use super::receivers::MachineChannels;
use super::tenants::{SubscriberCounts, TenantRegistry};
use crate::redis::budget::{YieldBudget, command_bytes};
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::random_u64;
use crate::redis::store::databases::bucket_name;
use crate::redis::store::errors::error_from_rejection;
use crate::shared::limits::Limits;
use crate::shared::notify::WatchUsageTracker;
use crate::shared::resource_pool::QuotaKey;

/// The maximum channel name length in bytes, enough for the keyspace channel of the longest key.
const NAME_BYTES_MAX: usize = 2 << 10;
/// How long a command waits for the message feed or a watch to start. An unresponsive node delays
/// the start by 4 s.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the message feed keeps running after the last subscription ends, because Celery
/// subscribes anew for each task.
const LINGER_TIME: Duration = Duration::from_secs(60);
/// How long `PUBSUB` waits for other frontends. A stopped frontend remains registered for 3 s.
const COUNTS_TIME: Duration = Duration::from_secs(2);
/// The maximum size of a `PUBSUB` query, which competes with messages for buffer space.
const QUERY_BYTES_MAX: usize = 64 << 10;
/// The maximum size of one frontend's response to a `PUBSUB` query. Responses compete with messages
/// for buffer space.
const COUNTS_BYTES_MAX: usize = 1 << 20;
/// The maximum number of concurrent `PUBSUB` commands per frontend. One credential can run half of
/// them.
const QUERIES_MAX: usize = 32;
/// The maximum number of `PUBSUB` responses in flight per database.
const RESPONSES_MAX: usize = 64;
/// The marker that a frontend sends in response to a `PUBSUB` query if its subscriber counts exceed
/// its budget.
const TOO_MANY: (Bytes, u32) = (Bytes::new(), u32::MAX);

/// The channels of a frontend.
pub(crate) struct ChannelRegistry {
    machine: Arc<MachineChannels>,
    cluster: Arc<ClusterClient>,
    pub(super) watches: Arc<WatchRegistry>,
    pub(super) accounts: WatchUsageTracker,
    /// The subscriptions and pending queries. Lock order: lock this before any subscriber's queue.
    table: Mutex<ChannelTable>,
    query_permits: Semaphore,
    /// Limits the time spent answering `PUBSUB` queries.
    response_throttle: Throttle,
}

pub(super) struct ChannelTable {
    pub(super) tenants: TenantRegistry,
    /// The feed that polls all nodes for published messages, and when it was last needed.
    feed: Option<(Arc<Feed>, Instant)>,
    /// The response channels of this frontend's pending queries, by query id.
    queries: HashMap<u64, mpsc::UnboundedSender<SubscriberCounts>>,
}

/// Validates a channel name and copies it, because a command argument may pin a large buffer.
pub(super) fn parse_channel_name(name: &[u8]) -> Result<Bytes, Error> {
    if name.len() > NAME_BYTES_MAX {
        let message = format!("channel name or pattern too long (limit {NAME_BYTES_MAX} bytes)");
        return Err(Error::TooLarge(message.into()));
    }
    Ok(Bytes::copy_from_slice(name))
}

fn no_reachable_node() -> Error {
    Error::Loading("pub/sub unavailable: no node is reachable; retry later".into())
}

impl ChannelRegistry {
    pub(crate) fn new(
        cluster: Arc<ClusterClient>,
        limits: &Limits,
        machine: &Arc<MachineChannels>,
    ) -> Arc<ChannelRegistry> {
        Arc::new(ChannelRegistry {
            machine: Arc::clone(machine),
            watches: WatchRegistry::new(Arc::clone(&cluster)),
            cluster,
            accounts: WatchUsageTracker::new(limits),
            table: Mutex::new(ChannelTable {
                tenants: TenantRegistry::new(
                    limits.response_memory_max() / 4,
                    machine.add_frontend(),
                ),
                feed: None,
                queries: HashMap::new(),
            }),
            response_throttle: Throttle::default(),
            query_permits: Semaphore::new(QUERIES_MAX),
        })
    }

    /// Starts the message feed if necessary, and waits until it has its starting position. Returns
    /// the reachable nodes.
    pub(super) async fn ensure_feed(self: &Arc<Self>) -> Result<Vec<NodeId>, Error> {
        let feed = {
            let running = &mut self.table().feed;
            let feed = running
                .take()
                .map_or_else(|| self.start_feed(), |(feed, _)| feed);
            Arc::clone(&running.insert((feed, Instant::now())).0)
        };
        let is_positioned = timeout(WAIT_TIMEOUT, feed.wait_until_positioned())
            .await
            .is_ok();
        let nodes = feed.reachable();
        if !is_positioned || nodes.is_empty() {
            return Err(no_reachable_node());
        }
        Ok(nodes)
    }

    fn start_feed(self: &Arc<Self>) -> Arc<Feed> {
        let cluster = self.cluster.clone();
        let buckets = (0..DATABASES).map(bucket_name);
        let (feed, reports) = Feed::start(cluster, Topic::Messages, buckets.collect());
        tokio::spawn(forward_feed_events(Arc::downgrade(self), reports));
        Arc::new(feed)
    }

    /// Starts the delivery task of a tenant.
    pub(super) fn spawn_delivery(
        self: &Arc<Self>,
        quota_key: &QuotaKey,
        has_messages: Arc<Notify>,
    ) -> JoinHandle<()> {
        tokio::spawn(deliver_tenant_messages(
            Arc::downgrade(self),
            quota_key.clone(),
            has_messages,
        ))
    }

    pub(super) fn table(&self) -> MutexGuard<'_, ChannelTable> {
        // Nothing panics under this lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn database_for_bucket(bucket: &str) -> Option<u16> {
    (0..DATABASES).find(|database| bucket_name(*database) == bucket)
}

/// Answers a `PUBSUB` query, through the node that relayed it.
async fn answer_query(
    channels: Arc<ChannelRegistry>,
    node: NodeId,
    database: u16,
    id: u64,
    filter: SubscriptionFilter,
) {
    let mut budget = Budget::new(COUNTS_BYTES_MAX);
    channels.response_throttle.acquire_time_slice(0).await;
    let counts = channels
        .table()
        .tenants
        .count_subscribers(database, &filter, &mut budget);
    channels.response_throttle.charge(budget.steps_spent());
    let counts = counts.unwrap_or_else(|_| vec![TOO_MANY]);
    let append = NotifyAction::Append(bucket_name(database), Notification::Counts { id, counts });
    channels.cluster.call_node(node, append).await;
}

/// Handles feed events until the feed or the frontend is dropped.
async fn forward_feed_events(
    channels: Weak<ChannelRegistry>,
    mut reports: mpsc::Receiver<FeedEvent>,
) {
    let mut yield_budget = YieldBudget::default();
    let mut responses = HashMap::<u16, JoinSet<()>>::new();
    while let Some(report) = timeout(WAIT_TIMEOUT, reports.recv()).await.transpose()
        && let Some(channels) = channels.upgrade()
    {
        match report {
            Ok(FeedEvent::Items(node, bucket, items)) => {
                let Some(database) = database_for_bucket(&bucket) else {
                    continue;
                };
                let responses = responses.entry(database).or_default();
                for item in items {
                    while responses.try_join_next().is_some() {}
                    let mut steps = item.bytes();
                    match item {
                        Notification::Message { channel, payload } => {
                            steps += channels.table().tenants.enqueue(database, channel, payload);
                        }
                        Notification::Query { id, about } if responses.len() < RESPONSES_MAX => {
                            responses.spawn(answer_query(
                                Arc::clone(&channels),
                                node,
                                database,
                                id,
                                about,
                            ));
                        }
                        Notification::Counts { id, counts } => {
                            if let Some(sender) = channels.table().queries.get(&id) {
                                // Ignore a send error, which means that the query has timed out.
                                let _ = sender.send(counts);
                            }
                        }
                        Notification::Query { .. } | Notification::Changed(_) => {}
                    }
                    yield_budget.record_work(steps).await;
                }
            }
            Ok(FeedEvent::Gap(bucket)) => {
                let table = channels.table();
                let database = database_for_bucket(&bucket);
                let reason = "possible message loss: node crashed or unreachable";
                let mut subscribers: usize = 0;
                for subscriber in table.tenants.subscribers() {
                    if database.is_some_and(|database| subscriber.may_read(database)) {
                        subscriber.close(Error::Unavailable, reason);
                        subscribers += 1;
                    }
                }
                if subscribers > 0 {
                    tracing::warn!(bucket, subscribers, "disconnected subscribers: {reason}");
                }
            }
            Ok(FeedEvent::ClusterChanged) | Err(_) => {}
        }
        let ChannelTable { tenants, feed, .. } = &mut *channels.table();
        match feed {
            Some((_, needed_at)) if !tenants.is_empty() => *needed_at = Instant::now(),
            _ => drop(feed.take_if(|(_, needed_at)| needed_at.elapsed() > LINGER_TIME)),
        }
    }
}

/// The per-tenant task that delivers queued messages to the tenant's subscribers.
async fn deliver_tenant_messages(
    channels: Weak<ChannelRegistry>,
    quota_key: QuotaKey,
    has_messages: Arc<Notify>,
) {
    let deliver_next = || channels.upgrade()?.table().tenants.deliver_next(&quota_key);
    loop {
        has_messages.notified().await;
        let mut yield_budget = YieldBudget::default();
        while let Some(steps) = deliver_next() {
            yield_budget.record_work(steps).await;
        }
    }
}

impl ChannelRegistry {
    /// `PUBLISH`. Returns the number of receivers on this machine. `node` is the node that
    /// accepted the connection's last message.
    pub(crate) async fn publish(
        &self,
        caller: &ClientContext,
        node: &mut Option<NodeId>,
        [channel, payload]: &[Bytes; 2],
        yield_budget: &mut YieldBudget,
    ) -> Result<Reply, Error> {
        caller.check_writes()?;
        let channel = parse_channel_name(channel)?;
        let database = keyspace_channel_database(&channel).unwrap_or(caller.database);
        if database != caller.database {
            let mut other_caller = caller.clone();
            other_caller.database = database;
            other_caller.check_writes()?;
        }
        // Count the receivers before publishing, because a receiver may unsubscribe as soon as it
        // has the message.
        let throttle = self.accounts.account_for(&caller.backend).throttle;
        let receivers = self
            .machine
            .count_receivers(database, &channel, &throttle)
            .await;
        yield_budget.record_work(payload.len()).await;
        let payload = Bytes::copy_from_slice(payload);
        let bucket = bucket_name(database);
        let message = Notification::Message { channel, payload };
        match self.cluster.publish(node, &bucket, &message).await {
            Ok(()) => Ok(Reply::count(receivers)),
            Err(Response::Rejected(rejection)) if rejection == Rejection::NO_NODE => {
                Err(no_reachable_node())
            }
            Err(Response::Rejected(rejection)) => Err(error_from_rejection(&rejection, false)),
            Err(_) => Err(Error::Unconfirmed(
                "outcome unknown: publish not acknowledged by the node".into(),
            )),
        }
    }

    /// `PUBSUB`. Reveals only channels and patterns that belong to databases the caller may read.
    pub(crate) async fn pubsub(
        self: &Arc<Self>,
        caller: &ClientContext,
        mut arguments: Arguments<'_>,
    ) -> Result<Reply, Error> {
        caller.check_reads()?;
        let subcommand = arguments.option().unwrap_or_default();
        let args = arguments.rest();
        if command_bytes(args) > QUERY_BYTES_MAX {
            return Err(Error::OverBudget);
        }
        let mut names = args
            .iter()
            .map(|argument| parse_channel_name(argument))
            .collect::<Result<BTreeSet<_>, _>>()?
            .into_iter();
        let filter = match (&subcommand[..], args.len()) {
            ("numsub", _) => SubscriptionFilter::Named(names.collect()),
            ("channels", 0 | 1) => SubscriptionFilter::Matching(names.next().unwrap_or("*".into())),
            ("numpat", 0) => SubscriptionFilter::Patterns,
            _ => return Err(Error::unknown_subcommand("PUBSUB", &subcommand)),
        };
        let counts = self.query_databases(caller, &filter).await?;
        Ok(match filter {
            SubscriptionFilter::Named(_) => {
                let pairs = args.iter().flat_map(|name| {
                    let count = counts.get(name).copied().unwrap_or(0);
                    [Reply::Bulk(name.clone()), Reply::count(count)]
                });
                Reply::Array(pairs.collect())
            }
            SubscriptionFilter::Matching(_) => {
                Reply::Array(counts.into_keys().map(Reply::Bulk).collect())
            }
            SubscriptionFilter::Patterns => Reply::count(counts.len()),
        })
    }

    /// Queries each database that may contain the requested channels, and sums the subscriber
    /// counts. Queries and responses are sent with their database's messages, so the same roles
    /// protect them.
    async fn query_databases(
        self: &Arc<Self>,
        caller: &ClientContext,
        filter: &SubscriptionFilter,
    ) -> Result<BTreeMap<Bytes, usize>, Error> {
        let mut queries = Vec::new();
        if let SubscriptionFilter::Named(names) = filter {
            let mut by_database: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
            for name in names {
                let database = keyspace_channel_database(name).unwrap_or(caller.database);
                by_database.entry(database).or_default().push(name.clone());
            }
            for (database, names) in by_database {
                queries.push((database, SubscriptionFilter::Named(names)));
            }
        } else {
            queries.extend((0..DATABASES).map(|database| (database, filter.clone())));
        }
        queries.retain(|(database, _)| caller.backend.allows_reads(&bucket_name(*database)));
        let throttle = self.accounts.account_for(&caller.backend).throttle;
        let _own_permit = throttle.acquire_request_permit().await;
        let _permit = self.query_permits.acquire().await;
        let requests: Vec<_> = queries
            .iter()
            .map(|(database, filter)| self.query_frontends(caller, *database, filter))
            .collect();
        let mut sums = BTreeMap::new();
        for counts in join_all(requests).await {
            for (name, count) in counts? {
                *sums.entry(name).or_default() += count;
            }
        }
        Ok(sums)
    }

    /// Queries all frontends in the cluster, including this one, and sums their counts.
    async fn query_frontends(
        self: &Arc<Self>,
        caller: &ClientContext,
        database: u16,
        filter: &SubscriptionFilter,
    ) -> Result<BTreeMap<Bytes, usize>, Error> {
        let mut sums = BTreeMap::new();
        for node in self.ensure_feed().await? {
            let id = random_u64();
            let filter = filter.clone();
            let (sender, mut responses) = mpsc::unbounded_channel();
            self.table().queries.retain(|_, sender| !sender.is_closed());
            self.table().queries.insert(id, sender);
            let query = NotifyAction::Append(
                bucket_name(database),
                Notification::Query { id, about: filter },
            );
            let frontends = match self.cluster.call_node(node, query).await {
                Response::Appended(frontends) => frontends,
                // Skip other databases that this gateway may not access. Its certificate may be
                // restricted to some databases.
                Response::Rejected(Rejection::PermissionDenied(_))
                    if database != caller.database =>
                {
                    0
                }
                _ => continue,
            };
            let deadline = Instant::now() + COUNTS_TIME;
            for _ in 0..frontends {
                let counts = timeout_at(deadline, responses.recv()).await.ok().flatten();
                if counts == Some(vec![TOO_MANY]) {
                    return Err(Error::OverBudget);
                }
                for (name, count) in counts.into_iter().flatten() {
                    *sums.entry(name).or_default() += count as usize;
                }
            }
            return Ok(sums);
        }
        Err(no_reachable_node())
    }
}
