//! The state machine of a watch: a cache of one key or prefix, with invalidation by notifications,
//! monotonic reads and a periodic resync.
//!
//! It makes two kinds of requests:
//!
//! - A *read* gets one key in a session. Only reads change what the watcher shows, so it never goes
//!   back to an older state.
//! - A *check* gets the key without a session, or lists the prefix. It only flags the keys that
//!   differ from what the watcher shows. Checks make up for lost notifications.
//!
//! *Invariant:* the flag of a key is cleared before its read begins. So each notification is
//! followed by a read that begins after it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    Get, Header, KeyContent, KeyResponse, LIST_KEYS_DEFAULT, ListRequest, Options, Rejection,
    Request, Response,
};
use tokio::sync::OnceCell;

use crate::reads::{BACKOFF, expires_in, found_in_session, is_same};
use crate::target::{Target, WATCH_KEYS_MAX, WatchError};

/// The time between two checks of a key, and of a prefix.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const PREFIX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A session is given up if it has hidden the state of the replicas for this long. The write that
/// it has seen was lost with its node then, or is unreachable.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the session of a deleted key is kept. The replicas have the delete by then.
const ABSENT_TIME: Duration = Duration::from_secs(10);
/// How many reads one watcher has under way.
const READS_MAX: usize = 16;
/// The size at which a page of a listing ends, in bytes.
const PAGE_BYTES: u32 = 256 << 10;
/// How many sessions of clients one read takes over.
const SESSIONS_MAX: usize = 8;
/// The memory for a key without its name, value and session, in bytes.
const KEY_BYTES: usize = 512;
/// The memory for a read that has no response yet, in bytes.
const READ_BYTES: usize = 2048;

/// One state of a key. All clients of a watcher share it.
#[derive(PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The key's contents.
    pub content: KeyContent,
    /// The content in the format of the frontend. The first client encodes it for all others.
    pub encoded: OnceCell<Bytes>,
}

/// From when on the watcher may lack changes of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Staleness {
    Unbounded,
    Since(Duration),
}

/// Says to which request a response belongs.
#[derive(Debug)]
pub struct RequestToken {
    /// `None` for the request of a check.
    read: Option<PendingRead>,
}

#[derive(Debug)]
struct PendingRead {
    key: Arc<str>,
    /// The flag that the read has cleared.
    flag: Option<Staleness>,
    /// How many sessions it has sent.
    sessions: usize,
}

#[derive(Debug, Default)]
pub(crate) struct KeyState {
    /// The visible value. `None` if the key has no value.
    pub(crate) content: Option<Arc<Snapshot>>,
    /// The number of its latest change. 0 if it never had a value.
    pub(crate) version: u64,
    /// The writes observed by the watcher and its clients.
    sessions: Vec<Bytes>,
    /// Set if the key has to be read.
    flag: Option<Staleness>,
    is_being_read: bool,
    /// Its entry in [`Watcher::timers`]. Then the key is read, or forgotten if it has no value and
    /// nothing calls for a read.
    timer: Option<Duration>,
    /// Since when the replicas differ from the session.
    differs_since: Option<Duration>,
    failures: u32,
    /// Its part of [`Watcher::bytes`].
    bytes: usize,
}

/// A check that is under way.
#[derive(Debug)]
struct ResyncScan {
    began: Duration,
    /// The last key of the pages so far.
    after: Option<String>,
    /// How many keys these pages had.
    listed: usize,
    /// When to ask for the next page. `None` while a request is under way.
    page_at: Option<Duration>,
    failures: u32,
}

/// Follows one key or prefix.
///
/// After each input, and at [`Watcher::wake_at`], the driver sends all requests of
/// [`Watcher::next_request`]. Each of them must get a response, if only a timeout.
#[derive(Debug)]
pub struct Watcher {
    bucket: String,
    pub(crate) target: Target,
    pub(crate) keys: BTreeMap<Arc<str>, KeyState>,
    /// The keys by their versions.
    pub(crate) changes: BTreeMap<u64, Arc<str>>,
    /// The number of the latest change.
    pub(crate) version: u64,
    /// The latest version of all deleted keys that were removed from `keys`.
    pub(crate) forgotten: u64,
    /// When to read or forget each key.
    timers: BTreeSet<(Duration, Arc<str>)>,
    /// The number of flags for each time. A flag counts until its read has ended.
    flags: BTreeMap<Staleness, usize>,
    reads: usize,
    /// The number of keys with a value.
    present: usize,
    bytes: usize,
    check: Option<ResyncScan>,
    check_at: Duration,
    /// When the last complete check began.
    checked: Staleness,
    /// The time of the latest gap that no check has made up for.
    gap: Option<Duration>,
}

impl Watcher {
    /// Creates a watcher that knows nothing yet.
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

