//! Feature levels, which gate new formats during a rolling upgrade. A node reads everything up to
//! the newest level that its version knows, and writes only what the feature level of its cluster
//! allows. The level is part of the layout, see [`quorate_ring::Layout::feature_level`]. No version
//! drops a level, because nodes do not rewrite old rows.
//!
//! To add something that earlier releases cannot read, add a level to [`FEATURE_LEVELS`], and
//! reject the new feature while the cluster is at an earlier level. `docs/releasing.md` has a
//! checklist.

use quorate_protocol::BucketKind;
use quorate_storage::FeatureLevel;

/// The feature levels that a version of Quorate supports, starting at 1.
pub type FeatureLevels = &'static [FeatureLevelSpec];

/// A feature level and the features that it enables.
#[derive(Clone, Copy, Debug)]
pub struct FeatureLevelSpec {
    /// The level's number and the release that introduced it.
    pub level: FeatureLevel,
    /// The bucket kinds that this level adds. Kinds that no level lists belong to level 1.
    pub kinds: &'static [BucketKind],
}

/// The feature levels that this version supports.
pub const FEATURE_LEVELS: FeatureLevels = &[FIRST, SECOND];

const FIRST: FeatureLevelSpec = FeatureLevelSpec {
    level: FeatureLevel::FIRST,
    kinds: &[],
};

const SECOND: FeatureLevelSpec = FeatureLevelSpec {
    level: FeatureLevel::SECOND,
    kinds: &[],
};

/// The levels of a fictitious next version, for rolling upgrade tests. That version creates `redis`
/// buckets only at its new level, so that the level has an observable effect.
pub const TEST_FEATURE_LEVELS: FeatureLevels = &[
    FIRST,
    SECOND,
    FeatureLevelSpec {
        level: FeatureLevel {
            number: 3,
            since: "99.0.0",
        },
        kinds: &[BucketKind::Redis],
    },
];

const _: () = assert!(
    TEST_FEATURE_LEVELS.len() == FEATURE_LEVELS.len() + 1,
    "the test feature level must follow the latest released one"
);

/// Returns the highest level number in `levels`.
#[must_use]
pub fn newest(levels: FeatureLevels) -> u32 {
    levels.last().map_or(0, |spec| spec.level.number)
}

/// Looks up a level by its number.
///
/// # Errors
/// Returns the message from [`unknown`] if this version does not support the level.
pub(crate) fn find(levels: FeatureLevels, number: u32) -> Result<FeatureLevel, String> {
    let mut all = levels.iter().map(|spec| spec.level);
    let level = all.find(|level| level.number == number);
    level.ok_or_else(|| unknown(levels, number))
}

/// Returns the error message for a cluster whose feature level this version does not support.
#[must_use]
pub fn unknown(levels: FeatureLevels, number: u32) -> String {
    format!(
        "unsupported feature level: cluster has feature level {number}, this version supports \
         up to {}; install the version of the other nodes (see `quorate status`)",
        newest(levels)
    )
}

/// Returns the feature level that buckets of this kind require.
pub(crate) fn required_level(levels: FeatureLevels, kind: BucketKind) -> FeatureLevel {
    levels
        .iter()
        .find(|spec| spec.kinds.contains(&kind))
        .map_or(FeatureLevel::FIRST, |spec| spec.level)
}
