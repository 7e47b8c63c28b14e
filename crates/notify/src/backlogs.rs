//! The bounded notification backlogs of one node, and the long polls that wait for them. As with
//! the replication backlog of Redis, a reader resumes from its offset unless it is too far behind.
//!
//! All items on a node share one sequence of numbers, so a single position covers several backlogs
//! and preserves the order of their items.
//!
//! *Invariant:* a listener gets each item after its position once, or learns of a gap.

use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_protocol::{
    BUCKET_BYTES_MAX, LongPoll, Notification, Notifications, NotifyAction, NotifyCursor,
    POLL_BUCKETS_MAX, Rejection, Response, Topic,
};

use crate::quotas::{Account, CredentialQuotas, Reservation, Resource};

/// The default memory limit for a node's notification backlogs, in bytes.
pub const BACKLOG_BYTES_DEFAULT: usize = 32 << 20;

/// How long a long poll waits for notifications. An empty response confirms that the listener has
/// missed nothing.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(1);
/// The longest wait that a poll can request. Listeners time out after four seconds.
pub(crate) const POLL_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a listener remains registered after its last poll's wait has elapsed.
const LISTENER_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How long a key change notification is kept.
const CHANGE_AGE_MAX: Duration = Duration::from_secs(3);
/// How long a pub/sub message is kept. A listener that is disconnected for longer misses messages,
/// and is notified of the gap.
const MESSAGE_AGE_MAX: Duration = Duration::from_secs(60);
/// How often expired items, listeners and long polls are swept.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The size in bytes at which a response is cut off, indexed by [`Topic`]: changes, then messages.
const RESPONSE_BYTES: [usize; 2] = [128 << 10, 1 << 20];
/// [`BacklogTable::take_responses`] stops serving polls once its responses reach this size, in
/// bytes.
const ITERATION_BYTES: usize = 8 << 20;
/// The maximum size of an appended item other than a pub/sub message, in bytes.
const COUNTS_BYTES_MAX: usize = 1 << 20;
/// The maximum number of listeners that a backlog tracks. Additional listeners still receive its
/// items.
const LISTENERS_MAX: usize = 1024;

/// An item's sequence number and the time at which it was added.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ItemPosition {
    number: u64,
    at: Duration,
}

/// The latest items of one topic of one bucket.
#[derive(Debug)]
struct Backlog {
    /// The quota reservation for this backlog. The backlog and its items are charged to the
    /// credential that created it.
    lease: Reservation,
    items: VecDeque<(ItemPosition, Notification)>,
    bytes: usize,
    /// The latest item that the backlog has dropped, or may have missed.
    lost: Option<ItemPosition>,
    /// The registered listeners, each with its expiry time.
    listeners: BTreeMap<u64, (Duration, Reservation)>,
}

impl Backlog {
    /// Drops the oldest items while the condition holds. Returns their size in bytes.
    fn drop_while(&mut self, is_dropped: impl Fn(&Backlog, ItemPosition) -> bool) -> usize {
        let before = self.bytes;
        while let Some((position, item)) = self.items.front()
            && is_dropped(self, *position)
        {
            self.lost = Some(*position);
            self.bytes -= item.bytes();
            self.items.pop_front();
        }
        self.items.shrink_to(2 * self.items.len());
        let dropped = before - self.bytes;
        self.lease.owner_bytes().fetch_sub(dropped, Relaxed);
        dropped
    }
}

/// A node's backlog statistics, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct BacklogStats {
    /// The size of all items, in bytes.
    pub bytes: usize,
    /// The long polls that wait for notifications.
    pub waiting: usize,
    /// How many changes of keys were recorded.
    pub changes: u64,
    /// How many messages were published.
    pub messages: u64,
    /// The number of times that missed messages were reported to a listener.
    pub gaps: u64,
}

