//! Expiry times (TTL) as a max-register CRDT, so that concurrent changes converge.
//!
//! The register is a pair of the number of times the TTL was shortened and the deadline. The
//! greater pair wins.
//!
//! The expiry time of a CRDT covers each item that is written before the deadline, even if the
//! writer does not know about it. A later item starts a new value. Items store their write time for
//! this decision.
//!
//! A change keeps the value's dot. Writing the value again with a new dot would conflict with a
//! concurrent put, and a version vector of changes would grow with the number of nodes.

use std::collections::BTreeMap;

/// A new deadline counts as a shortening only if it is at least this much earlier than the current
/// one. Nodes compute deadlines with their own clocks, so the same extension may yield slightly
/// different deadlines on two nodes.
const SHORTENING_MIN_MS: u64 = 100;

/// The deadline of a value that does not expire.
const NEVER: u64 = u64::MAX;

/// The greatest write time. The difference of two write times then fits into an `i64`.
pub(crate) const WRITTEN_MS_MAX: u64 = 1 << 61;

/// The expiry time of a value. The greater of two concurrent changes wins.
///
/// The longer of two extensions therefore wins, and a shortening wins over an extension.
///
/// This type also serves as the *incarnation id* of a CRDT, which distinguishes successive values
/// of one key. See [`Sibling::value_name`](crate::Sibling::value_name).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ExpiryTime {
    /// The number of times the TTL was shortened. Must be the first field, because `Ord` is
    /// derived.
    pub(crate) shortened: u64,
    /// The deadline in milliseconds since the Unix epoch, or [`NEVER`].
    pub(crate) end_ms: u64,
}

impl Default for ExpiryTime {
    /// The expiry time of a value that does not expire.
    fn default() -> Self {
        ExpiryTime::new(None)
    }
}

impl ExpiryTime {
    /// Creates the initial expiry time of a value. `at_ms` is the deadline in milliseconds since
    /// the Unix epoch, or `None` if the value does not expire.
    #[must_use]
    pub fn new(at_ms: Option<u64>) -> Self {
        ExpiryTime {
            shortened: 0,
            end_ms: at_ms.unwrap_or(NEVER),
        }
    }

    /// The deadline in milliseconds since the Unix epoch. `None` if the value does not expire.
    #[must_use]
    pub fn at_ms(self) -> Option<u64> {
        Some(self.end_ms).filter(|end| *end != NEVER)
    }

    /// Returns the expiry time after a client sets the deadline to `at_ms`. The result is greater
    /// than `self`, or equal to it if the new deadline is the same or only marginally earlier.
    #[must_use]
    pub fn changed(self, at_ms: Option<u64>) -> Self {
        let end_ms = at_ms.unwrap_or(NEVER);
        match self.end_ms.checked_sub(end_ms) {
            None | Some(0) => ExpiryTime { end_ms, ..self },
            Some(earlier) if earlier < SHORTENING_MIN_MS => self,
            Some(_) => ExpiryTime {
                shortened: self.shortened.saturating_add(1),
                end_ms,
            },
        }
    }

    /// Creates an incarnation id from `number`, which must be at least 1.
    ///
    /// An incarnation id distinguishes successive CRDT values of one key. It is normally the
    /// value's first expiry time. A numbered id contains no deadline, so the value expires only if
    /// its record stores an expiry time in a separate [sibling](crate::Sibling::is_expiry).
    #[must_use]
    pub fn numbered(number: u64) -> Self {
        ExpiryTime {
            shortened: number,
            end_ms: NEVER,
        }
    }

    /// Returns the number that was passed to [`numbered`](Self::numbered). `None` if this
    /// incarnation id is a CRDT's first expiry time instead.
    #[must_use]
    pub fn number(self) -> Option<u64> {
        (self.end_ms == NEVER && self.shortened > 0).then_some(self.shortened)
    }

    /// Returns the incarnation id for a CRDT that was created without a TTL and now gets one: the
    /// lowest numbered id that is not `used`. See
    /// [`Sibling::value_name`](crate::Sibling::value_name).
    #[must_use]
    pub fn first_unused_incarnation_id(used: impl Fn(ExpiryTime) -> bool) -> Self {
        let mut names = (1..).map(ExpiryTime::numbered);
        let unused = names.find(|name| !used(*name));
        unused.expect("a record has fewer values")
    }
}

/// The expiry metadata of a sibling.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Expiry {
    pub(crate) time: ExpiryTime,
    /// The incarnation id of the CRDT whose expiry time this sibling stores, if it stores one. The
    /// CRDT's items carry the same id.
    pub(crate) name: ExpiryTime,
    /// For a sibling that stores a CRDT's expiry time: when the CRDT first got a TTL, in
    /// milliseconds since the Unix epoch. 0 for other siblings.
    pub(crate) since_ms: u64,
    /// See [`Expiry::written_ms`].
    pub(crate) written_ms: u64,
}

impl Expiry {
    /// Creates the initial expiry of a value. `at_ms` is the deadline in milliseconds since the
    /// Unix epoch, or `None` if the value does not expire.
    #[must_use]
    pub fn first(at_ms: Option<u64>) -> Self {
        Expiry::for_item(ExpiryTime::new(at_ms))
    }

    /// Creates the expiry metadata for an item of the CRDT whose incarnation id is `name`.
    #[must_use]
    pub fn for_item(name: ExpiryTime) -> Self {
        Expiry {
            time: name,
            ..Expiry::default()
        }
    }

