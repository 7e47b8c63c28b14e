//! The table of settings. `--help`, the fields of [`NodeConfig`] and their parsing follow from it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_backup::RetentionPolicy;

use super::key::{Key, Scope, ValueKind};
use super::parse::{
    self, address, collector, host_name, network, path, public_address, text, web_origin,
};
use super::sources::MergedSettings;
use super::{
    BackupConfig, ConfigError, DiskReserve, Durability, FrontendConfig, LogFormat, Network,
};
use crate::host::colocated_nodes::ColocatedNodes;
use crate::host::experiments::ExperimentClient;

/// The largest `value_bytes_max` that may be configured. Several such values must fit into a
/// connection's send queue.
const VALUE_BYTES_CEILING: usize = 64 << 20;

/// The lowest `memory_bytes`. The program needs about half of it before it has any data.
const MEMORY_BYTES_MIN: usize = 128 << 20;

/// Defines [`KEYS`], [`NodeConfig`], and a method of [`MergedSettings`] for each key.
///
/// A row has the key, its type, a function of [`parse`], a [`Scope`], a default unless the key is
/// required, and the help text. `key: Type` becomes a field of [`NodeConfig`]. `key -> Type` gets
/// only the method, which [`FrontendConfig`] or [`BackupConfig`] calls.
///
/// In a file, a key is a boolean if its function is `flag`, and may be a list if it is `list`.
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
        #[allow(rustdoc::bare_urls, reason = "the help texts have examples of URLs")]
        pub struct NodeConfig {
            $($(#[doc = $help] pub $key: $field,)?)*
            /// The file it was read from.
            pub file: PathBuf,
            /// How the node serves HTTP and Redis clients.
            pub frontends: FrontendConfig,
            /// How the node makes backups. `None` if it makes none.
            pub backups: Option<BackupConfig>,
            /// The maximum size of the block cache if it follows from the memory.
            pub(crate) auto_cache_bytes_max: usize,
            /// For tests: the interval of anti-entropy, of the scrub, and of the garbage collection
            /// of tombstones. `None` if each has its own.
            pub(crate) test_interval: Option<Duration>,
            /// Sends experiments to the cluster, in a [`DevCluster`](crate::DevCluster).
            pub(crate) experiments: Option<ExperimentClient>,
            /// The number of nodes in its process, including this one.
            pub(crate) nodes_in_process: usize,
            /// The other nodes of its process. `None` if there are none.
            pub(crate) colocated_nodes: Option<ColocatedNodes>,
        }

        impl MergedSettings<'_> {
            $(pub(super) fn $key(&self) -> Result<$($field)? $($nested)?, ConfigError> {
                let setting = self.setting(stringify!($key))?;
                let parsed = parse::$parse(&setting $($(, $argument)*)?);
                parsed.map_err(|reason| setting.wrong(reason))
            })*

            pub(super) fn node_config(&self) -> Result<NodeConfig, ConfigError> {
                Ok(NodeConfig {
                    // `identity` names `$field`, so that only the rows with a field are repeated.
                    $($($key: std::convert::identity::<$field>(self.$key()?),)?)*
                    file: self.path.to_owned(),
                    frontends: self.frontends()?,
                    backups: self.backups()?,
                    auto_cache_bytes_max: usize::MAX,
                    test_interval: None,
                    experiments: None,
                    nodes_in_process: 1,
                    colocated_nodes: None,
                })
            }
        }
    };
}

