//! Tests of the in-memory engine.

mod conformance;
mod memory;
mod model;
