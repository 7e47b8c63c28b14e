//! Watch multiplexing: all clients of a key or prefix share one watcher and its task. All watchers
//! of a bucket share their long polls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_protocol::{Get, Header, Notification, Options, Rejection, Request, Response, Topic};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::backlogs::{POLL_WAIT, POLL_WAIT_MAX};
use crate::cluster::ClusterClient;
use crate::cursor::{Cursor, Event};
use crate::feed::{Feed, FeedCredentials, FeedEvent};
use crate::reads::{BACKOFF, found_in_session};
use crate::target::{Target, WatchError};
use crate::throttle::Throttle;
use crate::watcher::{SESSION_TIMEOUT, Watcher};
use crate::{AbortOnDrop, lock};

/// How many requests the watchers of a listener have under way. After a gap, all of them want to
/// read.
const REQUESTS_MAX: usize = 64;
/// The memory for a watch, in bytes.
const WATCH_BYTES: usize = 2048;
/// The steps for a notification of one watcher, with the read that it begins.
const NOTIFY_STEPS: usize = 4096;
/// The steps for looking up one prefix of a changed key.
const LOOKUP_STEPS: usize = 64;

/// A client's resource limits. Each value reserves part of the client's memory until it is dropped.
/// The default is unlimited.
pub trait Budget: Debug + Send + Sync {
    /// Sets the size of the part, in bytes. Returns false if the budget does not allow it.
    fn resize(&mut self, _bytes: usize) -> bool {
        true
    }

    /// Charges one request. Returns false if the client may not send one now.
    fn admit(&self) -> bool {
        true
    }

    /// Charges the bytes of a response.
    fn charge(&self, _bytes: usize) {}

    /// The name of the client's credential, to which nodes charge the long polls.
    fn credential(&self) -> Option<Arc<str>> {
        None
    }

    /// The throttle for the client's requests.
    fn throttle(&self) -> Option<&Arc<Throttle>> {
        None
    }
}

impl Budget for () {}

/// The watches of a listener.
#[derive(Debug)]
pub struct WatchRegistry {
    reader: Arc<Reader>,
    /// Lock order: this lock comes before that of a watcher.
    buckets: Mutex<BTreeMap<String, Bucket>>,
    next_client: AtomicU64,
    poll_wait: Duration,
}

/// Sends the requests of all watchers, and has their clock.
#[derive(Debug)]
struct Reader {
    cluster: Arc<ClusterClient>,
    permits: Semaphore,
    origin: Instant,
}

/// A bucket that has watchers.
#[derive(Debug)]
struct Bucket {
    feed: Feed,
    feed_payers: Arc<FeedCredentials>,
    keys: BTreeMap<String, WatcherHandle>,
    prefixes: BTreeMap<String, WatcherHandle>,
    _task: AbortOnDrop,
}

#[derive(Debug)]
struct WatcherHandle {
    shared: Arc<Shared>,
    _task: AbortOnDrop,
}

/// State shared between a watcher's task and its clients.
#[derive(Debug)]
struct Shared {
    watcher: Mutex<Watcher>,
    /// A part of the budget of each client, by its number. The first one pays for the values.
    credentials: Mutex<BTreeMap<u64, Box<dyn Budget>>>,
    /// Only one request of a watcher waits for a permit. So watchers get permits in turn.
    gate: tokio::sync::Mutex<()>,
    /// Wakes the task after an input.
    has_input: Notify,
    /// Wakes the clients. It has the error once the watcher has ended.
    progress: watch::Sender<Option<WatchError>>,
}

impl Reader {
    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Reads a key in the session of a client, and returns the session afterwards. `None` if the
    /// session is not valid.
    async fn confirm(&self, bucket: &str, key: &str, session: Bytes) -> Option<Bytes> {
        let header = Header {
            session: Some(vec![session]),
            ..Header::default()
        };
        let mut failures = 0;
        loop {
            let get = Request::Get(Get::new(bucket, key, Options::default()));
            match self.cluster.send_request(header.clone(), get).await {
                Response::Rejected(why)
                    if why != Rejection::SessionNotSatisfied && !why.may_succeed_elsewhere() =>
                {
                    return None;
                }
                response @ Response::InSession(_) => return Some(found_in_session(response)?.1),
                _ => sleep(BACKOFF.next(&mut failures)).await,
            }
        }
    }
}

