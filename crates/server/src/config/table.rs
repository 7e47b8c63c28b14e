//! The table of settings, from which `--help`, the fields of [`NodeConfig`], their parsing and
//! `docs/reference/settings.md` are generated.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_access::FirstToken;
use quorate_backup::RetentionPolicy;
use quorate_protocol::VALUE_BYTES_CEILING;

use super::changed_defaults::ChangedDefault;
use super::key::{Key, Scope, ValueKind};
use super::parse::{
    self, address, collector, from_str, host_name, network, path, public_address, text, web_origin,
};
use super::sources::MergedSettings;
use super::{
    BackupConfig, ClientAddresses, ConfigError, DiskReserve, Durability, FrontendConfig, LogFormat,
    Network,
};
use crate::host::experiments::FaultInjectionClient;

/// The lowest valid `memory_bytes`. A node needs about half of this even before it stores any data.
const MEMORY_BYTES_MIN: usize = 128 << 20;

/// Defines [`KEYS`], [`NodeConfig`], and a method of [`MergedSettings`] for each key.
///
/// A row has the key, its type, a parser from [`parse`], a [`Scope`], a default unless the key is
/// required, and the help text. `key: Type` becomes a field of [`NodeConfig`]. `key -> Type` gets
/// only the method, which [`FrontendConfig`] or [`BackupConfig`] calls.
///
/// A key accepts a TOML boolean if its parser is `flag`, and a TOML array if its parser is `list`.
macro_rules! settings {
    (@form flag) => { ValueKind::Flag };
    (@form list) => { ValueKind::List };
    (@form $other:ident) => { ValueKind::Text };
    (@default) => { None };
    (@default $default:literal) => { Some($default) };
    ($(
        $key:ident $(: $field:ty =)? $(-> $nested:ty =)? $parse:ident $(($($argument:expr),*))?,
        $scope:ident, $(default $default:literal,)? $help:literal;
    )*) => {
        /// All keys.
        pub const KEYS: &[Key] = &[$(Key {
            name: stringify!($key),
            default: settings!(@default $($default)?),
            meaning: $help,
            scope: Scope::$scope,
            form: settings!(@form $parse),
        }),*];

        /// A node's complete and well-formed configuration. [`NodeConfig::check`] checks whether it
        /// is usable. `None` stands for `none` or `auto`, or for a duration of 0.
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(rustdoc::bare_urls, reason = "help texts contain example URLs")]
        pub struct NodeConfig {
            $($(#[doc = $help] pub $key: $field,)?)*
            /// The path of the configuration file.
            pub file: PathBuf,
            /// How the node serves HTTP and Redis clients.
            pub frontends: FrontendConfig,
            /// The addresses that the node shares with the other nodes of its process.
            pub machine: ClientAddresses,
            /// The settings for scheduled backups. `None` if they are disabled.
            pub backups: Option<BackupConfig>,
            /// The settings whose default has changed, and that no source sets.
            pub(super) changed_defaults: Vec<&'static ChangedDefault>,
            /// The upper bound for an automatically sized block cache.
            pub(crate) auto_cache_bytes_max: usize,
            /// For tests: overrides the intervals of anti-entropy, scrubbing and tombstone garbage
            /// collection.
            pub(crate) test_interval: Option<Duration>,
            /// The fault injection handle, if the node runs in a [`DevCluster`](crate::DevCluster).
            pub(crate) experiments: Option<FaultInjectionClient>,
            /// The number of nodes in this process, including this one.
            pub(crate) nodes_in_process: usize,
        }

        impl MergedSettings<'_> {
            $(pub(super) fn $key(&self) -> Result<$($field)? $($nested)?, ConfigError> {
                let setting = self.setting(stringify!($key))?;
                let parsed = parse::$parse(&setting $($(, $argument)*)?);
                parsed.map_err(|reason| setting.invalid_value(reason))
            })*

            pub(super) fn node_config(&self) -> Result<NodeConfig, ConfigError> {
                Ok(NodeConfig {
                    // `identity` names `$field`, so that only the rows with a field are repeated.
                    $($($key: std::convert::identity::<$field>(self.$key()?),)?)*
                    file: self.path.to_owned(),
                    frontends: self.frontends()?,
                    machine: self.machine_addresses()?,
                    backups: self.backups()?,
                    changed_defaults: self.changed_defaults(),
                    auto_cache_bytes_max: usize::MAX,
                    test_interval: None,
                    experiments: None,
                    nodes_in_process: 1,
                })
            }
        }
    };
}

