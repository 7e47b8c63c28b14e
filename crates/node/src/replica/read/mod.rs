//! Reads of clients: single keys, and range scans for listings.

pub(crate) mod empty_ranges;
pub(crate) mod scan;
