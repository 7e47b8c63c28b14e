//! Coordinates admin requests, which span many keys or nodes.
//!
//! - `bucket_change` shows, creates, changes and drops buckets.
//! - `bucket_proposal` tracks one such change.
//! - `bucket_list` lists the buckets of all reachable nodes.
//! - `partition_repair` runs anti-entropy between the replicas of one partition.
//! - `status` collects the status of all nodes.

pub(crate) mod bucket_change;
pub(crate) mod bucket_list;
pub(crate) mod bucket_proposal;
pub(crate) mod partition_repair;
pub(crate) mod status;
