//! Dials a node by its host name, also after nodes have exchanged their addresses.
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

/// The longest cycle that a search follows. Each step costs a handshake.
const CYCLE_MAX: usize = 16;

/// Why a node was not found. It describes the failure at the node's own address.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The name has no address.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The dial of the name's last address has failed.
    #[error(transparent)]
    Dial(#[from] DialError),
}

impl DiscoveryError {
    /// The node that has responded in place of the wanted one.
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
    /// Opens a connection to `node`, whose address is `at` (`host:port`). If another node responds
    /// there, this looks for `node` at the address that `address_of` returns for the other one.
    ///
    /// # Errors
    ///
    /// See [`DiscoveryError`].
    pub async fn find(
        &self,
        node: u64,
        at: &str,
        address_of: impl Fn(u64) -> Option<String>,
    ) -> Result<Connection, DiscoveryError> {
        let failure = match self.dial_name(node, at).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => failure,
        };
        let (mut tried, mut other) = (vec![at.to_owned()], failure.other_node());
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
    async fn dial_name(&self, node: u64, at: &str) -> Result<Connection, DiscoveryError> {
        let mut addresses = resolve(at).await?.into_iter();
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
