//! TLS termination, with hot reload of the certificate.

use quorate_protocol::read_text;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use rustls::crypto::SupportedKxGroup;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// The ALPN protocols, in order of preference.
const PROTOCOLS: [&[u8]; 2] = [HTTP_2, b"http/1.1"];
const HTTP_2: &[u8] = b"h2";

/// The key exchange groups for which common clients send a key share in their first message.
static FAST_GROUPS: [&dyn SupportedKxGroup; 2] = [kx_group::X25519, kx_group::SECP256R1];

/// A TLS 1.3 server configuration, whose certificate and key are loaded from files.
pub struct ServerTls {
    certificate: PathBuf,
    key: PathBuf,
    current: Arc<CurrentCertificate>,
    config: Arc<ServerConfig>,
    /// For clients that prefer P-384. rustls chooses that group wherever it is enabled, which would
    /// cost all other clients a round trip and more CPU time.
    p384_config: Arc<ServerConfig>,
}

/// The certificate in use.
#[derive(Debug)]
struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _client: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(
            &self.0.read().unwrap_or_else(PoisonError::into_inner),
        ))
    }
}

impl ServerTls {
    /// Reads a certificate chain and its private key, both PEM.
    ///
    /// # Errors
    /// A message that names the unusable file.
    pub fn load(certificate: &Path, key: &Path) -> Result<ServerTls, String> {
        let current = Arc::new(CurrentCertificate(RwLock::new(load_certified_key(
            certificate,
            key,
        )?)));
        let config = build_config(&current, &FAST_GROUPS)?;
        let p384_config = build_config(&current, &[kx_group::SECP384R1])?;
        Ok(ServerTls {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            current,
            config,
            p384_config,
        })
    }

    /// Reloads the files, and uses their certificate for new connections. Returns whether the
    /// certificate has changed.
    ///
    /// # Errors
    /// See [`ServerTls::load`]. The previous certificate remains in use.
    pub fn reload(&self) -> Result<bool, String> {
        let new = load_certified_key(&self.certificate, &self.key)?;
        let mut current = self
            .current
            .0
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let is_new = current.cert != new.cert;
        *current = new;
        Ok(is_new)
    }

    /// Performs the TLS handshake with a client.
    pub(crate) async fn accept<S>(&self, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let offered = handshake.client_hello().named_groups().unwrap_or_default();
        let config = self.select_config(offered);
        handshake.into_stream(Arc::clone(config)).await
    }

    /// Returns the configuration for the first supported group in the client's list. Clients send a
    /// key share for that group, so any other one would cost a round trip.
    fn select_config(&self, offered: &[NamedGroup]) -> &Arc<ServerConfig> {
        for &name in offered {
            if FAST_GROUPS.iter().any(|group| group.name() == name) {
                return &self.config;
            }
            if name == NamedGroup::secp384r1 {
                return &self.p384_config;
            }
        }
        &self.config
    }
}

fn build_config(
    current: &Arc<CurrentCertificate>,
    groups: &[&'static dyn SupportedKxGroup],
) -> Result<Arc<ServerConfig>, String> {
    #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
    let mut provider = ring::default_provider();
    provider.kx_groups = groups.to_vec();
    let mut config = ServerConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(current) as _);
    config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
    Ok(Arc::new(config))
}

/// Whether the client has chosen HTTP/2.
pub(crate) fn is_http2<S>(stream: &TlsStream<S>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(HTTP_2)
}

fn load_certified_key(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>, String> {
    let file_error =
        |path: &Path, reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let read = |path| read_text(path).map_err(|error| file_error(path, &error));
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
    let chain = chain.map_err(|error| file_error(certificate, &error))?;
    if chain.is_empty() {
        return Err(file_error(certificate, &"no PEM certificate found"));
    }
    let secret = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes())
        .map_err(|error| file_error(key, &error))?;
    let signing =
        ring::sign::any_supported_type(&secret).map_err(|error| file_error(key, &error))?;
    let certified = CertifiedKey::new(chain, signing);
    certified.keys_match().map_err(|error| {
        let reason = format!(
            "private key does not match certificate {}: {error}",
            certificate.display()
        );
        file_error(key, &reason)
    })?;
    Ok(Arc::new(certified))
}