settings! {
    name: String = text, Unique,
        "this node's name in the layout, such as \"node-1\"";
    data_dir: PathBuf = data_path, Unique,
        "this node's data directory; the node creates it at its first start";
    quic_listen: SocketAddr = address, Unique,
        "the UDP address for nodes and clients, such as \"0.0.0.0:7401\"";
    http_listen -> SocketAddr = address, Unique,
        "the TCP address for HTTP, such as \"127.0.0.1:7401\"";
    admin_listen -> Option<SocketAddr> = or_auto(address), Unique, default "auto",
        "the TCP address for metrics and for requests about the cluster; \"auto\": http_listen if \
         only this machine can reach it, and otherwise 127.0.0.1 with the port of http_listen + \
         1000";
    redis_listen -> Option<SocketAddr> = or_none(address), Unique, default "none",
        "the TCP address for Redis clients, such as \"127.0.0.1:6379\"; the settings whose names \
         begin with http_ apply to them, too";
    redis_scripts -> bool = flag, Shared, default "true",
        "false rejects the Lua scripts of Redis clients";
    advertise: Option<String> = or_none(public_address), Unique, default "none",
        "the address at which other nodes reach this one over QUIC, such as \
         \"db1.example.org:7401\", if it differs from the address in the layout";
    seeds: Vec<String> = list(public_address), Shared, default "none",
        "addresses of other nodes, as a list or separated by commas: this node asks them for the \
         current addresses of all others";
    network: Option<Network> = or_auto(network), Shared, default "auto",
        "timeouts between nodes: \"lan\" for one region, \"wan\" for several (round trips up to \
         400 ms); \"auto\" follows the number of regions while the node runs";
    layout: PathBuf = path, Own,
        "the file with the cluster's layout, as `quorate init` wrote it";
    node: Option<PathBuf> = or_none(path), Own, default "none",
        "the file that describes this node, as `quorate init` or `quorate enroll` wrote it; needed \
         if the layout does not contain the node";
    secret: PathBuf = path, Own,
        "the file with the cluster's context secret, the same on all nodes";
    ca: PathBuf = path, Own,
        "the file with the cluster's CA certificate";
    certificate: PathBuf = path, Unique,
        "the file with this node's certificate";
    key: PathBuf = path, Own,
        "the file with the certificate's private key";
    ca_dir: Option<PathBuf> = or_none(path), Own, default "none",
        "the directory of the cluster's CA with its key, if this node renews the certificates of \
         all nodes";
    durability: Durability = durability, Shared, default "fsync",
        "\"fsync\": a write is acknowledged when the disk has it; \"os\": when the operating \
         system has it";
    value_bytes_max: usize = size(1, VALUE_BYTES_CEILING), Shared, default "8 MiB",
        "the maximum size of a value; the same on all nodes";
    max_siblings: usize = size(1, 1024), Shared, default "64",
        "the maximum number of siblings after a put; the same on all nodes";
    auto_create_buckets: bool = flag, Shared, default "true",
        "whether clients may write to buckets that were not created explicitly; false is \
         recommended for production; the same on all nodes";
    memory_bytes: Option<usize> = size_or_auto(MEMORY_BYTES_MIN), Shared, default "auto",
        "the memory of this node, from which the sizes of its caches and queues follow; auto: the \
         memory of the machine or the container, divided among the nodes of the machine";
    block_cache_bytes: Option<usize> = size_or_auto(0), Shared, default "auto",
        "memory for the cache of blocks read from disk; auto: a third of memory_bytes beyond 384 \
         MiB";
    requests_max: usize = size(1, 1 << 20), Shared, default "16384",
        "the maximum number of requests that this node coordinates at once, besides a reserve of \
         a quarter for light clients";
    http_authentication -> bool = requires_token, Shared, default "none",
        "who may send HTTP requests: \"none\": everyone who reaches the address; \"token\": only \
         clients with a token from `quorate access create`";
    http_certificate -> Option<PathBuf> = or_none(path), Own, default "none",
        "the file with the certificate chain for HTTPS; with it, the node serves only HTTPS";
    http_key -> Option<PathBuf> = or_none(path), Own, default "none",
        "the file with the private key of http_certificate";
    http_insecure -> bool = flag, Own, default "false",
        "true allows an http_listen that other machines can reach, although http_authentication or \
         http_certificate is missing";
    http_hosts -> Vec<String> = list(host_name), Shared, default "none",
        "the host names in the URLs of clients without a token, as a list or separated by commas; \
         IP addresses and localhost always work";
    http_origins -> Vec<String> = list(web_origin), Shared, default "none",
        "the origins of web pages that may send requests, such as \"https://shop.example.org\", as \
         a list or separated by commas";
    http_connections_max -> usize = size(1, 1 << 20), Shared, default "4096",
        "the maximum number of open HTTP connections; also at most a quarter of the open files \
         that the system allows";
    http_body_bytes_max -> Option<usize> = size_or_auto(0), Shared, default "auto",
        "memory for the bodies of unanswered HTTP requests; auto: follows from the memory, up to \
         256 MiB";
    http_response_bytes_max -> Option<usize> = size_or_auto(0), Shared, default "auto",
        "memory for HTTP responses that clients have not read yet; auto: follows from the memory, \
         up to 256 MiB";
    notify_backlog_bytes: usize = size(0, 1 << 32), Shared, default "33554432",
        "memory for the latest messages and changed keys, which watchers and subscribers poll; a \
         message may have a third of it; 0: no messages, and watches work by their timers";
    http_client_percent -> usize = size(1, 100), Shared, default "50",
        "the percentage of http_connections_max, http_body_bytes_max, http_response_bytes_max and \
         requests_max that one client address may use; 100 if all clients connect through one \
         proxy";
    credential_percent -> usize = size(1, 100), Shared, default "100",
        "the percentage of the connections, requests and buffer memory that one credential may \
         use, per protocol; other credentials always get a reserve on top";
    quic_connections_max: Option<usize> = size_or_auto(1), Shared, default "auto",
        "the maximum number of QUIC client connections; auto: one per 2 MiB of memory_bytes, and \
         at least 256";
    http_idle_timeout -> Duration = interval, Shared, default "60s",
        "an HTTP connection is closed after this time without a complete request";
    http_bytes_per_second_min -> usize = size(0, 1 << 30), Shared, default "4 KiB",
        "the minimum rate at which a client must send a request or read a response; enforced \
         after 30 seconds";
    http_requests_per_second_max -> usize = size(0, 1 << 30), Shared, default "50000",
        "the maximum rate of requests per credential and protocol; 0: no limit";
    http_bytes_per_second_max -> usize = size(0, 1 << 40), Shared, default "1 GiB",
        "the maximum bytes per second per credential and protocol, sent and received; 0: no limit";
    hedge_percent: usize = size(0, 100), Shared, default "10",
        "the maximum percentage of reads that ask one more node because a replica is slow; 0 \
         disables hedging";
    background_bytes_per_second: usize = size(1, usize::MAX), Shared, default "10 MiB",
        "how much of the disk background work may use, in bytes per second; hinted handoff, read \
         repair, garbage collection of tombstones and backups may each use this much";
    anti_entropy_bytes_per_second: usize = size(1, usize::MAX), Shared, default "20 MiB",
        "the maximum rate of anti-entropy traffic, sent and received, in bytes per second; it also \
         limits copies of partitions from other regions";
    stream_bytes_per_second: usize = size(1, usize::MAX), Shared, default "100 MiB",
        "the maximum rate at which this node copies whole partitions from its own region, in bytes \
         per second";
    disk_reserve: DiskReserve = disk_reserve, Shared, default "auto",
        "the disk space that must stay free, such as \"2 GiB\" or \"5%\"; with less, the node \
         rejects new values; auto: 5%, from 1 to 4 GiB; 0: off";
    backup_location -> Option<String> = or_none(text), Shared, default "none",
        "where the nodes store backups on schedule: a directory that all nodes share, or a URL \
         such as \"s3://bucket/path\"";
    backup_interval -> Duration = interval, Shared, default "1h",
        "the time from one backup to the next";
    backup_key -> PathBuf = path, Own, default "backup.key",
        "the file with the key of the backups, which the first `quorate backup create` writes";
    backup_retention -> Option<RetentionPolicy> = keep_rule, Shared, default "24h,7d,4w",
        "which backups the nodes keep: 24h,7d,4w keeps all of the last 24 hours, and the last one \
         of each of the last 7 days and 4 weeks that have any; \"all\" deletes none";
    slow_request_threshold: Option<Duration> = duration, Shared, default "500ms",
        "requests that take longer than this are logged; 0 logs none";
    log_format: LogFormat = from_str, Shared, default "text",
        "\"text\" for people, or \"json\" for programs, with one document per line";
    otlp_endpoint: Option<String> = or_none(collector), Shared, default "none",
        "the URL of an OpenTelemetry collector that gets traces and metrics over OTLP/HTTP, such \
         as \"http://127.0.0.1:4318\"";
    otlp_sample_percent: usize = size(0, 100), Shared, default "1",
        "the percentage of requests without a traceparent whose traces are sent to otlp_endpoint";
}
