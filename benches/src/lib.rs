//! The harness of the Rust benchmarks in `benches/benches`. `benches/README.md` lists the programs.
//!
//! The benchmarks report CPU time where they can, because other processes on the machine affect it
//! much less than latency and throughput. Every function panics if a measurement fails.

pub mod client;
pub mod cluster;
mod distribution;
pub mod load;
pub mod options;
pub mod process;
mod table;

pub use distribution::Distribution;
pub use table::Table;
