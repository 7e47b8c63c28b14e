//! The feature levels that this binary supports. They gate new formats during a rolling upgrade.

use quorate_node::{LEVELS, Levels, TEST_LEVELS};

/// Tests of rolling upgrades need a next version. If this variable is set, a debug build knows one
/// more level.
const TEST_VARIABLE: &str = "TEST_QUORATE_NEXT_LEVEL";

pub(crate) fn levels() -> Levels {
    if cfg!(debug_assertions) && std::env::var_os(TEST_VARIABLE).is_some() {
        TEST_LEVELS
    } else {
        LEVELS
    }
}
