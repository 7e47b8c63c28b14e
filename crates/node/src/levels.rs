//! Feature levels, which gate new formats during a rolling upgrade. A node reads everything up to
//! the newest level that its version knows, and writes only what the level of its cluster allows.
//! The level is part of the layout, see [`quorate_ring::Layout::level`]. No version drops a level,
//! because nodes do not rewrite old rows.
//!
//! To add something that earlier releases cannot read, add a level to [`LEVELS`], and refuse the
//! new thing while the cluster has an earlier level. Until the first release, raise
//! [`quorate_protocol::FORMAT`] instead.

use quorate_protocol::BucketKind;
use quorate_storage::Level;

/// The levels that a version of Quorate knows, from 1 on.
pub type Levels = &'static [LevelContent];

/// A level, and what can be used from then on.
#[derive(Clone, Copy, Debug)]
pub struct LevelContent {
    /// The level.
    pub level: Level,
    /// The new kinds of buckets. A kind that no level lists belongs to the first one.
    pub kinds: &'static [BucketKind],
}

/// The levels that this version knows.
pub const LEVELS: Levels = &[FIRST];

const FIRST: LevelContent = LevelContent {
    level: Level::FIRST,
    kinds: &[],
};

/// The levels of a next version that exists only in tests of rolling upgrades. The next version
/// creates buckets of kind `redis` only at its new level, so that the level has an effect.
pub const TEST_LEVELS: Levels = &[
    FIRST,
    LevelContent {
        level: Level {
            number: 2,
            since: "99.0.0",
        },
        kinds: &[BucketKind::Redis],
    },
];

const _: () = assert!(
    TEST_LEVELS.len() == LEVELS.len() + 1,
    "the level of the tests must follow the newest real one"
);

/// The number of the newest of these levels.
#[must_use]
pub fn newest(levels: Levels) -> u32 {
    levels.last().map_or(0, |content| content.level.number)
}

/// The level with this number.
///
/// # Errors
/// [`unknown`], if this version does not know it.
pub(crate) fn find(levels: Levels, number: u32) -> Result<Level, String> {
    let mut all = levels.iter().map(|content| content.level);
    let level = all.find(|level| level.number == number);
    level.ok_or_else(|| unknown(levels, number))
}

/// Why a node cannot take part in a cluster of this level, and what to do.
#[must_use]
pub fn unknown(levels: Levels, number: u32) -> String {
    format!(
        "the cluster has level {number}, and this version of Quorate knows levels up to {}: \
         install the version of the other nodes, which `quorate status` shows",
        newest(levels)
    )
}

/// The level that the cluster needs for buckets of this kind.
pub(crate) fn level_of(levels: Levels, kind: BucketKind) -> Level {
    let mut adding = levels
        .iter()
        .filter(|content| content.kinds.contains(&kind));
    adding.next().map_or(Level::FIRST, |content| content.level)
}
