//! The configuration keys.

/// A key of the configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Key {
    /// The key's name in the file. The flag has the same name with `-` for `_`.
    pub name: &'static str,
    /// The environment variable for this key.
    pub variable: &'static str,
    /// The default value. `None` if the key is required.
    pub default: Option<&'static str>,
    /// A description of the key for people.
    pub meaning: &'static str,
}

impl Key {
    /// Whether a gateway without a node has this key too.
    #[must_use]
    pub fn is_for_gateways(&self) -> bool {
        self.name.starts_with("http_")
            || matches!(
                self.name,
                "admin_listen" | "redis_listen" | "redis_scripts" | "value_bytes_max"
            )
    }

    /// Whether a new node takes over the value of the other nodes. The other keys describe a
    /// single node: its name, addresses, files and certificates. `http_insecure` is one of them,
    /// because it permits one `http_listen`.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        !matches!(
            self.name,
            "name"
                | "data_dir"
                | "quic_listen"
                | "http_listen"
                | "admin_listen"
                | "redis_listen"
                | "advertise"
                | "layout"
                | "node"
                | "secret"
                | "ca"
                | "certificate"
                | "key"
                | "backup_key"
                | "authority"
                | "certificates_valid"
                | "http_certificate"
                | "http_key"
                | "http_insecure"
        )
    }
}

const fn key(
    name: &'static str,
    variable: &'static str,
    default: Option<&'static str>,
    meaning: &'static str,
) -> Key {
    Key {
        name,
        variable,
        default,
        meaning,
    }
}

