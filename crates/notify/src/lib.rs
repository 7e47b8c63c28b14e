//! Change notifications and pub/sub (as in Redis), by long polling (RFC 6202) of in-memory
//! backlogs.
//!
//! Each node keeps its latest notifications in backlogs: the keys that have changed there, and the
//! messages that clients have published. A *listener* is the HTTP or Redis frontend of a node or
//! gateway, or the Rust client. While a listener has watchers or subscribers, it keeps a long poll
//! open at each node. Nothing is stored, and nodes do not know what a listener is interested in.
//!
//! | type | runs in | purpose |
//! |---|---|---|
//! | [`BacklogTable`] | each node | Keeps the notifications, and answers long polls. |
//! | [`ClusterClient`] | each listener | Finds the nodes, and publishes messages. |
//! | [`Feed`] | each listener | Polls all nodes. |
//! | [`Watcher`] | each listener | Decides when to read a key or to list a prefix. |
//! | [`Cursor`] | each listener | Decides which event a watcher's client receives next. |
//! | [`WatchRegistry`] | each listener | Runs one watcher for all clients of the same key or prefix. |
//! | [`Throttle`] | each listener | Limits the CPU time and concurrent requests of one credential. |
//!
//! `BacklogTable`, `Watcher` and `Cursor` are state machines without I/O, which the simulator runs.
//! Their times are durations since an arbitrary origin. The other types need a tokio runtime.
//!
//! *Invariant:* a notification only triggers a read, so a watcher that loses notifications may lag
//! but is never wrong.
//!
//! *Invariant:* a failed request never changes a watcher's visible state. Only a get that finds no
//! value removes a key.
//!
//! A watcher reads in a session, because one read may find a write that the next one misses.
//! Periodic checks without a session make up for lost notifications. Changes and messages have
//! separate backlogs, so that a flood of changes closes no subscriber that keeps up.
//!
//! A listener gets the names of all changed keys of a watched bucket, and all messages while it has
//! any subscriber. So the traffic is the rate of writes or messages times the number of listeners.

mod backlogs;
mod cluster;
mod cursor;
mod feed;
mod lock;
mod quotas;
mod reads;
mod target;
mod throttle;
mod watcher;
mod watches;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use backlogs::{BACKLOG_BYTES_DEFAULT, BacklogStats, BacklogTable};
pub use cluster::ClusterClient;
pub use cursor::{Cursor, Event};
pub use feed::{Feed, FeedEvent};
pub use target::{Target, WATCH_KEYS_MAX, WatchError};
pub use throttle::Throttle;
pub use watcher::{RequestToken, Snapshot, Watcher};
pub use watches::{Budget, Watch, WatchRegistry};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Aborts a spawned task when dropped.
#[derive(Debug)]
struct AbortOnDrop(tokio::task::AbortHandle);

impl AbortOnDrop {
    fn spawn(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop {
        AbortOnDrop(tokio::spawn(task).abort_handle())
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
