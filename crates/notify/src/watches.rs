//! Watch multiplexing: all clients of a key or prefix share one watcher and its task. All watchers
//! of a bucket share their long polls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_protocol::{Get, Header, Notification, Rejection, Request, Response, Topic};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::backlogs::{POLL_WAIT, POLL_WAIT_MAX};
use crate::cluster::ClusterClient;
use crate::cursor::{Cursor, Event};
use crate::feed::{Feed, FeedCredentials, FeedEvent};
use crate::reads::{BACKOFF, parse_session_read, read_options};
use crate::target::{Target, WatchError};
use crate::throttle::Throttle;
use crate::watcher::{SESSION_TIMEOUT, Watcher};
use crate::{AbortOnDrop, lock};

/// The maximum number of in-flight requests across a listener's watchers. After a notification gap,
/// all watchers try to read at once.
const REQUESTS_MAX: usize = 64;
/// The memory overhead per watch, in bytes.
const WATCH_BYTES: usize = 2048;
/// The [`Throttle`] cost of notifying one watcher, including the read that this triggers.
const NOTIFY_STEPS: usize = 4096;
/// The [`Throttle`] cost of looking up one prefix of a changed key.
const LOOKUP_STEPS: usize = 64;

/// A client's resource limits. Each instance holds a reservation in the client's memory budget
/// until it is dropped. The default methods impose no limits.
pub trait Budget: Debug + Send + Sync {
    /// Resizes this reservation to the given number of bytes. Returns false if that exceeds the
    /// budget.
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
    /// Lock order: acquire this lock before a watcher's lock.
    buckets: Mutex<BTreeMap<String, Bucket>>,
    next_client: AtomicU64,
    poll_wait: Duration,
}

/// Sends the requests of all watchers, and provides their clock.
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
    /// A memory reservation per client, by client id. The oldest client is charged for the values.
    credentials: Mutex<BTreeMap<u64, Box<dyn Budget>>>,
    /// Lets only one request per watcher wait for a permit, so that watchers take turns.
    gate: tokio::sync::Mutex<()>,
    /// Wakes the watcher's task when the watcher has received an input.
    has_input: Notify,
    /// Wakes the clients. Holds the error once the watcher has ended.
    progress: watch::Sender<Option<WatchError>>,
}

impl Reader {
    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Validates a client's session by reading a key in it. Returns the updated session, or `None`
    /// if the session is invalid.
    async fn validate_session(&self, bucket: &str, key: &str, session: Bytes) -> Option<Bytes> {
        let header = Header {
            session: Some(vec![session]),
            ..Header::default()
        };
        let mut failures = 0;
        loop {
            let get = Request::Get(Get::new(bucket, key, read_options()));
            match self.cluster.send_request(header.clone(), get).await {
                Response::Rejected(rejection)
                    if rejection != Rejection::SessionNotSatisfied
                        && !rejection.may_succeed_elsewhere() =>
                {
                    return None;
                }
                response @ Response::InSession(_) => return Some(parse_session_read(response)?.1),
                _ => sleep(BACKOFF.next(&mut failures)).await,
            }
        }
    }
}

impl Bucket {
    /// Returns the map that holds the target's watcher, and the watcher's key in that map.
    fn watcher_map_for<'a>(
        &mut self,
        target: &'a Target,
    ) -> (&mut BTreeMap<String, WatcherHandle>, &'a str) {
        match target {
            Target::Key(key) => (&mut self.keys, key),
            Target::Prefix(prefix) => (&mut self.prefixes, prefix),
        }
    }

    /// Returns the watchers that cover `key`, or all watchers if it is `None`.
    fn matching_watchers(&self, key: Option<&str>) -> Vec<Arc<Shared>> {
        let handles: Vec<&WatcherHandle> = match key {
            None => self.keys.values().chain(self.prefixes.values()).collect(),
            Some(key) if self.prefixes.is_empty() => self.keys.get(key).into_iter().collect(),
            Some(key) => (0..=key.len())
                .filter_map(|length| self.prefixes.get(key.get(..length)?))
                .chain(self.keys.get(key))
                .collect(),
        };
        handles
            .into_iter()
            .map(|handle| Arc::clone(&handle.shared))
            .collect()
    }
}

impl Shared {
    /// Applies an input to the watcher and wakes its task.
    fn apply_input<T>(&self, input: impl FnOnce(&mut Watcher) -> T) -> T {
        let result = input(&mut lock(&self.watcher));
        self.has_input.notify_one();
        result
    }

