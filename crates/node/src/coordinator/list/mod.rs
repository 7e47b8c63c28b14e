//! Coordinates listings: paginated range scans over the keys of a bucket.
//!
//! - `scans` drives a listing.
//! - `query` holds a listing's parameters, and `state` tracks its progress.
//! - `merged_pages` merges the pages that the replicas of a partition have sent.

pub(crate) mod merged_pages;
pub(crate) mod query;
pub(crate) mod scans;
pub(crate) mod state;
