//! The capability flags of a data type. A node branches on these flags, and never on the type.

use crate::base::write::{Action, Write};

/// The properties needed to route, validate and maintain the values of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KindProperties {
    /// The name of the kind, as users write it.
    pub name: &'static str,
    /// Concurrent values stay as siblings. A put without a context then replaces only the values
    /// that its coordinator has, so it matters whether that coordinator is up to date.
    pub has_siblings: bool,
    /// A value consists of items, and clients change some of them at a time.
    pub has_items: bool,
    /// The clocks decide between writes. So every write stores the time. A delete and an expired
    /// value also hide earlier writes that arrive later.
    pub is_ordered_by_time: bool,
    /// Changes are commands with replies, and a get may have commands that only read. A write gets
    /// a [random number](crate::WriteContext::random).
    pub has_commands: bool,
    /// All writes go to the first replica of their region, and so do the reads before them. They
    /// never wait for another region.
    pub is_exclusive: bool,
    /// A write may set any time as an expiry time, also one beyond the longest time to live.
    pub allows_any_expiry: bool,
    /// Replicas must confirm that a value has expired before one of them deletes its data. See
    /// `without_confirmed_data`.
    pub confirms_expiry: bool,
    /// Its clients often rely on a server that evicts keys. So a node warns if many keys have no
    /// expiry time.
    pub expects_eviction: bool,
}

impl KindProperties {
    /// The properties of a kind that needs nothing special.
    pub(crate) const fn plain(name: &'static str) -> Self {
        KindProperties {
            name,
            has_siblings: false,
            has_items: false,
            is_ordered_by_time: false,
            has_commands: false,
            is_exclusive: false,
            allows_any_expiry: false,
            confirms_expiry: false,
            expects_eviction: false,
        }
    }

    /// Whether every write needs the time of day, for its timestamp or for what it has to remember.
    #[must_use]
    pub fn needs_time(self) -> bool {
        self.has_items || self.is_ordered_by_time
    }

    /// Whether a record may have parts that clients do not see, and that a node prunes.
    #[must_use]
    pub fn is_pruned(self) -> bool {
        !self.has_siblings
    }

    /// Whether a node with a wrong clock rejects every write that comes to it as the first replica.
    #[must_use]
    pub fn needs_clock_to_own(self) -> bool {
        self.is_exclusive && self.is_ordered_by_time
    }

    /// Whether an action runs commands.
    #[must_use]
    pub fn runs_commands(self, action: &Action) -> bool {
        self.has_commands && matches!(action, Action::Change(_))
    }

    /// Whether an action keeps values that the read before it has found. The vnode must then have
    /// all of them, or be able to accept them.
    #[must_use]
    pub fn builds_on_read(self, action: &Action) -> bool {
        self.has_items || matches!(action, Action::Expire(_))
    }

    /// Whether a write stores a time of day: an expiry time, or a timestamp that decides which
    /// write wins.
    #[must_use]
    pub fn stores_time(self, write: &Write) -> bool {
        self.is_ordered_by_time || write.names_time()
    }
}