settings! {
    name: String = text, Unique,
        "node name in the layout, such as \"node-1\"";
    data_dir: PathBuf = data_path, Unique,
        "data directory, created on first start";
    quic_listen: SocketAddr = address, Unique,
        "UDP listen address for peers and native clients, such as \"0.0.0.0:7401\"";
    http_listen -> SocketAddr = address, Unique,
        "TCP listen address for HTTP, such as \"127.0.0.1:7401\"; optional if \
         machine_http_listen is set";
    admin_listen -> Option<SocketAddr> = or_auto(address), Unique, default "auto",
        "TCP listen address for metrics and the admin API; auto: http_listen if loopback, \
         otherwise 127.0.0.1 with a port offset of 1000";
    redis_listen -> Option<SocketAddr> = or_none(address), Unique, default "none",
        "TCP listen address for Redis clients, such as \"127.0.0.1:6379\"; the http_* settings \
         also apply to Redis clients";
    machine_http_listen -> Option<SocketAddr> = or_none(address), Machine, default "none",
        "TCP listen address for HTTP that all nodes of this file share, such as \
         \"127.0.0.1:7400\"";
    machine_admin_listen -> Option<SocketAddr> = or_auto(address), Machine, default "auto",
        "TCP listen address for the admin API and the metrics of all nodes of this file; auto: \
         machine_http_listen if loopback, otherwise 127.0.0.1 with a port offset of 1000";
    machine_redis_listen -> Option<SocketAddr> = or_none(address), Machine, default "none",
        "TCP listen address for Redis clients that all nodes of this file share, such as \
         \"127.0.0.1:6379\"";
    redis_scripts -> bool = flag, Shared, default "true",
        "allow Redis clients to run Lua scripts";
    advertise: Option<String> = or_none(public_address), Unique, default "none",
        "QUIC address that overrides the layout address, only at feature level 1";
    seeds: Vec<String> = list(public_address), Shared, default "none",
        "seed node addresses for peer discovery (list or comma-separated)";
    network: Option<Network> = or_auto(network), Shared, default "auto",
        "peer timeout profile: \"lan\" (single region) or \"wan\" (multi-region, round trips up \
         to 400 ms); auto: selected at runtime from the number of regions";
    layout: PathBuf = path, Own,
        "path to the cluster layout generated by `quorate init`";
    node: Option<PathBuf> = or_none(path), Own, default "none",
        "path to the node file generated by `quorate init` or `quorate enroll`; required if the \
         node is not in the layout";
    secret: PathBuf = path, Own,
        "path to the cluster secret used to authenticate causal contexts";
    ca: PathBuf = path, Own,
        "path to the cluster CA certificate";
    certificate: PathBuf = path, Unique,
        "path to the node certificate";
    key: PathBuf = path, Own,
        "path to the node's private key";
    ca_dir: Option<PathBuf> = or_none(path), Own, default "none",
        "CA certificate and key directory; enables automatic renewal of all node certificates";
    durability: Durability = durability, Shared, default "fsync",
        "when to acknowledge a write: \"fsync\" (after syncing to disk) or \"os\" (after \
         writing to the page cache)";
    value_bytes_max: usize = size(1, VALUE_BYTES_CEILING), Shared, default "8 MiB",
        "maximum value size; must match on all nodes";
    max_siblings: usize = size(1, 1024), Shared, default "64",
        "maximum number of siblings after a put; must match on all nodes";
    auto_create_buckets: bool = flag, Shared, default "false",
        "create a missing bucket on its first write, which a concurrent explicit creation can \
         hide; must match on all nodes";
    memory_bytes: Option<usize> = size_or_auto(MEMORY_BYTES_MIN), Shared, default "auto",
        "memory budget for sizing caches and queues; auto: machine or container memory divided \
         by the number of nodes on the machine";
    block_cache_bytes: Option<usize> = size_or_auto(0), Shared, default "auto",
        "block cache size; auto: (memory_bytes - 384 MiB) / 4";
    requests_max: usize = size(1, 1 << 20), Shared, default "16384",
        "maximum number of concurrent requests per coordinator; an additional 25% is reserved \
         for low-volume clients";
    http_authentication -> bool = requires_token, Shared, default "token",
        "authentication of HTTP and Redis clients: \"token\", or \"none\" to give all roles to \
         everyone who can connect";
    first_token_hash: Option<FirstToken> = or_none(from_str), Shared, default "none",
        "hash of the token that `quorate init` created; the node adds it to the cluster's \
         credentials unless it was revoked";
    http_certificate -> Option<PathBuf> = or_none(path), Own, default "none",
        "path to the HTTPS certificate chain; if set, plain HTTP is disabled";
    http_key -> Option<PathBuf> = or_none(path), Own, default "none",
        "path to the private key for http_certificate";
    http_insecure -> bool = flag, Own, default "false",
        "allow a non-loopback http_listen without http_authentication or http_certificate";
    http_hosts -> Vec<String> = list(host_name), Shared, default "none",
        "allowed host names for unauthenticated requests (list or comma-separated); IP \
         addresses and localhost are always allowed";
    http_origins -> Vec<String> = list(web_origin), Shared, default "none",
        "allowed CORS origins, such as \"https://shop.example.org\" (list or comma-separated)";
    http_connections_max -> usize = size(1, 1 << 20), Shared, default "4096",
        "maximum number of open HTTP connections, capped at 25% of the open file limit";
    http_body_bytes_max -> Option<usize> = size_or_auto(0), Shared, default "auto",
        "memory limit for in-flight HTTP request bodies; auto: derived from memory_bytes, up to \
         256 MiB";
    http_response_bytes_max -> Option<usize> = size_or_auto(0), Shared, default "auto",
        "memory limit for buffered HTTP responses; auto: derived from memory_bytes, up to 256 MiB";
    notify_backlog_bytes: usize = size(0, 1 << 32), Shared, default "32 MiB",
        "notification backlog size for watches and pub/sub (at least 3x the largest message); 0 \
         disables pub/sub and switches watches to polling";
    http_client_percent -> usize = size(1, 100), Shared, default "50",
        "per-address limit as a percentage of http_connections_max, http_body_bytes_max, \
         http_response_bytes_max and requests_max; set to 100 behind a single proxy";
    credential_percent -> usize = size(1, 100), Shared, default "100",
        "per-credential limit on connections, requests and buffer memory, as a percentage per \
         protocol (excludes reserved capacity)";
    quic_connections_max: Option<usize> = size_or_auto(1), Shared, default "auto",
        "maximum number of QUIC client connections; auto: one per 2 MiB of memory_bytes, \
         minimum 256";
    http_idle_timeout -> Duration = interval, Shared, default "60s",
        "time to wait for a complete request before closing an HTTP connection";
    http_bytes_per_second_min -> usize = size(0, 1 << 30), Shared, default "4 KiB",
        "minimum client transfer rate for requests and responses, enforced after 30 seconds";
    http_requests_per_second_max -> usize = size(0, 1 << 30), Shared, default "50000",
        "maximum requests per second per credential and protocol; 0 disables the limit";
    http_bytes_per_second_max -> usize = size(0, 1 << 40), Shared, default "1 GiB",
        "maximum bytes per second (sent and received) per credential and protocol; 0 disables \
         the limit";
    hedge_percent: usize = size(0, 100), Shared, default "10",
        "maximum percentage of reads to hedge when a replica is slow; 0 disables hedging";
    background_bytes_per_second: usize = size(1, usize::MAX), Shared, default "10 MiB",
        "background disk I/O limit in bytes per second; applies separately to hinted handoff, \
         read repair, tombstone garbage collection, scrubs and scheduled backups";
    anti_entropy_bytes_per_second: usize = size(1, usize::MAX), Shared, default "20 MiB",
        "anti-entropy bandwidth limit (sent and received) in bytes per second; also limits \
         cross-region partition streaming";
    stream_bytes_per_second: usize = size(1, usize::MAX), Shared, default "100 MiB",
        "bandwidth limit for streaming partitions from the local region, in bytes per second";
    disk_reserve: DiskReserve = disk_reserve, Shared, default "auto",
        "minimum free disk space, such as \"2 GiB\" or \"5%\", below which new values are \
         rejected; auto: 5%, clamped to 1-4 GiB and at most 25% of the disk; 0 disables the \
         reserve";
    backup_location -> Option<String> = or_none(text), Shared, default "none",
        "location for scheduled backups: a directory shared by all nodes, or a URL such as \
         \"s3://bucket/path\"";
    backup_interval -> Duration = interval, Shared, default "1h",
        "interval between scheduled backups";
    backup_key -> PathBuf = path, Own, default "backup.key",
        "path to the backup encryption key, generated by the first `quorate backup create`";
    backup_retention -> Option<RetentionPolicy> = retention_policy, Shared, default "24h,7d,4w",
        "backup retention policy: 24h,7d,4w keeps all backups from the last 24 hours, plus 7 \
         daily and 4 weekly backups; \"all\" disables pruning";
    slow_request_threshold: Option<Duration> = duration, Shared, default "500ms",
        "log requests slower than this; 0 disables the slow request log";
    log_format: LogFormat = from_str, Shared, default "text",
        "log format: \"text\" or \"json\" (one object per line)";
    otlp_endpoint: Option<String> = or_none(collector), Shared, default "none",
        "OpenTelemetry collector URL for traces (OTLP/HTTP), such as \
         \"http://127.0.0.1:4318\"";
    otlp_sample_percent: usize = size(0, 100), Shared, default "1",
        "trace sampling percentage for requests without a traceparent";
}
