//! An operator's requests to the process at one address, which other nodes may not accept yet.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    AddressChange, AddressMessage, AddressStatus, Header, Message, NodeLayoutStatus, Request,
    RequestId, Response,
};
use quorate_ring::NodeId;
use quorate_transport::{Connection, Endpoint, ExpectedPeer, Identity, TransportSettings, resolve};

use crate::config::ClientConfig;

/// The first feature level whose versions know [`AddressMessage`].
const FEATURE_LEVEL: u32 = 2;

/// The response timeout. It allows for the computation of a large layout.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens [`AddressSession`]s. Unlike a [`Client`](crate::Client), it needs no layout, and never
/// dials an address that the caller has not named.
#[derive(Debug)]
pub struct AddressClient {
    endpoint: Endpoint,
}

impl AddressClient {
    /// Creates a client with the credentials in `config`. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// A description of the error.
    pub fn new(config: &ClientConfig) -> Result<AddressClient, String> {
        let credentials = config.credentials().map_err(|error| error.to_string())?;
        // Use long timeouts, because a node that does not respond counts as absent.
        let settings = TransportSettings {
            feature_level: Some(FEATURE_LEVEL),
            initial_rtt: Duration::from_millis(100),
            keep_alive: Duration::from_millis(500),
            max_idle: Duration::from_secs(3),
            ..TransportSettings::default()
        };
        let endpoint =
            Endpoint::dialler(&credentials, settings).map_err(|error| error.to_string())?;
        Ok(AddressClient { endpoint })
    }

    /// Connects to whichever node of the cluster responds at `address`.
    ///
    /// # Errors
    /// Why no node responded.
    pub async fn open(&self, address: &str) -> Result<AddressSession, String> {
        let mut last_error = String::new();
        for address in resolve(address).await.map_err(|error| error.to_string())? {
            match self.endpoint.dial(address, ExpectedPeer::AnyNode).await {
                Ok(connection) => return AddressSession::new(connection),
                Err(error) => last_error = error.to_string(),
            }
        }
        Err(last_error)
    }
}

/// A connection to one node, for one request at a time.
#[derive(Debug)]
pub struct AddressSession {
    node: NodeId,
    connection: Connection,
    last_request: u64,
}

impl AddressSession {
    fn new(connection: Connection) -> Result<AddressSession, String> {
        let Identity::Node(node) = *connection.peer() else {
            return Err(format!("{} is not a node", connection.remote_address()));
        };
        Ok(AddressSession {
            node: NodeId(node),
            connection,
            last_request: 0,
        })
    }

    /// The node id in the peer's certificate.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The address at which the node responded.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Fetches what the node knows about addresses.
    ///
    /// # Errors
    /// A description of the error.
    pub async fn status(&mut self) -> Result<AddressStatus, String> {
        self.exchange_address_message(&AddressMessage::Show).await
    }

    /// Makes the node use these addresses until a layout records them, or until it restarts.
    ///
    /// # Errors
    /// A description of the error. The node may have received the addresses.
    pub async fn announce(&mut self, change: AddressChange) -> Result<(), String> {
        let message = AddressMessage::Move(change);
        self.exchange_address_message(&message).await.map(drop)
    }

    /// Fetches the node's layouts. Returns `None` if the request fails.
    pub async fn layouts(&mut self) -> Option<NodeLayoutStatus> {
        match self.call(Request::Layouts).await {
            Ok(Response::Layouts(layouts)) => Some(*layouts),
            _ => None,
        }
    }

    /// Sends a request, and returns the node's response.
    ///
    /// # Errors
    /// Why no response arrived. The outcome is unknown.
    pub async fn call(&mut self, request: Request) -> Result<Response, String> {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        let header = Header {
            timeout_ms: TIMEOUT.as_millis() as u32,
            ..Header::default()
        };
        let frame = Message::Request(id, header, request).encode();
        self.exchange(frame, |frame| match Message::decode(frame) {
            Ok(Message::Response(responded, response)) if responded == id => Some(response),
            _ => None,
        })
        .await
    }

    async fn exchange_address_message(
        &mut self,
        message: &AddressMessage,
    ) -> Result<AddressStatus, String> {
        if self.connection.sender().feature_level() < Some(FEATURE_LEVEL) {
            return Err("node runs a version before 0.4.0; upgrade it first".to_owned());
        }
        let response = self.exchange(message.encode(), |frame| AddressMessage::decode(frame));
        match response.await?.map_err(|error| error.to_string())? {
            AddressMessage::Status(status) => Ok(status),
            AddressMessage::Refused(reason) => Err(reason),
            _ => Err("unexpected response".to_owned()),
        }
    }

    /// Sends a frame, and waits for one that `parse` accepts. Nodes also push other messages.
    async fn exchange<T>(
        &mut self,
        frame: Bytes,
        parse: impl Fn(&Bytes) -> Option<T>,
    ) -> Result<T, String> {
        self.connection
            .send(frame)
            .map_err(|error| error.to_string())?;
        let response = async {
            while let Some(frames) = self.connection.recv().await {
                if let Some(response) = frames.iter().find_map(&parse) {
                    return Ok(response);
                }
            }
            Err(self.connection.closed().await.to_string())
        };
        match tokio::time::timeout(TIMEOUT, response).await {
            Ok(response) => response,
            Err(_) => Err(format!("request timed out after {TIMEOUT:?}")),
        }
    }
}
