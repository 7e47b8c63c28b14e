//! Expiry times (TTL) as a max-register CRDT, so that concurrent changes converge.
//!
//! The register is a pair: how often the TTL was shortened, and when the value expires. The greater
//! pair wins.

use std::collections::BTreeMap;

/// An earlier expiry time counts as a shortening only if it is at least this much earlier, in
/// milliseconds. Nodes compute expiry times with their own clocks. So two extensions of the same
/// length at almost the same time may differ by this much.
const SHORTENING_MIN_MS: u64 = 100;

/// The time of a value that does not expire.
const NEVER: u64 = u64::MAX;

/// The expiry time of a value. If two nodes change it at the same time, the greater one counts.
///
/// So of two extensions, the longer one counts, and a shortening counts before an extension.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ExpiryTime {
    /// How often it was shortened. Must come first, because the order is derived.
    pub(crate) shortened: u64,
    /// In milliseconds since the Unix epoch, or [`NEVER`].
    pub(crate) end_ms: u64,
}

impl Default for ExpiryTime {
    /// The expiry time of a value that does not expire.
    fn default() -> Self {
        ExpiryTime::new(None)
    }
}

impl ExpiryTime {
    /// The first expiry time of a value, in milliseconds since the Unix epoch. `None` if the value
    /// does not expire.
    #[must_use]
    pub fn new(at_ms: Option<u64>) -> Self {
        ExpiryTime {
            shortened: 0,
            end_ms: at_ms.unwrap_or(NEVER),
        }
    }

    /// In milliseconds since the Unix epoch. `None` if the value does not expire.
    #[must_use]
    pub fn at_ms(self) -> Option<u64> {
        Some(self.end_ms).filter(|end| *end != NEVER)
    }

    /// The expiry time after a client has set it to this time. The result is greater than the
    /// present expiry time, or equal if the new time is hardly earlier.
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

    /// The name of a value that is known by a number of at least 1, and not by its first expiry
    /// time. Without an [expiry time](crate::Sibling::is_expiry) in its record, the value does not
    /// expire.
    #[must_use]
    pub fn numbered(number: u64) -> Self {
        ExpiryTime {
            shortened: number,
            end_ms: NEVER,
        }
    }

    /// The number in the name of a value. `None` if it is known by its first expiry time.
    #[must_use]
    pub fn number(self) -> Option<u64> {
        (self.end_ms == NEVER && self.shortened > 0).then_some(self.shortened)
    }

    /// The name of a CRDT that had no expiry time and gets one now, if none of its key's
    /// values is in `used`. See [`Sibling::value_name`](crate::Sibling::value_name).
    #[must_use]
    pub fn name_without_ttl(used: impl Fn(ExpiryTime) -> bool) -> Self {
        let mut names = (1..).map(ExpiryTime::numbered);
        let unused = names.find(|name| !used(*name));
        unused.expect("a record has fewer values")
    }
}

/// When a value expires.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Expiry {
    pub(crate) time: ExpiryTime,
    /// For the expiry time of a CRDT: the name of the value.
    pub(crate) name: ExpiryTime,
    /// For the expiry time of a CRDT: when it was first set, in milliseconds since the Unix
    /// epoch. 0 for everything else.
    pub(crate) since_ms: u64,
}

impl Expiry {
    /// The first expiry time of a value, in milliseconds since the Unix epoch. `None` if the value
    /// does not expire.
    #[must_use]
    pub fn first(at_ms: Option<u64>) -> Self {
        Expiry::of_item(ExpiryTime::new(at_ms))
    }

    /// The expiry of an item that belongs to the CRDT with this name.
    #[must_use]
    pub fn of_item(name: ExpiryTime) -> Self {
        Expiry {
            time: name,
            ..Expiry::default()
        }
    }

    /// The expiry time of the CRDT with this name, which was first set at the time
    /// `since_ms`. Only for a sibling [that stores it](crate::Sibling::is_expiry).
    #[must_use]
    pub fn of_value(name: ExpiryTime, time: ExpiryTime, since_ms: u64) -> Self {
        Expiry {
            time,
            name,
            since_ms,
        }
    }

    /// When the expiry time of a CRDT was first set, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// The expiry time. For an item of a CRDT, the expiry time of the whole value counts
    /// instead, if the record contains it.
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

    /// See [`Sibling::value_name`](crate::Sibling::value_name). `is_expiry` says whether this
    /// belongs to a sibling that stores the expiry time of a CRDT.
    pub(crate) fn value_name(&self, is_expiry: bool) -> ExpiryTime {
        if is_expiry { self.name } else { self.time }
    }

    /// Whether this differs from the expiry of a value that never had an expiry time.
    #[must_use]
    pub fn has_any(&self) -> bool {
        *self != Expiry::default()
    }

    /// Whether the expiry time is past at time `at_ms`.
    #[must_use]
    pub fn is_over(&self, at_ms: u64) -> bool {
        self.at_ms().is_some_and(|end| end <= at_ms)
    }

    /// Sets a new time. See [`ExpiryTime::changed`].
    pub fn change(&mut self, at_ms: Option<u64>) {
        self.time = self.time.changed(at_ms);
    }

    /// Merges the expiry of another copy of the same value. Returns whether this changed anything.
    pub(crate) fn merge(&mut self, theirs: &Expiry) -> bool {
        let before = *self;
        self.time = self.time.max(theirs.time);
        // Copies from correct nodes have the same `name` and `since_ms`.
        self.name = self.name.max(theirs.name);
        self.since_ms = self.since_ms.max(theirs.since_ms);
        *self != before
    }
}

/// The expiry times of the CRDTs in one record. With this index, one pass over the record
/// finds when each item expires.
pub(crate) struct ExpiryTable {
    /// By the names of the values. If nodes have stored one several times, the greatest counts.
    by_name: BTreeMap<ExpiryTime, ExpiryTime>,
}

impl ExpiryTable {
    pub(crate) fn new<'a>(all: impl Iterator<Item = &'a Expiry>) -> Self {
        let mut by_name: BTreeMap<ExpiryTime, ExpiryTime> = BTreeMap::new();
        for expiry in all {
            let known = by_name.entry(expiry.name).or_insert(expiry.time);
            *known = expiry.time.max(*known);
        }
        ExpiryTable { by_name }
    }

    /// The expiry time of the value with this name. If there is none, the name itself is the expiry
    /// time.
    pub(crate) fn of(&self, name: ExpiryTime) -> ExpiryTime {
        self.by_name.get(&name).copied().unwrap_or(name)
    }
}
