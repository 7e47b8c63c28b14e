//! Watches, which stream the changes of keys, and mirrors, which are local caches that a watch
//! updates.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use quorate_notify::{Cluster, Event, Target, WatchError, Watches};
use quorate_protocol::KeyContent;

use crate::bucket::Bucket;
use crate::client::Client;
use crate::entry::Entry;
use crate::error::Error;

/// What a [`Watch`] reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchEvent {
    /// A key holds this now.
    Value(Entry),
    /// This key has no value now: it was deleted, has expired, or was never written.
    Absent(String),
    /// The events so far are the values that were present when the watch began. It comes once.
    Ready,
}

/// Follows a key or a prefix. See [`Bucket::watch`]. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch(
    /// `None` if the client is in a session.
    Option<quorate_notify::Watch>,
);

impl Watch {
    /// Waits for the next event. Failures of nodes and links only delay it. No event is lost if the
    /// future is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the watch has ended: the client may not read the bucket, a name is not
    /// valid, or the prefix has more than 10,000 keys. [`Error::InvalidRequest`] if the client is
    /// in a session.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        let watch = self.0.as_mut().ok_or_else(in_session)?;
        Ok(match watch.next().await.map_err(ended)? {
            Event::Key(key, Some(shown)) => WatchEvent::Value(entry(&key, shown.content.clone())?),
            Event::Key(key, None) => WatchEvent::Absent(key.to_string()),
            Event::Ready => WatchEvent::Ready,
        })
    }
}

/// The keys of a prefix in memory. See [`Bucket::mirror`]. It is cheap to clone, and follows the
/// cluster until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Mirror(Arc<quorate_notify::Watch>);

impl Mirror {
    /// What a key holds. The key includes the prefix. `None` if it has no value, or has another
    /// prefix.
    ///
    /// # Errors
    ///
    /// As [`Watch::next`]. A cluster that is out of reach is no error.
    pub fn get(&self, key: &str) -> Result<Option<Entry>, Error> {
        let content = self.0.inspect(|watcher| watcher.get(key).cloned());
        let content = content.map_err(ended)?;
        content.map(|content| entry(key, content)).transpose()
    }

    /// All keys that have a value, in their order.
    ///
    /// # Errors
    ///
    /// As [`Mirror::get`].
    pub fn entries(&self) -> Result<Vec<Entry>, Error> {
        let all = self.0.inspect(|watcher| {
            let values = watcher.values();
            let values = values.map(|(key, content)| entry(key, content.clone()));
            values.collect()
        });
        all.map_err(ended)?
    }

    /// How old the values may be: the mirror has every change that its region had this long ago.
    ///
    /// This is 1 to 2 s while all nodes of the region answer, although changes arrive within
    /// milliseconds. It is up to a minute while a node is down. It grows while the cluster is out
    /// of reach. Values do not expire in that time.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.0.age().unwrap_or(Duration::MAX)
    }
}

impl Bucket {
    /// Watches a key of any kind. The watch first reports the present value or its absence, then
    /// [`WatchEvent::Ready`], and then what changes.
    ///
    /// It may skip states in between. It always ends with what a read in the client's region
    /// returns. It never goes back to an older state while nodes are healthy. Watches of the same
    /// key share their reads. This method needs a tokio runtime.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::WatchEvent;
    ///
    /// let mut watch = client.bucket("cart").watch("ada");
    /// loop {
    ///     match watch.next().await? {
    ///         WatchEvent::Value(entry) => println!("{:?}", entry.one()?.data),
    ///         WatchEvent::Absent(_) => println!("no cart"),
    ///         WatchEvent::Ready => {}
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, key: impl Into<String>) -> Watch {
        self.watch_target(Target::Key(key.into()))
    }

    /// Watches all keys that begin with a prefix, up to 10,000. See [`Bucket::watch`].
    pub fn watch_prefix(&self, prefix: impl Into<String>) -> Watch {
        self.watch_target(Target::Prefix(prefix.into()))
    }

    /// Keeps all keys that begin with a prefix in memory, up to 10,000. The mirror answers without
    /// a request, also while the cluster is out of reach.
    ///
    /// This waits until the mirror has the present values, however long the cluster is out of
    /// reach. Dropping the future leaves nothing behind.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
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
    /// As [`Watch::next`].
    pub async fn mirror(&self, prefix: impl Into<String>) -> Result<Mirror, Error> {
        let mut watch = self.watch_prefix(prefix).0.ok_or_else(in_session)?;
        // The first event comes when the watcher has all present values.
        watch.next().await.map_err(ended)?;
        Ok(Mirror(Arc::new(watch)))
    }

    fn watch_target(&self, target: Target) -> Watch {
        let watch = || self.client.watches().watch(&self.name, target, || ());
        Watch((!self.client.is_in_session()).then(watch))
    }
}

impl Client {
    /// The watches of this client and its clones.
    fn watches(&self) -> Arc<Watches> {
        self.shared_watches(&self.shared.watches, Watches::new)
    }

    /// The watches of their lock waiters.
    pub(crate) fn lock_watches(&self) -> Arc<Watches> {
        self.shared_watches(&self.shared.lock_watches, Watches::for_locks)
    }

    fn shared_watches(
        &self,
        slot: &Mutex<Weak<Watches>>,
        create: fn(Arc<Cluster>) -> Arc<Watches>,
    ) -> Arc<Watches> {
        let mut known = slot.lock().unwrap_or_else(PoisonError::into_inner);
        known.upgrade().unwrap_or_else(|| {
            let client = self.clone();
            let watches = create(Cluster::new(move |header, request| {
                let client = client.clone();
                async move { client.forward(header, request).await }
            }));
            *known = Arc::downgrade(&watches);
            watches
        })
    }
}

fn entry(key: &str, content: KeyContent) -> Result<Entry, Error> {
    Entry::new(key.to_owned(), content)
}

fn in_session() -> Error {
    let reason = "watches do not support sessions: watch without the session".to_owned();
    Error::InvalidRequest { reason }
}

fn ended(error: WatchError) -> Error {
    Error::Refused {
        node: "the cluster".to_owned(),
        refusal: error.into(),
    }
}
