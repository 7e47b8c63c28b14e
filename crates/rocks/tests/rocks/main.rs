//! Tests of the RocksDB engine, including disk failures.

mod conformance;
mod engine;
mod fault_matrix;
mod large_values;
#[path = "../../../storage/tests/storage/model.rs"]
mod model;
mod physical_purge;
