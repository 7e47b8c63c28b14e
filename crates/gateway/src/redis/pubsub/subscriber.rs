//! The bounded output buffer of a subscriber, like `client-output-buffer-limit pubsub` in Redis.
//!
//! *Invariant:* a sender never blocks. If a message does not fit, the subscriber is disconnected.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::{Budget, DATABASES, Error, Pattern, Reply};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::redis::budget::MemoryBudget;
use crate::redis::stats::RedisStats;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::databases::bucket_name;
use crate::shared::notify::WatchAccount;
use crate::shared::resource_pool::{ClientAddress, ResourcePermit};

/// A subscriber is disconnected as a slow consumer if more bytes than this are queued behind the
/// current write.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The message memory that is guaranteed to every subscriber.
const OWN_BYTES: usize = 64 << 10;
/// The largest payload that is charged to each subscriber. A larger one is charged once per tenant,
/// because the tenant's subscribers share it.
const SMALL_PAYLOAD_BYTES: usize = 1 << 10;

/// A tenant's memory charge for one payload. Holds `None` if the tenant is over its limit.
pub(super) type PayloadPermit = OnceCell<Option<Arc<ResourcePermit>>>;

/// The part of a subscribed connection that is shared with the tasks that deliver messages.
pub(crate) struct Subscriber {
    stats: Arc<RedisStats>,
    client: ClientAddress,
    /// The account of the token with which the connection first subscribed.
    pub(super) account: WatchAccount,
    /// A bit for each database that the token may read. A closed subscriber has none.
    readable: AtomicU16,
    queue: Mutex<Queue>,
    pub(crate) memory: MemoryBudget,
    /// Wakes the connection after a push, and when it must close.
    pub(crate) wakeup: Notify,
    pub(crate) must_close: Notify,
}

/// Messages and subscription confirmations, in delivery order.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) pushes: Vec<Reply>,
    /// The bytes that `pushes` has reserved in [`Subscriber::memory`].
    pub(crate) taken_bytes: usize,
    message_bytes: usize,
    payloads: Vec<Arc<ResourcePermit>>,
}

/// One channel or pattern of one subscriber.
pub(super) struct Subscription {
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) name: Bytes,
    /// Clients that may read this database may see the channel or pattern in `PUBSUB`.
    pub(crate) database: u16,
    pub(crate) pattern: Option<Arc<Pattern>>,
    /// The tasks that forward keyspace notifications to this subscription.
    pub(super) reporters: JoinSet<()>,
    pub(crate) _memory: ResourcePermit,
}

impl Subscriber {
    pub(crate) fn new(
        caller: &ClientContext,
        client: ClientAddress,
        account: WatchAccount,
    ) -> Subscriber {
        Subscriber {
            stats: Arc::clone(&caller.context.stats),
            client,
            readable: AtomicU16::new(0),
            queue: Mutex::default(),
            memory: MemoryBudget::new(account.memory_permit(), OWN_BYTES),
            account,
            wakeup: Notify::new(),
            must_close: Notify::new(),
        }
    }

    /// Caches which databases the caller may read. A token's roles never change.
    pub(super) fn authorize(&self, caller: &ClientContext) {
        let readable = (0..DATABASES).filter(|n| caller.backend.allows_reads(&bucket_name(*n)));
        let bits = readable.map(|database| 1 << database).sum();
        self.readable.store(bits, Ordering::Relaxed);
    }

    /// Stops message delivery. Returns false if it was already stopped.
    pub(super) fn stop_delivery(&self) -> bool {
        self.readable.swap(0, Ordering::Relaxed) != 0
    }

    pub(super) fn readable_databases(&self) -> u16 {
        self.readable.load(Ordering::Relaxed)
    }

    pub(crate) fn may_read(&self, database: u16) -> bool {
        self.readable_databases() & (1 << database) != 0
    }

    pub(crate) fn queue(&self) -> MutexGuard<'_, Queue> {
        // Nothing panics under this lock.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an array reply, of which `paid_bytes` have already been charged.
    pub(crate) fn push(&self, elements: Vec<Reply>, paid_bytes: usize) {
        let push = Reply::Array(elements);
        let mut queue = self.queue();
        let bytes = push.size() - paid_bytes;
        if self.memory.take(bytes).is_err() {
            return self.close(Error::OutOfMemory, "client memory limit exceeded");
        }
        queue.taken_bytes += bytes;
        queue.pushes.push(push);
        self.wakeup.notify_one();
    }

    /// Disconnects the subscriber, and counts this as a `SUBSCRIBE` rejected with the error `kind`.
    pub(crate) fn close(&self, kind: fn(Cow<'static, str>) -> Error, reason: &str) {
        if self.stop_delivery() {
            let reason = format!("disconnected subscriber {}: {reason}", self.client);
            self.stats
                .count_reply("subscribe", &Reply::Error(kind(reason.into())));
        }
        self.must_close.notify_one();
        self.wakeup.notify_one();
    }

    /// Whether a subscription with this `pattern` should receive a message. For a channel
    /// subscription (no pattern), the caller must first check that the channel name matches.
    pub(super) fn wants(
        &self,
        pattern: Option<&Pattern>,
        database: u16,
        channel: &[u8],
        budget: &mut Budget,
    ) -> bool {
        if !self.may_read(database) {
            return false;
        }
        let Some(pattern) = pattern else {
            return true;
        };
        let visited = budget.spend_steps(Budget::STEPS_PER_NAME);
        let matches = visited.and_then(|()| pattern.matches(channel, budget));
        matches.unwrap_or_else(|_| {
            self.close(
                Error::TooLarge,
                "per-client pattern matching limit exceeded",
            );
            false
        })
    }
}

impl Subscription {
    /// Whether this subscription should receive a message (see [`Subscriber::wants`]).
    pub(super) fn matches(&self, database: u16, channel: &[u8], budget: &mut Budget) -> bool {
        let pattern = self.pattern.as_deref();
        self.subscriber.wants(pattern, database, channel, budget)
    }

    /// Queues a message.
    pub(crate) fn send(&self, channel: &Bytes, payload: &Bytes, paid: &PayloadPermit) {
        let subscriber = &self.subscriber;
        let mut paid_bytes = 0;
        let mut queue = subscriber.queue();
        if queue.message_bytes > WAITING_BYTES_MAX {
            return subscriber.close(Error::OutOfMemory, "slow consumer");
        }
        queue.message_bytes += 4 * Reply::BYTES + channel.len() + payload.len();
        if payload.len() > SMALL_PAYLOAD_BYTES
            && let Some(share) = paid.get_or_init(|| {
                let mut share = subscriber.account.memory_permit();
                share.grow(payload.len()).then(|| Arc::new(share))
            })
        {
            queue.payloads.push(Arc::clone(share));
            paid_bytes = payload.len();
        }
        drop(queue);
        let head = match self.pattern {
            Some(_) => &[Bytes::from("pmessage"), self.name.clone()][..],
            None => &[Bytes::from("message")],
        };
        let elements = head.iter().chain([channel, payload]).cloned();
        subscriber.push(elements.map(Reply::Bulk).collect(), paid_bytes);
    }
}
