//! The route handlers, one module per group of paths. `table` maps requests to routes.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod credential;
pub(crate) mod experiment;
pub(crate) mod keys;
pub(crate) mod listing;
pub(crate) mod locks;
pub(crate) mod openapi;
pub(crate) mod prefixes;
pub(crate) mod probes;
pub(crate) mod redis_commands;
pub(crate) mod repair;
pub(crate) mod table;
pub(crate) mod ttl;
pub(crate) mod watch;
