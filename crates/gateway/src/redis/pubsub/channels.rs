//! Cluster-wide pub/sub: `PUBLISH`, the fan-out of messages, and scatter-gather for `PUBSUB`.
//!
//! While a frontend has subscribers, it polls the messages of all databases from all nodes. One
//! task passes them to the queues of the tenants. It also responds to the questions of `PUBSUB`,
//! which travel like messages.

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

use super::keyspace::database_in;
use super::tenants::{SubscriberCounts, TenantRegistry};
use crate::redis::budget::{YieldBudget, size_of};
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::random;
use crate::redis::store::databases::bucket_of;
use crate::redis::store::errors::error_of_rejection;
use crate::shared::limits::Limits;
use crate::shared::notify::WatchUsageTracker;
use crate::shared::resource_pool::QuotaKey;

/// The longest name of a channel, in bytes. The channel of the longest key fits.
const NAME_BYTES_MAX: usize = 2 << 10;
/// How long a command waits for the feed or for a watch. A silent node delays them by 4 s.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The feed outlives the last subscription by this time, because Celery subscribes for each task.
const LINGER_TIME: Duration = Duration::from_secs(60);
/// How long `PUBSUB` waits for other frontends. A frontend that has stopped still counts for 3 s.
const COUNTS_TIME: Duration = Duration::from_secs(2);
/// The maximum size of a question, and of the response of one frontend, in bytes. Both take room
/// from messages.
const QUERY_BYTES_MAX: usize = 64 << 10;
const COUNTS_BYTES_MAX: usize = 1 << 20;
/// How many `PUBSUB` commands a frontend runs at the same time, and how many responses it has under
/// way for each database. One credential can run half of these commands.
const QUERIES_MAX: usize = 32;
const RESPONSES_MAX: usize = 64;
/// A frontend sends this instead of its counts if they exceed its budget.
const TOO_MANY: (Bytes, u32) = (Bytes::new(), u32::MAX);

/// The channels of a frontend.
pub(crate) struct ChannelRegistry {
    cluster: Arc<ClusterClient>,
    pub(super) watches: Arc<WatchRegistry>,
    pub(super) accounts: WatchUsageTracker,
    /// Lock order: this lock comes before that of a subscriber's queue.
    table: Mutex<ChannelTable>,
    askers: Semaphore,
    /// Limits the time spent serving queries.
    responding: Throttle,
}

pub(super) struct ChannelTable {
    pub(super) tenants: TenantRegistry,
    /// The feed, and when it was last needed.
    feed: Option<(Arc<Feed>, Instant)>,
    /// Where the responses to the questions of this frontend go.
    questions: HashMap<u64, mpsc::UnboundedSender<SubscriberCounts>>,
}

/// A copy of the name of a channel. An argument of a command may be a part of a large buffer.
pub(super) fn channel_of(name: &[u8]) -> Result<Bytes, Error> {
    if name.len() > NAME_BYTES_MAX {
        let why = format!("channel name or pattern too long (limit {NAME_BYTES_MAX} bytes)");
        return Err(Error::TooLarge(why.into()));
    }
    Ok(Bytes::copy_from_slice(name))
}

fn no_node() -> Error {
    Error::Loading("pub/sub unavailable: no node is reachable; retry later".into())
}

impl ChannelRegistry {
    pub(crate) fn new(cluster: Arc<ClusterClient>, limits: &Limits) -> ChannelRegistry {
        ChannelRegistry {
            watches: WatchRegistry::new(Arc::clone(&cluster)),
            cluster,
            accounts: WatchUsageTracker::new(limits),
            table: Mutex::new(ChannelTable {
                tenants: TenantRegistry::new(limits.response_memory_max() / 4),
                feed: None,
                questions: HashMap::new(),
            }),
            responding: Throttle::default(),
            askers: Semaphore::new(QUERIES_MAX),
        }
    }

    /// Starts the feed if necessary, and waits for its position. Returns the nodes reachable.
    pub(super) async fn feed(self: &Arc<Self>) -> Result<Vec<NodeId>, Error> {
        let start = || {
            let (cluster, buckets) = (self.cluster.clone(), (0..DATABASES).map(bucket_of));
            let (feed, reports) = Feed::start(cluster, Topic::Messages, buckets.collect());
            tokio::spawn(forward(Arc::downgrade(self), reports));
            Arc::new(feed)
        };
        let feed = {
            let running = &mut self.table().feed;
            let feed = running.take().map_or_else(start, |(feed, _)| feed);
            Arc::clone(&running.insert((feed, Instant::now())).0)
        };
        let is_positioned = timeout(WAIT_TIMEOUT, feed.positioned()).await.is_ok();
        let nodes = Some(feed.reachable()).filter(|nodes| is_positioned && !nodes.is_empty());
        nodes.ok_or_else(no_node)
    }

