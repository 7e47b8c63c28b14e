//! The state machine of a watch: a cache of one key or prefix, with invalidation by notifications,
//! monotonic reads and a periodic resync.
//!
//! It makes two kinds of requests:
//!
//! - A *read* gets one key in a session. Only reads change the watcher's visible state, so that
//!   state never moves backwards.
//! - A *resync check* gets the key without a session, or lists the prefix. It only flags keys that
//!   differ from the visible state as needing a read. Resync checks compensate for lost
//!   notifications.
//!
//! *Invariant:* a key's flag is cleared before its read starts, so every notification is followed
//! by a read that starts after it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    Get, Header, KeyContent, KeyResponse, LIST_KEYS_DEFAULT, ListRequest, Rejection, Request,
    Response,
};
use tokio::sync::OnceCell;

use crate::reads::{
    BACKOFF, expiry_reread_delay, is_same_version, parse_session_read, read_options,
};
use crate::target::{Target, WATCH_KEYS_MAX, WatchError};

/// The interval between resync checks of a key watch.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between resync checks of a prefix watch.
const PREFIX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A key's session token is discarded once it has disagreed with the replicas for this long. By
/// then, the write that the session observed is assumed to be on a lost or unreachable node.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a deleted key's session is kept. By then, the delete has reached the replicas.
const ABSENT_TIME: Duration = Duration::from_secs(10);
/// The maximum number of in-flight reads per watcher.
const READS_MAX: usize = 16;
/// The maximum size of a listing page, in bytes.
const PAGE_BYTES: u32 = 256 << 10;
/// The maximum number of client sessions that one read carries.
const SESSIONS_MAX: usize = 8;
/// The memory overhead per key, excluding its name, value and session, in bytes.
const KEY_BYTES: usize = 512;
/// The memory charged for an in-flight read, in bytes.
const READ_BYTES: usize = 2048;

/// One state of a key. All clients of a watcher share it.
#[derive(PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The key's contents.
    pub content: KeyContent,
    /// The content in the frontend's wire format, encoded once by the first client that needs it.
    pub encoded: OnceCell<Bytes>,
}

/// The time since which the watcher may have missed changes to a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Staleness {
    Unbounded,
    Since(Duration),
}

/// Identifies the request to which a response belongs.
#[derive(Debug)]
pub struct RequestToken {
    /// The key read that the request performs, or `None` if the request is part of a resync check.
    read: Option<PendingRead>,
}

#[derive(Debug)]
struct PendingRead {
    key: Arc<str>,
    /// The key's staleness flag, which was cleared when this read started.
    flag: Option<Staleness>,
    /// The number of sessions sent with the read.
    sessions: usize,
}

#[derive(Debug, Default)]
pub(crate) struct KeyState {
    /// The visible value. `None` if the key has no value.
    pub(crate) content: Option<Arc<Snapshot>>,
    /// The version of the key's latest change. 0 if it never had a value.
    pub(crate) version: u64,
    /// The session tokens that record the writes observed by the watcher and its clients.
    sessions: Vec<Bytes>,
    /// The staleness flag, set if the key must be re-read.
    flag: Option<Staleness>,
    is_being_read: bool,
    /// The key's deadline in [`Watcher::timers`]. When it expires, the key is read, or forgotten if
    /// it has no value and needs no read.
    timer: Option<Duration>,
    /// The time since which the replicas have differed from the session.
    differs_since: Option<Duration>,
    failures: u32,
    /// The key's share of [`Watcher::bytes`].
    bytes: usize,
}

/// The progress of a resync check, which finds keys whose notifications were lost.
#[derive(Debug)]
struct ResyncScan {
    began: Duration,
    /// The last key listed so far.
    after: Option<String>,
    /// The number of keys listed so far.
    listed: usize,
    /// When to request the next page. `None` while a request is in flight.
    page_at: Option<Duration>,
    failures: u32,
}

/// Tracks the state of one key or prefix.
///
/// After each input, and at [`Watcher::wake_at`], the driver sends every request that
/// [`Watcher::next_request`] returns. Each request must get a response, even if that is a timeout.
#[derive(Debug)]
pub struct Watcher {
    bucket: String,
    pub(crate) target: Target,
    pub(crate) keys: BTreeMap<Arc<str>, KeyState>,
    /// The keys, indexed by the version of their latest change.
    pub(crate) changes: BTreeMap<u64, Arc<str>>,
    /// The version of the latest change.
    pub(crate) version: u64,
    /// The highest version of any deleted key that was removed from `keys`.
    pub(crate) forgotten: u64,
    /// When to read or forget each key.
    timers: BTreeSet<(Duration, Arc<str>)>,
    /// The number of flagged keys per staleness. A flag is counted until its read completes.
    flags: BTreeMap<Staleness, usize>,
    reads: usize,
    /// The number of keys with a value.
    present: usize,
    bytes: usize,
    check: Option<ResyncScan>,
    check_at: Duration,
    /// When the last completed resync check began.
    checked: Staleness,
    /// The time of the latest notification gap that no resync check has covered yet.
    gap: Option<Duration>,
}

