//! The state that all requests of one connection share.

use std::sync::Arc;

use tokio::sync::watch;

use super::connection_memory::ConnectionMemory;
use crate::shared::connections::OpenConnection;
use crate::shared::resource_pool::ClientAddress;

/// A client's connection.
pub(crate) struct Connection {
    pub(super) client: ClientAddress,
    pub(super) slot: Arc<OpenConnection>,
    pub(super) memory: Arc<ConnectionMemory>,
    /// Whether the frontend is shutting down.
    pub(super) is_closing: watch::Receiver<bool>,
}
