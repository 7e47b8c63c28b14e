//! Fan-in of the notifications from all nodes. One task per node keeps a long poll open.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_protocol::{
    BucketAction, BucketRequest, Header, LongPoll, Notification, NotifyAction, Principal,
    Rejection, Request, Response, Topic,
};
use quorate_ring::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backlogs::POLL_WAIT;
use crate::cluster::{ClusterClient, Topology};
use crate::{AbortOnDrop, lock};

/// How often the feed checks for changes to the node list.
const NODES_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new feed waits to establish its position in other regions.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed poll.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a long poll that returned changes. It bounds the cost of a listener, because a
/// busy node batches all changes from this interval into one response.
const CHANGES_PAUSE: Duration = Duration::from_millis(8);

/// An event from a feed.
#[derive(Debug)]
pub enum FeedEvent {
    /// The next items of a bucket at a node.
    Items(NodeId, String, Vec<Notification>),
    /// Items of this bucket may be lost.
    Gap(String),
    /// A node has become unreachable, or reports a different layout version or bucket generation.
    ClusterChanged,
}

/// A node's layout version, and the sum of the generations that it reports for the polled buckets.
type View = (u64, u64);

/// A node that the feed polls.
#[derive(Clone, Copy, Debug, Default)]
struct Source {
    /// Whether the node is in the latest list of nodes to poll.
    is_wanted: bool,
    /// Whether the node is in the listener's region, or stores a bucket that has no replicas in
    /// that region.
    is_near: bool,
    /// Whether the last poll succeeded. `None` until the first poll completes.
    is_up: Option<bool>,
    /// When the last successful poll was sent.
    last_seen: Option<Instant>,
}

/// The credentials whose clients share a feed. Each long poll is charged to one of them.
#[derive(Debug, Default)]
pub(crate) struct FeedCredentials(Mutex<Vec<Weak<str>>>);

impl FeedCredentials {
    /// Registers a credential, which remains registered until the returned handle is dropped.
    pub(crate) fn add(&self, credential: &str) -> Arc<str> {
        let mut all = lock(&self.0);
        let mut names = all.iter().filter_map(Weak::upgrade);
        if let Some(known) = names.find(|name| **name == *credential) {
            return known;
        }
        let name: Arc<str> = Arc::from(credential);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&name));
        name
    }

    /// Builds the header for a poll. After each failed poll the next credential is charged, so that
    /// a credential with an exhausted quota does not stall the others.
    fn header(&self, failures: usize) -> Header {
        let names: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let payer = failures.checked_rem(names.len()).map(|index| Principal {
            name: names[index].to_string(),
            ..Principal::default()
        });
        Header {
            principals: payer.into_iter().collect(),
            ..Header::default()
        }
    }
}

#[derive(Debug)]
struct Shared {
    credentials: Arc<FeedCredentials>,
    cluster: Arc<ClusterClient>,
    /// The initial poll request, which each node's task copies.
    poll: LongPoll,
    began: Instant,
    sources: watch::Sender<BTreeMap<NodeId, Source>>,
    reports: mpsc::Sender<FeedEvent>,
}

/// Listens to the notifications of the cluster until it is dropped.
#[derive(Debug)]
pub struct Feed {
    sources: watch::Receiver<BTreeMap<NodeId, Source>>,
    far_until: Instant,
    _task: AbortOnDrop,
}

impl Feed {
    /// Starts listening. The feed polls only as fast as the caller consumes its events.
    #[must_use]
    pub fn start(
        cluster: Arc<ClusterClient>,
        topic: Topic,
        buckets: Vec<String>,
    ) -> (Feed, mpsc::Receiver<FeedEvent>) {
        Feed::with_poll_wait(cluster, topic, buckets, POLL_WAIT, Arc::default())
    }

