//! The TLS configuration: version 1.3, certificates on both sides, the *ring* provider, and no
//! session resumption.
//!
//! A resumed session would skip the certificate checks. Connections live long, so the saved
//! milliseconds do not matter.

mod credentials;
mod verify;

use std::sync::{Arc, OnceLock};

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quorate_protocol::FORMAT;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{cipher_suite, kx_group};
use rustls::sign::SingleCertAndKey;

#[cfg(feature = "ca")]
pub(crate) use credentials::BACKDATE;
pub use credentials::{
    Certificate, Credentials, CredentialsError, PemText, Validity, format_system_time,
};
pub(crate) use verify::is_trusted;

use crate::identity::{Identity, PeerName};

/// The ALPN protocol name, which includes the format version. Both sides of a connection must offer
/// it.
pub(crate) fn alpn_name() -> String {
    format!("quorate/{FORMAT}")
}

/// Between nodes, the ALPN name ends with this suffix and a feature level.
const LEVEL: &str = "+level";

/// Returns the ALPN names for an endpoint that supports feature levels up to the given one, in
/// order of preference. An acceptor chooses the first of its names that the dialler also offers.
fn alpn_names(max_feature_level: Option<u32>) -> Vec<Vec<u8>> {
    let levels = max_feature_level
        .into_iter()
        .flat_map(|newest| (1..=newest).rev());
    let names = levels.map(|level| format!("{}{LEVEL}{level}", alpn_name()));
    names.chain([alpn_name()]).map(String::into_bytes).collect()
}

/// Returns the feature level negotiated on an established connection, if both sides offered levels.
pub(crate) fn shared_feature_level(quic: &quinn::Connection) -> Option<u32> {
    let handshake = quic.handshake_data()?.downcast::<HandshakeData>().ok()?;
    let protocol = String::from_utf8(handshake.protocol?).ok()?;
    protocol.split_once(LEVEL)?.1.parse().ok()
}

/// The node that a dialler wants to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ExpectedPeer {
    /// Only this node.
    Node(u64),
    /// Any node of the dialler's own cluster. For seed addresses, whose node id is not known yet.
    AnyNode,
}

impl ExpectedPeer {
    /// The server name for the handshake. TLS requires one, so `AnyNode` uses a special name that
    /// no certificate contains.
    fn server_name(self, cluster: u128) -> String {
        match self {
            ExpectedPeer::Node(id) => PeerName {
                cluster,
                identity: Identity::Node(id),
                generation: 0,
            }
            .to_dns()
            .expect("every node id has a name"),
            ExpectedPeer::AnyNode => format!("any.{cluster:032x}.quorate"),
        }
    }

    /// Whether the peer's identity matches this expectation.
    pub(crate) fn matches_identity(self, identity: &Identity) -> bool {
        match (self, identity) {
            (ExpectedPeer::Node(id), Identity::Node(found)) => id == *found,
            (ExpectedPeer::AnyNode, Identity::Node(_)) => true,
            (_, Identity::Client(_)) => false,
        }
    }
}

/// The TLS state of one dial.
pub(crate) struct ClientTlsState {
    pub(crate) config: quinn::ClientConfig,
    pub(crate) server_name: String,
    /// The name in the peer's certificate, set once the certificate is known to be issued by the
    /// cluster's CA. After a failed handshake, it distinguishes a wrong node from an invalid
    /// certificate.
    pub(crate) presented: Arc<OnceLock<PeerName>>,
}

/// Returns the *ring* crypto provider, chosen explicitly so that no process-wide default matters.
/// Cipher suites and key exchange groups are listed in order of preference, because rustls changes
/// its default order between releases.
#[allow(
    deprecated,
    reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum key exchange, and \
              offers no other constructor"
)]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Prefer AES-128. With hardware AES, it costs 25% less per byte than AES-256, and it does not
    // limit the connection's overall security.
    provider.cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    // A rustls server prefers P-384 regardless of the order. That would cost far more CPU time, and
    // a round trip, because diallers send a key share only for X25519.
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(provider)
}

/// Builds the server configuration. Diallers must present a certificate from this CA and for this
/// cluster.
pub(crate) fn build_server_config(
    credentials: &Credentials,
    level: Option<u32>,
) -> quinn::ServerConfig {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has TLS 1.3")
        .with_client_cert_verifier(Arc::new(verify::AcceptVerifier::new(credentials)))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(
            credentials.certified_key(),
        )));
    config.alpn_protocols = alpn_names(level);
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    let config = QuicServerConfig::try_from(config).expect("AES-128 is among the suites");
    quinn::ServerConfig::with_crypto(Arc::new(config))
}

/// The configuration for one dial.
pub(crate) fn build_dial_config(
    credentials: &Credentials,
    expected: ExpectedPeer,
    level: Option<u32>,
) -> ClientTlsState {
    let verifier = verify::DialVerifier::new(credentials, expected);
    let presented = verifier.presented();
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has TLS 1.3")
        .dangerous() // Our verifier lets webpki check the chain, and only adds checks.
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(
            credentials.certified_key(),
        )));
    config.alpn_protocols = alpn_names(level);
    config.resumption = rustls::client::Resumption::disabled();
    let config = QuicClientConfig::try_from(config).expect("AES-128 is among the suites");
    ClientTlsState {
        config: quinn::ClientConfig::new(Arc::new(config)),
        server_name: expected.server_name(credentials.name().cluster),
        presented,
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, HandshakeKind, RootCertStore, ServerConnection};

    use super::*;

    #[test]
    fn a_handshake_needs_no_extra_round_trip() {
        let config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut client = ClientConnection::new(config.into(), "node".try_into().unwrap()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();

        let issued = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.into()], issued.signing_key.into())
            .unwrap();
        let mut server = ServerConnection::new(config.into()).unwrap();
        server.read_tls(&mut &hello[..]).unwrap();
        server.process_new_packets().unwrap();
        assert_eq!(server.handshake_kind(), Some(HandshakeKind::Full));
    }
}
