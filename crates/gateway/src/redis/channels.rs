//! The subscriptions of a port, `PUBLISH` and `PUBSUB`.
//!
//! While a port has subscribers, it pulls the messages of all databases from all nodes. One task
//! passes them to the queues of the subscribers. It also answers the questions of `PUBSUB`, which
//! travel like messages.

use std::collections::btree_map::Range;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_news::{Cluster, Feed, Report, Watches};
use quorate_protocol::{Answer, NewsAction, NewsItem, Refusal, Subscriptions, Topic};
use quorate_redis::{Arguments, Budget, DATABASES, Error, Pattern, Reply};
use quorate_ring::NodeId;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::Port;
use super::budget::{Pace, size_of};
use super::databases::bucket_of;
use super::errors::error_of_refusal;
use super::store::{Caller, random};
use super::subscriber::{Paid, Subscription};

/// The longest name of a channel, in bytes. The channel of the longest key fits.
const NAME_BYTES_MAX: usize = 2 << 10;
/// The steps for the patterns of one client and one message. They take about a millisecond.
pub(super) const CLIENT_STEPS: usize = 1 << 19;
/// How long a command waits for the feed or for a watch. A silent node delays them by 4 s.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// The feed outlives the last subscription by this time, because Celery subscribes for each task.
const LINGER_TIME: Duration = Duration::from_secs(60);
/// How long `PUBSUB` waits for other ports. A port that has stopped still counts for 3 s.
const COUNTS_TIME: Duration = Duration::from_secs(2);
/// The maximum size of a question, and of the answer of one port, in bytes. Both take room from
/// messages.
const QUESTION_BYTES_MAX: usize = 64 << 10;
const COUNTS_BYTES_MAX: usize = 1 << 20;
/// How many questions a port asks at the same time, and how many answers it has under way.
const QUESTIONS_MAX: usize = 16;
const ANSWERS_MAX: usize = 64;
/// A port sends this instead of its counts if they exceed its budget.
const TOO_MANY: (Bytes, u32) = (Bytes::new(), u32::MAX);

/// Whether a subscription has a pattern, its name, and the id of its connection.
pub(super) type Key = (bool, Bytes, i64);
/// Sorts after all channels, and before all patterns.
pub(super) const FIRST_PATTERN: Key = (true, Bytes::new(), 0);
type Counts = Vec<(Bytes, u32)>;

/// The channels of a port.
pub(super) struct Channels {
    cluster: Arc<Cluster>,
    pub(super) watches: Arc<Watches>,
    /// Lock order: this lock comes before that of a queue.
    table: Mutex<Table>,
    askers: Semaphore,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) all: BTreeMap<Key, Subscription>,
    /// The feed, and when it was last needed.
    feed: Option<(Arc<Feed>, Instant)>,
    /// Where the answers to the questions of this port go.
    questions: HashMap<u64, mpsc::UnboundedSender<Counts>>,
}

/// A copy of the name of a channel. The word of a command may be a part of a large buffer.
pub(super) fn channel_of(name: &[u8]) -> Result<Bytes, Error> {
    if name.len() > NAME_BYTES_MAX {
        let why = format!("a channel or a pattern may have {NAME_BYTES_MAX} bytes");
        return Err(Error::TooLarge(why.into()));
    }
    Ok(Bytes::copy_from_slice(name))
}

fn no_node() -> Error {
    Error::Loading("no node that keeps messages is in reach: nothing was done".into())
}

