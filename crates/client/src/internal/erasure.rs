//! The requests of `quorate erase`, which go to specific nodes.

use std::time::Duration;

use quorate_protocol::{ErasureProgress, ErasureRequest, Request, Response};
use quorate_ring::NodeId;
use tokio::time::timeout;

use super::top::{call, dial};
use crate::client::Client;
use crate::requests::unexpected_response;

/// How long a node may take to accept a connection and to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[doc(hidden)]
impl Client {
    /// Starts or polls a step of an erasure on one node of the layout.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node is unreachable or rejects the request.
    pub async fn poll_erasure(
        &self,
        node: NodeId,
        request: ErasureRequest,
    ) -> Result<ErasureProgress, String> {
        let link = self.view().links.get(&node).cloned();
        let link = link.ok_or("it has left the layout")?;
        let exchange = async {
            let connection = dial(&link, &self.shared.transport).await?;
            call(&connection, Request::Erase(request)).await
        };
        match timeout(RESPONSE_TIMEOUT, exchange).await {
            Ok(Ok(Response::Erasure(progress))) => Ok(progress),
            Ok(Ok(other)) => Err(unexpected_response(&other, false).to_string()),
            Ok(Err(reason)) => Err(reason),
            Err(_) => Err(format!("no response within {RESPONSE_TIMEOUT:?}")),
        }
    }
}