    /// A node has reported a change of this key.
    pub fn notify(&mut self, now: Duration, key: &str) {
        if !self.target.contains(key) {
            return;
        }
        if self.keys.len() < 4 * WATCH_KEYS_MAX || self.keys.contains_key(key) {
            self.flag(key, Staleness::Since(now), now);
        } else {
            // The reads do not keep up with new keys.
            self.on_gap(now);
        }
    }

    /// Notifications were lost.
    pub fn on_gap(&mut self, now: Duration) {
        self.gap = Some(now);
        self.check_soon(now);
    }

    /// Begins a check, after the one under way.
    pub fn check_soon(&mut self, now: Duration) {
        self.check_at = self.check_at.min(now);
    }

    /// Takes over what a client has seen of a key. A node must have accepted the session.
    pub fn resume(&mut self, now: Duration, key: &str, session: Bytes) {
        if self.target.contains(key) {
            self.flag(key, self.checked, now);
            self.key(key).differs_since = None;
            let sessions = &mut self.key(key).sessions;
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

    /// All keys that have a value, in their order.
    pub fn values(&self) -> impl Iterator<Item = (&Arc<str>, &KeyContent)> {
        let keys = self.keys.iter();
        keys.filter_map(|(name, key)| Some((name, &key.content.as_ref()?.content)))
    }

    /// The observed state of recently changed keys, most recent first.
    pub fn sessions(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        let names = self.changes.values().rev();
        names.filter_map(|name| Some((&**name, self.keys.get(name)?.sessions.first()?)))
    }

    /// The watcher shows all changes before this time. `None` before it has the first values.
    /// `last_message_at` is the time up to which all nodes have sent their notifications, if that
    /// is known.
    #[must_use]
    pub fn current_at(&self, last_message_at: Option<Duration>) -> Option<Duration> {
        let oldest_flag = self.flags.keys().next().copied();
        let Staleness::Since(checked) = self.checked else {
            return None;
        };
        let last_message_at = last_message_at.filter(|_| self.gap.is_none());
        let known = last_message_at.map_or(checked, |last_message_at| last_message_at.max(checked));
        match oldest_flag {
            None => Some(known),
            Some(Staleness::Since(since)) => Some(known.min(since)),
            Some(Staleness::Unbounded) => None,
        }
    }

    /// The memory for the keys, values and reads, in bytes. A key counts before it is read.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.reads * READ_BYTES
    }

    /// When [`Watcher::next_request`] has work, if no input comes before.
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        let check = self.check.as_ref();
        let check = check.map_or(Some(self.check_at), |check| check.page_at);
        let timer = self.timers.first().filter(|_| self.reads < READS_MAX);
        check.into_iter().chain(timer.map(|(at, _)| *at)).min()
    }

