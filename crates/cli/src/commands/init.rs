//! `quorate init`

use std::path::PathBuf;

use quorate_protocol::shell_word;
use quorate_report::{group_in_order, is_loopback};
use quorate_server::{InitOptions, InitReport};

use crate::failure::Failure;
use crate::options::ValidityArgs;
use crate::output::{self, Format};

/// Generate certificates and configuration files for a new cluster
///
/// Creates a cluster CA, node-I.toml and a certificate for each node, and client.toml for clients.
/// Node I, counted from 1, listens on the base port + I: UDP for QUIC, TCP for HTTP. With
/// --nodes-per-machine, all nodes on a machine share one machine-I.toml, and serve HTTP only at the
/// base port itself; machines that share a host count down from it. The CA private key stays in
/// DIR/ca, and is needed only to enroll nodes and to renew certificates.
///
/// HTTP and Redis clients need a token. DIR/client/token.header has the first one, which is named
/// `first` and has the roles `write` and `buckets`.
#[derive(clap::Args)]
pub(crate) struct InitArgs {
    /// Output directory; must not already contain a cluster
    dir: PathBuf,

    /// Number of nodes [default: enough for one machine per host, or 3 machines on a single host]
    #[arg(long)]
    nodes: Option<u16>,

    /// Nodes per machine; use one per CPU core [default: 1]
    ///
    /// One process runs all nodes on a machine. Replicas of a key never share a machine.
    #[arg(long, value_name = "N")]
    nodes_per_machine: Option<u16>,

    /// Number of partitions: a power of two up to 4096 [default: 256 for up to 24 nodes per region,
    /// higher for larger clusters]
    ///
    /// Can never change, and limits the cluster size: 256 partitions allow up to 76 nodes per
    /// region, and twice as many allow twice as many nodes. More partitions make listings slower.
    #[arg(long, value_name = "N")]
    partitions: Option<u16>,

    /// Regions to assign machines to, round-robin
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    regions: Vec<String>,

    /// For scripts/bootstrap-cluster: zones to assign each region's machines to, round-robin
    #[arg(long, value_delimiter = ',', hide = true)]
    zones: Vec<String>,

    /// Host names or addresses: one for all machines, or one per machine
    #[arg(
        long,
        value_name = "HOST,…",
        value_delimiter = ',',
        default_value = "127.0.0.1"
    )]
    host: Vec<String>,

    /// Base port; each node listens on this port plus its node number
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    base_port: u16,

    #[command(flatten)]
    validity: ValidityArgs,

    /// Use the CA in this directory, such as a company's intermediate CA [default: create one]
    ///
    /// The directory contains ca.pem and ca.key. Without ca.key, commands write certificate signing
    /// requests (*.csr) instead of certificates, for external signing.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,

    /// Do nothing if the directory already contains a cluster
    #[arg(long)]
    if_missing: bool,
}

impl InitArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        if self.if_missing && self.dir.join("layout.json").exists() {
            output::remark(&format!(
                "{} already contains a cluster",
                self.dir.display()
            ));
            return Ok(());
        }
        let machines = match self.host.len() {
            1 => 3,
            many => u16::try_from(many).unwrap_or(u16::MAX),
        };
        let nodes_per_machine = self.nodes_per_machine.unwrap_or(1);
        let options = InitOptions {
            nodes: self
                .nodes
                .unwrap_or(machines.saturating_mul(nodes_per_machine)),
            nodes_per_machine,
            partitions: self.partitions,
            regions: self.regions,
            zones: self.zones,
            hosts: self.host,
            ca: self.ca,
            base_port: self.base_port,
            valid: self
                .validity
                .lifetime()?
                .unwrap_or(InitOptions::default().valid),
        };
        let report = quorate_server::init(&self.dir, &options).map_err(Failure::new)?;
        super::certificates::warn_if_ca_is_external(&self.dir.join("ca"));
        if format == Format::Json {
            return output::json(&report);
        }
        if nodes_per_machine == 1 {
            print_nodes(&report)?;
        } else {
            print_machines(&report)?;
        }
        let is_local = report.nodes.iter().all(|node| is_loopback(&node.quic));
        let has_one_node_per_host = options.hosts.len() == report.nodes.len();
        if self.nodes_per_machine.is_none() && has_one_node_per_host && !is_local {
            output::remark(
                "\nThis cluster uses one core per host. To use N cores, create it with \
                 --nodes-per-machine N.",
            );
        }
        output::remark(&format!(
            "\nThe partition count ({}) can never change. It allows up to {} nodes per region.",
            report.partitions, report.max_nodes_per_region
        ));
        output::remark(&format!(
            "\nStart each {} with: quorate server --config FILE\nIf you use other data \
             directories, run once on one node: quorate create-cluster --config FILE\nThen \
             configure the CLI with: export QUORATE_CONFIG={}",
            if nodes_per_machine == 1 {
                "node"
            } else {
                "machine"
            },
            report.client.display()
        ));
        output::remark(&token_hint(&report));
        Ok(())
    }
}

/// Shows how to use the first token, without printing it.
fn token_hint(report: &InitReport) -> String {
    let address = &report.nodes[0].http;
    let header = format!("@{}", report.token_file.display());
    let header = shell_word(&header);
    format!(
        "\nHTTP and Redis clients need a token. To create a bucket with the first one:\ncurl -H \
         {header} -X PUT http://{address}/v1/buckets/cart"
    )
}

fn print_nodes(report: &InitReport) -> Result<(), Failure> {
    let mut table = output::table(&["NODE", "CONFIG", "QUIC", "HTTP"]);
    for node in &report.nodes {
        let config = node.config.display().to_string();
        let http = format!("http://{}", node.http);
        table.add_row([
            node.name.as_str(),
            config.as_str(),
            node.quic.as_str(),
            http.as_str(),
        ]);
    }
    output::lines(&table.trim_fmt())
}

fn print_machines(report: &InitReport) -> Result<(), Failure> {
    let mut table = output::table(&["MACHINE", "CONFIG", "NODES", "QUIC", "HTTP"]);
    for nodes in group_in_order(&report.nodes, |node| &node.config) {
        let first = nodes[0];
        let last = nodes[nodes.len() - 1];
        let name = first
            .config
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy();
        let last_port = last.quic.rsplit(':').next().unwrap_or_default();
        table.add_row([
            name.to_string(),
            first.config.display().to_string(),
            format!("{} to {}", first.name, last.name),
            format!("{}-{last_port}", first.quic),
            format!("http://{}", first.http),
        ]);
    }
    output::lines(&table.trim_fmt())
}
