//! Messages for change notifications and pub/sub. For each bucket, a node buffers changed keys and
//! published messages. Listeners read these buffers (backlogs) by long polling.

use bytes::Bytes;
use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The maximum number of buckets in one [`LongPoll`].
pub const POLL_BUCKETS_MAX: usize = 16;

/// A request for the notifications of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NotifyRequest {
    /// The node that must handle the request.
    #[cfg_attr(test, proptest(strategy = "node()"))]
    pub node: NodeId,
    /// The action.
    pub action: NotifyAction,
}

/// The action of a [`NotifyRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum NotifyAction {
    /// Return notifications as soon as there are any.
    LongPoll(LongPoll),
    /// Append a notification to this bucket's [`Topic::Messages`] backlog.
    Append(String, Notification),
}

/// The kind of notifications. Each bucket has one backlog per topic, so that a listener receives
/// only what it needs, and dropped key changes do not disconnect pub/sub subscribers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Topic {
    /// The keys that have changed on the node. The node records them only while it has a listener.
    Changes,
    /// The pub/sub messages and queries that frontends have appended.
    Messages,
}

/// Requests the notifications after a cursor. If there are none, the node responds after `wait_ms`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LongPoll {
    /// A random number that is the same in all polls of one listener.
    pub listener: u64,
    /// The kind of notifications.
    pub topic: Topic,
    /// The buckets, at most [`POLL_BUCKETS_MAX`]. A node leaves out buckets that the caller may not
    /// read.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub buckets: Vec<String>,
    /// The cursor from the previous response. `None` in the first poll.
    pub position: Option<NotifyCursor>,
    /// How long the caller has been listening, in milliseconds. If its cursor is missing or
    /// predates the node's last restart, the node returns the messages of the last `age_ms`
    /// milliseconds.
    pub age_ms: u64,
    /// How long the node waits for changes, in milliseconds. It clamps this to 1 to 3 s.
    pub wait_ms: u32,
}

/// A listener's position in one node's notifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NotifyCursor {
    /// A random id that changes whenever the node restarts.
    pub run: u64,
    /// The sequence number of the first notification that the listener has not received.
    pub next: u64,
    /// Whether the backlog has ended: the node accepts no new messages, and the listener has
    /// received every message. The listener acknowledges the end with its next poll.
    pub is_end: bool,
}

/// One entry in a node's notification backlog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Notification {
    /// This key has changed on the node.
    Changed(String),
    /// A message for the subscribers of a channel.
    Message {
        /// The name of the channel.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        channel: Bytes,
        /// The message.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        payload: Bytes,
    },
    /// A query to all frontends for their subscriber counts. Each appends its
    /// [`Notification::Counts`].
    Query {
        /// A random query id.
        id: u64,
        /// The subscriptions to count.
        about: SubscriptionFilter,
    },
    /// The reply of one frontend to a [`Notification::Query`].
    Counts {
        /// The id of the query.
        id: u64,
        /// Channels or patterns, each with its number of subscribers.
        #[cfg_attr(
            test,
            proptest(strategy = "few_of((bytes(), proptest::prelude::any::<u32>()))")
        )]
        counts: Vec<(Bytes, u32)>,
    },
}

/// The subscriptions that a [`Notification::Query`] asks about.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum SubscriptionFilter {
    /// These channels.
    Named(#[cfg_attr(test, proptest(strategy = "few_of(bytes())"))] Vec<Bytes>),
    /// All channels that match this pattern.
    Matching(#[cfg_attr(test, proptest(strategy = "bytes()"))] Bytes),
    /// All patterns.
    Patterns,
}

impl Notification {
    /// Returns the approximate memory usage of the notification, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let size = |name: &Bytes| 64 + name.len();
        128 + match self {
            Notification::Changed(key) => key.len(),
            Notification::Message { channel, payload } => channel.len() + payload.len(),
            Notification::Query { about, .. } => match about {
                SubscriptionFilter::Named(channels) => channels.iter().map(size).sum(),
                SubscriptionFilter::Matching(pattern) => pattern.len(),
                SubscriptionFilter::Patterns => 0,
            },
            Notification::Counts { counts, .. } => counts.iter().map(|(name, _)| size(name)).sum(),
        }
    }
}

/// The response to a [`LongPoll`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Notifications {
    /// The notifications in order. Consecutive ones of the same bucket are grouped under the
    /// bucket's name.
    #[cfg_attr(
        test,
        proptest(strategy = "few_of((proptest::prelude::any::<String>(), few()))")
    )]
    pub items: Vec<(String, Vec<Notification>)>,
    /// The buckets for which the listener may have missed notifications.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub gaps: Vec<String>,
    /// The position for the next poll.
    pub position: NotifyCursor,
    /// The version of the layout that the node currently reports to clients.
    pub layout_version: u64,
    /// The sum of the generations of the buckets. It grows when a bucket is dropped.
    pub generations: u64,
}

impl NotifyRequest {
    /// The buckets of the request.
    #[must_use]
    pub fn buckets(&self) -> &[String] {
        match &self.action {
            NotifyAction::LongPoll(poll) => &poll.buckets,
            NotifyAction::Append(bucket, _) => std::slice::from_ref(bucket),
        }
    }

    /// Whether the request publishes a message.
    #[must_use]
    pub fn publishes(&self) -> bool {
        matches!(
            self.action,
            NotifyAction::Append(_, Notification::Message { .. })
        )
    }
}
