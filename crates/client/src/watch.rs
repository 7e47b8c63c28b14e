//! Watches, which stream key changes, and mirrors, which are local caches kept current by a watch.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use quorate_notify::{
    ClusterClient, Event, Target, Watch as Subscription, WatchError, WatchRegistry,
};
use quorate_protocol::KeyContent;

use crate::bucket::Bucket;
use crate::client::Client;
use crate::entry::Entry;
use crate::error::Error;
use crate::stream::{SyncFuture, stream_methods};

/// An event of a [`Watch`].
///
/// Later versions may add variants and fields, so match with `..` and ignore unknown events.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WatchEvent {
    /// The current value of a key.
    #[non_exhaustive]
    Value {
        /// The key and its value.
        entry: Entry,
    },
    /// A key was deleted, has expired, or never existed.
    #[non_exhaustive]
    Absent {
        /// The key.
        key: String,
    },
    /// All initial values have been delivered. Sent once.
    #[non_exhaustive]
    Ready,
}

/// A [`Stream`] of changes, created by [`Bucket::watch`] or [`Bucket::watch_prefix`]. Dropping it
/// cancels the watch.
///
/// # Errors
///
/// Node and network failures only delay events, and no timeout applies. The stream ends only after
/// one of these errors:
///
/// - [`Error::Rejected`] if the client may not read the bucket, a name is invalid, or the prefix
///   matches more than 10,000 keys.
/// - [`Error::InvalidRequest`] if the client is in a session.
#[must_use = "streams do nothing unless polled"]
#[derive(Debug)]
pub struct Watch {
    /// Resolves to the next event and the subscription. `None` once the stream has ended.
    pending: Option<SyncFuture<Result<(Event, Subscription), Error>>>,
}

impl Watch {
    fn new(subscription: Result<Subscription, Error>) -> Watch {
        let pending = Some(SyncFuture::new(async move {
            let mut subscription = subscription?;
            let event = subscription.next().await.map_err(watch_error)?;
            Ok((event, subscription))
        }));
        Watch { pending }
    }

    stream_methods!(WatchEvent);
}

impl Stream for Watch {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(pending) = &mut self.pending else {
            return Poll::Ready(None);
        };
        let result = ready!(pending.poll(cx));
        self.pending = None;
        let (event, subscription) = result?;
        *self = Watch::new(Ok(subscription));
        Poll::Ready(Some(Ok(match event {
            Event::Key(key, Some(state)) => WatchEvent::Value {
                entry: decode_entry(&key, state.content.clone())?,
            },
            Event::Key(key, None) => WatchEvent::Absent {
                key: key.to_string(),
            },
            Event::Ready => WatchEvent::Ready,
        })))
    }
}

/// An in-memory cache of a key prefix, created by [`Bucket::mirror`]. Cloning is cheap, and updates
/// continue until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Mirror(Arc<Subscription>);

impl Mirror {
    /// Returns the cached entry for a full key, or `None` if it is absent or outside the prefix.
    ///
    /// # Errors
    ///
    /// Those of a [`Watch`]. An unreachable cluster is not an error.
    pub fn get(&self, key: &str) -> Result<Option<Entry>, Error> {
        let content = self
            .0
            .inspect(|watcher| watcher.get(key).cloned())
            .map_err(watch_error)?;
        content
            .map(|content| decode_entry(key, content))
            .transpose()
    }

    /// Returns all cached entries in key order.
    ///
    /// # Errors
    ///
    /// Those of a [`Watch`].
    pub fn entries(&self) -> Result<Vec<Entry>, Error> {
        self.0
            .inspect(|watcher| {
                watcher
                    .values()
                    .map(|(key, content)| decode_entry(key, content.clone()))
                    .collect()
            })
            .map_err(watch_error)?
    }

