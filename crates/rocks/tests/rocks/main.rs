//! Tests of the RocksDB engine, including disk failures.

mod conformance;
mod corrupt_files;
mod engine;
#[cfg(target_os = "linux")]
mod failed_writes;
mod fault_matrix;
mod file_count;
mod large_values;
#[path = "../../../storage/tests/storage/model.rs"]
mod model;
mod physical_purge;
mod row_cache;
