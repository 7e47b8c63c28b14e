//! The bounded output buffer of a subscriber, like `client-output-buffer-limit pubsub` in Redis.
//!
//! *Invariant:* a sender never waits. If a message has no room, the connection is closed.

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
use crate::redis::store::databases::bucket_of;
use crate::shared::notify::WatchAccount;
use crate::shared::resource_pool::{ClientAddress, ResourcePermit};

/// A subscriber is too slow if so many bytes wait behind the ones that are being sent.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The memory for messages that every subscriber has.
const OWN_BYTES: usize = 64 << 10;
/// The subscribers of one tenant pay together for a payload above this size, because they share it.
const SMALL_PAYLOAD_BYTES: usize = 1 << 10;

/// A tenant's memory charge for one payload. `None` if it is over its limit.
pub(super) type PayloadPermit = OnceCell<Option<Arc<ResourcePermit>>>;

/// A connection, as the senders of messages see it.
pub(crate) struct Subscriber {
    stats: Arc<RedisStats>,
    client: ClientAddress,
    /// The account of the token with which the connection has begun to subscribe.
    pub(super) account: WatchAccount,
    /// A bit for each database that the token may read. A closed subscriber has none.
    readable: AtomicU16,
    queue: Mutex<Queue>,
    pub(crate) memory: MemoryBudget,
    /// Wakes the connection after a push, and when it must close.
    pub(crate) wakeup: Notify,
    pub(crate) must_close: Notify,
}

/// Messages and confirmations, in the order in which the client gets them.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) pushes: Vec<Reply>,
    /// Their part of [`Subscriber::memory`].
    pub(crate) taken_bytes: usize,
    message_bytes: usize,
    payloads: Vec<Arc<ResourcePermit>>,
}

/// One channel or pattern of one subscriber.
pub(super) struct Subscription {
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) name: Bytes,
    /// The database whose readers may see the name.
    pub(crate) database: u16,
    pub(crate) pattern: Option<Pattern>,
    /// The tasks that report changes of keys.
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
            memory: MemoryBudget::new(account.share(), OWN_BYTES),
            account,
            wakeup: Notify::new(),
            must_close: Notify::new(),
        }
    }

    /// Notes which databases the caller may read. The roles of a token never change.
    pub(super) fn authorize(&self, caller: &ClientContext) {
        let readable = (0..DATABASES).filter(|n| caller.backend.allows_reads(&bucket_of(*n)));
        let bits = readable.map(|database| 1 << database).sum();
        self.readable.store(bits, Ordering::Relaxed);
    }

    /// Stops all messages. Returns false if they were stopped before.
    pub(super) fn mute(&self) -> bool {
        self.readable.swap(0, Ordering::Relaxed) != 0
    }

    pub(super) fn readable(&self) -> u16 {
        self.readable.load(Ordering::Relaxed)
    }

    pub(crate) fn reads(&self, database: u16) -> bool {
        self.readable() & (1 << database) != 0
    }

    pub(crate) fn queue(&self) -> MutexGuard<'_, Queue> {
        // Nothing panics under this lock.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a list of elements. `paid_bytes` of it have their memory already.
    pub(crate) fn push(&self, elements: Vec<Reply>, paid_bytes: usize) {
        let (push, mut queue) = (Reply::Array(elements), self.queue());
        let bytes = push.size() - paid_bytes;
        if self.memory.take(bytes).is_err() {
            return self.close(Error::OutOfMemory, "client memory limit exceeded");
        }
        queue.taken_bytes += bytes;
        queue.pushes.push(push);
        self.wakeup.notify_one();
    }

    /// Closes the connection. Operators see this as a rejected `SUBSCRIBE` of this kind.
    pub(crate) fn close(&self, kind: fn(Cow<'static, str>) -> Error, why: &str) {
        if self.mute() {
            let why = format!("disconnected subscriber {}: {why}", self.client);
            self.stats
                .count_reply("subscribe", &Reply::Error(kind(why.into())));
        }
        self.must_close.notify_one();
        self.wakeup.notify_one();
    }
}

impl Subscription {
    /// Whether it gets a message of this database. Without a pattern, the caller has already
    /// compared the channel.
    pub(super) fn wants(&self, database: u16, channel: &[u8], budget: &mut Budget) -> bool {
        let reads = self.subscriber.reads(database);
        let Some(pattern) = self.pattern.as_ref().filter(|_| reads) else {
            return reads;
        };
        let visited = budget.spend_steps(Budget::STEPS_PER_NAME);
        let matches = visited.and_then(|()| pattern.matches(channel, budget));
        matches.unwrap_or_else(|_| {
            let why = "per-client pattern matching limit exceeded";
            self.subscriber.close(Error::TooLarge, why);
            false
        })
    }

    /// Queues a message.
    pub(crate) fn send(&self, channel: &Bytes, payload: &Bytes, paid: &PayloadPermit) {
        let (subscriber, mut paid_bytes) = (&self.subscriber, 0);
        let mut queue = subscriber.queue();
        if queue.message_bytes > WAITING_BYTES_MAX {
            return subscriber.close(Error::OutOfMemory, "slow consumer");
        }
        queue.message_bytes += 4 * Reply::BYTES + channel.len() + payload.len();
        let pay = || {
            let mut share = subscriber.account.share();
            share.grow(payload.len()).then(|| Arc::new(share))
        };
        if payload.len() > SMALL_PAYLOAD_BYTES
            && let Some(share) = paid.get_or_init(pay)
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