impl Bucket {
    /// The map that has the watcher of this target, and its key in the map.
    fn place_of<'a>(
        &mut self,
        target: &'a Target,
    ) -> (&mut BTreeMap<String, WatcherHandle>, &'a str) {
        match target {
            Target::Key(key) => (&mut self.keys, key),
            Target::Prefix(prefix) => (&mut self.prefixes, prefix),
        }
    }

    /// The watchers of a key. `None` stands for all keys.
    fn watchers_of(&self, key: Option<&str>) -> Vec<Arc<Shared>> {
        let shared = |running: &WatcherHandle| Arc::clone(&running.shared);
        let Some(key) = key else {
            let all = self.keys.values().chain(self.prefixes.values());
            return all.map(shared).collect();
        };
        let lengths = (0..=key.len()).take_while(|_| !self.prefixes.is_empty());
        let prefixes = lengths.filter_map(|length| self.prefixes.get(key.get(..length)?));
        prefixes.chain(self.keys.get(key)).map(shared).collect()
    }
}

impl Shared {
    fn input<T>(&self, input: impl FnOnce(&mut Watcher) -> T) -> T {
        let result = input(&mut lock(&self.watcher));
        self.has_input.notify_one();
        result
    }

    /// The watcher, unless the watch of this client has ended.
    fn watcher_for(&self, client: u64) -> Result<MutexGuard<'_, Watcher>, WatchError> {
        let watcher = lock(&self.watcher);
        match self.progress.borrow().clone() {
            Some(error) => Err(error),
            None if lock(&self.credentials).contains_key(&client) => Ok(watcher),
            None => Err(WatchError::NoMemory),
        }
    }

    /// Charges the values to the first client whose budget allows it. Ends the watches of the
    /// clients before it.
    fn charge(&self, bytes: usize) -> Result<(), WatchError> {
        let mut credentials = lock(&self.credentials);
        loop {
            let mut first = credentials.first_entry().ok_or(WatchError::NoMemory)?;
            if first.get_mut().resize(bytes) {
                return Ok(());
            }
            first.remove();
            self.progress.send_replace(None);
        }
    }

    /// Charges a request to the newest client that may send it, because each new client causes a
    /// check. Prefers a client that need not wait. Returns its number and its throttle.
    fn admit(&self) -> Option<(u64, Option<Arc<Throttle>>)> {
        let credentials = lock(&self.credentials);
        let (client, budget) = [false, true].into_iter().find_map(|is_busy| {
            credentials.iter().rfind(|(_, budget)| {
                budget.throttle().is_some_and(|own| own.is_busy()) == is_busy && budget.admit()
            })
        })?;
        Some((*client, budget.throttle().cloned()))
    }

    async fn send_request(&self, reader: &Reader, header: Header, request: Request) -> Response {
        let gate = self.gate.lock().await;
        let mut failures = 0;
        let (client, throttle) = loop {
            match self.admit() {
                Some(admitted) => break admitted,
                None => sleep(BACKOFF.next(&mut failures)).await,
            }
        };
        let _own_permit = match &throttle {
            Some(throttle) => Some(throttle.request().await),
            None => None,
        };
        let _permit = reader.permits.acquire().await;
        drop(gate);
        let response = reader.cluster.send_request(header, request).await;
        if let Some(budget) = lock(&self.credentials).get(&client) {
            budget.charge(response.large_bytes());
        }
        response
    }

    /// Sends the requests of the watcher until it ends.
    async fn run(self: &Arc<Self>, reader: &Arc<Reader>) -> Result<Infallible, WatchError> {
        let mut requests = JoinSet::new();
        loop {
            let wake_at = {
                let mut watcher = lock(&self.watcher);
                while let Some((ticket, header, request)) = watcher.next_request(reader.now()) {
                    let (own, reader) = (Arc::clone(self), Arc::clone(reader));
                    requests.spawn(async move {
                        (ticket, own.send_request(&reader, header, request).await)
                    });
                }
                // An error aborts the new requests before they are sent.
                self.charge(watcher.bytes())?;
                watcher.wake_at().map(|at| reader.origin + at)
            };
            let timer = sleep_until(wake_at.unwrap_or(reader.origin));
            let (ticket, response) = tokio::select! {
                Some(Ok(responded)) = requests.join_next() => responded,
                () = self.has_input.notified() => continue,
                () = timer, if wake_at.is_some() => continue,
            };
            let clock = SystemTime::now().duration_since(UNIX_EPOCH);
            let clock_ms = clock.map_or(0, |clock| clock.as_millis() as u64);
            let mut watcher = lock(&self.watcher);
            let before = (watcher.version, watcher.current_at(None));
            watcher.on_response(reader.now(), clock_ms, ticket, response)?;
            if before != (watcher.version, watcher.current_at(None)) {
                self.progress.send_replace(None);
            }
        }
    }
}

impl WatchRegistry {
    /// Creates the watches of a listener. They do nothing until the first call of
    /// [`WatchRegistry::watch`].
    #[must_use]
    pub fn new(cluster: Arc<ClusterClient>) -> Arc<WatchRegistry> {
        WatchRegistry::with_poll_wait(cluster, POLL_WAIT)
    }