    pub(crate) fn with_poll_wait(
        cluster: Arc<ClusterClient>,
        topic: Topic,
        buckets: Vec<String>,
        wait: Duration,
        credentials: Arc<FeedCredentials>,
    ) -> (Feed, mpsc::Receiver<FeedEvent>) {
        let (reports, receiver) = mpsc::channel(1);
        let (sources, known) = watch::channel(BTreeMap::new());
        let poll = LongPoll {
            listener: RandomState::new().hash_one(()),
            topic,
            buckets,
            position: None,
            age_ms: 0,
            wait_ms: wait.as_millis() as u32,
        };
        let shared = Shared {
            credentials,
            cluster,
            poll,
            began: Instant::now(),
            sources,
            reports,
        };
        let feed = Feed {
            sources: known,
            far_until: shared.began + REMOTE_TIMEOUT,
            _task: AbortOnDrop::spawn(Arc::new(shared).follow_nodes()),
        };
        (feed, receiver)
    }

    /// Waits until the feed has established a position on every reachable node in its region. A new
    /// feed also waits briefly for other regions, because it would otherwise miss messages
    /// published there while its first poll is in flight.
    pub async fn wait_until_positioned(&self) {
        let mut sources = self.sources.clone();
        let all_polled = |all: &BTreeMap<NodeId, Source>, only_near: bool| {
            !all.is_empty()
                && all
                    .values()
                    .all(|source| source.is_up.is_some() || (only_near && !source.is_near))
        };
        // The sender lives as long as the feed.
        let _ = timeout_at(
            self.far_until,
            sources.wait_for(|all| all_polled(all, false)),
        )
        .await;
        let _ = sources.wait_for(|all| all_polled(all, true)).await;
    }

    /// The nodes whose last poll has succeeded. The nodes of this region come first.
    #[must_use]
    pub fn reachable(&self) -> Vec<NodeId> {
        let sources = self.sources.borrow();
        let mut up: Vec<_> = sources
            .iter()
            .filter(|(_, s)| s.is_up == Some(true))
            .collect();
        up.sort_by_key(|(_, source)| !source.is_near);
        up.into_iter().map(|(node, _)| *node).collect()
    }

    /// The time up to which all nodes of this region have sent their notifications.
    pub(crate) fn last_seen(&self) -> Option<Instant> {
        let sources = self.sources.borrow();
        sources
            .values()
            .filter(|source| source.is_near)
            .map(|source| source.last_seen)
            .min()
            .flatten()
    }
}

