//! Feature levels, which determine which releases can read a node's data.

/// A version number for the formats that nodes store and send. A release that supports a level can
/// also read all earlier levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FeatureLevel {
    /// The level's number, starting at 1.
    pub number: u32,
    /// The first Quorate version that supports this level.
    pub since: &'static str,
}

impl FeatureLevel {
    /// The level of a new data directory.
    pub const FIRST: FeatureLevel = FeatureLevel {
        number: 1,
        since: "0.2.0",
    };

    /// The level of all formats that version 0.4.0 adds.
    pub const SECOND: FeatureLevel = FeatureLevel {
        number: 2,
        since: "0.4.0",
    };
}
