//! Tests of connections over real sockets.

mod audit;
mod common;
mod datagrams;
mod files;
mod frames;
mod hostile;
mod log;
mod trust;
