//! Feature levels, which say which releases can read a node's data.

/// A level of what nodes store and send. A version that knows a level also reads everything that
/// belongs to earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FeatureLevel {
    /// Its number, from 1.
    pub number: u32,
    /// The first version of Quorate that knows it.
    pub since: &'static str,
}

impl FeatureLevel {
    /// The level of a new data directory.
    pub const FIRST: FeatureLevel = FeatureLevel {
        number: 1,
        since: "0.2.0",
    };
}
