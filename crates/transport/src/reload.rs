//! Hot reloading of certificate files, and closing of connections whose CA was removed.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use webpki::KeyUsage;

use crate::connection::Sender;
use crate::endpoint::Endpoint;
use crate::tls::{self, Credentials, CredentialsError, PemText, format_system_time};

/// The CA certificates, the certificate and the key.
type PemContents = [PemText; 3];

/// Polls an endpoint's certificate files for changes. Unusable files are ignored.
pub struct Reloader {
    read: Arc<dyn Fn() -> Result<PemContents, CredentialsError> + Send + Sync>,
    /// The file contents from the previous read, or the read error.
    seen: Option<Result<PemContents, String>>,
    /// Whether the contents in `seen` loaded successfully. `None` until loading has been tried.
    is_loaded: Option<bool>,
}

impl Reloader {
    /// How often to call [`Reloader::poll`].
    pub const INTERVAL: Duration = Duration::from_secs(2);

    /// Creates a reloader. `read` returns the CA certificates, the certificate and the key, and may
    /// block.
    pub fn new(
        read: impl Fn() -> Result<PemContents, CredentialsError> + Send + Sync + 'static,
    ) -> Self {
        Reloader {
            read: Arc::new(read),
            seen: None,
            is_loaded: None,
        }
    }

    /// Loads changed files once two successive calls have read the same contents. This guards
    /// against a half-written CA file, which may parse but lack a CA, and so would close
    /// connections.
    pub async fn poll(&mut self, endpoint: &Endpoint) -> Option<Credentials> {
        if self.check_for_changes().await {
            return None;
        }
        self.load(endpoint)
    }

    /// Loads changed files at once. Returns the endpoint's credentials if they are new.
    pub async fn reload(&mut self, endpoint: &Endpoint) -> Option<Credentials> {
        self.check_for_changes().await;
        self.load(endpoint)
    }

    /// Polls in a background task until the endpoint is dropped.
    pub fn spawn(mut self, endpoint: &Endpoint) {
        let upgrade = endpoint.downgrade();
        tokio::spawn(async move {
            let mut reminded_for = None;
            loop {
                tokio::time::sleep(Self::INTERVAL).await;
                let Some(endpoint) = upgrade() else {
                    return;
                };
                self.poll(&endpoint).await;
                let validity = endpoint.credentials().validity();
                if validity.is_due() && reminded_for.replace(validity) != Some(validity) {
                    let until = format_system_time(validity.until);
                    tracing::warn!(%until, "client certificate is due for renewal");
                }
            }
        });
    }

    /// Re-reads the files, and returns whether the result differs from the previous read.
    async fn check_for_changes(&mut self) -> bool {
        let read = self.read.clone();
        let found = tokio::task::spawn_blocking(move || read().map_err(|error| error.to_string()))
            .await
            .ok();
        let has_changed = found != self.seen;
        if has_changed {
            self.seen = found;
            self.is_loaded = None;
        }
        has_changed
    }

    /// Applies the contents last read to the endpoint. A failure is retried on the next call,
    /// because the certificate may not have been valid yet.
    fn load(&mut self, endpoint: &Endpoint) -> Option<Credentials> {
        if self.is_loaded == Some(true) {
            return None;
        }
        let identity = endpoint.identity();
        let before = endpoint.credentials();
        let loaded = self.seen.clone()?.and_then(|[ca, certificate, key]| {
            let new = Credentials::new(&ca, &certificate, &key).map_err(|e| e.to_string())?;
            endpoint.renew(&new).map_err(|error| error.to_string())?;
            Ok(new)
        });
        if let (None, Err(why)) = (self.is_loaded.replace(loaded.is_ok()), &loaded) {
            tracing::warn!(%identity, why, "failed to reload certificate files; keeping the \
                previous ones");
        }
        let new = loaded
            .ok()
            .filter(|new| !new.has_same_certificates(&before))?;
        let authorities = new.roots().len();
        tracing::info!(%identity, authorities, "reloaded certificate files");
        Some(new)
    }
}

impl fmt::Debug for Reloader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloader").finish_non_exhaustive()
    }
}

/// The CAs that an endpoint trusts.
pub(crate) struct TrustedRoots {
    current: watch::Sender<Arc<RootCertStore>>,
    /// A receiver that never marks a change as seen. A connection's clone of it therefore also
    /// reports CA changes that happened during the handshake.
    changes: watch::Receiver<Arc<RootCertStore>>,
}

impl TrustedRoots {
    pub(crate) fn new(credentials: &Credentials) -> Self {
        let (current, changes) = watch::channel(credentials.roots());
        TrustedRoots { current, changes }
    }

    pub(crate) fn update(&self, credentials: &Credentials) {
        let new = credentials.roots();
        let is_same = self.current.borrow().roots == new.roots;
        if !is_same {
            self.current.send_replace(new);
        }
    }

    /// Spawns a task that closes this new connection as soon as its peer's CA is no longer trusted.
    pub(crate) fn close_when_untrusted(&self, sender: Sender) {
        let mut changes = self.changes.clone();
        // Validate the certificate as of the time the connection was opened, so that its later
        // expiry does not close the connection.
        let opened_at = SystemTime::now();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    _ = sender.closed() => return,
                }
                let roots = changes.borrow_and_update().clone();
                if !is_trusted(&sender, &roots, opened_at) {
                    return sender.close("peer CA is no longer trusted");
                }
            }
        });
    }
}

fn is_trusted(sender: &Sender, roots: &RootCertStore, at: SystemTime) -> bool {
    let identity = sender.quic().peer_identity();
    let chain = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    chain.is_some_and(|chain| tls::is_trusted(roots, &chain, at, KeyUsage::client_auth()))
}
