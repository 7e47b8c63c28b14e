//! Dials a node by host name, even after nodes have swapped addresses.
//!
//! Containers that restart together may swap addresses while DNS still has the old ones. If another
//! node responds at the target's address, dialling continues at that other node's address. The swap
//! is a permutation, so following its cycle leads to the target.

use crate::connection::Connection;
use crate::dial::DialError;
use crate::endpoint::Endpoint;
use crate::identity::Identity;
use crate::resolve::{ResolveError, resolve};
use crate::tls::ExpectedPeer;

/// The longest cycle of swapped addresses that a search follows. Each address costs a handshake.
const CYCLE_MAX: usize = 16;

/// The reason why a node was not found, as observed at the node's own address.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The host name could not be resolved.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// Dialling failed. This is the error for the last resolved address.
    #[error(transparent)]
    Dial(#[from] DialError),
}

impl DiscoveryError {
    /// Returns the node that responded instead of the expected one.
    fn other_node(&self) -> Option<u64> {
        match self {
            DiscoveryError::Dial(DialError::WrongIdentity { found, .. }) => match found.identity {
                Identity::Node(other) => Some(other),
                Identity::Client(_) => None,
            },
            _ => None,
        }
    }
}

impl Endpoint {
    /// Opens a connection to `node` at `address` (`host:port`). If a different node responds, this
    /// tries the address that `address_of` returns for that node.
    ///
    /// # Errors
    ///
    /// See [`DiscoveryError`].
    pub async fn find(
        &self,
        node: u64,
        address: &str,
        address_of: impl Fn(u64) -> Option<String>,
    ) -> Result<Connection, DiscoveryError> {
        let failure = match self.dial_name(node, address).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => failure,
        };
        let mut tried = vec![address.to_owned()];
        let mut other = failure.other_node();
        while let Some(next) = other.and_then(&address_of)
            && !tried.contains(&next)
            && tried.len() < CYCLE_MAX
        {
            match self.dial_name(node, &next).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => other = failure.other_node(),
            }
            tried.push(next);
        }
        Err(failure)
    }

    /// Tries all addresses of a host name in turn. The name is resolved each time, because its
    /// addresses may change.
    async fn dial_name(&self, node: u64, host_port: &str) -> Result<Connection, DiscoveryError> {
        let mut addresses = resolve(host_port).await?.into_iter();
        let mut address = addresses.next().expect("a resolved name has an address");
        loop {
            let dialled = self.dial(address, ExpectedPeer::Node(node)).await;
            match (dialled, addresses.next()) {
                (Ok(connection), _) => return Ok(connection),
                (Err(error), None) => return Err(error.into()),
                (Err(_), Some(next)) => address = next,
            }
        }
    }
}
