//! Feature levels, which gate new formats during a rolling upgrade. A node reads everything up to
//! the newest level that its version knows, and writes only what the feature level of its cluster
//! allows. The level is part of the layout, see [`quorate_ring::Layout::feature_level`]. No version
//! drops a level, because nodes do not rewrite old rows.
//!
//! To add something that earlier releases cannot read, add a level to [`FEATURE_LEVELS`], and
//! reject the new thing while the cluster has an earlier level. Until the first release, raise
//! [`quorate_protocol::FORMAT`] instead.

use quorate_protocol::BucketKind;
use quorate_storage::FeatureLevel;

/// The levels that a version of Quorate knows, from 1 on.
pub type FeatureLevels = &'static [FeatureLevelSpec];

/// A level, and what can be used from then on.
#[derive(Clone, Copy, Debug)]
pub struct FeatureLevelSpec {
    /// The level.
    pub level: FeatureLevel,
    /// The new kinds of buckets. A kind that no level lists belongs to the first one.
    pub kinds: &'static [BucketKind],
}

/// The levels that this version knows.
pub const FEATURE_LEVELS: FeatureLevels = &[FIRST];

const FIRST: FeatureLevelSpec = FeatureLevelSpec {
    level: FeatureLevel::FIRST,
    kinds: &[],
};

/// The levels of a next version that exists only in tests of rolling upgrades. The next version
/// creates buckets of kind `redis` only at its new level, so that the level has an effect.
pub const TEST_FEATURE_LEVELS: FeatureLevels = &[
    FIRST,
    FeatureLevelSpec {
        level: FeatureLevel {
            number: 2,
            since: "99.0.0",
        },
        kinds: &[BucketKind::Redis],
    },
];

const _: () = assert!(
    TEST_FEATURE_LEVELS.len() == FEATURE_LEVELS.len() + 1,
    "the test feature level must follow the latest released one"
);

/// The number of the newest of these levels.
#[must_use]
pub fn newest(levels: FeatureLevels) -> u32 {
    levels.last().map_or(0, |content| content.level.number)
}

/// The level with this number.
///
/// # Errors
/// [`unknown`], if this version does not know it.
pub(crate) fn find(levels: FeatureLevels, number: u32) -> Result<FeatureLevel, String> {
    let mut all = levels.iter().map(|content| content.level);
    let level = all.find(|level| level.number == number);
    level.ok_or_else(|| unknown(levels, number))
}

/// Why a node cannot take part in a cluster of this level, and what to do.
#[must_use]
pub fn unknown(levels: FeatureLevels, number: u32) -> String {
    format!(
        "unsupported feature level: cluster has feature level {number}, this version supports \
         up to {}; install the version of the other nodes (see `quorate status`)",
        newest(levels)
    )
}

/// The level that the cluster needs for buckets of this kind.
pub(crate) fn level_of(levels: FeatureLevels, kind: BucketKind) -> FeatureLevel {
    let mut adding = levels
        .iter()
        .filter(|content| content.kinds.contains(&kind));
    adding
        .next()
        .map_or(FeatureLevel::FIRST, |content| content.level)
}
