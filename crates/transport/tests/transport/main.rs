//! Tests of connections over real sockets.
//!
//! `log` is a program of its own, because threads of other tests would disable its log.

mod audit;
mod common;
mod datagrams;
mod files;
mod frames;
mod hostile;
mod trust;
