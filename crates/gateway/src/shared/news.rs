//! Connects the watches and subscriptions of a port to its backend and to its budgets.

use std::sync::Arc;
use std::time::Duration;

use quorate_news::{Budget, Cluster};

use super::backend::Backend;
use super::quotas::Quotas;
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

/// What the watch of a client may use.
#[derive(Debug)]
pub(crate) struct WatchBudget {
    pub(crate) memory: Share,
    pub(crate) quotas: Arc<Quotas>,
    /// The name of the client's credential. Without one, its rates have no limit.
    pub(crate) credential: Option<Arc<str>>,
}

impl Budget for WatchBudget {
    fn resize(&mut self, bytes: usize) -> bool {
        self.memory.set(bytes)
    }

    fn admit(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|name| self.quotas.admit(name).is_ok())
    }

    fn charge(&self, bytes: usize) {
        if let Some(name) = &self.credential {
            self.quotas.charge_bytes(name, bytes);
        }
    }
}
