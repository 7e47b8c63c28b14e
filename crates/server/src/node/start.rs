//! Opens a node's disk and its QUIC endpoint.

use std::sync::Arc;
use std::time::Duration;

use quorate_causal::ContextKey;
use quorate_gateway::ResourcePool;
use quorate_node::{BucketDefaults, Config, DataLossCause, Limits, Node, max_feature_level};
use quorate_protocol::{
    SIBLINGS_BYTES_FACTOR, peer_frame_bytes_max, record_bytes_max, request_bytes_max,
};
use quorate_storage::disk::{Counters, Engine};
use quorate_transport::{Acceptor, Endpoint, TransportSettings};
use rand::Rng;
use tokio::sync::mpsc::UnboundedReceiver;

use super::data_dir::opening::{load_error, log_loss, open_storage};
use super::data_dir::reopening::ReopenBackoff;
use super::data_dir::shutdown_marker::ShutdownMarker;
use super::event::{Event, EventSender};
use super::peers::clients;
use crate::config::ValidatedConfig;
use crate::feature_levels::feature_levels;
use crate::host::addresses::with_ipv4_fallback;
use crate::host::start_marker::StartMarker;
use crate::start_error::StartError;

/// The sans-I/O node with its open database.
pub(crate) struct Core {
    pub(super) node: Node,
    /// The storage engine's counters.
    pub(super) counters: Arc<Counters>,
    pub(super) marker: ShutdownMarker,
    /// The backoff before reopening the database.
    pub(super) backoff: ReopenBackoff,
}

impl Core {
    /// Opens the database, and loads the core from it. This blocks, so it must run outside a tokio
    /// runtime.
    pub(crate) fn open(
        engine: &dyn Engine,
        checked: &ValidatedConfig,
        events: &EventSender,
        queue: &mut UnboundedReceiver<Event>,
        backoff: ReopenBackoff,
    ) -> Result<Core, StartError> {
        let (storage, marker, first) = open_storage(engine, checked, events, queue)?;
        log_loss(checked, &marker);
        // The generator's state may be from a snapshot, and would then repeat earlier actor ids.
        rand::rng().reseed().map_err(StartError::internal)?;
        let mut seed = [0; 32];
        rand::rng().fill_bytes(&mut seed);
        let counters = storage.counters();
        let config = core_config(checked, marker.loss_cause());
        let node = Node::new(config, first, storage, seed)
            .map_err(|reason| load_error(checked, reason))?;
        Ok(Core {
            node,
            counters,
            marker,
            backoff,
        })
    }
}

/// A node's QUIC port.
pub(crate) struct QuicSocket {
    pub(crate) endpoint: Endpoint,
    pub(super) acceptor: Acceptor,
}

impl QuicSocket {
    /// Binds the port. Needs a tokio runtime.
    pub(crate) fn bind(checked: &ValidatedConfig) -> Result<QuicSocket, StartError> {
        let address = with_ipv4_fallback(checked.config.quic_listen);
        let settings = transport_settings(checked);
        let (endpoint, acceptor) = Endpoint::bind(address, &checked.credentials, settings)?;
        endpoint.on_authentication_failure(quorate_access::audit::handshake_failed);
        Ok(QuicSocket { endpoint, acceptor })
    }
}

fn core_config(checked: &ValidatedConfig, loss: Option<DataLossCause>) -> Config {
    let ValidatedConfig { config, sizes, .. } = checked;
    let responses = config.frontends.limits.response_memory_max();
    let defaults = Limits::default();
    let interval = |default| config.test_interval.unwrap_or(default);
    Config {
        me: checked.id,
        feature_levels: feature_levels(),
        secret: ContextKey::new(&checked.secret),
        defaults: BucketDefaults {
            auto_create: config.auto_create_buckets,
            ..Default::default()
        },
        limits: Limits {
            value_bytes_max: config.value_bytes_max,
            max_siblings: config.max_siblings,
            siblings_bytes_max: SIBLINGS_BYTES_FACTOR * config.value_bytes_max,
            record_bytes_max: record_bytes_max(config.value_bytes_max),
            requests_max: ResourcePool::with_reserve(config.requests_max),
            // Frontend responses have their own limit, so slow readers do not block other requests.
            requests_bytes_max: ResourcePool::with_reserve(
                sizes.requests.saturating_add(responses),
            ),
            response_bytes_max: responses,
            disk_backlog_bytes_max: sizes.disk_backlog,
            dot_cache_bytes: sizes.dot_cache,
            record_cache_bytes: sizes.record_cache,
            hedge_percent: config.hedge_percent as u32,
            background_bytes_per_second: config.background_bytes_per_second as u64,
            anti_entropy_interval: interval(defaults.anti_entropy_interval),
            scrub_interval: interval(defaults.scrub_interval),
            tombstone_gc_interval: interval(defaults.tombstone_gc_interval),
            deferral_max: interval(defaults.deferral_max),
            anti_entropy_bytes_per_second: config.anti_entropy_bytes_per_second as u64,
            stream_bytes_per_second: config.stream_bytes_per_second as u64,
            bootstrap_bytes_per_second: config.anti_entropy_bytes_per_second as u64,
            report_jitter_max: Duration::from_millis(100),
            ..defaults
        },
        is_founder: StartMarker::read(&config.data_dir) == Some(StartMarker::Init),
        loss,
    }
}

/// Returns the settings of the QUIC endpoint. The driver sets the timers separately, because they
/// depend on the layouts.
pub(super) fn transport_settings(checked: &ValidatedConfig) -> TransportSettings {
    let ValidatedConfig { config, sizes, .. } = checked;
    let default = TransportSettings::default();
    let max_frame = peer_frame_bytes_max(config.value_bytes_max);
    TransportSettings {
        feature_level: Some(max_feature_level(feature_levels())),
        // This timeout only frees connections that the driver's failure detector never probes.
        idle_timeout: Some(Duration::from_secs(3_600)),
        max_frame,
        max_client_frame: request_bytes_max(config.value_bytes_max),
        client_window: Some(clients::WINDOW_MIN),
        max_queued: sizes.send_queue.min(2 * max_frame),
        connection_window: sizes.send_queue.min(default.connection_window),
        ..default
    }
}
