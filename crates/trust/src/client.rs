//! Queries the certificates of nodes, and renews them with the CA's key.

use std::time::Duration;

use quorate_protocol::{
    CertificateMessage, CertificateRequest, CertificateResponse, CertificateValidity, RequestId,
    Revocations,
};
use quorate_ring::NodeSpec;
use quorate_transport::{
    BindError, CertificateAuthority, Connection, Credentials, Endpoint, ExpectedPeer, Identity,
    TransportSettings, resolve,
};

/// The response timeout. A node responds to `Install` only after writing to disk.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The lifetime of the client certificate with which the CA key holder connects to nodes. It
/// outlasts any exchange with a node.
const OWN_VALIDITY: Duration = Duration::from_secs(3_600);

/// Sends certificate requests to nodes. Each exchange uses a connection of its own.
#[derive(Clone, Debug)]
pub struct CertificateClient {
    endpoint: Endpoint,
}

impl CertificateClient {
    /// Creates a client with these credentials. Must be called within a tokio runtime with I/O
    /// and time enabled.
    ///
    /// # Errors
    /// If no socket can be opened.
    pub fn new(credentials: &Credentials) -> Result<Self, BindError> {
        // Use long timeouts, because no client waits for the result and nodes may be far away.
        let tuning = TransportSettings {
            initial_rtt: Duration::from_millis(100),
            keep_alive: Duration::from_millis(500),
            max_idle: Duration::from_secs(2),
            ..TransportSettings::default()
        };
        let endpoint = Endpoint::dialler(credentials, tuning)?;
        Ok(CertificateClient { endpoint })
    }

    /// Creates a client with a client certificate that it signs with the CA's key. The
    /// certificate is valid for an hour.
    ///
    /// # Errors
    /// A description of the error.
    pub fn with_ca(authority: &CertificateAuthority) -> Result<Self, String> {
        let own = Identity::Client("authority".to_owned());
        let issued = authority
            .issue(&own, OWN_VALIDITY)
            .map_err(|error| error.to_string())?;
        let ca = authority.certificate_pem();
        let credentials = Credentials::from_pem(ca, &issued.certificate_pem, &issued.key_pem)
            .map_err(|error| error.to_string())?;
        Self::new(&credentials).map_err(|error| error.to_string())
    }

    /// Adds revocations, so that requests to revoked nodes fail.
    pub fn revoke(&self, revocations: &Revocations) {
        self.endpoint.revoke(revocations);
    }

    /// Fetches the validity period of a node's current certificate.
    ///
    /// # Errors
    /// A description of the error.
    pub async fn fetch_validity(&self, node: &NodeSpec) -> Result<CertificateValidity, String> {
        let mut connection = self.connect(node).await?;
        expect_validity(connection.send_request(CertificateRequest::Show).await?)
    }

    /// Renews a node's certificate. The node creates a new key, this function signs a certificate
    /// for it that is valid for `valid`, and the node uses it at once. Existing connections of the
    /// node stay open.
    ///
    /// # Errors
    /// A description of the error. The node keeps its previous certificate, unless the connection
    /// broke after it had installed the new one.
    pub async fn renew(
        &self,
        node: &NodeSpec,
        authority: &CertificateAuthority,
        valid: Duration,
    ) -> Result<CertificateValidity, String> {
        let mut connection = self.connect(node).await?;
        let request = match connection.send_request(CertificateRequest::Prepare).await? {
            CertificateResponse::Prepared(request) => request,
            other => return Err(error_message_for(other)),
        };
        let generation = connection.connection.sender().peer_name().generation;
        let signed = authority.sign(&request, &Identity::Node(node.id.0), generation, valid);
        let certificate = signed.map_err(|error| error.to_string())?;
        let install = CertificateRequest::Install(certificate);
        expect_validity(connection.send_request(install).await?)
    }

    async fn connect(&self, node: &NodeSpec) -> Result<RequestConnection, String> {
        self.dial(&node.quic, ExpectedPeer::Node(node.id.0)).await
    }

    async fn dial(
        &self,
        address: &str,
        expected: ExpectedPeer,
    ) -> Result<RequestConnection, String> {
        let addresses = resolve(address).await.map_err(|error| error.to_string())?;
        let mut last_error = String::new();
        for address in addresses {
            match self.endpoint.dial(address, expected).await {
                Ok(connection) => {
                    return Ok(RequestConnection {
                        connection,
                        last_id: 0,
                    });
                }
                Err(error) => last_error = error.to_string(),
            }
        }
        Err(last_error)
    }
}

/// A connection for successive requests to one node.
struct RequestConnection {
    connection: Connection,
    last_id: u64,
}

impl RequestConnection {
    async fn send_request(
        &mut self,
        request: CertificateRequest,
    ) -> Result<CertificateResponse, String> {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        let frame = CertificateMessage::Request(id, request).encode();
        self.connection
            .send(frame)
            .map_err(|error| error.to_string())?;
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let received = tokio::time::timeout_at(deadline, self.connection.recv()).await;
            let frames = received
                .map_err(|_| format!("request timed out after {TIMEOUT:?}"))?
                .ok_or("connection closed without a response")?;
            match frames.iter().find_map(|f| CertificateMessage::decode(f)) {
                Some(Ok(CertificateMessage::Response(response_id, response)))
                    if response_id == id =>
                {
                    return Ok(response);
                }
                Some(_) => return Err("unexpected response".to_owned()),
                // Nodes also push other messages to their clients.
                None => {}
            }
        }
    }
}

fn expect_validity(response: CertificateResponse) -> Result<CertificateValidity, String> {
    match response {
        CertificateResponse::Current(times) => Ok(times),
        other => Err(error_message_for(other)),
    }
}

fn error_message_for(response: CertificateResponse) -> String {
    match response {
        CertificateResponse::Rejected(reason) => reason,
        _ => "unexpected response".to_owned(),
    }
}