/// The backlogs of one node. `W` identifies the recipient of a response.
///
/// The driver passes on requests and changed keys. After each iteration, and a few times a second,
/// it calls [`BacklogTable::take_responses`] and [`BacklogTable::take_watched_buckets`].
#[derive(Debug)]
pub struct BacklogTable<W> {
    run: u64,
    bytes_max: usize,
    /// The sequence number of the next item.
    next: u64,
    /// The backlogs of each [`Topic`], by bucket name.
    backlogs: [BTreeMap<String, Backlog>; 2],
    /// The most recently lost message across all removed backlogs.
    forgotten: Option<ItemPosition>,
    /// The pending long polls, each with its arrival time.
    polls: Vec<(W, LongPoll, Duration, Reservation)>,
    shares: CredentialQuotas,
    /// Publishers to redirect to another node once the listeners have received all earlier
    /// messages.
    late_publishers: Vec<W>,
    responses: Vec<(W, Response)>,
    /// Whether a pending long poll may be ready for a response.
    may_respond: bool,
    has_new_listened: bool,
    is_closed: bool,
    sweep_at: Duration,
    stats: BacklogStats,
}

impl<W> BacklogTable<W> {
    /// Creates empty backlogs. `run` must be a fresh random number at every start of the node.
    /// `bytes_max` is the memory for all items. With 0, the node rejects all requests.
    #[must_use]
    pub fn new(run: u64, bytes_max: usize) -> Self {
        BacklogTable {
            run,
            bytes_max,
            next: 0,
            backlogs: Default::default(),
            forgotten: None,
            polls: Vec::new(),
            shares: CredentialQuotas::default(),
            late_publishers: Vec::new(),
            responses: Vec::new(),
            may_respond: false,
            has_new_listened: false,
            is_closed: false,
            sweep_at: Duration::ZERO,
            stats: BacklogStats::default(),
        }
    }

    /// Submits a request. [`BacklogTable::take_responses`] returns the response, now or later.
    pub fn submit(&mut self, now: Duration, waiter: W, action: NotifyAction) {
        self.submit_with_credential(now, None, waiter, action);
    }

    /// Like [`BacklogTable::submit`], but charged to a credential's quota. Returns whether the
    /// request was rejected because that quota is exhausted.
    pub fn submit_with_credential(
        &mut self,
        now: Duration,
        credential: Option<&str>,
        waiter: W,
        action: NotifyAction,
    ) -> bool {
        let mut account = self.shares.account(credential);
        self.handle(now, &mut account, waiter, action);
        account.is_exhausted
    }

    fn handle(&mut self, now: Duration, account: &mut Account, waiter: W, action: NotifyAction) {
        let response = match action {
            NotifyAction::LongPoll(poll) => match self.register_listener(now, account, &poll) {
                Ok(lease) => return self.polls.push((waiter, poll, now, lease)),
                Err(rejection) => Response::Rejected(rejection),
            },
            // Defer the rejection, so that the publisher's next message, sent through another node,
            // cannot overtake its earlier messages.
            NotifyAction::Append(..) if self.is_closed => return self.late_publishers.push(waiter),
            NotifyAction::Append(bucket, item) => self
                .append(now, account, &bucket, item)
                .map_or_else(Response::Rejected, Response::Appended),
        };
        self.responses.push((waiter, response));
    }

    /// Records that a key has changed on this node.
    pub fn record_change(&mut self, now: Duration, bucket: &str, key: String) {
        self.stats.changes += 1;
        self.push(now, Topic::Changes, bucket, Notification::Changed(key));
    }

    /// Sets whether the node rejects new messages, because it is shutting down or has left the
    /// layout.
    pub fn set_closed(&mut self, is_closed: bool) {
        self.may_respond |= is_closed != self.is_closed;
        self.is_closed = is_closed;
    }

