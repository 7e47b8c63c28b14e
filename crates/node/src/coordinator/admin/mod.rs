//! Coordinates the requests of operators, which concern many keys or nodes.
//!
//! - `bucket_change` shows, creates, changes and drops buckets.
//! - `bucket_proposal` has the state of one such change.
//! - `partition_repair` lets the replicas of one partition exchange their data.
//! - `status` collects the status of all nodes.

pub(crate) mod bucket_change;
pub(crate) mod bucket_proposal;
pub(crate) mod partition_repair;
pub(crate) mod status;