    /// Creates the metadata for the [sibling](crate::Sibling::is_expiry) that stores a CRDT's
    /// expiry time. `name` is the CRDT's incarnation id, and `since_ms` is when the CRDT first got
    /// a TTL.
    #[must_use]
    pub fn for_whole_value(name: ExpiryTime, time: ExpiryTime, since_ms: u64) -> Self {
        Expiry {
            time,
            name,
            since_ms,
            written_ms: 0,
        }
    }

    /// Returns this metadata with a [write time](Expiry::written_ms).
    #[must_use]
    pub fn written_at(self, written_ms: u64) -> Self {
        Expiry {
            written_ms: written_ms.min(WRITTEN_MS_MAX),
            ..self
        }
    }

    /// Returns this metadata for the same item in the CRDT whose incarnation id is `name`.
    #[must_use]
    pub fn moved_to(self, name: ExpiryTime) -> Self {
        Expiry { time: name, ..self }
    }

    /// When a CRDT item was written, in milliseconds since the Unix epoch. 0 if that is not stored,
    /// in which case the item counts as older than any delete or deadline.
    ///
    /// For a sibling that stores an expiry time, all items written before this time are covered,
    /// even if the deadline is earlier. Their writer's clock was ahead.
    #[must_use]
    pub fn written_ms(&self) -> u64 {
        self.written_ms
    }

    /// Whether this stored expiry time applies to an item with this write time.
    fn covers(&self, written_ms: u64) -> bool {
        written_ms == 0 || written_ms < self.time.end_ms.max(self.written_ms)
    }

    /// Whether this stored expiry time also applies to an item that was written at `written_ms`
    /// without any TTL. That is so if a client has set the deadline for the value as a whole, and
    /// not only for the case that the value is new.
    #[must_use]
    pub fn covers_item_without_ttl(&self, written_ms: u64) -> bool {
        let is_set = self.time.shortened > 0 && self.at_ms().is_some();
        is_set && written_ms > 0 && self.covers(written_ms)
    }

    /// When the expiry time of a CRDT was first set, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// Returns the sibling's expiry time. For a CRDT item, the record may store an expiry time for
    /// the whole CRDT, which overrides this one.
    #[must_use]
    pub fn time(&self) -> ExpiryTime {
        self.time
    }

    /// When the value expires, in milliseconds since the Unix epoch. `None` if the value does not
    /// expire.
    #[must_use]
    pub fn at_ms(&self) -> Option<u64> {
        self.time.at_ms()
    }

    /// Returns the incarnation id of the CRDT to which the sibling belongs. `is_expiry` is true for
    /// a sibling that stores a CRDT's expiry time. See
    /// [`Sibling::value_name`](crate::Sibling::value_name).
    pub(crate) fn value_name(&self, is_expiry: bool) -> ExpiryTime {
        if is_expiry { self.name } else { self.time }
    }

    /// Whether the value has, or ever had, an expiry time.
    #[must_use]
    pub fn ever_had_ttl(&self) -> bool {
        self.written_at(0) != Expiry::default()
    }

    /// Whether the deadline has passed at time `at_ms`.
    #[must_use]
    pub fn is_expired(&self, at_ms: u64) -> bool {
        self.at_ms().is_some_and(|end| end <= at_ms)
    }

    /// Sets a new deadline. See [`ExpiryTime::changed`].
    pub fn change(&mut self, at_ms: Option<u64>) {
        self.time = self.time.changed(at_ms);
    }

    /// Merges another replica's expiry for the same value. Returns whether this changed anything.
    pub(crate) fn merge(&mut self, other: &Expiry) -> bool {
        let before = *self;
        self.time = self.time.max(other.time);
        self.written_ms = self.written_ms.max(other.written_ms);
        // Correct replicas agree on `name` and `since_ms`, so taking the maximum normally changes
        // nothing.
        self.name = self.name.max(other.name);
        self.since_ms = self.since_ms.max(other.since_ms);
        *self != before
    }
}

/// An index of the CRDT expiry times in one record, so that a single pass over the record finds
/// each item's deadline.
pub(crate) struct ExpiryTable {
    /// The expiry time of each CRDT, keyed by incarnation id. Concurrent ones are merged.
    by_name: BTreeMap<ExpiryTime, Expiry>,
}

impl ExpiryTable {
    pub(crate) fn new<'a>(all: impl Iterator<Item = &'a Expiry>) -> Self {
        let mut by_name: BTreeMap<ExpiryTime, Expiry> = BTreeMap::new();
        for expiry in all {
            by_name.entry(expiry.name).or_insert(*expiry).merge(expiry);
        }
        ExpiryTable { by_name }
    }

    /// Returns the deadline of a sibling. `is_expiry` is true if it stores a CRDT's expiry time.
    ///
    /// If no stored expiry time covers an item, its incarnation id applies, which is the CRDT's
    /// first expiry time.
    pub(crate) fn deadline_ms(&self, expiry: &Expiry, is_expiry: bool) -> Option<u64> {
        let name = expiry.value_name(is_expiry);
        if self.by_name.is_empty() {
            return name.at_ms();
        }
        match self.by_name.get(&name) {
            Some(stored) if is_expiry || stored.covers(expiry.written_ms) => stored.at_ms(),
            None if name == ExpiryTime::default() => self
                .by_name
                .values()
                .filter(|stored| stored.covers_item_without_ttl(expiry.written_ms))
                .filter_map(Expiry::at_ms)
                .min(),
            _ => name.at_ms(),
        }
    }
}
