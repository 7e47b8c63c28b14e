//! Coordinates writes: puts, deletes, CRDT updates and TTL changes. Start with `put`, which has the
//! quorum write from beginning to end. The other modules supply its parts:
//!
//! - `plan` decodes a write, `pre_read` reads its keys if necessary, and `checks` rejects it early.
//! - `state` counts acknowledgements, `messages` contacts replicas, and `events` reports metrics.
//! - `sloppy` chooses fallbacks, and `retry` handles rejections and lost connections.
//! - `relay` sends a write only once to each remote region.

mod catch_up;
pub(crate) mod checks;
pub(crate) mod events;
pub(crate) mod exclusive;
pub(crate) mod messages;
pub(crate) mod plan;
pub(crate) mod pre_read;
pub(crate) mod put;
pub(crate) mod relay;
pub(crate) mod retry;
pub(crate) mod sloppy;
pub(crate) mod state;
