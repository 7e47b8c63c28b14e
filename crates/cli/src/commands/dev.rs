//! `quorate dev`

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use quorate_client::internal::local::{self, LocalCluster};
use quorate_client::{Client, ClientConfig};
use quorate_protocol::{format_duration, parse_duration_with_units};
use quorate_rocks::RocksEngine;
use quorate_server::{DevCluster, DevNode, DevOptions, LogFormat, REDIS_PORT, RegionLatency};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::runtime;

/// Run a local development cluster in a single process
///
/// The nodes communicate over QUIC, as in production, and serve HTTP on consecutive ports starting
/// at `--http-port`. Other commands run by the same user discover this cluster automatically. Stop
/// the cluster with SIGINT (Ctrl-C) or SIGTERM.
///
/// Unlike in production, clients need no token, and a write creates its bucket.
#[derive(clap::Args)]
pub(crate) struct DevArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: u16,

    /// Allow more than 16 nodes (high memory and disk usage)
    #[arg(long)]
    no_node_limit: bool,

    /// Regions to assign nodes to, round-robin
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    regions: Vec<String>,

    /// Simulate one-way latency between the regions; without a value, use typical latencies
    ///
    /// For example, `--latency eu:us=45ms,us:ap=75ms`. Unlisted pairs use a typical latency. A QUIC
    /// client selects its region with a `client-REGION.toml` from the cluster directory. HTTP
    /// requests are not delayed, so an HTTP client is in the region of the node it connects to.
    #[arg(
        long,
        value_name = "REGION:REGION=TIME,…",
        value_delimiter = ',',
        num_args = 0..,
        requires = "regions",
        value_parser = parse_latency
    )]
    latency: Option<Vec<RegionLatency>>,

    /// Persistent data directory [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// HTTP port of the first node; 0 for ephemeral ports
    #[arg(long, value_name = "PORT", default_value_t = 8080)]
    http_port: u16,

    /// Redis port of the first node; 0 for ephemeral ports [default: 6379, if available]
    #[arg(long, value_name = "PORT")]
    redis_port: Option<u16>,

    /// Log format: "text" or "json" (one object per line)
    #[arg(
        long,
        value_name = "FORMAT",
        env = "QUORATE_LOG_FORMAT",
        default_value = "text"
    )]
    pub(crate) log_format: LogFormat,
}

/// The maximum number of nodes without `--no-node-limit`.
const NODES_MAX: u16 = 16;
/// The memory and disk usage of an idle node in a large cluster. A 1,000-node cluster was measured
/// at 23 GB of memory and 46 GB of disk in total.
const NODE_MEMORY_MB: u32 = 23;
const NODE_DISK_MB: u32 = 46;

/// How long to wait for the nodes to become ready before printing their addresses anyway.
const READY_MAX: Duration = Duration::from_secs(30);
/// The interval between readiness checks.
const READY_PAUSE: Duration = Duration::from_millis(20);

/// Parses `eu:us=45ms`.
fn parse_latency(text: &str) -> Result<RegionLatency, String> {
    let parts = text.split_once('=').and_then(|(regions, delay)| {
        let (one, other) = regions.split_once(':')?;
        Some(([one.into(), other.into()], delay))
    });
    let (between, delay) = parts.ok_or("expected REGION:REGION=LATENCY, such as eu:us=45ms")?;
    let delay = parse_duration_with_units(delay).map_err(|error| {
        format!("invalid duration '{delay}': {error}; expected a value such as 45ms")
    })?;
    Ok(RegionLatency { between, delay })
}

/// Rejects a node count so high that it may be a typo, unless `no_node_limit` is set.
fn check_node_count(nodes: u16, no_node_limit: bool) -> Result<(), Failure> {
    if no_node_limit || nodes <= NODES_MAX {
        return Ok(());
    }
    let gigabytes = |megabytes| f64::from(u32::from(nodes) * megabytes) / 1000.0;
    Err(Failure::Usage(format!(
        "too many nodes: {nodes} nodes need about {:.1} GB of memory and {:.1} GB of disk when \
         empty (limit {NODES_MAX} nodes); use --no-node-limit to override",
        gigabytes(NODE_MEMORY_MB),
        gigabytes(NODE_DISK_MB)
    )))
}

impl DevArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        check_node_count(self.nodes, self.no_node_limit)?;
        runtime::block_on(async move {
            let mut stop = pin!(runtime::stop_signal()?);
            let options = DevOptions {
                nodes: self.nodes,
                regions: self.regions,
                latency: self.latency,
                data_dir: self.data_dir,
                http_port: self.http_port,
                redis_port: self.redis_port,
            };
            let uses_default_redis_port = options.redis_port.is_none() && options.http_port != 0;
            let mut cluster = DevCluster::start(&RocksEngine, options).map_err(Failure::new)?;
            let local_cluster = LocalCluster {
                pid: std::process::id(),
                client_config: cluster.client_config().to_owned(),
            };
            let state_file = local::path().and_then(|path| {
                local::publish(&path, &local_cluster).unwrap_or_else(|error| {
                    output::remark(&format!(
                        "failed to write cluster discovery file {}: {error}",
                        path.display()
                    ));
                    None
                })
            });
            // Wait for readiness before printing the addresses, because scripts use them
            // immediately.
            let ready = timeout(
                READY_MAX,
                wait_until_ready(cluster.client_config().to_owned()),
            );
            tokio::select! {
                signal = &mut stop => {
                    output::remark(&format!("received {signal}, shutting down"));
                    drop(state_file);
                    return cluster.stop().map_err(Failure::new);
                }
                waited = ready => if waited.is_err() {
                    output::remark("some nodes are not ready yet; see `quorate status`");
                },
            }
            print_cluster(&cluster, format, state_file.is_some())?;
            let redis = cluster.nodes()[0].redis.as_str();
            if uses_default_redis_port && !redis.ends_with(&format!(":{REDIS_PORT}")) {
                output::remark(&format!(
                    "port {REDIS_PORT} is in use; using the Redis ports listed above (override \
                     with --redis-port)"
                ));
            }
            let ended = tokio::select! {
                signal = stop => {
                    output::remark(&format!("received {signal}, shutting down"));
                    Ok(())
                }
                (node, end) = cluster.wait() => Err(Failure::new(match end {
                    Ok(()) => format!("{node} exited unexpectedly"),
                    Err(failure) => format!("{node} exited unexpectedly: {failure}"),
                })),
            };
            // Remove the discovery file first, so that other commands do not find a stopping
            // cluster.
            drop(state_file);
            let stopped = cluster.stop().map_err(Failure::new);
            ended.and(stopped)
        })
    }
}