    /// The next request that is due.
    pub fn next_request(&mut self, now: Duration) -> Option<(RequestToken, Header, Request)> {
        while self.reads < READS_MAX
            && let Some((_, name)) = self.timers.first().filter(|(at, _)| *at <= now).cloned()
        {
            self.set_timer(&name, None);
            let key = self.key(&name);
            if key.content.is_none() && key.flag.is_none() && key.differs_since.is_none() {
                self.forget(&name);
                continue;
            }
            let is_given_up = |since: &mut Duration| now >= *since + SESSION_TIMEOUT;
            if key.differs_since.take_if(is_given_up).is_some() {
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
                self.get_of(&name),
            ));
        }
        let request = self.next_page(now)?;
        Some((RequestToken { read: None }, Header::default(), request))
    }

    /// Takes the response to a request. `clock_ms` is the time of day, in milliseconds since the
    /// Unix epoch.
    ///
    /// # Errors
    /// If the watch has ended.
    pub fn on_response(
        &mut self,
        now: Duration,
        clock_ms: u64,
        ticket: RequestToken,
        response: Response,
    ) -> Result<(), WatchError> {
        use Rejection::{InvalidArgument, Malformed, NoReplicas, PermissionDenied, TooLarge};
        if let Response::Rejected(
            rejection @ (Malformed(_)
            | PermissionDenied(_)
            | InvalidArgument(_)
            | NoReplicas(_)
            | TooLarge { .. }),
        ) = response
        {
            return Err(WatchError::Rejected(rejection));
        }
        match ticket.read {
            Some(read) => self.on_read(now, clock_ms, &read, response),
            None => self.on_page(now, response),
        }
        // Only a listing ends the watch, because some of the present keys may be deleted already.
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
        self.count_flag(read.flag, -1);
        let key = self.key(name);
        key.is_being_read = false;
        if let Response::Rejected(Rejection::SessionNotSatisfied | Rejection::BadContext(_)) =
            response
        {
            key.differs_since.get_or_insert(now);
        }
        let Some((content, session)) = found_in_session(response) else {
            let retry_at = now + BACKOFF.next(&mut key.failures);
            return self.flag(name, read.flag.unwrap_or(Staleness::Since(now)), retry_at);
        };
        key.failures = 0;
        key.sessions.splice(..read.sessions, [session]);
        let expires_in = content.as_ref().and_then(|c| expires_in(c, clock_ms));
        if !is_same(self.get(name), content.as_ref()) {
            self.show(&read.key, content);
        }
        let is_prefix = matches!(self.target, Target::Prefix(_));
        let key = self.key(name);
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
                .map_or(0, |shown| shown.content.bytes());
        let before = std::mem::replace(&mut key.bytes, bytes);
        self.bytes = self.bytes + bytes - before;
        self.set_timer(name, timers.into_iter().flatten().min());
    }

    /// Shows another state of a key.
    fn show(&mut self, name: &Arc<str>, content: Option<KeyContent>) {
        self.version += 1;
        self.present += usize::from(content.is_some());
        let version = self.version;
        let key = self.key(name);
        key.differs_since = None;
        let encoded = OnceCell::new();
        let snapshot = content.map(|content| Arc::new(Snapshot { content, encoded }));
        let before = std::mem::replace(&mut key.content, snapshot);
        let version_before = std::mem::replace(&mut key.version, version);
        self.present -= usize::from(before.is_some());
        self.changes.remove(&version_before);
        self.changes.insert(version, Arc::clone(name));
    }

    fn forget(&mut self, name: &str) {
        if let Some(key) = self.keys.remove(name) {
            self.changes.remove(&key.version);
            self.forgotten = self.forgotten.max(key.version);
            self.bytes -= key.bytes;
        }
    }

    /// The request for the next page of a check, if one is due.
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
            Target::Key(key) => self.get_of(key),
            Target::Prefix(prefix) => Request::List(ListRequest {
                bucket: self.bucket.clone(),
                prefix: prefix.clone(),
                after: check.after.clone(),
                limit: LIST_KEYS_DEFAULT,
                bytes_max: PAGE_BYTES,
                values: true,
                ..ListRequest::default()
            }),
        })
    }

    fn on_page(&mut self, now: Duration, response: Response) {
        let Some(mut check) = self.check.take() else {
            return;
        };
        let (page, next): (BTreeMap<_, _>, _) = match (&self.target, response.of_key()) {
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
        let from = check.after.as_deref();
        let from = from.map_or(Bound::Unbounded, Bound::Excluded);
        let known = self.keys.range::<str, _>((from, Bound::Unbounded));
        let known = known.map(|(name, _)| name.to_string());
        let known = known.take_while(|name| next.as_ref().is_none_or(|last| name <= last));
        for name in known.chain(page.keys().cloned()).collect::<BTreeSet<_>>() {
            if !is_same(self.get(&name), page.get(&name)) {
                self.flag(&name, self.checked, now);
                self.key(&name).differs_since.get_or_insert(now);
            }
        }
        check.listed += page.len();
        if next.is_some() || check.listed > WATCH_KEYS_MAX {
            (check.after, check.page_at, check.failures) = (next, Some(now), 0);
            self.check = Some(check);
        } else {
            self.checked = Staleness::Since(check.began);
            self.gap.take_if(|at| *at <= check.began);
        }
    }

    fn get_of(&self, key: &str) -> Request {
        Request::Get(Get::new(&self.bucket, key, Options::default()))
    }

    /// The state of a key that was flagged before.
    fn key(&mut self, name: &str) -> &mut KeyState {
        let key = self.keys.get_mut(name);
        key.expect("a key stays while it has a flag, a timer or a read")
    }

    /// Makes sure that a read of the key begins at this time, or after the read under way.
    fn flag(&mut self, name: &str, since: Staleness, read_at: Duration) {
        if !self.keys.contains_key(name) {
            let key = self.keys.entry(name.into()).or_default();
            key.bytes = KEY_BYTES + name.len();
            self.bytes += key.bytes;
        }
        let key = self.key(name);
        let before = key.flag;
        key.flag = Some(before.map_or(since, |before| before.min(since)));
        let (flag, timer, is_being_read) = (key.flag, key.timer, key.is_being_read);
        self.count_flag(flag, 1);
        self.count_flag(before, -1);
        if !is_being_read && timer.is_none_or(|at| read_at < at) {
            self.set_timer(name, Some(read_at));
        }
    }

    fn count_flag(&mut self, flag: Option<Staleness>, more: isize) {
        if let Some(since) = flag {
            let count = self.flags.entry(since).or_default();
            *count = count.saturating_add_signed(more);
            if *count == 0 {
                self.flags.remove(&since);
            }
        }
    }

    fn set_timer(&mut self, name: &str, at: Option<Duration>) {
        let before = std::mem::replace(&mut self.key(name).timer, at);
        if let Some((name, _)) = self.keys.get_key_value(name) {
            if let Some(before) = before {
                self.timers.remove(&(before, Arc::clone(name)));
            }
            self.timers.extend(at.map(|at| (at, Arc::clone(name))));
        }
    }
}
