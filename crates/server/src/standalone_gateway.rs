//! A stateless gateway: it serves the HTTP API for a cluster that it reaches over QUIC.
//!
//! It stores nothing, so any number of them can run behind a load balancer. The client crate routes
//! each request to a replica of its key, and retries on another node if that one fails.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_access::{AuthError, Credential, TokenHash};
use quorate_client::Client;
use quorate_client::internal::NodeDescription;
use quorate_gateway::{
    Backend, BoxFuture, Call, Listener, MetricsFormat, NodeSet, Probe, SharedRedisState,
};
use quorate_protocol::{Header, Principal, Rejection, Request, Response};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::clients::access::{self, CredentialCache, CredentialRefresher};
use crate::clients::frontends::{self, Frontends};
use crate::clients::readiness::Readiness;
use crate::clients::sockets;
use crate::config::{ClientAddresses, FrontendConfig};
use crate::host::open_files::{self, FileDescriptorLimits};
use crate::observe::metrics::{FrontendStats, GatewayMetrics};
use crate::start_error::StartError;

/// How often the gateway checks whether a node is ready.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The gateway reports itself as not ready if a readiness check takes longer than this. The limit
/// leaves time to give up on a hung node and try another.
const CHECK_TIME_MAX: Duration = Duration::from_millis(2_500);

/// How long the nodes may deny a starting gateway the credentials. They take up to two seconds to
/// notice that its certificate has new roles.
const DENIED_TIME_MAX: Duration = Duration::from_secs(3);

/// A running gateway. It is not ready, and rejects requests, until [`connect`](Self::connect) is
/// called.
#[derive(Debug)]
pub struct StandaloneGateway {
    addresses: ClientAddresses,
    cluster: RemoteCluster,
    access_reader: CredentialRefresher,
    closes: watch::Sender<bool>,
    check_certificate: Arc<Notify>,
    serving: JoinHandle<()>,
    tasks: JoinSet<()>,
}

impl StandaloneGateway {
    /// Starts to listen. Needs a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the certificate for HTTPS cannot be used, or an address is in use.
    pub fn start(mut config: FrontendConfig) -> Result<Self, StartError> {
        let tls = config
            .load_tls("`quorate gateway` flags".as_ref())?
            .map(Arc::new);
        let limit =
            open_files::raise_and_check().map_err(|limit| StartError::OpenFiles { limit })?;
        let connections_max = &mut config.limits.connections_max;
        *connections_max = FileDescriptorLimits::per_node(limit, 1)
            .http
            .min(*connections_max);
        let listeners = config.addresses.map(|at| sockets::listen(*at, false));
        let listeners = listeners.transpose()?;
        let addresses = listeners.map(Listener::local_addr);
        let (access_reader, access) = CredentialCache::new(None);
        let traffic = FrontendStats::default();
        let (closes, closing) = watch::channel(false);
        let client = Arc::default();
        let cluster = RemoteCluster {
            closing: closing.clone(),
            readiness: Readiness::new(),
            access,
            requires_token: config.access.requires_token,
            metrics: Arc::new(GatewayMetrics::new(&traffic, &client)),
            client,
        };
        let check_certificate = Arc::new(Notify::new());
        let name = "gateway".to_owned();
        let certificate = tls.clone();
        let check = Arc::clone(&check_certificate);
        let mut tasks = JoinSet::new();
        tasks.spawn(frontends::keep_certificate_current(
            name,
            certificate,
            check,
        ));
        let redis_state = SharedRedisState::default();
        let frontends = Frontends::new(
            &config,
            tls,
            Arc::new(cluster.clone()),
            &traffic,
            redis_state,
        );
        let nodes = Arc::new(cluster.clone());
        let serving = tokio::spawn(frontends.serve(listeners, nodes, vec![traffic.redis], closing));
        Ok(StandaloneGateway {
            addresses,
            cluster,
            access_reader,
            closes,
            check_certificate,
            serving,
            tasks,
        })
    }

    /// Starts forwarding requests to the cluster through `client`. Only the first call has an
    /// effect.
    pub fn connect(&mut self, client: Client) {
        if self.cluster.client.set(client.clone()).is_err() {
            return;
        }
        let reader = client.clone();
        let access = self.cluster.access.clone();
        // Fetch the revocation list before each read of the access table, because the table alone
        // may still list revoked credentials.
        let send_request = async move |header: Header, request: Request| {
            match reader.forward(header.clone(), Request::Revocations).await {
                Response::Revocations(revoked) => access.revoke(&revoked),
                failure => return failure,
            }
            reader.forward(header, request).await
        };
        self.tasks
            .spawn(self.access_reader.clone().run(send_request));
        let readiness = self.cluster.readiness.clone();
        let clock_correction_ms = Arc::clone(&self.cluster.access.clock_correction_ms);
        self.tasks
            .spawn(check_cluster(client, readiness, clock_correction_ms));
    }

