//! Coordinates admin requests, which span many keys or nodes.
//!
//! - `bucket_change` shows, creates, changes and drops buckets.
//! - `bucket_proposal` tracks one such change.
//! - `partition_repair` runs anti-entropy between the replicas of one partition.
//! - `status` collects the status of all nodes.

pub(crate) mod bucket_change;
pub(crate) mod bucket_proposal;
pub(crate) mod partition_repair;
pub(crate) mod status;
