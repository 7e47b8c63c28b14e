//! Connecting to a cluster.

use std::time::Duration;

use quorate_transport::{Endpoint, Reloader, TransportSettings};
use tokio::time::Instant;

use crate::client::{Client, ClusterView, deadline, remaining};
use crate::config::{ClientConfig, ConfigError};
use crate::dial::find_node;
use crate::error::Error;
use crate::link::Transport;
use crate::liveness::IDLE_TIMEOUT;
use crate::regions::{DefaultLocalRegion, RegionPolicy};

/// The default connection timeout, used by [`Client::connect`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before dialling all endpoints again. A busy node rejects a dial immediately.
const REDIAL_PAUSE: Duration = Duration::from_millis(200);

/// The largest response that the client accepts, in bytes. The client trusts the cluster's own
/// limits. Memory is allocated as bytes arrive, regardless of the announced length.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// The size limit of each node's send queue, in bytes: room for 32 puts of the largest value. When
/// a bulk load reaches this limit, it waits for responses instead of being rejected.
const QUEUED_BYTES_MAX: usize = 256 << 20;

impl Client {
    /// Connects with [`ClientConfig::from_env`]: to the cluster whose `client.toml` is in
    /// `QUORATE_CONFIG`, or else to the current user's `quorate dev` cluster.
    ///
    /// # Errors
    ///
    /// The same as for [`Client::connect`], and [`Error::Config`] if `QUORATE_CONFIG` is unset and
    /// no `quorate dev` cluster is running.
    pub async fn from_env() -> Result<Client, Error> {
        Client::connect(ClientConfig::from_env()?).await
    }

    /// Connects with a [`ClientConfig`] or the path of a `client.toml`.
    ///
    /// ```no_run
    /// # async fn example() -> quorate_client::Result<()> {
    /// let client = quorate_client::Client::connect("cluster/client.toml").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The client tries the endpoints in order, and fetches the layout from the first that
    /// responds. Without a configured region, it selects the nearest one. Each attempt waits 800 ms
    /// for a node's first packet, and the client retries transient failures for 5 seconds.
    ///
    /// # Errors
    ///
    /// - [`Error::Config`] if the configuration is unreadable or invalid.
    /// - [`Error::Credentials`] or [`Error::Socket`] if the certificates or the socket are
    ///   unusable.
    /// - [`Error::Unreachable`] if no endpoint responds.
    pub async fn connect<C>(config: C) -> Result<Client, Error>
    where
        C: TryInto<ClientConfig>,
        Error: From<C::Error>,
    {
        Client::connect_timeout(config.try_into()?, CONNECT_TIMEOUT).await
    }

    /// Like [`Client::connect`], with another connection timeout. For the request timeout, see
    /// [`Client::with_timeout`].
    ///
    /// # Errors
    ///
    /// Those of [`Client::connect`].
    pub async fn connect_timeout(config: ClientConfig, timeout: Duration) -> Result<Client, Error> {
        let deadline = deadline(timeout);
        let client = Client::open_with_retries(config, deadline).await?;
        client.find_nearest_region(deadline).await;
        Ok(client)
    }

    /// Like [`Client::connect`], for CLI commands. It tries each endpoint only once. Without a
    /// configured region, the local region is that of the first listed endpoint.
    ///
    /// # Errors
    ///
    /// Those of [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_for_command(config: ClientConfig) -> Result<Client, Error> {
        Client::open(config, CONNECT_TIMEOUT, DefaultLocalRegion::FirstEndpoint).await
    }

    /// Retries until the deadline, because a node may be starting or stalled.
    async fn open_with_retries(config: ClientConfig, deadline: Instant) -> Result<Client, Error> {
        let mut first_error = None;
        loop {
            let timeout = remaining(deadline);
            let result = Client::open(config.clone(), timeout, DefaultLocalRegion::Nearest).await;
            let error = match result {
                Err(error) if error.is_retryable() => error,
                result => return result,
            };
            // Keep the first error, because the deadline may interrupt the last attempt.
            let error = first_error.unwrap_or(error);
            if remaining(deadline) <= REDIAL_PAUSE {
                return Err(error);
            }
            first_error = Some(error);
            tokio::time::sleep(REDIAL_PAUSE).await;
        }
    }

    async fn open(
        config: ClientConfig,
        timeout: Duration,
        default_region: DefaultLocalRegion,
    ) -> Result<Client, Error> {
        let deadline = deadline(timeout);
        if config.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints.into());
        }
        let transport = open_transport(&config)?;
        let (node, connection, description) =
            find_node(&transport, &config.endpoints, deadline).await?;
        let policy = RegionPolicy {
            region: default_region.resolve(&config, &description.layout, node)?,
            allows_failover: config.region_failover,
        };
        let view = ClusterView::new(description.layout, None);
        let round_trip = connection.round_trip();
        if let Some(link) = view.links.get(&node) {
            link.store_connection(connection);
        }
        let client = Client::new(transport, config.endpoints, view, policy, node);
        client.shared.regions().record_round_trip(node, round_trip);
        Ok(client)
    }
}

/// Opens a QUIC endpoint that dials with the credentials in `config` and reloads them on change.
pub(crate) fn open_transport(config: &ClientConfig) -> Result<Transport, Error> {
    let credentials = config.credentials().map_err(|error| Error::Credentials {
        reason: error.to_string(),
    })?;
    let settings = TransportSettings {
        max_frame: FRAME_BYTES_MAX,
        max_queued: QUEUED_BYTES_MAX,
        idle_timeout: Some(IDLE_TIMEOUT),
        ..TransportSettings::default()
    };
    let endpoint = Endpoint::dialler(&credentials, settings).map_err(|error| Error::Socket {
        reason: error.to_string(),
    })?;
    let config = config.clone();
    Reloader::new(move || config.read_pem()).spawn(&endpoint);
    Ok(Transport::Quic(endpoint))
}