    /// Waits until the gateway has read the credentials once, if it is connected and requires
    /// tokens. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// [`StartError::CannotCheckTokens`] if its certificate may not read them.
    pub async fn check_token_access(&self) -> Result<(), StartError> {
        let Some(client) = self.cluster.client.get() else {
            return Ok(());
        };
        let send_request = async |header, request| client.forward(header, request).await;
        let mut denied_since = None;
        while self.cluster.requires_token && !self.cluster.access.is_loaded() {
            let read = access::read(&send_request, None).await;
            if let Err(Response::Rejected(denied @ Rejection::PermissionDenied(_))) = read
                && denied_since.get_or_insert_with(Instant::now).elapsed() >= DENIED_TIME_MAX
            {
                return Err(StartError::CannotCheckTokens(denied.to_string()));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// The addresses for clients.
    #[must_use]
    pub fn addresses(&self) -> ClientAddresses {
        self.addresses
    }

    /// Checks now whether the files of the HTTPS certificate were replaced. The gateway also checks
    /// every minute.
    pub fn reload(&self) {
        self.check_certificate.notify_one();
    }

    /// Stops accepting connections, and waits up to
    /// [`DRAIN_TIME_MAX`](quorate_gateway::DRAIN_TIME_MAX) for current requests.
    pub async fn stop(self) {
        self.closes.send_replace(true);
        if let Err(error) = self.serving.await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

/// Periodically checks whether any node is ready, and updates `readiness`. Also measures how far
/// the cluster's time is ahead of the system clock. Never returns.
async fn check_cluster(client: Client, readiness: Readiness, clock_correction_ms: Arc<AtomicI64>) {
    loop {
        let began = Instant::now();
        let mut check = std::pin::pin!(client.any_ready());
        let checked = match tokio::time::timeout(CHECK_TIME_MAX, &mut check).await {
            Ok(checked) => checked,
            Err(_) => {
                update_readiness(&readiness, Err("no response from any node".to_owned()));
                check.await
            }
        };
        if let Ok(described) = &checked
            && let Some(time_ms) = described.time_ms
        {
            let offset_ms = clock_offset_ms(time_ms, began.elapsed());
            clock_correction_ms.store(offset_ms, Ordering::Relaxed);
        }
        let ready = match checked {
            Ok(NodeDescription {
                node,
                not_ready: Some(reason),
                ..
            }) => Err(format!("{node} is not ready: {reason}")),
            Ok(described) => Ok(described.node),
            Err(error) => Err(error.to_string()),
        };
        update_readiness(&readiness, ready);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns how far a node's clock is provably ahead of the system clock. The node read `time_ms`
/// during a round trip that has just ended, so a delay is never taken for skew.
fn clock_offset_ms(time_ms: u64, round_trip: Duration) -> i64 {
    let received_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let sent_ms = received_ms.saturating_sub(round_trip.as_millis() as u64);
    time_ms
        .checked_signed_diff(time_ms.clamp(sent_ms, received_ms))
        .unwrap_or(0)
}

/// Updates the gateway's readiness, and logs changes. `ready` is the name of a ready node, or the
/// reason why there is none.
fn update_readiness(readiness: &Readiness, ready: Result<String, String>) {
    match (&ready, readiness.is_ready()) {
        (Ok(node), false) => tracing::info!(node, "ready"),
        (Err(reason), true) => tracing::warn!(reason, "no node is ready"),
        _ => {}
    }
    readiness.set(ready.map(drop));
}

/// Passes the gateway's requests to a cluster.
#[derive(Clone, Debug)]
struct RemoteCluster {
    client: Arc<OnceLock<Client>>,
    readiness: Readiness,
    /// Whether the gateway is shutting down.
    closing: watch::Receiver<bool>,
    access: CredentialCache,
    requires_token: bool,
    metrics: Arc<GatewayMetrics>,
}

impl Backend for RemoteCluster {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| async move {
            match self.client.get() {
                Some(client) => client.forward(header, request).await,
                None => Response::Rejected(Rejection::Recovering(
                    "gateway has not connected to a node yet".to_owned(),
                )),
            }
        })
    }

    /// Names the token in gets and listings, so that the node can attribute them. Other requests
    /// already have a principal.
    fn attribute(&self, credential: Option<&str>, header: &mut Header, _request: &Request) {
        if let Some(name) = credential
            && header.principals.is_empty()
        {
            header.principals.push(Principal {
                name: name.to_owned(),
                ..Principal::default()
            });
        }
    }

    fn ready(&self) -> Result<(), String> {
        if *self.closing.borrow() {
            return Err("shutting down".to_owned());
        }
        self.readiness.get()?;
        if self.requires_token && !self.access.is_loaded() {
            Err(
                "gateway has not loaded credentials yet; check that the gateway certificate has \
                 the role 'metrics'"
                    .to_owned(),
            )
        } else {
            Ok(())
        }
    }

    fn credential(&self, token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        self.access.credential_for_token(token)
    }

    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.access.refresh())
    }

    fn record_response_status(&self, status: u16) {
        self.metrics.http.record_response(status);
    }
}

impl NodeSet for RemoteCluster {
    fn probe(&self, probe: Probe) -> Result<(), String> {
        match probe {
            Probe::NoneHangs => Ok(()),
            Probe::AnyReady | Probe::ProcessReady => self.ready(),
        }
    }

    fn metrics(&self, format: MetricsFormat) -> BoxFuture<'_, Result<String, Rejection>> {
        Box::pin(async move { Ok(self.metrics.text(format)) })
    }
}
