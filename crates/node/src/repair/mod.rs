//! Repairs individual keys of the local replica, using data from other nodes.
//!
//! - `missing` determines whether a value that this replica lacks was deleted or lost.
//! - `corrupt_records` repairs records that are corrupt or lost.
//! - `scrub` searches for such records.
//!
//! The replica itself also notices that a key needs a repair (`replica::recovery::healing` and
//! `replica::recovery::corruption`). Differences between whole vnodes are found and merged in
//! `anti_entropy`. Read repair, and repairs that a client requests, begin in `coordinator`.

pub(crate) mod corrupt_records;
pub(crate) mod missing;
pub(crate) mod scrub;
