//! An endpoint: a UDP port with an identity. It dials connections and, on a node, accepts them.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use quinn::VarInt;
use quorate_protocol::{RevocationNotice, Revocations};
use tokio::task::AbortHandle;

use crate::accept::{self, Acceptor};
use crate::connection::{Connection, canonical_address, code};
use crate::dial::{self, DialError};
use crate::handshakes::KnownPeers;
use crate::identity::{Identity, PeerName};
use crate::peer_log::PeerLog;
use crate::reload::TrustedRoots;
use crate::revocation::{self, RevocationChecker};
use crate::socket;
use crate::tls::{self, Credentials, ExpectedPeer};
use crate::tuning::{Side, Timers, TransportSettings};

/// Maximum number of incoming connections waiting to be accepted or refused. Each is a single
/// datagram, and is examined as soon as it arrives.
const INCOMING_MAX: usize = 256;

/// Maximum bytes buffered per waiting incoming connection. The first flight of a handshake is a few
/// datagrams.
const INCOMING_BYTES: u64 = 64 * 1024;

/// Why an endpoint could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another socket uses the port.
    #[error(
        "UDP {0} is already in use; stop the process using it (see `ss -ulpn`) or configure \
         another port"
    )]
    InUse(SocketAddr),
    /// The operating system reported another error.
    #[error("failed to bind UDP {address}: {source}")]
    Io {
        /// The requested address.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The certificate belongs to a client, and only nodes accept connections.
    #[error("accepting connections requires a node certificate, found {0}")]
    NotANode(Identity),
}

/// The new credentials have a different identity than the endpoint, which keeps its old ones.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("identity mismatch: new certificate belongs to {found}, expected {own}")]
pub struct RenewError {
    /// The identity in the new credentials.
    pub found: PeerName,
    /// The endpoint's identity.
    pub own: PeerName,
}

/// The state that the endpoint's handles share. After the last handle is dropped, the endpoint
/// accepts and dials no more connections. Existing ones continue until they are closed or dropped.
pub(crate) struct Shared {
    quic: quinn::Endpoint,
    /// The name in this endpoint's certificate. Its generation is that of the initial credentials.
    name: PeerName,
    credentials: RwLock<Credentials>,
    pub(crate) roots: TrustedRoots,
    tuning: Mutex<TransportSettings>,
    peer_log: Arc<PeerLog>,
    /// The node addresses that this endpoint has dialled.
    nodes: Arc<KnownPeers>,
    revocation: RevocationChecker,
    accepting: Option<AbortHandle>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Abort the accept task. Otherwise, it would keep the QUIC endpoint open forever.
        if let Some(task) = &self.accepting {
            task.abort();
        }
    }
}

/// A handle to an open endpoint; cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
}

impl Endpoint {
    /// Opens a node's endpoint, which accepts and dials. With port 0 the system chooses a port
    /// ([`Endpoint::local_addr`] returns it). `[::]` serves IPv4 too if the system allows it.
    ///
    /// Must be called within a tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    ///
    /// See [`BindError`].
    pub fn bind(
        address: SocketAddr,
        credentials: &Credentials,
        tuning: TransportSettings,
    ) -> Result<(Self, Acceptor), BindError> {
        if let client @ Identity::Client(_) = &credentials.name().identity {
            return Err(BindError::NotANode(client.clone()));
        }
        let quic = open_quic_endpoint(address, Some(server_config(credentials, &tuning)), &tuning)?;

        let peer_log = Arc::new(PeerLog::default());
        let nodes = Arc::new(KnownPeers::default());
        let revocation = RevocationChecker::new();
        let (ready_tx, ready) = accept::channel();
        let task = tokio::spawn(accept::run(
            quic.clone(),
            ready_tx,
            peer_log.clone(),
            nodes.clone(),
            revocation.clone(),
            tuning.clone(),
        ));
        let accepting = Some(task.abort_handle());
        let shared = Arc::new(Shared {
            quic,
            name: credentials.name().clone(),
            credentials: RwLock::new(credentials.clone()),
            roots: TrustedRoots::new(credentials),
            tuning: Mutex::new(tuning),
            peer_log,
            nodes,
            revocation,
            accepting,
        });
        Ok((
            Endpoint {
                shared: shared.clone(),
            },
            Acceptor::new(ready, shared),
        ))
    }

