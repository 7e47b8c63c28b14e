//! Cluster metadata: the ring layouts in use, the schema (bucket table), and the latencies and wall
//! clocks of the other nodes. Also the rules that follow from this: which nodes hold a key, and
//! when a quorum is reached.
//!
//! Nothing here sends a message or sets a timer. Callers pass in the time and what they have
//! learned. `context`, `membership` and `schema` share this knowledge with other nodes.

pub(crate) mod buckets;
pub(crate) mod clock_sample;
pub(crate) mod clocks;
pub(crate) mod duels;
pub(crate) mod fallbacks;
pub(crate) mod latency;
pub(crate) mod layouts;
pub(crate) mod monitoring;
pub(crate) mod placement;
pub(crate) mod quorum;
pub(crate) mod target;
pub(crate) mod ttl;
