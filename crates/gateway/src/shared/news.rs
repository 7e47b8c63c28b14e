//! Connects the watches and subscriptions of a port to its backend and to its budgets.

use std::sync::Arc;
use std::time::Duration;

use quorate_news::{Cluster, Memory};

use super::backend::Backend;
use super::shares::Share;

/// How often a stream checks that its token is still accepted.
pub(crate) const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The cluster behind a backend. Its requests serve all clients of the port, so no token limits
/// them. The port checks the token of each client that gets news.
pub(crate) fn cluster_of(backend: &Arc<dyn Backend>) -> Arc<Cluster> {
    let backend = Arc::clone(backend);
    Cluster::new(move |header, request| {
        let backend = Arc::clone(&backend);
        async move { backend.call(header, request).await }
    })
}

impl Memory for Share {
    fn resize(&mut self, bytes: usize) -> bool {
        self.set(bytes)
    }
}