    /// Opens an endpoint that only dials, to IPv4 and IPv6 addresses. The system chooses its port.
    ///
    /// Must be called within a tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    ///
    /// See [`BindError`].
    pub fn dialler(
        credentials: &Credentials,
        tuning: TransportSettings,
    ) -> Result<Self, BindError> {
        // Try a dual-stack socket first, and fall back to IPv4 on systems without IPv6.
        let quic = open_quic_endpoint((Ipv6Addr::UNSPECIFIED, 0).into(), None, &tuning)
            .or_else(|_| open_quic_endpoint((Ipv4Addr::UNSPECIFIED, 0).into(), None, &tuning))?;
        let shared = Shared {
            quic,
            name: credentials.name().clone(),
            credentials: RwLock::new(credentials.clone()),
            roots: TrustedRoots::new(credentials),
            tuning: Mutex::new(tuning),
            peer_log: Arc::default(),
            nodes: Arc::default(),
            revocation: RevocationChecker::new(),
            accepting: None,
        };
        Ok(Endpoint {
            shared: Arc::new(shared),
        })
    }

    /// The address the endpoint is bound to.
    ///
    /// # Panics
    ///
    /// If the operating system cannot report the socket's address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        canonical_address(
            self.shared
                .quic
                .local_addr()
                .expect("a bound socket has an address"),
        )
    }

    /// Passes the address and the reason to `report` whenever an incoming handshake fails because
    /// of a certificate or a TLS alert, instead of logging them. Other failures, such as timeouts,
    /// are still logged. There is no rate limit. Only the first call has an effect.
    pub fn on_authentication_failure(&self, report: fn(SocketAddr, &str)) {
        let _ = self.shared.peer_log.on_authentication_failure.set(report);
    }

    /// The identity of this endpoint.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.shared.name.identity
    }

    /// The identity of this endpoint, with its cluster.
    #[must_use]
    pub fn name(&self) -> &PeerName {
        &self.shared.name
    }

    /// Uses these credentials for all new connections, in both directions. Existing connections and
    /// handshakes in progress keep the old ones, but are closed if their peer's CA was removed.
    ///
    /// # Errors
    ///
    /// [`RenewError`] if the credentials have a different identity than this endpoint. Nothing is
    /// changed then.
    pub fn renew(&self, credentials: &Credentials) -> Result<(), RenewError> {
        let name = &self.shared.name;
        let new = credentials.name();
        if new.cluster != name.cluster || new.identity != name.identity {
            return Err(RenewError {
                found: credentials.name().clone(),
                own: name.clone(),
            });
        }
        *self
            .shared
            .credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner) = credentials.clone();
        self.shared.roots.update(credentials);
        self.configure_acceptor();
        Ok(())
    }

    /// Uses these timers for all new connections, in both directions. Existing connections and
    /// handshakes in progress keep the old ones.
    pub fn set_timers(&self, timers: Timers) {
        let mut tuning = self.tuning();
        tuning.initial_rtt = timers.initial_rtt;
        tuning.keep_alive = timers.keep_alive;
        tuning.max_idle = timers.max_idle;
        drop(tuning);
        self.configure_acceptor();
    }

    /// Applies the current credentials and settings to future incoming connections.
    fn configure_acceptor(&self) {
        if self.shared.accepting.is_some() {
            // The lock orders concurrent calls, so that the last one sees all changes.
            let tuning = self.tuning();
            let config = server_config(&self.credentials(), &tuning);
            self.shared.quic.set_server_config(Some(config));
        }
    }

    /// Locks the settings for new connections.
    fn tuning(&self) -> MutexGuard<'_, TransportSettings> {
        self.shared
            .tuning
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a weak handle: a closure that yields this endpoint as long as other handles keep it
    /// open.
    pub(crate) fn downgrade(&self) -> impl Fn() -> Option<Endpoint> + Send + Sync + use<> {
        let weak = Arc::downgrade(&self.shared);
        move || weak.upgrade().map(|shared| Endpoint { shared })
    }

    /// The credentials for new connections.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.shared
            .credentials
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Opens a connection to a node. When this returns, the connection is established, and both
    /// sides have checked the other's certificate. It takes one round trip more than the QUIC
    /// handshake, and at most [`TransportSettings::handshake_timeout`]. If there is no response, it
    /// fails after [`TransportSettings::max_idle`].
    ///
    /// # Errors
    ///
    /// See [`DialError`].
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: ExpectedPeer,
    ) -> Result<Connection, DialError> {
        let Shared {
            quic,
            peer_log,
            nodes,
            ..
        } = &*self.shared;
        nodes.record_dial(address);
        let tuning = self.tuning().clone();
        dial::dial(
            quic,
            &self.credentials(),
            &tuning,
            peer_log.clone(),
            address,
            expected,
            &self.shared.revocation,
        )
        .await
        .inspect(|connection| {
            self.shared
                .revocation
                .close_when_revoked(connection.sender())
        })
        .inspect(|connection| self.shared.roots.close_when_untrusted(connection.sender()))
    }

    /// Adds revocations. The endpoint closes its connections with revoked peers, and neither
    /// accepts nor opens new ones.
    pub fn revoke(&self, revocations: &Revocations) {
        self.shared.revocation.revoke(revocations);
    }

    /// Removes and returns the notices in which dialled nodes have rejected this endpoint as
    /// revoked. They then no longer count for [`Endpoint::own_revocation`].
    #[must_use]
    pub fn take_revocation_notices(&self) -> Vec<RevocationNotice> {
        self.shared.revocation.take_notices()
    }

    /// The ids and addresses of the revoked nodes that have recently tried to connect.
    #[must_use]
    pub fn revoked_peers(&self) -> Vec<(u64, SocketAddr)> {
        self.shared.revocation.recent_attempts(Instant::now())
    }

    /// All revocations that were added.
    #[must_use]
    pub fn revocations(&self) -> Arc<Revocations> {
        self.shared.revocation.revocations()
    }

    /// Returns a user-facing message if the certificate in use is known to be revoked.
    #[must_use]
    pub fn own_revocation(&self) -> Option<String> {
        let is_revoked = self.shared.revocation.is_revoked(self.credentials().name());
        is_revoked.then(|| revocation::revocation_message(self.identity()))
    }

    /// Closes the endpoint and all its connections at once, and sends the reason to the peers.
    /// Afterwards `accept` yields `None`, and `dial` fails. Queued frames are not sent: see
    /// [`Sender::finish`](crate::Sender::finish).
    pub fn close(&self, reason: &str) {
        self.shared
            .quic
            .close(VarInt::from_u32(code::DONE), reason.as_bytes());
    }

    /// Waits up to `within` for peers to be notified of all closed connections. Without this, if a
    /// process exits right after [`Endpoint::close`], its peers may only notice through a timeout.
    pub async fn wait_idle(&self, within: Duration) {
        let _ = tokio::time::timeout(within, self.shared.quic.wait_idle()).await;
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Endpoint")
            .field(self.identity())
            .field(&self.local_addr())
            .finish()
    }
}

/// The configuration for accepted connections.
fn server_config(credentials: &Credentials, tuning: &TransportSettings) -> quinn::ServerConfig {
    let mut server = tls::build_server_config(credentials, tuning.feature_level);
    server
        .transport_config(tuning.build_quic_config(Side::Acceptor))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES * 64);
    server
}

fn open_quic_endpoint(
    address: SocketAddr,
    server: Option<quinn::ServerConfig>,
    tuning: &TransportSettings,
) -> Result<quinn::Endpoint, BindError> {
    let bind_error = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::InUse(address),
        _ => BindError::Io { address, source },
    };
    let socket = socket::bind(address, tuning.socket_buffer).map_err(bind_error)?;
    let runtime = Arc::new(quinn::TokioRuntime);
    quinn::Endpoint::new(quinn::EndpointConfig::default(), server, socket, runtime)
        .map_err(bind_error)
}
