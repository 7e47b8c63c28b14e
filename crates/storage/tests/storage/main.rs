//! Tests of the storage engines: what both guarantee, and what each does when disks fail.

mod conformance;
mod erasure;
mod large_values;
mod memory;
mod rocks;
