//! Tests of the in-memory cluster, and of the Rust client against it.

mod client;
mod cluster;
mod examples;
mod linearizable;
mod locks;
mod requests;
mod watches;
