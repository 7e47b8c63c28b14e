//! Feature levels, which gate new formats during a rolling upgrade. A node reads everything up to
//! the newest level that its version knows, and writes only what the level of its cluster allows.
//! The level is part of the layout, see [`quorate_ring::Layout::level`]. No version drops a level,
//! because nodes do not rewrite old rows.
//!
//! To add something that earlier versions cannot read, add a level to [`LEVELS`], and refuse the
//! new thing while the cluster has an earlier level.

use quorate_protocol::BucketKind;
use quorate_storage::Level;

/// The levels that a version of Quorate knows, from 1 on.
pub type Levels = &'static [LevelContent];

/// A level, and what can be used from then on.
#[derive(Clone, Copy, Debug)]
pub struct LevelContent {
    /// The level.
    pub level: Level,
    /// The new kinds of buckets.
    pub kinds: &'static [BucketKind],
}

/// The levels that this version knows.
pub const LEVELS: Levels = &[FIRST, SECOND];

const FIRST: LevelContent = LevelContent {
    level: Level::FIRST,
    kinds: &[],
};

/// From this level on, nodes store dot clocks in pages and the sums of Merkle trees, copy vnodes
/// as streams, and delete the records of a dropped bucket before their leaves (decision 41).
pub(crate) const LARGE_NODES: u32 = 2;

/// From this level on, nodes keep the generations that the creation of a bucket supersedes
/// (decision 9).
pub(crate) const SUPERSEDED_GENERATIONS: u32 = 2;

/// From this level on, a stored record may contain purged tombstones (decision 51).
pub(crate) const LAZY_PURGES: u32 = 2;

/// From this level on, the votes of other nodes make a node avoided. Version 0.1 would not hear of
/// them, and would go on as a second write owner.
pub(crate) const HEALTH_VOTES: u32 = 2;

/// From this level on, a node monitors only a few peers (decision 55). Version 0.1 expects reports
/// from all nodes.
pub(crate) const IDLE_PEERS: u32 = 2;

const SECOND: LevelContent = LevelContent {
    level: Level {
        number: LARGE_NODES,
        since: "0.2.0",
    },
    kinds: &[BucketKind::Redis],
};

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
