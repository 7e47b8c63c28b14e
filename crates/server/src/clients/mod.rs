//! What a node and a standalone gateway both need to serve HTTP and Redis clients.

pub(crate) mod access;
mod first_token;
pub(crate) mod frontends;
pub(crate) mod readiness;
pub(crate) mod sockets;
