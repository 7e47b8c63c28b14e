//! Tests that measure latency or memory. `scripts/test --long` runs them one at a time, while no
//! other test runs.

mod admission;
mod availability;
mod greedy_clients;
mod greedy_quic;
mod large_set;
mod overload;
mod slow_disk;
mod warm_reads;

/// Each test holds this lock, so that `cargo test -- --ignored` never runs two of them at once.
static SERIAL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