    /// Returns an upper bound on staleness, relative to the local region.
    ///
    /// Changes usually arrive within milliseconds, but the bound is 1 to 2 s in a healthy region,
    /// and up to a minute while a node is down. While the cluster is unreachable, the bound keeps
    /// growing and cached values do not expire.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.0.age().unwrap_or(Duration::MAX)
    }
}

impl Bucket {
    /// Watches a key in a bucket of any kind. The stream yields the current state, then
    /// [`WatchEvent::Ready`], then changes.
    ///
    /// It may skip intermediate states, but converges to what a read in the client's region
    /// returns, and never regresses while nodes are healthy. Watches of the same key share their
    /// reads.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// use quorate_client::WatchEvent;
    ///
    /// let mut watch = client.bucket("settings").watch("currency");
    /// while let Some(event) = watch.try_next().await? {
    ///     match event {
    ///         WatchEvent::Value { entry, .. } => println!("{}", entry.text()?),
    ///         WatchEvent::Absent { .. } => println!("not set"),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// If called outside a tokio runtime.
    pub fn watch(&self, key: impl Into<String>) -> Watch {
        Watch::new(self.subscribe(Target::Key(key.into())))
    }

    /// Watches up to 10,000 keys with this prefix. See [`watch`](Self::watch).
    ///
    /// # Panics
    ///
    /// If called outside a tokio runtime.
    pub fn watch_prefix(&self, prefix: impl Into<String>) -> Watch {
        Watch::new(self.subscribe(Target::Prefix(prefix.into())))
    }

    /// Caches up to 10,000 keys with this prefix in memory, and keeps them up to date. Lookups send
    /// no request and work while the cluster is unreachable.
    ///
    /// This waits for the initial values without a timeout.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let flags = client.bucket("settings").mirror("flags/").await?;
    /// if let Some(flag) = flags.get("flags/new-checkout")? {
    ///     println!("{}, at most {:?} old", flag.json::<bool>()?, flags.age());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Those of a [`Watch`].
    pub async fn mirror(&self, prefix: impl Into<String>) -> Result<Mirror, Error> {
        let mut watch = self.subscribe(Target::Prefix(prefix.into()))?;
        // The first event arrives once the watcher has loaded all initial values.
        watch.next().await.map_err(watch_error)?;
        Ok(Mirror(Arc::new(watch)))
    }

    fn subscribe(&self, target: Target) -> Result<Subscription, Error> {
        if self.client.is_in_session() {
            let reason = "watches do not support sessions; use a client without a session".into();
            return Err(Error::InvalidRequest { reason });
        }
        Ok(self
            .client
            .watch_registry()
            .watch(&self.name, target, || ()))
    }
}

impl Client {
    /// Returns the watch registry shared by this client and its clones.
    fn watch_registry(&self) -> Arc<WatchRegistry> {
        self.get_or_create_registry(&self.shared.watches, WatchRegistry::new)
    }

    /// Returns the separate watch registry for lock waiters.
    pub(crate) fn lock_watch_registry(&self) -> Arc<WatchRegistry> {
        self.get_or_create_registry(&self.shared.lock_watches, WatchRegistry::for_locks)
    }

    fn get_or_create_registry(
        &self,
        slot: &Mutex<Weak<WatchRegistry>>,
        create: fn(Arc<ClusterClient>) -> Arc<WatchRegistry>,
    ) -> Arc<WatchRegistry> {
        let mut weak = slot.lock().unwrap_or_else(PoisonError::into_inner);
        weak.upgrade().unwrap_or_else(|| {
            let client = self.clone();
            let watches = create(ClusterClient::new(move |header, request| {
                let client = client.clone();
                async move { client.forward(header, request).await }
            }));
            *weak = Arc::downgrade(&watches);
            watches
        })
    }
}

fn decode_entry(key: &str, content: KeyContent) -> Result<Entry, Error> {
    Entry::new(key.to_owned(), content)
}

fn watch_error(error: WatchError) -> Error {
    Error::Rejected {
        node: "the cluster".to_owned(),
        rejection: error.into(),
    }
}
