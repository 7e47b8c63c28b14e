//! The routes: `table` finds them, and each group of paths has a module.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod experiment;
pub(crate) mod keys;
pub(crate) mod listing;
pub(crate) mod locks;
pub(crate) mod openapi;
pub(crate) mod repair;
pub(crate) mod table;
pub(crate) mod watch;
