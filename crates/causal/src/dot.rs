//! Dots: the unique ids of writes in dotted version vectors. A dot is a pair of a counter and an
//! actor, the identity under which a replica writes.

use std::fmt;

/// The part of a dot that identifies the vnode that generated it, and the vnode's epoch.
///
/// A vnode picks a new random 128-bit actor for its first dot after each restart, clean or not
/// (rule R1). Two epochs of a vnode therefore never share a counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor(pub u128);

impl fmt::Display for Actor {
    /// Writes the first 32 bits in hexadecimal, which is enough to distinguish a few actors in a
    /// table.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Identifies one write: an actor and that actor's counter, which starts at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that generated the dot.
    pub actor: Actor,
    /// The position of this write among all writes of the actor, over all keys of its vnode. At
    /// least 1.
    pub counter: u64,
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// A dot with its range `(after, dot.counter]`. The range contains other counters of the same
/// actor, but none of them belongs to this key.
///
/// All keys of a vnode share one counter, so an actor's dots on a single key are not consecutive.
/// The vnode that generates a dot stores its previous counter for that key in `after`. The ranges
/// of successive removed dots are then adjacent, and a million overwrites by one actor need only a
/// single tombstone interval (rule R15). If the previous dot is unknown, `after` is `counter - 1`,
/// which covers less but is still correct.
///
/// `after` must never be *less* than the previous dot, because a client that overwrites this dot
/// would then remove the previous one too. The vnode therefore takes `after` only from the
/// in-memory state of its current actor. It never uses a stored record, because the disk may have
/// lost that record, and only some of its tombstones may have been restored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DotRange {
    /// The dot.
    pub dot: Dot,
    /// The exclusive start of the range, always less than `dot.counter`. The actor used all
    /// counters between `after` and `dot.counter` for other keys.
    pub after: u64,
}

impl DotRange {
    /// Creates a range that contains only `dot`, for when the actor's previous dot on the key is
    /// unknown.
    #[must_use]
    pub fn single(dot: Dot) -> Self {
        DotRange {
            dot,
            after: dot.counter - 1,
        }
    }

    /// The first counter of the range.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.after + 1
    }
}

impl fmt::Debug for DotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.after + 1 == self.dot.counter {
            write!(f, "{}", self.dot)
        } else {
            write!(f, "{}({}..]", self.dot, self.after)
        }
    }
}
