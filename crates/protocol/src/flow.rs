//! Flows: the unit of fair queueing in admission control.

use std::hash::{DefaultHasher, Hash, Hasher as _};

/// The requests of one client. An overloaded node serves all flows equally. A flow is local to its
/// node, and is not part of the wire format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Flow {
    client: u64,
    /// Whether the client rarely retries, so that its requests should wait instead of failing.
    pub prefers_backpressure: bool,
}

impl Flow {
    /// Returns the flow of a client, which is identified by its credential name or its address.
    #[must_use]
    pub fn for_client(client: &(impl Hash + ?Sized), prefers_backpressure: bool) -> Flow {
        let mut hasher = DefaultHasher::new();
        client.hash(&mut hasher);
        Flow {
            client: hasher.finish(),
            prefers_backpressure,
        }
    }
}