    /// Whether the backlogs are closed, and every listener has confirmed that it has all messages
    /// or has timed out. This takes at most three seconds.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.is_closed
            && self.backlogs[Topic::Messages as usize]
                .values()
                .all(|backlog| backlog.listeners.is_empty())
    }

    /// Returns the buckets that have change listeners, if that set has changed since the last call.
    pub fn take_watched_buckets(&mut self) -> Option<impl Iterator<Item = &str>> {
        let buckets = self.backlogs[Topic::Changes as usize].keys();
        std::mem::take(&mut self.has_new_listened).then(|| buckets.map(String::as_str))
    }

    /// Returns the statistics for metrics.
    #[must_use]
    pub fn stats(&self) -> BacklogStats {
        BacklogStats {
            waiting: self.polls.len(),
            ..self.stats
        }
    }

    /// Returns the responses that are due, or only the first few if they are large.
    /// `layout_version` and `generation_of` supply the node's current layout version and bucket
    /// generations.
    pub fn take_responses(
        &mut self,
        now: Duration,
        layout_version: u64,
        generation_of: impl Fn(&str) -> u32,
    ) -> Vec<(W, Response)> {
        if now >= self.sweep_at {
            self.sweep(now);
        }
        if std::mem::take(&mut self.may_respond) {
            let mut bytes = 0;
            for (waiter, poll, arrived_at, lease) in std::mem::take(&mut self.polls) {
                let is_due = now >= arrived_at + wait_duration(&poll) || self.has_response(&poll);
                if !is_due || bytes >= ITERATION_BYTES {
                    self.may_respond |= is_due;
                    self.polls.push((waiter, poll, arrived_at, lease));
                    continue;
                }
                let generations = poll.buckets.iter().map(|b| u64::from(generation_of(b)));
                let notifications =
                    self.build_poll_response(&poll, arrived_at, layout_version, generations.sum());
                let items = notifications.items.iter().flat_map(|(_, items)| items);
                bytes += items.map(Notification::bytes).sum::<usize>();
                self.stats.gaps +=
                    u64::from(poll.topic == Topic::Messages && !notifications.gaps.is_empty());
                self.responses
                    .push((waiter, Response::Notifications(notifications)));
            }
        }
        if self.is_drained() || !self.is_closed {
            for waiter in self.late_publishers.drain(..) {
                self.responses
                    .push((waiter, Response::Rejected(Rejection::Draining)));
            }
        }
        std::mem::take(&mut self.responses)
    }

    /// Returns a bucket's backlog, creating it if necessary.
    fn get_or_create_backlog(
        &mut self,
        now: Duration,
        account: &mut Account,
        topic: Topic,
        bucket: &str,
    ) -> Result<&mut Backlog, Rejection> {
        if self.bytes_max == 0 {
            let reason = "notifications are disabled on this node (notify_backlog_bytes is 0)";
            return Err(Rejection::InvalidArgument(reason.to_owned()));
        }
        if bucket.len() > BUCKET_BYTES_MAX {
            let reason = format!("bucket name too long (limit {BUCKET_BYTES_MAX} bytes)");
            return Err(Rejection::Malformed(reason));
        }
        let backlogs = &mut self.backlogs[topic as usize];
        if !backlogs.contains_key(bucket)
            && let Some(lease) = account.reserve(topic, Resource::Backlogs, 1)
        {
            let backlog = backlogs.entry(bucket.to_owned()).or_insert(Backlog {
                lease,
                items: VecDeque::new(),
                bytes: 0,
                lost: self.forgotten,
                listeners: BTreeMap::new(),
            });
            if topic == Topic::Changes {
                // Reserve one sequence number to represent all earlier, unrecorded changes.
                let number = self.next;
                self.next += 1;
                backlog.lost = Some(ItemPosition { number, at: now });
                self.has_new_listened = true;
            }
        }
        backlogs.get_mut(bucket).ok_or(Rejection::Overloaded)
    }

    /// Registers the listener of a long poll. Returns the quota reservation that the poll holds
    /// while it waits.
    fn register_listener(
        &mut self,
        now: Duration,
        account: &mut Account,
        poll: &LongPoll,
    ) -> Result<Reservation, Rejection> {
        if poll.buckets.len() > POLL_BUCKETS_MAX {
            let reason = format!("too many buckets in a long poll (limit {POLL_BUCKETS_MAX})");
            return Err(Rejection::Malformed(reason));
        }
        let waiting = account
            .reserve(poll.topic, Resource::Polls, poll.buckets.len().max(1))
            .ok_or(Rejection::Overloaded)?;
        let until = now + wait_duration(poll) + LISTENER_GRACE_PERIOD;
        let is_closed = self.is_closed;
        let has_all = poll.position.is_some_and(|p| p.run == self.run && p.is_end);
        for bucket in &poll.buckets {
            let listeners = &mut self
                .get_or_create_backlog(now, account, poll.topic, bucket)?
                .listeners;
            let has_room =
                listeners.len() < LISTENERS_MAX || listeners.contains_key(&poll.listener);
            if !is_closed && has_room {
                let renewed = listeners.remove(&poll.listener).map(|(_, lease)| lease);
                let lease = renewed.or_else(|| account.reserve(poll.topic, Resource::Listeners, 1));
                listeners.insert(poll.listener, (until, lease.ok_or(Rejection::Overloaded)?));
            } else if has_all {
                listeners.remove(&poll.listener);
            }
        }
        self.may_respond |= self.has_response(poll);
        Ok(waiting)
    }

    /// Adds an item that a frontend has sent. Returns the number of listeners.
    fn append(
        &mut self,
        now: Duration,
        account: &mut Account,
        bucket: &str,
        item: Notification,
    ) -> Result<u32, Rejection> {
        let backlog = self.get_or_create_backlog(now, account, Topic::Messages, bucket)?;
        let listeners = backlog.listeners.len();
        // Limit the item to half of the backlog memory, because eviction from a full backlog keeps
        // only half of it.
        let limit = match item {
            Notification::Changed(_) => {
                let reason = "clients cannot publish change notifications";
                return Err(Rejection::Malformed(reason.to_owned()));
            }
            Notification::Message { .. } => self.bytes_max / 3,
            _ => COUNTS_BYTES_MAX.min(self.bytes_max / 3),
        };
        let size = item.bytes() as u64;
        let limit = limit as u64;
        if size > limit {
            return Err(Rejection::TooLarge { size, limit });
        }
        self.stats.messages += u64::from(matches!(item, Notification::Message { .. }));
        self.push(now, Topic::Messages, bucket, item);
        Ok(listeners as u32)
    }

    fn push(&mut self, now: Duration, topic: Topic, bucket: &str, item: Notification) {
        // Evict from the largest backlog of the credential that uses the most memory, so that
        // neither a busy credential nor a busy bucket causes a gap for a quiet one.
        while self.stats.bytes + item.bytes() > self.bytes_max {
            let largest = self
                .backlogs
                .iter_mut()
                .flat_map(BTreeMap::values_mut)
                .filter(|backlog| backlog.bytes > 0)
                .max_by_key(|backlog| (backlog.lease.owner_bytes().load(Relaxed), backlog.bytes));
            let Some(largest) = largest else {
                break;
            };
            let half = largest.bytes / 2;
            self.stats.bytes -= largest.drop_while(|backlog, _| backlog.bytes > half);
        }
        if let Some(backlog) = self.backlogs[topic as usize].get_mut(bucket) {
            let number = self.next;
            self.next += 1;
            backlog.bytes += item.bytes();
            backlog.lease.owner_bytes().fetch_add(item.bytes(), Relaxed);
            self.stats.bytes += item.bytes();
            backlog
                .items
                .push_back((ItemPosition { number, at: now }, item));
            self.may_respond = true;
        }
    }

    /// Drops old items and listeners, and the backlogs that are not needed any more.
    fn sweep(&mut self, now: Duration) {
        self.sweep_at = now + SWEEP_INTERVAL;
        self.shares.sweep();
        self.may_respond = true;
        let ages = [
            (Topic::Changes, CHANGE_AGE_MAX),
            (Topic::Messages, MESSAGE_AGE_MAX),
        ];
        for (topic, age_max) in ages {
            self.backlogs[topic as usize].retain(|_, backlog| {
                backlog.listeners.retain(|_, (until, _)| *until > now);
                let is_needed = topic == Topic::Messages || !backlog.listeners.is_empty();
                self.stats.bytes -=
                    backlog.drop_while(|_, position| !is_needed || position.at + age_max < now);
                let is_in_use = !backlog.items.is_empty() || !backlog.listeners.is_empty();
                match topic {
                    Topic::Changes => self.has_new_listened |= !is_in_use,
                    Topic::Messages if !is_in_use => {
                        self.forgotten = self.forgotten.max(backlog.lost)
                    }
                    Topic::Messages => {}
                }
                is_in_use
            });
        }
    }

    /// Returns the sequence number of the first item that a poll requests. Returns `None` if the
    /// poll has no position, or one from before this node last started.
    fn first_requested_number(&self, poll: &LongPoll) -> Option<u64> {
        poll.position
            .filter(|position| position.run == self.run)
            .map(|position| position.next)
    }

    fn has_response(&self, poll: &LongPoll) -> bool {
        if self.is_closed {
            return true;
        }
        let Some(start) = self.first_requested_number(poll) else {
            return true;
        };
        let backlogs = &self.backlogs[poll.topic as usize];
        poll.buckets
            .iter()
            .filter_map(|bucket| backlogs.get(bucket))
            .any(|backlog| {
                let latest = backlog
                    .items
                    .back()
                    .map(|(position, _)| *position)
                    .or(backlog.lost);
                latest.is_some_and(|position| position.number >= start)
            })
    }

    /// Builds the response to a long poll that arrived at `arrived_at`.
    fn build_poll_response(
        &self,
        poll: &LongPoll,
        arrived_at: Duration,
        layout_version: u64,
        generations: u64,
    ) -> Notifications {
        let start = self.first_requested_number(poll);
        let since = arrived_at.saturating_sub(Duration::from_millis(poll.age_ms));
        let is_wanted =
            |mark: ItemPosition| start.map_or(mark.at >= since, |start| mark.number >= start);
        // Detect a crash: the listener's position is from before this node restarted, and lacks the
        // end-of-stream marker of a clean shutdown.
        let has_crashed = start.is_none() && poll.position.is_some_and(|p| !p.is_end);

        let mut gaps = Vec::new();
        let mut queues = Vec::new();
        for bucket in &poll.buckets {
            let backlog = self.backlogs[poll.topic as usize].get(bucket);
            let has_lost = backlog
                .map_or(self.forgotten, |backlog| backlog.lost)
                .is_some_and(is_wanted);
            let has_gap = match poll.topic {
                Topic::Changes => has_lost || start.is_none() || backlog.is_none(),
                Topic::Messages => has_lost || has_crashed,
            };
            if has_gap {
                gaps.push(bucket.clone());
            }
            // Omit change notifications after a gap, because the watcher then re-reads all keys.
            if let Some(backlog) = backlog
                && (!has_gap || poll.topic == Topic::Messages)
            {
                let first = backlog.items.partition_point(|(mark, _)| !is_wanted(*mark));
                queues.push((&bucket[..], backlog.items.range(first..).peekable()));
            }
        }
        let (items, rest) = merge_in_sequence_order(queues, RESPONSE_BYTES[poll.topic as usize]);
        let position = NotifyCursor {
            run: self.run,
            next: rest.unwrap_or(self.next),
            is_end: self.is_closed && rest.is_none(),
        };
        Notifications {
            items,
            gaps,
            position,
            layout_version,
            generations,
        }
    }
}