/// Waits until every node is ready.
async fn wait_until_ready(config: PathBuf) {
    let are_ready = async || {
        let client = Client::connect(ClientConfig::load(&config).ok()?)
            .await
            .ok()?;
        let status = client.status().await.ok()?;
        let mut nodes = status.nodes.iter();
        Some(status.silent.is_empty() && nodes.all(|node| node.not_ready.is_none()))
    };
    while are_ready().await != Some(true) {
        sleep(READY_PAUSE).await;
    }
}

fn print_cluster(
    cluster: &DevCluster,
    format: Format,
    is_discoverable: bool,
) -> Result<(), Failure> {
    let nodes = cluster.nodes();
    let client = cluster.client_config();
    if format == Format::Json {
        return output::json(&json!({
            "nodes": nodes,
            "client_config": client,
            "dir": cluster.dir(),
        }));
    }
    let has_regions = nodes.iter().any(|node| node.region != nodes[0].region);
    let mut table = if has_regions {
        output::table(&["NODE", "HTTP", "REDIS", "QUIC", "REGION"])
    } else {
        output::table(&["NODE", "HTTP", "REDIS", "QUIC"])
    };
    for node in nodes {
        let mut row = vec![&node.name, &node.url, &node.redis, &node.quic];
        row.extend(has_regions.then_some(&node.region));
        table.add_row(row);
    }
    output::lines(&table.trim_fmt())?;
    if !cluster.distances().is_empty() {
        output::lines(&latency_text(cluster))?;
    }
    let discovery_hint = if is_discoverable {
        "Other commands discover this cluster automatically. To select it explicitly:".to_owned()
    } else {
        "Automatic discovery is unavailable: another `quorate dev` is running or the state file \
         is not writable. To select this cluster:"
            .to_owned()
    };
    let url = nodes.first().map_or("", |node| node.url.as_str());
    let last = nodes.last().map_or("", |node| node.url.as_str());
    let redis = nodes.first().map_or("", |node| node.redis.as_str());
    let redis_port = redis.rsplit(':').next().unwrap_or_default();
    output::lines(&format!(
        "\n\
         {discovery_hint}\n\
         \x20 export QUORATE_CONFIG={client}\n\
         \n\
         In another terminal:\n\
         \x20 curl -X PUT --data 'good morning' {url}/v1/buckets/greetings/keys/hello\n\
         \x20 curl -i {last}/v1/buckets/greetings/keys/hello\n\
         \x20 quorate get greetings hello\n\
         \x20 redis-cli -p {redis_port} set greeting hello\n\
         \n\
         Press Ctrl-C here to stop the cluster.",
        client = client.display(),
    ))
}

/// Returns a region other than the first, for the printed example. Clients are in the first region
/// by default.
fn other_region(nodes: &[DevNode]) -> &str {
    let mut regions = nodes.iter().map(|node| node.region.as_str());
    let first = regions.next().unwrap_or_default();
    regions.find(|region| *region != first).unwrap_or(first)
}

/// Describes the simulated latency, and how to place a client in a region.
fn latency_text(cluster: &DevCluster) -> String {
    let distances: Vec<String> = cluster
        .distances()
        .iter()
        .map(|RegionLatency { between, delay }| {
            let delay = format_duration(*delay);
            format!("{}-{} {delay}", between[0], between[1])
        })
        .collect();
    let other = other_region(cluster.nodes());
    format!(
        "\nSimulated one-way latency: {}.\nHTTP clients are in the region of the node they \
         connect to.\nTo run a QUIC client in {other}:\n\x20 export \
         QUORATE_CONFIG={}/client-{other}.toml",
        distances.join(", "),
        cluster.dir().display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_uses_a_non_default_region() {
        let nodes = ["eu", "us", "eu"].map(|region| DevNode {
            name: String::new(),
            region: region.into(),
            url: String::new(),
            redis: String::new(),
            quic: String::new(),
        });
        assert_eq!(other_region(&nodes), "us");
    }

    #[test]
    fn large_clusters_require_no_node_limit() {
        assert!(check_node_count(16, false).is_ok());
        assert!(check_node_count(1000, true).is_ok());
        let rejected = check_node_count(1000, false).expect_err("too many");
        let message = rejected.to_string();
        for part in ["23.0 GB of memory", "46.0 GB of disk", "--no-node-limit"] {
            assert!(message.contains(part), "{message}");
        }
    }
}
