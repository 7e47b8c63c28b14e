//! Tests of the public interface. Most compare it with simple models.
//!
//! `allocation` is a program of its own, because it measures the memory of its process.

mod context;
mod diffs;
mod encoding;
mod expiry;
mod interval_sets;
mod pages;
mod record_laws;
mod scenarios;
mod tidy;