    /// Like [`WatchRegistry::new`], for lock waiters. They do not need a low [`Watch::age`], so
    /// their long polls wait longer. Changes arrive just as fast.
    #[must_use]
    pub fn for_locks(cluster: Arc<ClusterClient>) -> Arc<WatchRegistry> {
        WatchRegistry::with_poll_wait(cluster, POLL_WAIT_MAX)
    }

    fn with_poll_wait(cluster: Arc<ClusterClient>, poll_wait: Duration) -> Arc<WatchRegistry> {
        let reader = Reader {
            cluster,
            permits: Semaphore::new(REQUESTS_MAX),
            origin: Instant::now(),
        };
        Arc::new(WatchRegistry {
            reader: Arc::new(reader),
            buckets: Mutex::default(),
            next_client: AtomicU64::new(0),
            poll_wait,
        })
    }

    /// Begins a watch. The caller has checked that its client may read the bucket.
    ///
    /// `budget` returns a new part of the client's budget. Of all clients of a key or prefix, the
    /// oldest one pays for the values, and the newest one within its rates pays for each request.
    pub fn watch<B: Budget + 'static>(
        self: &Arc<Self>,
        bucket: &str,
        target: Target,
        budget: impl Fn() -> B,
    ) -> Watch {
        let mut watch = self.watch_cached(bucket, target, budget);
        watch.cursor = watch.shared.input(|w| Cursor::new(w, self.reader.now()));
        watch
    }

    /// Like [`WatchRegistry::watch`], but causes no read if the target is watched already. The
    /// first values may then be stale.
    pub fn watch_cached<B: Budget + 'static>(
        self: &Arc<Self>,
        bucket: &str,
        target: Target,
        budget: impl Fn() -> B,
    ) -> Watch {
        let mut buckets = lock(&self.buckets);
        // A new feed must have its charged credential before its first poll.
        let memory = Box::new(budget());
        let feed_payers = buckets.get(bucket).map(|b| Arc::clone(&b.feed_payers));
        let feed_payers = feed_payers.unwrap_or_default();
        let _feed_payer = memory.credential().map(|name| feed_payers.add(&name));
        let watched = buckets.entry(bucket.to_owned()).or_insert_with(|| {
            let cluster = Arc::clone(&self.reader.cluster);
            let (feed, reports) = Feed::with_poll_wait(
                cluster,
                Topic::Changes,
                vec![bucket.to_owned()],
                self.poll_wait,
                Arc::clone(&feed_payers),
            );
            Bucket {
                feed,
                feed_payers,
                keys: BTreeMap::new(),
                prefixes: BTreeMap::new(),
                _task: AbortOnDrop::spawn(Arc::clone(self).forward(bucket.to_owned(), reports)),
            }
        });
        let (running, name) = watched.place_of(&target);
        let has_ended = |old: &WatcherHandle| old.shared.progress.borrow().is_some();
        if running.get(name).is_some_and(has_ended) {
            running.remove(name);
        }
        let client = self.next_client.fetch_add(1, Ordering::Relaxed);
        let boxed = || Box::new(budget()) as Box<dyn Budget>;
        let running = running
            .entry(name.to_owned())
            .and_modify(|running| lock(&running.shared.credentials).extend([(client, boxed())]))
            .or_insert_with(|| self.start(bucket, &target, client, boxed()));
        let shared = Arc::clone(&running.shared);
        Watch {
            watches: Arc::clone(self),
            client,
            bucket: bucket.to_owned(),
            target,
            cursor: Cursor::since(Duration::ZERO),
            progress: shared.progress.subscribe(),
            memory,
            _feed_payer,
            shared,
        }
    }

    /// Starts a watcher for its first client.
    fn start(
        &self,
        bucket: &str,
        target: &Target,
        client: u64,
        budget: Box<dyn Budget>,
    ) -> WatcherHandle {
        let (bucket, target) = (bucket.to_owned(), target.clone());
        let shared = Arc::new(Shared {
            watcher: Mutex::new(Watcher::new(bucket.clone(), target.clone())),
            credentials: Mutex::new([(client, budget)].into()),
            gate: tokio::sync::Mutex::default(),
            has_input: Notify::new(),
            progress: watch::Sender::new(None),
        });
        let (own, reader) = (Arc::clone(&shared), Arc::clone(&self.reader));
        let _task = AbortOnDrop::spawn(async move {
            let Err(error) = own.run(&reader).await;
            own.progress.send_replace(Some(error));
            // A client that does not read must not keep the values in memory.
            *lock(&own.watcher) = Watcher::new(bucket, target);
        });
        WatcherHandle { shared, _task }
    }

    async fn forward(self: Arc<Self>, bucket: String, mut reports: mpsc::Receiver<FeedEvent>) {
        let throttle = Throttle::default();
        while let Some(report) = reports.recv().await {
            let keys: Vec<Option<&str>> = match &report {
                FeedEvent::Items(_, _, items) => {
                    let keys = items.iter().filter_map(|item| match item {
                        Notification::Changed(key) => Some(key.as_str()),
                        _ => None,
                    });
                    keys.map(Some).collect()
                }
                FeedEvent::Gap(_) | FeedEvent::ClusterChanged => vec![None],
            };
            for key in keys {
                throttle.admit(key.map_or(0, str::len) * LOOKUP_STEPS).await;
                let watchers = lock(&self.buckets).get(&bucket).map(|b| b.watchers_of(key));
                for shared in watchers.unwrap_or_default() {
                    throttle.admit(NOTIFY_STEPS).await;
                    // No client pays for a watcher that has ended.
                    if shared.progress.borrow().is_some() {
                        continue;
                    }
                    let now = self.reader.now();
                    shared.input(|watcher| match (key, &report) {
                        (Some(key), _) => watcher.notify(now, key),
                        (None, FeedEvent::Gap(_)) => watcher.on_gap(now),
                        (None, _) => watcher.check_soon(now),
                    });
                }
            }
        }
    }
}

