//! Whole nodes over real sockets and a real disk, in one process.

mod addresses;
mod client;
mod common;
mod configuration;
mod dev;
mod hostile;
mod joining;
mod making;
mod operations;
mod outages;
mod redis;
mod refusals;
mod requests;
mod starting;
mod telemetry;
mod watches;