    /// Locks the watcher, unless this client's watch has ended.
    fn lock_watcher(&self, client: u64) -> Result<MutexGuard<'_, Watcher>, WatchError> {
        let watcher = lock(&self.watcher);
        match self.progress.borrow().clone() {
            Some(error) => Err(error),
            None if lock(&self.credentials).contains_key(&client) => Ok(watcher),
            None => Err(WatchError::NoMemory),
        }
    }

    /// Charges the memory of the cached values to the oldest client whose budget allows it, and
    /// ends the watches of any older clients.
    fn charge_memory(&self, bytes: usize) -> Result<(), WatchError> {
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

    /// Charges a request to the newest client whose budget admits it, preferring clients whose
    /// throttle is not busy. The newest client is charged because each new client triggers a resync
    /// check. Returns that client's id and throttle.
    fn charge_request(&self) -> Option<(u64, Option<Arc<Throttle>>)> {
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
            match self.charge_request() {
                Some(admitted) => break admitted,
                None => sleep(BACKOFF.next(&mut failures)).await,
            }
        };
        let _own_permit = match &throttle {
            Some(throttle) => Some(throttle.acquire_request_permit().await),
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
                while let Some((token, header, request)) = watcher.next_request(reader.now()) {
                    let shared = Arc::clone(self);
                    let reader = Arc::clone(reader);
                    requests.spawn(async move {
                        (token, shared.send_request(&reader, header, request).await)
                    });
                }
                // If the memory budget is exceeded, the new requests are aborted before they are
                // sent.
                self.charge_memory(watcher.bytes())?;
                watcher.wake_at().map(|at| reader.origin + at)
            };
            let timer = sleep_until(wake_at.unwrap_or(reader.origin));
            let (token, response) = tokio::select! {
                Some(Ok(responded)) = requests.join_next() => responded,
                () = self.has_input.notified() => continue,
                () = timer, if wake_at.is_some() => continue,
            };
            let clock = SystemTime::now().duration_since(UNIX_EPOCH);
            let clock_ms = clock.map_or(0, |clock| clock.as_millis() as u64);
            let mut watcher = lock(&self.watcher);
            let before = (watcher.version, watcher.synced_until(None));
            watcher.on_response(reader.now(), clock_ms, token, response)?;
            if before != (watcher.version, watcher.synced_until(None)) {
                self.progress.send_replace(None);
            }
        }
    }
}

impl WatchRegistry {
    /// Creates a listener's watch registry, which is idle until the first call to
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