impl Watcher {
    /// Creates an empty watcher.
    #[must_use]
    pub fn new(bucket: String, target: Target) -> Watcher {
        Watcher {
            bucket,
            target,
            keys: BTreeMap::new(),
            changes: BTreeMap::new(),
            version: 0,
            forgotten: 0,
            timers: BTreeSet::new(),
            flags: BTreeMap::new(),
            reads: 0,
            present: 0,
            bytes: 0,
            check: None,
            check_at: Duration::ZERO,
            checked: Staleness::Unbounded,
            gap: None,
        }
    }

    /// Handles a node's notification that `key` has changed.
    pub fn notify(&mut self, now: Duration, key: &str) {
        if !self.target.contains(key) {
            return;
        }
        if self.keys.len() < 4 * WATCH_KEYS_MAX || self.keys.contains_key(key) {
            self.flag_for_read(key, Staleness::Since(now), now);
        } else {
            // Reads cannot keep up with the new keys, so fall back to a resync check.
            self.on_gap(now);
        }
    }

    /// Handles lost notifications by scheduling a resync check.
    pub fn on_gap(&mut self, now: Duration) {
        self.gap = Some(now);
        self.check_soon(now);
    }

    /// Schedules a resync check for now, or for when the current check completes.
    pub fn check_soon(&mut self, now: Duration) {
        self.check_at = self.check_at.min(now);
    }

    /// Adopts a client's session for a key. A node must already have accepted the session.
    pub fn resume(&mut self, now: Duration, key: &str, session: Bytes) {
        if self.target.contains(key) {
            self.flag_for_read(key, self.checked, now);
            self.key_state_mut(key).differs_since = None;
            let sessions = &mut self.key_state_mut(key).sessions;
            if sessions.len() < SESSIONS_MAX && !sessions.contains(&session) {
                sessions.push(session);
            }
        }
    }

