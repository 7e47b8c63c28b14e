//! Tests of the public interface. Most compare it with simple models.

mod allocation;
mod context;
mod diffs;
mod encoding;
mod expiry;
mod interval_sets;
mod pages;
mod record_laws;
mod scenarios;
mod tidy;
