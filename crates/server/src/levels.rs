//! The feature levels that this binary supports. They gate new formats during a rolling upgrade.

use quorate_node::{LEVELS, Levels};

/// Tests of updates need an earlier version. If this variable is set, a debug build behaves like
/// version 0.1, which knew one level.
const TEST_VARIABLE: &str = "TEST_QUORATE_AS_0_1";

pub(crate) fn levels() -> Levels {
    match cfg!(debug_assertions) && std::env::var_os(TEST_VARIABLE).is_some() {
        true => &LEVELS[..1],
        false => LEVELS,
    }
}