/// All keys. `--help` and the documentation list this table.
pub const KEYS: [Key; 51] = [
    key(
        "name",
        "QUORATE_NAME",
        None,
        "this node's name in the layout, such as \"node-1\"",
    ),
    key(
        "data_dir",
        "QUORATE_DATA_DIR",
        None,
        "this node's data directory; the node creates it at its first start",
    ),
    key(
        "quic_listen",
        "QUORATE_QUIC_LISTEN",
        None,
        "the UDP address for nodes and clients, such as \"0.0.0.0:7401\"",
    ),
    key(
        "http_listen",
        "QUORATE_HTTP_LISTEN",
        None,
        "the TCP address for HTTP, such as \"127.0.0.1:7401\"",
    ),
    key(
        "admin_listen",
        "QUORATE_ADMIN_LISTEN",
        Some("auto"),
        "the TCP address for metrics and for requests about the cluster; \"auto\": http_listen if \
         only this machine can reach it, and otherwise 127.0.0.1 with the port of http_listen + \
         1000",
    ),
    key(
        "redis_listen",
        "QUORATE_REDIS_LISTEN",
        Some("none"),
        "the TCP address for Redis clients, such as \"127.0.0.1:6379\"; the settings whose names \
         begin with http_ apply to them, too",
    ),
    key(
        "redis_scripts",
        "QUORATE_REDIS_SCRIPTS",
        Some("true"),
        "false refuses the Lua scripts of Redis clients",
    ),
    key(
        "advertise",
        "QUORATE_ADVERTISE",
        Some("none"),
        "the address at which other nodes reach this one over QUIC, such as \
         \"db1.example.org:7401\", if it differs from the address in the layout",
    ),
    key(
        "seeds",
        "QUORATE_SEEDS",
        Some("none"),
        "addresses of other nodes, as a list or separated by commas: this node asks them for the \
         current addresses of all others",
    ),
    key(
        "network",
        "QUORATE_NETWORK",
        Some("auto"),
        "timeouts between nodes: \"lan\" for one region, \"wan\" for several (round trips up to \
         400 ms); \"auto\" chooses by the number of regions in the layout",
    ),
    key(
        "layout",
        "QUORATE_LAYOUT",
        None,
        "the file with the cluster's layout, as `quorate init` wrote it",
    ),
    key(
        "node",
        "QUORATE_NODE",
        Some("none"),
        "the file that describes this node, as `quorate init` or `quorate admit` wrote it; needed \
         if the layout does not contain the node",
    ),
    key(
        "secret",
        "QUORATE_SECRET",
        None,
        "the file with the cluster's context secret, the same on all nodes",
    ),
    key(
        "ca",
        "QUORATE_CA",
        None,
        "the file with the cluster's CA certificate",
    ),
    key(
        "certificate",
        "QUORATE_CERTIFICATE",
        None,
        "the file with this node's certificate",
    ),
    key(
        "key",
        "QUORATE_KEY",
        None,
        "the file with the certificate's private key",
    ),
    key(
        "authority",
        "QUORATE_AUTHORITY",
        Some("none"),
        "the directory of the cluster's CA with its key, if this node renews the certificates of \
         all nodes",
    ),
    key(
        "certificates_valid",
        "QUORATE_CERTIFICATES_VALID",
        Some("90d"),
        "how long certificates are valid that are signed by a node with `authority`",
    ),
    key(
        "durability",
        "QUORATE_DURABILITY",
        Some("fsync"),
        "\"fsync\": a write is acknowledged when the disk has it; \"os\": when the operating \
         system has it",
    ),
    key(
        "value_bytes_max",
        "QUORATE_VALUE_BYTES_MAX",
        Some("8 MiB"),
        "the maximum size of a value; the same on all nodes",
    ),
    key(
        "max_siblings",
        "QUORATE_MAX_SIBLINGS",
        Some("64"),
        "the maximum number of siblings after a put; the same on all nodes",
    ),
    key(
        "memory_bytes",
        "QUORATE_MEMORY_BYTES",
        Some("auto"),
        "the memory of this node, from which the sizes of its caches and queues follow; auto: the \
         memory of the machine or the container, divided among the nodes of the machine",
    ),
    key(
        "block_cache_bytes",
        "QUORATE_BLOCK_CACHE_BYTES",
        Some("auto"),
        "memory for the cache of blocks read from disk; auto: a third of memory_bytes beyond 384 \
         MiB",
    ),
    key(
        "requests_max",
        "QUORATE_REQUESTS_MAX",
        Some("16384"),
        "the maximum number of requests that this node coordinates at once; it refuses more",
    ),
    key(
        "http_authentication",
        "QUORATE_HTTP_AUTHENTICATION",
        Some("none"),
        "who may send HTTP requests: \"none\": everyone who reaches the address; \"token\": only \
         clients with a token from `quorate access create`",
    ),
    key(
        "http_certificate",
        "QUORATE_HTTP_CERTIFICATE",
        Some("none"),
        "the file with the certificate chain for HTTPS; with it, the node serves only HTTPS",
    ),
    key(
        "http_key",
        "QUORATE_HTTP_KEY",
        Some("none"),
        "the file with the private key of http_certificate",
    ),
    key(
        "http_insecure",
        "QUORATE_HTTP_INSECURE",
        Some("false"),
        "true allows an http_listen that other machines can reach, although http_authentication \
         or http_certificate is missing",
    ),
    key(
        "http_hosts",
        "QUORATE_HTTP_HOSTS",
        Some("none"),
        "the host names in the URLs of clients without a token, as a list or separated by commas; \
         IP addresses and localhost always work",
    ),
    key(
        "http_origins",
        "QUORATE_HTTP_ORIGINS",
        Some("none"),
        "the origins of web pages that may send requests, such as \"https://shop.example.org\", as \
         a list or separated by commas",
    ),
    key(
        "http_connections_max",
        "QUORATE_HTTP_CONNECTIONS_MAX",
        Some("4096"),
        "the maximum number of open HTTP connections; also at most a quarter of the open files \
         that the system allows",
    ),
    key(
        "http_body_bytes_max",
        "QUORATE_HTTP_BODY_BYTES_MAX",
        Some("auto"),
        "memory for the bodies of unanswered HTTP requests; auto: follows from the memory, up to \
         256 MiB",
    ),
    key(
        "http_response_bytes_max",
        "QUORATE_HTTP_RESPONSE_BYTES_MAX",
        Some("auto"),
        "memory for HTTP responses that clients have not read yet; auto: follows from the memory, \
         up to 256 MiB",
    ),
    key(
        "http_client_percent",
        "QUORATE_HTTP_CLIENT_PERCENT",
        Some("50"),
        "the percentage of http_connections_max, http_body_bytes_max, http_response_bytes_max and \
         requests_max that one client address may use; 100 if all clients connect through one \
         proxy",
    ),
    key(
        "http_idle_max",
        "QUORATE_HTTP_IDLE_MAX",
        Some("60s"),
        "an HTTP connection is closed after this time without a complete request",
    ),
    key(
        "http_bytes_per_second_min",
        "QUORATE_HTTP_BYTES_PER_SECOND_MIN",
        Some("4 KiB"),
        "the minimum rate at which an HTTP client must send a body or read a response; enforced \
         after 30 seconds",
    ),
    key(
        "http_requests_per_second_max",
        "QUORATE_HTTP_REQUESTS_PER_SECOND_MAX",
        Some("50000"),
        "the maximum rate of HTTP requests for each token; this node answers more with 429; 0: no \
         limit",
    ),
    key(
        "http_bytes_per_second_max",
        "QUORATE_HTTP_BYTES_PER_SECOND_MAX",
        Some("1 GiB"),
        "the maximum rate of HTTP bodies for each token, sent and received, in bytes per second; \
         0: no limit",
    ),
    key(
        "hedge_percent",
        "QUORATE_HEDGE_PERCENT",
        Some("10"),
        "the maximum percentage of reads that ask one more node because a replica is slow; 0 \
         disables hedging",
    ),
    key(
        "background_bytes_per_second",
        "QUORATE_BACKGROUND_BYTES_PER_SECOND",
        Some("10 MiB"),
        "how much of the disk background work may use, in bytes per second; hinted handoff, read \
         repair, garbage collection of tombstones and backups may each use this much",
    ),
    key(
        "anti_entropy_bytes_per_second",
        "QUORATE_ANTI_ENTROPY_BYTES_PER_SECOND",
        Some("20 MiB"),
        "the maximum rate of anti-entropy traffic, sent and received, in bytes per second; it also \
         limits copies of partitions from other regions",
    ),
    key(
        "copy_bytes_per_second",
        "QUORATE_COPY_BYTES_PER_SECOND",
        Some("100 MiB"),
        "the maximum rate at which this node copies whole partitions from its own region, in bytes \
         per second",
    ),
    key(
        "disk_reserve",
        "QUORATE_DISK_RESERVE",
        Some("auto"),
        "the disk space that must stay free, such as \"2 GiB\" or \"5%\"; with less, the node \
         refuses new values; auto: 5%, from 1 to 4 GiB; 0: off",
    ),
    key(
        "backup_to",
        "QUORATE_BACKUP_TO",
        Some("none"),
        "where the nodes store backups on schedule: a directory that all nodes share, or a URL \
         such as \"s3://bucket/path\"",
    ),
    key(
        "backup_interval",
        "QUORATE_BACKUP_INTERVAL",
        Some("1h"),
        "the time from one backup to the next",
    ),
    key(
        "backup_key",
        "QUORATE_BACKUP_KEY",
        Some("backup.key"),
        "the file with the key of the backups, which the first `quorate backup create` writes",
    ),
    key(
        "backup_keep",
        "QUORATE_BACKUP_KEEP",
        Some("24h,7d,4w"),
        "which backups the nodes keep: 24h,7d,4w keeps all of the last 24 hours, and the last one \
         of each of the last 7 days and 4 weeks that have any; \"all\" deletes none",
    ),
    key(
        "slow_request",
        "QUORATE_SLOW_REQUEST",
        Some("500ms"),
        "requests that take longer than this are logged; 0 logs none",
    ),
    key(
        "log_format",
        "QUORATE_LOG_FORMAT",
        Some("text"),
        "\"text\" for people, or \"json\" for programs, with one document per line",
    ),
    key(
        "otlp_endpoint",
        "QUORATE_OTLP_ENDPOINT",
        Some("none"),
        "the URL of an OpenTelemetry collector that gets traces and metrics over OTLP/HTTP, such \
         as \"http://127.0.0.1:4318\"",
    ),
    key(
        "otlp_sample_percent",
        "QUORATE_OTLP_SAMPLE_PERCENT",
        Some("1"),
        "the percentage of requests without a traceparent whose traces are sent to otlp_endpoint",
    ),
];
