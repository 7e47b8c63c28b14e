//! A map for a small number of entries, backed by a sorted vector.

use litemap::LiteMap;

/// A map backed by a sorted vector. Most of a node's maps have one entry per replica of a key, or
/// per exchange in progress. At that size it takes less memory than a `BTreeMap`, and compiles to a
/// fraction of the code.
///
/// An insertion shifts all later entries, so use a `BTreeMap` for a map that can have thousands of
/// large entries.
pub type SmallMap<K, V> = LiteMap<K, V>;