impl Channels {
    pub(super) fn new(cluster: Arc<Cluster>) -> Channels {
        Channels {
            watches: Watches::new(Arc::clone(&cluster)),
            cluster,
            table: Mutex::default(),
            askers: Semaphore::new(QUESTIONS_MAX),
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        // Nothing panics under this lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn of_channel(&self, name: &Bytes) -> Range<'_, Key, Subscription> {
        let key = |id| (false, name.clone(), id);
        self.all.range(key(0)..=key(i64::MAX))
    }

    /// The subscriptions that get a message, and the steps that the search has taken.
    fn receivers(&self, database: u16, channel: &Bytes) -> (Vec<&Subscription>, usize) {
        let (mut budgets, full) = (HashMap::new(), Budget::of_steps(CLIENT_STEPS));
        let all = self
            .of_channel(channel)
            .chain(self.all.range(FIRST_PATTERN..));
        let found = Vec::from_iter(all.map(|(_, one)| one).filter(|one| {
            let budget = budgets.entry(one.subscriber.client).or_insert(full);
            one.wants(database, channel, budget)
        }));
        let steps = budgets.values().map(|left| CLIENT_STEPS - left.steps());
        let steps = steps.sum::<usize>() + found.len() * 4 * Budget::STEPS_PER_ITEM;
        (found, steps)
    }

    /// Counts the subscribers that may read a database.
    fn count(&self, db: u16, about: &Subscriptions, budget: &mut Budget) -> Result<Counts, Error> {
        let (ranges, pattern): (Vec<_>, &[u8]) = match about {
            Subscriptions::Named(all) => (all.iter().map(|n| self.of_channel(n)).collect(), b"*"),
            Subscriptions::Matching(pattern) => (vec![self.all.range(..FIRST_PATTERN)], pattern),
            Subscriptions::Patterns => (vec![self.all.range(FIRST_PATTERN..)], b"*"),
        };
        let (pattern, mut counts) = (Pattern::new(pattern, budget)?, Counts::new());
        for (_, one) in ranges.into_iter().flatten() {
            budget.spend_steps(Budget::STEPS_PER_NAME)?;
            match counts.last_mut() {
                _ if !one.subscriber.reads(db) => {}
                Some((last, count)) if *last == one.name => *count += 1,
                _ if pattern.matches(&one.name, budget)? => {
                    budget.spend_bytes(Reply::BYTES + one.name.len())?;
                    counts.push((one.name.clone(), 1));
                }
                _ => {}
            }
        }
        Ok(counts)
    }

    /// Handles an item of the feed. Returns the steps for that, and the answer to a question.
    fn take(&self, database: u16, item: NewsItem) -> (usize, Option<NewsItem>) {
        match item {
            NewsItem::Message { channel, payload } => {
                let (receivers, steps) = self.receivers(database, &channel);
                let mut paid = Paid::new();
                for one in receivers {
                    one.send(&channel, &payload, &mut paid);
                }
                return (steps, None);
            }
            NewsItem::Question { id, about } => {
                let mut budget = Budget::new(COUNTS_BYTES_MAX);
                let counts = self.count(database, &about, &mut budget);
                let counts = counts.unwrap_or_else(|_| vec![TOO_MANY]);
                return (budget.steps_spent(), Some(NewsItem::Counts { id, counts }));
            }
            NewsItem::Counts { id, counts } => {
                // The asker may have stopped waiting.
                let _ = self.questions.get(&id).map(|asker| asker.send(counts));
            }
            NewsItem::Changed(_) => {}
        }
        (0, None)
    }
}

impl Port {
    /// Starts the feed if necessary, and waits for its position. Returns the nodes in reach.
    pub(super) async fn feed(self: &Arc<Self>) -> Result<Vec<NodeId>, Error> {
        let start = || {
            let (cluster, buckets) = (self.channels.cluster.clone(), (0..DATABASES).map(bucket_of));
            let (feed, reports) = Feed::start(cluster, Topic::Messages, buckets.collect());
            tokio::spawn(pass_on(Arc::downgrade(self), reports));
            Arc::new(feed)
        };
        let feed = {
            let running = &mut self.channels.table().feed;
            let feed = running.take().map_or_else(start, |(feed, _)| feed);
            Arc::clone(&running.insert((feed, Instant::now())).0)
        };
        let is_positioned = timeout(PATIENCE, feed.positioned()).await.is_ok();
        let nodes = Some(feed.reachable()).filter(|nodes| is_positioned && !nodes.is_empty());
        nodes.ok_or_else(no_node)
    }
}

fn database_of(bucket: &str) -> Option<u16> {
    (0..DATABASES).find(|database| bucket_of(*database) == bucket)
}

/// Handles the reports of a feed, until the feed or the port is dropped.
async fn pass_on(port: Weak<Port>, mut reports: mpsc::Receiver<Report>) {
    let (mut pace, mut answers) = (Pace::default(), JoinSet::new());
    while let Some(report) = timeout(PATIENCE, reports.recv()).await.transpose()
        && let Some(port) = port.upgrade()
    {
        let channels = &port.channels;
        match report {
            Ok(Report::Items(node, bucket, items)) => {
                let Some(database) = database_of(&bucket) else {
                    continue;
                };
                for item in items {
                    while answers.try_join_next().is_some() {}
                    let bytes = item.bytes();
                    let (steps, answer) = channels.table().take(database, item);
                    if let Some(answer) = answer.filter(|_| answers.len() < ANSWERS_MAX) {
                        let cluster = Arc::clone(&channels.cluster);
                        let append = NewsAction::Append(bucket.clone(), answer);
                        answers.spawn(async move { cluster.ask_node(node, append).await });
                    }
                    pace.spend(bytes + steps).await;
                }
            }
            Ok(Report::Gap(bucket)) => {
                let (table, database) = (channels.table(), database_of(&bucket));
                let all = table.all.values().map(|one| &one.subscriber);
                let all = all.filter(|one| database.is_some_and(|database| one.reads(database)));
                let why = "messages may be lost, because a node has crashed or was out of reach";
                let closed = all.map(|one| one.close(Error::Unavailable, why));
                if let subscribers @ 1.. = closed.count() {
                    tracing::warn!(bucket, subscribers, "{why}: subscribers were closed");
                }
            }
            Ok(Report::ClusterChanged) | Err(_) => {}
        }
        let Table { all, feed, .. } = &mut *channels.table();
        match feed {
            Some((_, needed_at)) if !all.is_empty() => *needed_at = Instant::now(),
            _ => drop(feed.take_if(|(_, needed_at)| needed_at.elapsed() > LINGER_TIME)),
        }
    }
}

impl Caller {
    /// `PUBLISH`. `node` is where the last message of the connection went. Returns the number of
    /// receivers at this port.
    pub(super) async fn publish(
        &self,
        node: &mut Option<NodeId>,
        [channel, payload]: &[Bytes; 2],
        pace: &mut Pace,
    ) -> Result<Reply, Error> {
        self.check_writes()?;
        let (channels, channel) = (&self.port.channels, channel_of(channel)?);
        // Count first, because a receiver may unsubscribe as soon as it has the message.
        let (receivers, steps) = {
            let table = channels.table();
            let (receivers, steps) = table.receivers(self.database, &channel);
            (receivers.len(), steps)
        };
        pace.spend(steps + payload.len()).await;
        let payload = Bytes::copy_from_slice(payload);
        let (bucket, message) = (self.bucket(), NewsItem::Message { channel, payload });
        match channels.cluster.publish(node, &bucket, &message).await {
            Ok(()) => Ok(Reply::count(receivers)),
            Err(Answer::Refused(why)) if why == Refusal::NO_NODE => Err(no_node()),
            Err(Answer::Refused(why)) => Err(error_of_refusal(&why, false)),
            Err(_) => Err(Error::Unconfirmed(
                "the outcome is unknown: the node has not confirmed the message".into(),
            )),
        }
    }

