//! The feature levels that this binary supports. They gate new formats during a rolling upgrade.

use quorate_node::{FEATURE_LEVELS, FeatureLevels, TEST_FEATURE_LEVELS};

/// If this variable is set, a debug build supports one extra feature level. Rolling upgrade tests
/// use it to simulate the next release.
const TEST_VARIABLE: &str = "TEST_QUORATE_NEXT_LEVEL";

pub(crate) fn feature_levels() -> FeatureLevels {
    if cfg!(debug_assertions) && std::env::var_os(TEST_VARIABLE).is_some() {
        TEST_FEATURE_LEVELS
    } else {
        FEATURE_LEVELS
    }
}
