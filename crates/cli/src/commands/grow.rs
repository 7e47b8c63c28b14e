//! `quorate grow`: adds nodes to the files of existing machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_protocol::{HostCapacity, NodeLayoutStatus, shell_words};
use quorate_ring::NodeId;
use quorate_server::config::parse_size;
use quorate_server::{GrowOptions, GrowReport, Membership};

use super::cluster::bare_machine_name;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Add nodes to existing machines, so that they use more cores
///
/// DIR is the cluster directory created by `quorate init`, and must contain each machine's current
/// configuration file. The command adds nodes to these files, creates a directory for each new
/// node, and prints the next steps. Settings, comments, data and client addresses are preserved.
///
/// The running cluster is asked for each machine's memory, but is not changed. The command can be
/// repeated at any time, and never removes nodes.
#[derive(clap::Args)]
pub(crate) struct GrowArgs {
    /// Cluster directory
    dir: PathBuf,

    /// Machines to grow [default: all]
    #[arg(value_name = "MACHINE")]
    machines: Vec<String>,

    /// Number of nodes that each machine runs afterwards, usually one per core
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    nodes_per_machine: u16,

    /// Memory of each machine, such as 16GiB; the cluster is then not contacted
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<usize>,

    /// Lowest UDP port for the new nodes [default: the next free ports after those of each machine]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
}

impl GrowArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let names = self.machines.iter();
        let mut options = GrowOptions {
            machines: names.map(|name| bare_machine_name(name)).collect(),
            nodes_per_machine: self.nodes_per_machine.into(),
            port: self.port,
            ..GrowOptions::default()
        };
        let recorded = Membership::read(&self.dir).map_err(Failure::new)?;
        let mut capacities = BTreeMap::new();
        if let Some(memory) = self.memory {
            for node in &recorded.members {
                let machine = node.machine_name().to_owned();
                options.memory_bytes.insert(machine, memory as u64);
            }
        } else {
            let layouts;
            (layouts, capacities) = query_cluster(&self.dir).map_err(|error| {
                Failure::new(format!(
                    "failed to query the machines' memory: {error}; start the cluster, or pass \
                     --memory"
                ))
            })?;
            options.layouts = Some(layouts);
            for (machine, capacity) in &capacities {
                let memory = capacity.memory_bytes;
                options.memory_bytes.insert(machine.clone(), memory);
            }
        }
        super::certificates::warn_if_ca_is_external(&self.dir.join("ca"));
        let report = quorate_server::grow(&self.dir, &options).map_err(Failure::new)?;
        for machine in report.machines.iter().filter(|it| it.join.is_some()) {
            if let Some(capacity) = capacities.get(&machine.name)
                && machine.node_count > capacity.cores as usize
            {
                output::remark(&format!(
                    "Warning: {} has more nodes ({}) than cores ({}), which reduces throughput.",
                    machine.name, machine.node_count, capacity.cores
                ));
            }
        }
        match format {
            Format::Json => output::json(&report),
            Format::Table => print_report(&report),
        }
    }
}

/// Returns the layouts, and the resources of each machine that responds.
fn query_cluster(
    dir: &Path,
) -> Result<(NodeLayoutStatus, BTreeMap<String, HostCapacity>), Failure> {
    let cluster = ClusterArgs {
        config: Some(dir.join("client.toml")),
        endpoints: Vec::new(),
        client_region: None,
    };
    runtime::block_on(async {
        let client = cluster.connect().await?;
        let known = client.layouts().await.map_err(Failure::new)?;
        let status = client.status().await.map_err(Failure::new)?;
        let capacities = status.nodes.iter().filter_map(|report| {
            let node = known.live.node(NodeId(report.id))?;
            Some((node.machine_name().to_owned(), report.capacity?))
        });
        let capacities = capacities.collect();
        Ok((known, capacities))
    })
}

fn print_report(report: &GrowReport) -> Result<(), Failure> {
    let mut table = output::table(&["MACHINE", "HOST", "NODES", "HTTP", "NEW UDP PORTS", "COPY"]);
    let mut join_files = Vec::new();
    for machine in &report.machines {
        let Some(join) = &machine.join else {
            continue;
        };
        join_files.push(join.display().to_string());
        let file = machine.config.file_name().unwrap_or_default();
        let mut copy = vec![file.to_string_lossy().into_owned()];
        let mut ports = Vec::new();
        for node in &machine.new_nodes {
            copy.push(format!("{}/", node.name));
            ports.extend(node.quic.rsplit(':').next());
        }
        table.add_row([
            machine.name.clone(),
            machine.host.clone(),
            machine.node_count.to_string(),
            machine.http.to_string(),
            ports.join(" "),
            copy.join(" "),
        ]);
    }
    if join_files.is_empty() {
        return output::line("Nothing to do: the machines already have enough nodes.");
    }
    output::lines(&table.trim_fmt())?;
    output::warnings(&report.warnings)?;
    output::remark(&format!(
        "\n1. Copy these files to their machines, and open the new ports between the machines.\n\
         2. Restart one machine at a time. Before each, wait for: quorate status --check-restart\n\
         3. Stage all joins, then plan and apply them as one change:\n   \
         quorate cluster join {}",
        shell_words(&join_files)
    ));
    Ok(())
}
