//! Cluster metadata: the ring layouts in use, the schema (bucket table), and the latencies and wall
//! clocks of the other nodes. It also holds the rules derived from this metadata: which nodes store
//! a key, and when a quorum is reached.
//!
//! This module sends no messages and sets no timers. Callers pass in the time and any updates, and
//! `context`, `membership` and `schema` exchange the metadata with other nodes.

pub(crate) mod buckets;
pub(crate) mod clocks;
pub(crate) mod duels;
pub(crate) mod fallbacks;
pub(crate) mod latency;
pub(crate) mod layouts;
pub(crate) mod monitoring;
pub(crate) mod placement;
pub(crate) mod quorum;
pub(crate) mod request_ledger;
pub(crate) mod target;
pub(crate) mod ttl;
pub(crate) mod wall_clock;