    /// The watcher's last known state of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&KeyContent> {
        Some(&self.keys.get(key)?.content.as_ref()?.content)
    }

    /// Iterates over all keys that have a value, in key order.
    pub fn values(&self) -> impl Iterator<Item = (&Arc<str>, &KeyContent)> {
        self.keys
            .iter()
            .filter_map(|(name, key)| Some((name, &key.content.as_ref()?.content)))
    }

    /// Iterates over the sessions of recently changed keys, most recent first.
    pub fn sessions(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.changes
            .values()
            .rev()
            .filter_map(|name| Some((&**name, self.keys.get(name)?.sessions.first()?)))
    }

    /// Returns the time before which all changes are reflected in the watcher, or `None` until it
    /// has its initial values. `last_message_at` is the time up to which all nodes have sent their
    /// notifications, if known.
    #[must_use]
    pub fn synced_until(&self, last_message_at: Option<Duration>) -> Option<Duration> {
        let oldest_flag = self.flags.keys().next().copied();
        let Staleness::Since(checked) = self.checked else {
            return None;
        };
        let known = match last_message_at {
            Some(last_message_at) if self.gap.is_none() => last_message_at.max(checked),
            _ => checked,
        };
        match oldest_flag {
            None => Some(known),
            Some(Staleness::Since(since)) => Some(known.min(since)),
            Some(Staleness::Unbounded) => None,
        }
    }

    /// Returns the memory used by keys, values and in-flight reads, in bytes. This includes keys
    /// that have not been read yet.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.reads * READ_BYTES
    }

    /// Returns when [`Watcher::next_request`] will next have work, barring further input.
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        let check_at = match &self.check {
            Some(check) => check.page_at,
            None => Some(self.check_at),
        };
        let read_at = if self.reads < READS_MAX {
            self.timers.first().map(|(at, _)| *at)
        } else {
            None
        };
        check_at.into_iter().chain(read_at).min()
    }

    /// The next request that is due.
    pub fn next_request(&mut self, now: Duration) -> Option<(RequestToken, Header, Request)> {
        while self.reads < READS_MAX
            && let Some((_, name)) = self.timers.first().filter(|(at, _)| *at <= now).cloned()
        {
            self.set_timer(&name, None);
            let key = self.key_state_mut(&name);
            if key.content.is_none() && key.flag.is_none() && key.differs_since.is_none() {
                self.evict_key(&name);
                continue;
            }
            if key
                .differs_since
                .is_some_and(|since| now >= since + SESSION_TIMEOUT)
            {
                key.differs_since = None;
                key.sessions.clear();
            }
            key.is_being_read = true;
            let header = Header {
                session: Some(key.sessions.clone()),
                ..Header::default()
            };
            let read = PendingRead {
                flag: key.flag.take(),
                sessions: key.sessions.len(),
                key: Arc::clone(&name),
            };
            self.reads += 1;
            return Some((
                RequestToken { read: Some(read) },
                header,
                self.get_request(&name),
            ));
        }
        let request = self.next_page(now)?;
        Some((RequestToken { read: None }, Header::default(), request))
    }

    /// Handles the response to a request. `clock_ms` is the wall-clock time, in milliseconds since
    /// the Unix epoch.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn on_response(
        &mut self,
        now: Duration,
        clock_ms: u64,
        token: RequestToken,
        response: Response,
    ) -> Result<(), WatchError> {
        use Rejection::{
            BucketClosed, InvalidArgument, Malformed, NoReplicas, PermissionDenied, TooLarge,
        };
        if let Response::Rejected(
            rejection @ (Malformed(_)
            | PermissionDenied(_)
            | InvalidArgument(_)
            | NoReplicas(_)
            | BucketClosed(_)
            | TooLarge { .. }),
        ) = response
        {
            return Err(WatchError::Rejected(rejection));
        }
        match token.read {
            Some(read) => self.on_read(now, clock_ms, &read, response),
            None => self.on_page(now, response),
        }
        // Some cached keys may already be deleted, so confirm with a fresh listing before ending
        // the watch for having too many keys.
        if self.present > WATCH_KEYS_MAX && self.check.is_none() {
            self.check_soon(now);
        }
        if self
            .check
            .as_ref()
            .is_some_and(|check| check.listed > WATCH_KEYS_MAX)
        {
            Err(WatchError::TooManyKeys)
        } else {
            Ok(())
        }
    }

    fn on_read(&mut self, now: Duration, clock_ms: u64, read: &PendingRead, response: Response) {
        let name = &*read.key;
        self.reads -= 1;
        self.adjust_flag_count(read.flag, -1);
        let key = self.key_state_mut(name);
        key.is_being_read = false;
        if let Response::Rejected(Rejection::SessionNotSatisfied | Rejection::BadContext(_)) =
            response
        {
            key.differs_since.get_or_insert(now);
        }
        let Some((content, session)) = parse_session_read(response) else {
            let retry_at = now + BACKOFF.next(&mut key.failures);
            return self.flag_for_read(name, read.flag.unwrap_or(Staleness::Since(now)), retry_at);
        };
        key.failures = 0;
        key.sessions.splice(..read.sessions, [session]);
        let expires_in = content
            .as_ref()
            .and_then(|c| expiry_reread_delay(c, clock_ms));
        if !is_same_version(self.get(name), content.as_ref()) {
            self.set_visible_state(&read.key, content);
        }
        let is_prefix = matches!(self.target, Target::Prefix(_));
        let key = self.key_state_mut(name);
        let timers = [
            key.flag.map(|_| now),
            key.differs_since.map(|since| since + SESSION_TIMEOUT),
            expires_in.map(|time| now + time),
            (is_prefix && key.content.is_none()).then_some(now + ABSENT_TIME),
        ];
        let bytes = KEY_BYTES
            + name.len()
            + key.sessions.iter().map(Bytes::len).sum::<usize>()
            + key
                .content
                .as_ref()
                .map_or(0, |snapshot| snapshot.content.bytes());
        let before = std::mem::replace(&mut key.bytes, bytes);
        self.bytes = self.bytes + bytes - before;
        self.set_timer(name, timers.into_iter().flatten().min());
    }

    /// Makes a key's new state visible to clients.
    fn set_visible_state(&mut self, name: &Arc<str>, content: Option<KeyContent>) {
        self.version += 1;
        self.present += usize::from(content.is_some());
        let version = self.version;
        let key = self.key_state_mut(name);
        key.differs_since = None;
        let encoded = OnceCell::new();
        let snapshot = content.map(|content| Arc::new(Snapshot { content, encoded }));
        let before = std::mem::replace(&mut key.content, snapshot);
        let version_before = std::mem::replace(&mut key.version, version);
        self.present -= usize::from(before.is_some());
        self.changes.remove(&version_before);
        self.changes.insert(version, Arc::clone(name));
    }

    fn evict_key(&mut self, name: &str) {
        if let Some(key) = self.keys.remove(name) {
            self.changes.remove(&key.version);
            self.forgotten = self.forgotten.max(key.version);
            self.bytes -= key.bytes;
        }
    }

    /// Returns the request for the next page of a resync check, if one is due.
    fn next_page(&mut self, now: Duration) -> Option<Request> {
        if self.check.is_none() && now >= self.check_at {
            self.check_at = now
                + match self.target {
                    Target::Key(_) => KEY_CHECK_INTERVAL,
                    Target::Prefix(_) => PREFIX_CHECK_INTERVAL,
                };
            self.check = Some(ResyncScan {
                began: now,
                after: None,
                listed: 0,
                page_at: Some(now),
                failures: 0,
            });
        }
        let check = self.check.as_mut()?;
        check.page_at.take_if(|at| *at <= now)?;
        Some(match &self.target {
            Target::Key(key) => self.get_request(key),
            Target::Prefix(prefix) => Request::List(ListRequest {
                bucket: self.bucket.clone(),
                prefix: prefix.clone(),
                after: check.after.clone(),
                limit: LIST_KEYS_DEFAULT,
                bytes_max: PAGE_BYTES,
                values: true,
                options: read_options(),
                ..ListRequest::default()
            }),
        })
    }

    fn on_page(&mut self, now: Duration, response: Response) {
        let Some(mut check) = self.check.take() else {
            return;
        };
        let (page, next): (BTreeMap<_, _>, _) = match (&self.target, response.into_key_response()) {
            (Target::Key(key), Ok(KeyResponse::Found(found))) => {
                ([(key.clone(), found)].into(), None)
            }
            (_, Ok(KeyResponse::Absent)) => Default::default(),
            (_, Err(Response::Listed(listing))) => {
                let page = listing.keys.into_iter().zip(listing.contents);
                (page.collect(), listing.next)
            }
            _ => {
                check.page_at = Some(now + BACKOFF.next(&mut check.failures));
                self.check = Some(check);
                return;
            }
        };
        let from = check
            .after
            .as_deref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let known = self
            .keys
            .range::<str, _>((from, Bound::Unbounded))
            .map(|(name, _)| name.to_string())
            .take_while(|name| next.as_ref().is_none_or(|last| name <= last));
        for name in known.chain(page.keys().cloned()).collect::<BTreeSet<_>>() {
            if !is_same_version(self.get(&name), page.get(&name)) {
                self.flag_for_read(&name, self.checked, now);
                self.key_state_mut(&name).differs_since.get_or_insert(now);
            }
        }
        check.listed += page.len();
        if next.is_some() || check.listed > WATCH_KEYS_MAX {
            check.after = next;
            check.page_at = Some(now);
            check.failures = 0;
            self.check = Some(check);
        } else {
            self.checked = Staleness::Since(check.began);
            self.gap.take_if(|at| *at <= check.began);
        }
    }

    fn get_request(&self, key: &str) -> Request {
        Request::Get(Get::new(&self.bucket, key, read_options()))
    }

    /// Returns the state of a key, which must have been flagged earlier.
    fn key_state_mut(&mut self, name: &str) -> &mut KeyState {
        let key = self.keys.get_mut(name);
        key.expect("a key stays while it has a flag, a timer or a read")
    }

    /// Flags a key as stale, and schedules a read at `read_at`, or after the read in flight.
    fn flag_for_read(&mut self, name: &str, since: Staleness, read_at: Duration) {
        if !self.keys.contains_key(name) {
            let key = self.keys.entry(name.into()).or_default();
            key.bytes = KEY_BYTES + name.len();
            self.bytes += key.bytes;
        }
        let key = self.key_state_mut(name);
        let before = key.flag;
        key.flag = Some(before.map_or(since, |before| before.min(since)));
        let flag = key.flag;
        let timer = key.timer;
        let is_being_read = key.is_being_read;
        self.adjust_flag_count(flag, 1);
        self.adjust_flag_count(before, -1);
        if !is_being_read && timer.is_none_or(|at| read_at < at) {
            self.set_timer(name, Some(read_at));
        }
    }

    fn adjust_flag_count(&mut self, flag: Option<Staleness>, delta: isize) {
        if let Some(since) = flag {
            let count = self.flags.entry(since).or_default();
            *count = count.saturating_add_signed(delta);
            if *count == 0 {
                self.flags.remove(&since);
            }
        }
    }

    fn set_timer(&mut self, name: &str, at: Option<Duration>) {
        let before = std::mem::replace(&mut self.key_state_mut(name).timer, at);
        if let Some((name, _)) = self.keys.get_key_value(name) {
            if let Some(before) = before {
                self.timers.remove(&(before, Arc::clone(name)));
            }
            self.timers.extend(at.map(|at| (at, Arc::clone(name))));
        }
    }
}
