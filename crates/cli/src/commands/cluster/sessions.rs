//! Connections to the processes at a set of addresses.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use quorate_client::ClientConfig;
use quorate_client::internal::{AddressClient, AddressSession};
use quorate_protocol::NodeLayoutStatus;
use quorate_ring::NodeId;

use crate::failure::Failure;

/// The maximum number of concurrent dials. A dial to a stopped node takes three seconds.
const DIALS_MAX: usize = 64;

/// The result of dialling each address once.
pub(super) struct Sessions {
    client: AddressClient,
    by_address: BTreeMap<String, Result<AddressSession, String>>,
}

impl Sessions {
    pub(super) fn new(config: &ClientConfig) -> Result<Sessions, Failure> {
        Ok(Sessions {
            client: AddressClient::new(config).map_err(Failure::new)?,
            by_address: BTreeMap::new(),
        })
    }

    /// Dials those of the addresses that were not dialled before.
    pub(super) async fn open<'a>(&mut self, addresses: impl IntoIterator<Item = &'a String>) {
        let new: BTreeSet<&String> = addresses
            .into_iter()
            .filter(|address| !self.by_address.contains_key(*address))
            .collect();
        let client = &self.client;
        let dials = stream::iter(new)
            .map(|address| async move { (address.clone(), client.open(address).await) });
        let results: Vec<_> = dials.buffer_unordered(DIALS_MAX).collect().await;
        self.by_address.extend(results);
    }

    /// Returns the session at a dialled address, or why this node did not respond there.
    pub(super) fn node_at(
        &mut self,
        node: NodeId,
        address: &str,
    ) -> Result<&mut AddressSession, String> {
        let dialled = self
            .by_address
            .get_mut(address)
            .expect("the address was dialled");
        let session = dialled.as_mut().map_err(|reason| reason.clone())?;
        if session.node() != node {
            return Err(format!("node id {} responds there", session.node().0));
        }
        Ok(session)
    }

    /// Closes the sessions at all other addresses.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.by_address.retain(|address, _| is_kept(address));
    }

    /// The sessions with all nodes that responded.
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut AddressSession> {
        self.by_address.values_mut().flatten()
    }

    /// Why the first failed dial failed.
    pub(super) fn first_error(&self) -> Option<&String> {
        self.by_address
            .values()
            .find_map(|dialled| dialled.as_ref().err())
    }

    /// Returns the latest layouts that any of the nodes knows.
    pub(super) async fn latest_layouts(&mut self) -> Option<NodeLayoutStatus> {
        let requests = stream::iter(self.all()).map(AddressSession::layouts);
        let responses: Vec<_> = requests.buffer_unordered(DIALS_MAX).collect().await;
        let known = responses.into_iter().flatten();
        known.max_by_key(|known| (known.live.newest().version(), known.live.current.version()))
    }
}