    /// Starts the delivery task of a tenant.
    pub(super) fn spawn_delivery(
        self: &Arc<Self>,
        quota_key: &QuotaKey,
        has_messages: Arc<Notify>,
    ) -> JoinHandle<()> {
        tokio::spawn(deliver(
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

fn database_of(bucket: &str) -> Option<u16> {
    (0..DATABASES).find(|database| bucket_of(*database) == bucket)
}

/// Responds to a question of `PUBSUB` at the node that has passed it on.
async fn respond(
    channels: Arc<ChannelRegistry>,
    node: NodeId,
    database: u16,
    id: u64,
    about: SubscriptionFilter,
) {
    let mut budget = Budget::new(COUNTS_BYTES_MAX);
    channels.responding.admit(0).await;
    let counts = channels
        .table()
        .tenants
        .count(database, &about, &mut budget);
    channels.responding.charge(budget.steps_spent());
    let counts = counts.unwrap_or_else(|_| vec![TOO_MANY]);
    let append = NotifyAction::Append(bucket_of(database), Notification::Counts { id, counts });
    channels.cluster.call_node(node, append).await;
}

/// Handles the reports of a feed, until the feed or the frontend is dropped.
async fn forward(channels: Weak<ChannelRegistry>, mut reports: mpsc::Receiver<FeedEvent>) {
    let (mut yield_budget, mut responses) =
        (YieldBudget::default(), HashMap::<u16, JoinSet<()>>::new());
    while let Some(report) = timeout(WAIT_TIMEOUT, reports.recv()).await.transpose()
        && let Some(channels) = channels.upgrade()
    {
        match report {
            Ok(FeedEvent::Items(node, bucket, items)) => {
                let Some(database) = database_of(&bucket) else {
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
                            responses.spawn(respond(
                                Arc::clone(&channels),
                                node,
                                database,
                                id,
                                about,
                            ));
                        }
                        Notification::Counts { id, counts } => {
                            // The asker may have stopped waiting.
                            let table = channels.table();
                            let _ = table.questions.get(&id).map(|asker| asker.send(counts));
                        }
                        Notification::Query { .. } | Notification::Changed(_) => {}
                    }
                    yield_budget.spend(steps).await;
                }
            }
            Ok(FeedEvent::Gap(bucket)) => {
                let (table, database) = (channels.table(), database_of(&bucket));
                let all = table.tenants.subscribers();
                let all = all.filter(|one| database.is_some_and(|database| one.reads(database)));
                let why = "possible message loss: node crashed or unreachable";
                let closed = all.map(|one| one.close(Error::Unavailable, why));
                if let subscribers @ 1.. = closed.count() {
                    tracing::warn!(bucket, subscribers, "disconnected subscribers: {why}");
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

/// The task of a tenant.
async fn deliver(channels: Weak<ChannelRegistry>, quota_key: QuotaKey, has_messages: Arc<Notify>) {
    let deliver_next = || channels.upgrade()?.table().tenants.deliver_next(&quota_key);
    loop {
        has_messages.notified().await;
        let mut yield_budget = YieldBudget::default();
        while let Some(steps) = deliver_next() {
            yield_budget.spend(steps).await;
        }
    }
}

impl ChannelRegistry {
    /// `PUBLISH`. `node` is where the last message of the connection went. Returns the number of
    /// receivers at this frontend.
    pub(crate) async fn publish(
        &self,
        caller: &ClientContext,
        node: &mut Option<NodeId>,
        [channel, payload]: &[Bytes; 2],
        yield_budget: &mut YieldBudget,
    ) -> Result<Reply, Error> {
        caller.check_writes()?;
        let channel = channel_of(channel)?;
        let database = database_in(&channel).unwrap_or(caller.database);
        if database != caller.database {
            let mut there = caller.clone();
            there.database = database;
            there.check_writes()?;
        }
        // Count first, because a receiver may unsubscribe as soon as it has the message.
        let (throttle, mut receivers) = (self.accounts.of(&caller.backend).throttle, 0);
        let tenants = self.table().tenants.candidates(database, &channel);
        for quota_key in tenants {
            throttle.admit(0).await;
            let (count, steps) = self
                .table()
                .tenants
                .receivers(&quota_key, database, &channel);
            throttle.charge(steps);
            receivers += count;
        }
        yield_budget.spend(payload.len()).await;
        let payload = Bytes::copy_from_slice(payload);
        let (bucket, message) = (
            bucket_of(database),
            Notification::Message { channel, payload },
        );
        match self.cluster.publish(node, &bucket, &message).await {
            Ok(()) => Ok(Reply::count(receivers)),
            Err(Response::Rejected(why)) if why == Rejection::NO_NODE => Err(no_node()),
            Err(Response::Rejected(why)) => Err(error_of_rejection(&why, false)),
            Err(_) => Err(Error::Unconfirmed(
                "outcome unknown: publish not acknowledged by the node".into(),
            )),
        }
    }

    /// `PUBSUB`. It shows only the names of databases that the caller may read.
    pub(crate) async fn pubsub(
        self: &Arc<Self>,
        caller: &ClientContext,
        mut arguments: Arguments<'_>,
    ) -> Result<Reply, Error> {
        caller.check_reads()?;
        let subcommand = arguments.option().unwrap_or_default();
        let args = arguments.rest();
        if size_of(args) > QUERY_BYTES_MAX {
            return Err(Error::OverBudget);
        }
        let names = args.iter().map(|argument| channel_of(argument));
        let mut names = names.collect::<Result<BTreeSet<_>, _>>()?.into_iter();
        let about = match (&subcommand[..], args.len()) {
            ("numsub", _) => SubscriptionFilter::Named(names.collect()),
            ("channels", 0 | 1) => SubscriptionFilter::Matching(names.next().unwrap_or("*".into())),
            ("numpat", 0) => SubscriptionFilter::Patterns,
            _ => return Err(Error::unknown_subcommand("PUBSUB", &subcommand)),
        };
        let counts = self.query_databases(caller, &about).await?;
        let count = |name| Reply::count(counts.get(name).copied().unwrap_or(0));
        let pairs = args.iter().map(|w| [Reply::Bulk(w.clone()), count(w)]);
        Ok(match about {
            SubscriptionFilter::Named(_) => Reply::Array(pairs.flatten().collect()),
            SubscriptionFilter::Matching(_) => {
                Reply::Array(counts.into_keys().map(Reply::Bulk).collect())
            }
            SubscriptionFilter::Patterns => Reply::count(counts.len()),
        })
    }

    /// Asks about each database that may have the names, and adds up the counts. Each question
    /// and its responses travel with the messages of their database, whose roles protect them.
    async fn query_databases(
        self: &Arc<Self>,
        caller: &ClientContext,
        about: &SubscriptionFilter,
    ) -> Result<BTreeMap<Bytes, usize>, Error> {
        let mut questions = Vec::new();
        if let SubscriptionFilter::Named(names) = about {
            let mut by_database: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
            for name in names {
                let database = database_in(name).unwrap_or(caller.database);
                by_database.entry(database).or_default().push(name.clone());
            }
            let all = by_database.into_iter();
            questions
                .extend(all.map(|(database, names)| (database, SubscriptionFilter::Named(names))));
        } else {
            questions.extend((0..DATABASES).map(|database| (database, about.clone())));
        }
        questions.retain(|(database, _)| caller.backend.allows_reads(&bucket_of(*database)));
        let throttle = self.accounts.of(&caller.backend).throttle;
        let _own_permit = throttle.request().await;
        let _permit = self.askers.acquire().await;
        let asking = Vec::from_iter(
            questions
                .iter()
                .map(|(n, about)| self.query_frontends(caller, *n, about)),
        );
        let mut sums = BTreeMap::new();
        for counts in join_all(asking).await {
            for (name, count) in counts? {
                *sums.entry(name).or_default() += count;
            }
        }
        Ok(sums)
    }

    /// Asks all frontends of the cluster, including this one, and adds up their counts.
    async fn query_frontends(
        self: &Arc<Self>,
        caller: &ClientContext,
        database: u16,
        about: &SubscriptionFilter,
    ) -> Result<BTreeMap<Bytes, usize>, Error> {
        let mut sums = BTreeMap::new();
        for node in self.feed().await? {
            let (id, about) = (random(), about.clone());
            let (sender, mut responses) = mpsc::unbounded_channel();
            self.table().questions.retain(|_, to| !to.is_closed());
            self.table().questions.insert(id, sender);
            let question =
                NotifyAction::Append(bucket_of(database), Notification::Query { id, about });
            let frontends = match self.cluster.call_node(node, question).await {
                Response::Appended(frontends) => frontends,
                // The certificate of a gateway may allow only some databases.
                Response::Rejected(Rejection::PermissionDenied(_))
                    if database != caller.database =>
                {
                    0
                }
                _ => continue,
            };
            let until = Instant::now() + COUNTS_TIME;
            for _ in 0..frontends {
                let counts = timeout_at(until, responses.recv()).await.ok().flatten();
                if counts == Some(vec![TOO_MANY]) {
                    return Err(Error::OverBudget);
                }
                for (name, count) in counts.into_iter().flatten() {
                    *sums.entry(name).or_default() += count as usize;
                }
            }
            return Ok(sums);
        }
        Err(no_node())
    }
}