impl Shared {
    /// Tracks the layout and spawns a polling task per node.
    async fn follow_nodes(self: Arc<Self>) {
        let mut pollers = JoinSet::new();
        let mut last: Option<Arc<Topology>> = None;
        loop {
            if let Some(nodes) = self.cluster.nodes().await
                && last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &nodes))
            {
                let wanted = self.nodes_to_poll(&nodes).await;
                self.sources.send_modify(|sources| {
                    sources.values_mut().for_each(|s| s.is_wanted = false);
                    for (node, is_near) in wanted {
                        let source = sources.entry(node).or_insert_with(|| {
                            pollers.spawn(Arc::clone(&self).poll_node(node));
                            Source::default()
                        });
                        source.is_wanted = true;
                        source.is_near = is_near;
                    }
                });
                last = Some(nodes);
            }
            while pollers.try_join_next().is_some() {}
            sleep(NODES_INTERVAL).await;
        }
    }

    /// Returns the nodes to poll, each with its `is_near` flag. Pub/sub messages are polled from
    /// all regions. Key changes are polled only from the local region, provided that it has
    /// replicas of the bucket. Altering the keyspace can move those replicas, so the feed checks
    /// again for each new node list.
    async fn nodes_to_poll(&self, nodes: &Topology) -> Vec<(NodeId, bool)> {
        let (Topic::Changes, [bucket]) = (self.poll.topic, &self.poll.buckets[..]) else {
            return nodes.all.clone();
        };
        let bucket = bucket.clone();
        let action = BucketAction::Show;
        let show = Request::Bucket(BucketRequest { bucket, action });
        let may_be_elsewhere = match self.cluster.send_request(Header::default(), show).await {
            Response::Bucket(info) => info.regions.is_some_and(|r| !r.contains(&nodes.region)),
            _ => true,
        };
        nodes
            .all
            .iter()
            .filter(|(_, is_near)| *is_near || may_be_elsewhere)
            .map(|(node, _)| (*node, true))
            .collect()
    }

    async fn poll_node(self: Arc<Self>, node: NodeId) {
        let mut poll = self.poll.clone();
        let mut last = None;
        let mut failures = 0;
        loop {
            let sent_at = Instant::now();
            poll.age_ms = self.began.elapsed().as_millis() as u64;
            let header = self.credentials.header(failures);
            let (view, pause) = self.poll_once(header, node, &mut poll).await;
            failures += usize::from(view.is_none());
            if last.is_some() && view != last {
                self.emit_event(FeedEvent::ClusterChanged).await;
            }
            last = view;
            let is_up = view.is_some();
            let mut should_stop = false;
            self.sources.send_modify(|sources| {
                let source = sources.entry(node).or_default();
                source.is_up = Some(is_up);
                source.last_seen = is_up.then_some(sent_at).or(source.last_seen);
                // Keep polling a reachable node that has left the layout, because it may still have
                // pub/sub messages.
                should_stop = !source.is_wanted && (!is_up || poll.topic == Topic::Changes);
                if should_stop {
                    sources.remove(&node);
                }
            });
            if should_stop {
                break;
            }
            if let Some(pause) = pause {
                sleep(pause).await;
            }
        }
        if poll.position.is_some_and(|position| !position.is_end) {
            for bucket in poll.buckets {
                self.emit_event(FeedEvent::Gap(bucket)).await;
            }
        }
    }

    /// Sends a long poll, emits feed events for its response, and advances the poll position.
    /// Returns the node's [`View`] (`None` if the node is down or closed) and the pause before the
    /// next poll.
    async fn poll_once(
        &self,
        header: Header,
        node: NodeId,
        poll: &mut LongPoll,
    ) -> (Option<View>, Option<Duration>) {
        let action = NotifyAction::LongPoll(poll.clone());
        let notifications = match self.cluster.call_node_with(header, node, action).await {
            Response::Notifications(notifications) => notifications,
            // Pause for longer after a rejection, because an immediate retry would be rejected too,
            // for example if notifications are disabled on the node.
            Response::Rejected(reason) if reason != Rejection::NO_NODE => {
                return (None, Some(POLL_WAIT));
            }
            _ => return (None, Some(RETRY_PAUSE)),
        };
        let version = &self.cluster.layout_version;
        version.fetch_max(notifications.layout_version, Ordering::Relaxed);
        let before = poll.position.replace(notifications.position);
        let has_changes = poll.topic == Topic::Changes && !notifications.items.is_empty();
        for bucket in notifications.gaps {
            self.emit_event(FeedEvent::Gap(bucket)).await;
        }
        for (bucket, items) in notifications.items {
            self.emit_event(FeedEvent::Items(node, bucket, items)).await;
        }
        // Treat the node as closed once this poll has acknowledged its end-of-stream position,
        // because it has no more messages.
        if notifications.position.is_end && before.is_some_and(|before| before.is_end) {
            return (None, Some(RETRY_PAUSE));
        }
        let view = (notifications.layout_version, notifications.generations);
        (Some(view), has_changes.then_some(CHANGES_PAUSE))
    }

    async fn emit_event(&self, report: FeedEvent) {
        // Ignore a send error: without a receiver, the feed is about to be dropped.
        let _ = self.reports.send(report).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_credential_is_charged_after_a_failed_poll() {
        let credentials = FeedCredentials::default();
        assert!(credentials.header(0).principals.is_empty());
        let [first, again, _other] = ["a", "a", "b"].map(|name| credentials.add(name));
        let payer = |failures: usize| credentials.header(failures).principals.remove(0).name;
        assert_eq!([0, 1, 2].map(payer), ["a", "b", "a"]);
        drop((first, again));
        assert_eq!(payer(0), "b");
    }
}
