//! Whole nodes over real sockets and a real disk, in one process.

mod addresses;
mod client;
mod common;
mod configuration;
mod dev;
mod hostile;
mod joining;
mod machine_addresses;
mod operations;
mod outages;
mod redis;
mod rejections;
mod requests;
mod setup;
mod starting;
mod telemetry;
mod watches;
