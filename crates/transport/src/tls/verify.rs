//! Certificate verification for both sides. webpki checks the chain: issuer, signature, dates and
//! purpose. This module also requires that the certificate belongs to *this* cluster and, when
//! dialling, to the expected node.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::{Credentials, ExpectedPeer, provider};
use crate::identity::PeerName;

/// A certificate rejection by this module. The peer receives the text as the close reason, so both
/// sides log the same message.
#[derive(Debug)]
struct VerificationError(String);

impl fmt::Display for VerificationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for VerificationError {}

fn certificate_error(reason: String) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(
        VerificationError(reason),
    ))))
}

fn parse_peer_name(certificate: &CertificateDer<'_>) -> Result<PeerName, Error> {
    PeerName::from_certificate(certificate).map_err(|error| certificate_error(error.to_string()))
}

/// Whether a certificate chain leads to one of these CAs, and was valid for `usage` at that time.
pub(crate) fn is_trusted(
    roots: &rustls::RootCertStore,
    chain: &[CertificateDer<'_>],
    at: SystemTime,
    usage: KeyUsage,
) -> bool {
    let Some(Ok(leaf)) = chain.first().map(EndEntityCert::try_from) else {
        return false;
    };
    let algorithms = provider().signature_verification_algorithms.all;
    let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
    leaf.verify_for_usage(algorithms, &roots.roots, &chain[1..], at, usage, None, None)
        .is_ok()
}

/// The dialler's check of the acceptor's certificate.
#[derive(Debug)]
pub(super) struct DialVerifier {
    chain: Arc<WebPkiServerVerifier>,
    cluster: u128,
    expected: ExpectedPeer,
    presented: Arc<OnceLock<PeerName>>,
}

impl DialVerifier {
    pub(super) fn new(credentials: &Credentials, expected: ExpectedPeer) -> Self {
        let chain = WebPkiServerVerifier::builder_with_provider(credentials.roots(), provider())
            .build()
            .expect("credentials hold at least one CA");
        DialVerifier {
            chain,
            cluster: credentials.name().cluster,
            expected,
            presented: Arc::default(),
        }
    }

    pub(super) fn presented(&self) -> Arc<OnceLock<PeerName>> {
        self.presented.clone()
    }
}

impl ServerCertVerifier for DialVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // webpki checks the certificate against the name that the certificate itself contains. The
        // comparison with the expected node follows below, because "any node" is not a name.
        let name = parse_peer_name(end_entity)?;
        let dns = name
            .to_dns()
            .map_err(|error| certificate_error(error.to_string()))?;
        let own_name =
            ServerName::try_from(dns).map_err(|error| certificate_error(error.to_string()))?;
        let verified = self.chain.verify_server_cert(
            end_entity,
            intermediates,
            &own_name,
            ocsp_response,
            now,
        )?;

        let admitted =
            name.cluster == self.cluster && self.expected.matches_identity(&name.identity);
        let found = self.presented.get_or_init(|| name);
        if admitted {
            return Ok(verified);
        }
        let wanted = match self.expected {
            ExpectedPeer::Node(id) => format!("node {id}"),
            ExpectedPeer::AnyNode => "any node".into(),
        };
        Err(certificate_error(format!(
            "identity mismatch: certificate belongs to {found}, expected {wanted} of cluster \
             {:032x}",
            self.cluster
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// The acceptor's check of the dialler's certificate.
#[derive(Debug)]
pub(super) struct AcceptVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    cluster: u128,
}

impl AcceptVerifier {
    pub(super) fn new(credentials: &Credentials) -> Self {
        AcceptVerifier {
            chain: client_chain_verifier(credentials.roots()),
            cluster: credentials.name().cluster,
        }
    }
}

/// webpki's check of a dialler's certificate.
pub(super) fn client_chain_verifier(
    roots: Arc<rustls::RootCertStore>,
) -> Arc<dyn ClientCertVerifier> {
    WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .expect("credentials hold at least one CA")
}

impl ClientCertVerifier for AcceptVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .chain
            .verify_client_cert(end_entity, intermediates, now)?;
        let name = parse_peer_name(end_entity)?;
        if name.cluster != self.cluster {
            let ours = self.cluster;
            return Err(certificate_error(format!(
                "cluster id mismatch: certificate belongs to {name}, expected cluster {ours:032x}"
            )));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