/// The watch of one client. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    watches: Arc<WatchRegistry>,
    client: u64,
    bucket: String,
    target: Target,
    shared: Arc<Shared>,
    cursor: Cursor,
    progress: watch::Receiver<Option<WatchError>>,
    memory: Box<dyn Budget>,
    _feed_payer: Option<Arc<str>>,
}

impl Watch {
    /// Waits for the next event. No event is lost if the future is dropped.
    ///
    /// # Errors
    /// If the watch has ended.
    pub async fn next(&mut self) -> Result<Event, WatchError> {
        loop {
            self.progress.mark_unchanged();
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            // The sender lives as long as this watch.
            let _ = self.progress.changed().await;
        }
    }

    /// The next event, if there is one now.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn try_next(&mut self) -> Result<Option<Event>, WatchError> {
        self.reserve()?;
        let watcher = self.shared.watcher_for(self.client)?;
        Ok(self.cursor.next(&watcher))
    }

    /// Takes the memory for the watch itself. Each request for an event does this, too.
    ///
    /// # Errors
    /// If the budget does not allow it.
    pub fn reserve(&mut self) -> Result<(), WatchError> {
        let has_room = self.memory.resize(WATCH_BYTES + self.cursor.bytes());
        has_room.then_some(()).ok_or(WatchError::NoMemory)
    }

    /// Whether other clients get the same events.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        lock(&self.shared.credentials).len() > 1
    }

    /// Looks at the present values.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn inspect<T>(&self, look: impl FnOnce(&Watcher) -> T) -> Result<T, WatchError> {
        Ok(look(&*self.shared.watcher_for(self.client)?))
    }

    /// How old the values of [`Watch::inspect`] may be. `None` before the first ones.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        let reader = &self.watches.reader;
        let last_seen = lock(&self.watches.buckets)
            .get(&self.bucket)
            .and_then(|bucket| bucket.feed.last_seen());
        let last_message_at = last_seen.map(|at| at.saturating_duration_since(reader.origin));
        let current_at = lock(&self.shared.watcher).current_at(last_message_at)?;
        Some(reader.now().saturating_sub(current_at))
    }

    /// Begins the watch again, with the [`Watcher::sessions`] of another listener. It then shows no
    /// older state of these keys. It ignores sessions that no node accepts within five seconds.
    pub async fn resume(&mut self, sessions: Vec<(String, Bytes)>) {
        let reader = &self.watches.reader;
        // The client reads first. Otherwise a bad session would stall the other clients, too.
        let confirm_all = async {
            for (key, session) in sessions {
                if self.target.contains(&key)
                    && let Some(session) = reader.confirm(&self.bucket, &key, session).await
                {
                    self.shared.input(|w| w.resume(reader.now(), &key, session));
                }
            }
        };
        let _ = timeout(SESSION_TIMEOUT, confirm_all).await;
        self.cursor = self.shared.input(|w| Cursor::new(w, reader.now()));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut buckets = lock(&self.watches.buckets);
        let is_last = {
            let mut credentials = lock(&self.shared.credentials);
            credentials.remove(&self.client);
            credentials.is_empty()
        };
        let Some(bucket) = buckets.get_mut(&self.bucket).filter(|_| is_last) else {
            // The next client pays now.
            return self.shared.has_input.notify_one();
        };
        let (all, name) = bucket.place_of(&self.target);
        // A watcher that has ended may have been replaced.
        if all
            .get(name)
            .is_some_and(|running| Arc::ptr_eq(&running.shared, &self.shared))
        {
            all.remove(name);
        }
        if bucket.keys.is_empty() && bucket.prefixes.is_empty() {
            buckets.remove(&self.bucket);
        }
    }
}
