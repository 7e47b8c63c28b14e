//! Tests of backups and restores, with clusters in memory.

mod backups;
mod failing_buckets;
mod round_trip;