    /// `PUBSUB`. It counts the subscribers that may read the caller's database.
    pub(super) async fn pubsub(&self, mut arguments: Arguments<'_>) -> Result<Reply, Error> {
        self.check_reads()?;
        let subcommand = arguments.option().unwrap_or_default();
        let words = arguments.rest();
        if size_of(words) > QUESTION_BYTES_MAX {
            return Err(Error::OverBudget);
        }
        let names = words.iter().map(|word| channel_of(word));
        let mut names = names.collect::<Result<BTreeSet<_>, _>>()?.into_iter();
        let about = match (&subcommand[..], words.len()) {
            ("numsub", _) => Subscriptions::Named(names.collect()),
            ("channels", 0 | 1) => Subscriptions::Matching(names.next().unwrap_or("*".into())),
            ("numpat", 0) => Subscriptions::Patterns,
            _ => return Err(Error::unknown_subcommand("PUBSUB", &subcommand)),
        };
        let counts = self.ask_ports(&about).await?;
        let count = |name| Reply::count(counts.get(name).copied().unwrap_or(0));
        let pairs = words.iter().map(|w| [Reply::Bulk(w.clone()), count(w)]);
        Ok(match about {
            Subscriptions::Named(_) => Reply::Array(pairs.flatten().collect()),
            Subscriptions::Matching(_) => {
                Reply::Array(counts.into_keys().map(Reply::Bulk).collect())
            }
            Subscriptions::Patterns => Reply::count(counts.len()),
        })
    }

    /// Asks all ports of the cluster, including this one, and adds up their counts.
    async fn ask_ports(&self, about: &Subscriptions) -> Result<BTreeMap<Bytes, usize>, Error> {
        let (channels, mut sums) = (&self.port.channels, BTreeMap::new());
        let _turn = channels.askers.acquire().await;
        for node in self.port.feed().await? {
            let (id, about) = (random(), about.clone());
            let (sender, mut answers) = mpsc::unbounded_channel();
            channels.table().questions.retain(|_, to| !to.is_closed());
            channels.table().questions.insert(id, sender);
            let question = NewsAction::Append(self.bucket(), NewsItem::Question { id, about });
            let Answer::Appended(ports) = channels.cluster.ask_node(node, question).await else {
                continue;
            };
            let until = Instant::now() + COUNTS_TIME;
            for _ in 0..ports {
                let counts = timeout_at(until, answers.recv()).await.ok().flatten();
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