fn wait_duration(poll: &LongPoll) -> Duration {
    match poll.topic {
        Topic::Changes => {
            Duration::from_millis(poll.wait_ms.into()).clamp(POLL_WAIT, POLL_WAIT_MAX)
        }
        // Keep pub/sub polls short, because a node's shutdown waits for their listeners.
        Topic::Messages => POLL_WAIT,
    }
}

/// Merges the items of several buckets in sequence order until they reach `bytes_max`. Also returns
/// the sequence number of the first remaining item.
fn merge_in_sequence_order<'a>(
    mut queues: Vec<(
        &str,
        Peekable<impl Iterator<Item = &'a (ItemPosition, Notification)>>,
    )>,
    bytes_max: usize,
) -> (Vec<(String, Vec<Notification>)>, Option<u64>) {
    let mut items: Vec<(String, Vec<Notification>)> = Vec::new();
    let mut bytes = 0;
    loop {
        let heads = queues
            .iter_mut()
            .filter_map(|(bucket, queue)| Some((*queue.peek()?, *bucket, queue)));
        let Some(((position, item), bucket, queue)) =
            heads.min_by_key(|((position, _), ..)| *position)
        else {
            return (items, None);
        };
        if bytes >= bytes_max {
            return (items, Some(position.number));
        }
        queue.next();
        bytes += item.bytes();
        match items.last_mut().filter(|(last, _)| last == bucket) {
            Some((_, run)) => run.push(item.clone()),
            None => items.push((bucket.to_owned(), vec![item.clone()])),
        }
    }
}
