//! The routes: a module for each group of paths.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod experiment;
pub(crate) mod keys;
pub(crate) mod listing;
pub(crate) mod openapi;
mod repair;
pub(crate) mod watch;
