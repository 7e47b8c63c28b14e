//! A map for few entries, as a sorted vector.

use litemap::LiteMap;

/// A map that is a sorted vector. Most maps of a node have one entry for each replica of a key, or
/// for each exchange in progress. For these it takes less memory than a `BTreeMap`, and the
/// compiler generates a fraction of the code.
///
/// An insertion moves all later entries. So a map that can have thousands of large entries should
/// be a `BTreeMap`.
pub type SmallMap<K, V> = LiteMap<K, V>;