    /// Starts a watch. The caller must have checked that the client may read the bucket.
    ///
    /// `budget` creates a new reservation in the client's budget. Among the clients of a key or
    /// prefix, the oldest is charged for the values, and the newest that is within its rate limits
    /// is charged for each request.
    pub fn watch<B: Budget + 'static>(
        self: &Arc<Self>,
        bucket: &str,
        target: Target,
        budget: impl Fn() -> B,
    ) -> Watch {
        let mut watch = self.watch_cached(bucket, target, budget);
        watch.cursor = watch
            .shared
            .apply_input(|w| Cursor::new(w, self.reader.now()));
        watch
    }

    /// Like [`WatchRegistry::watch`], but triggers no read if the target is already watched. The
    /// initial values may then be stale.
    pub fn watch_cached<B: Budget + 'static>(
        self: &Arc<Self>,
        bucket: &str,
        target: Target,
        budget: impl Fn() -> B,
    ) -> Watch {
        let mut buckets = lock(&self.buckets);
        // Register the credential first, so that a new feed can charge its first poll to it.
        let memory = Box::new(budget());
        let feed_payers = buckets
            .get(bucket)
            .map(|b| Arc::clone(&b.feed_payers))
            .unwrap_or_default();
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
                _task: AbortOnDrop::spawn(
                    Arc::clone(self).dispatch_feed_events(bucket.to_owned(), reports),
                ),
            }
        });
        let (running, name) = watched.watcher_map_for(&target);
        if running
            .get(name)
            .is_some_and(|old| old.shared.progress.borrow().is_some())
        {
            running.remove(name);
        }
        let client = self.next_client.fetch_add(1, Ordering::Relaxed);
        let new_budget = || Box::new(budget()) as Box<dyn Budget>;
        let running = running
            .entry(name.to_owned())
            .and_modify(|running| {
                lock(&running.shared.credentials).extend([(client, new_budget())])
            })
            .or_insert_with(|| self.spawn_watcher(bucket, &target, client, new_budget()));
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
    fn spawn_watcher(
        &self,
        bucket: &str,
        target: &Target,
        client: u64,
        budget: Box<dyn Budget>,
    ) -> WatcherHandle {
        let bucket = bucket.to_owned();
        let target = target.clone();
        let shared = Arc::new(Shared {
            watcher: Mutex::new(Watcher::new(bucket.clone(), target.clone())),
            credentials: Mutex::new([(client, budget)].into()),
            gate: tokio::sync::Mutex::default(),
            has_input: Notify::new(),
            progress: watch::Sender::new(None),
        });
        let task_shared = Arc::clone(&shared);
        let reader = Arc::clone(&self.reader);
        let _task = AbortOnDrop::spawn(async move {
            let Err(error) = task_shared.run(&reader).await;
            task_shared.progress.send_replace(Some(error));
            // Reset the ended watcher, so that an idle client does not keep its values in memory.
            *lock(&task_shared.watcher) = Watcher::new(bucket, target);
        });
        WatcherHandle { shared, _task }
    }

    /// Dispatches a bucket's feed events to its watchers.
    async fn dispatch_feed_events(
        self: Arc<Self>,
        bucket: String,
        mut reports: mpsc::Receiver<FeedEvent>,
    ) {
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
                throttle
                    .acquire_time_slice(key.map_or(0, str::len) * LOOKUP_STEPS)
                    .await;
                let watchers = lock(&self.buckets)
                    .get(&bucket)
                    .map(|b| b.matching_watchers(key));
                for shared in watchers.unwrap_or_default() {
                    throttle.acquire_time_slice(NOTIFY_STEPS).await;
                    // Skip watchers that have ended, because no client is charged for them.
                    if shared.progress.borrow().is_some() {
                        continue;
                    }
                    let now = self.reader.now();
                    shared.apply_input(|watcher| match (key, &report) {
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

    /// Returns the next event, if one is available without waiting.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn try_next(&mut self) -> Result<Option<Event>, WatchError> {
        self.reserve()?;
        let watcher = self.shared.lock_watcher(self.client)?;
        Ok(self.cursor.next(&watcher))
    }

    /// Reserves the memory for the watch itself. `next` and `try_next` also do this.
    ///
    /// # Errors
    /// If the client's memory budget is exhausted.
    pub fn reserve(&mut self) -> Result<(), WatchError> {
        let has_room = self.memory.resize(WATCH_BYTES + self.cursor.bytes());
        has_room.then_some(()).ok_or(WatchError::NoMemory)
    }

    /// Returns whether other clients share this watch's watcher, and so get the same events.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        lock(&self.shared.credentials).len() > 1
    }

    /// Calls `f` with the watcher, to read its current values.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn inspect<T>(&self, f: impl FnOnce(&Watcher) -> T) -> Result<T, WatchError> {
        Ok(f(&*self.shared.lock_watcher(self.client)?))
    }

    /// Returns the maximum staleness of the values from [`Watch::inspect`], or `None` until the
    /// initial values have arrived.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        let reader = &self.watches.reader;
        let last_seen = lock(&self.watches.buckets)
            .get(&self.bucket)
            .and_then(|bucket| bucket.feed.last_seen());
        let last_message_at = last_seen.map(|at| at.saturating_duration_since(reader.origin));
        let current_at = lock(&self.shared.watcher).synced_until(last_message_at)?;
        Some(reader.now().saturating_sub(current_at))
    }

    /// Restarts the watch with the [`Watcher::sessions`] of another listener, so that it never
    /// reports an older state of those keys. Ignores sessions that no node accepts within five
    /// seconds.
    pub async fn resume(&mut self, sessions: Vec<(String, Bytes)>) {
        let reader = &self.watches.reader;
        // Validate each session first, so that an invalid session cannot stall the other clients of
        // the shared watcher.
        let confirm_all = async {
            for (key, session) in sessions {
                if self.target.contains(&key)
                    && let Some(session) =
                        reader.validate_session(&self.bucket, &key, session).await
                {
                    self.shared
                        .apply_input(|w| w.resume(reader.now(), &key, session));
                }
            }
        };
        let _ = timeout(SESSION_TIMEOUT, confirm_all).await;
        self.cursor = self.shared.apply_input(|w| Cursor::new(w, reader.now()));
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
        if !is_last {
            // Wake the watcher's task, so that it charges the cached values to the next client.
            return self.shared.has_input.notify_one();
        }
        let Some(bucket) = buckets.get_mut(&self.bucket) else {
            return self.shared.has_input.notify_one();
        };
        let (all, name) = bucket.watcher_map_for(&self.target);
        // Remove the map entry only if it is still this watcher, because a new watcher may have
        // replaced one that ended.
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
