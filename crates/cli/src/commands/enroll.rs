//! `quorate enroll`: creates the certificate and configuration of a new node or machine.

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use quorate_protocol::shell_word;
use quorate_server::{EnrollOptions, Membership};

use super::cluster::bare_machine_name;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Generate the certificate and configuration for a new node or machine
///
/// DIR is the cluster directory created by `quorate init`, whose CA key signs the certificate.
/// Writes NAME.toml and the directory NAME to DIR; copy both to the node's host. The running
/// cluster is not changed: add the node with `quorate cluster join`.
#[derive(clap::Args)]
pub(crate) struct EnrollArgs {
    /// Cluster directory
    dir: PathBuf,

    /// Node name [default: node-I, with the next free number]
    #[arg(long)]
    name: Option<String>,

    /// Enroll a machine that runs this many nodes in one process
    ///
    /// The command writes MACHINE.toml, MACHINE.json and a directory for each node. MACHINE is the
    /// value of --machine, or machine-I. The nodes get consecutive ports. The machine serves HTTP
    /// at the cluster's base port, or at the next lower one that is free on its host.
    #[arg(long, value_name = "N", conflicts_with = "name")]
    nodes: Option<NonZeroU16>,

    /// Region [default: the region of the first node]
    #[arg(long)]
    region: Option<String>,

    /// Zone (failure domain within the region) [default: the machine name]
    #[arg(long)]
    zone: Option<String>,

    /// Machine name, if shared with other nodes; replicas of a key never share a machine [default:
    /// the node name]
    #[arg(long)]
    machine: Option<String>,

    /// Relative capacity
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    weight: u32,

    /// Host name or address [default: 127.0.0.1, if all other nodes are local]
    #[arg(long)]
    host: Option<String>,

    /// Port for QUIC (UDP), and for HTTP (TCP) of a single node [default: the next port after those
    /// of existing nodes]
    #[arg(long)]
    port: Option<u16>,

    /// For scripts/bootstrap-cluster: inherit the client addresses and HTTPS files of this member
    #[arg(long, value_name = "FILE", hide = true)]
    template: Option<PathBuf>,
}

impl EnrollArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let options = EnrollOptions {
            name: self.name,
            region: self.region,
            zone: self.zone,
            machine: self.machine.as_deref().map(bare_machine_name),
            weight: self.weight,
            host: self.host,
            port: self.port,
            template: self.template,
        };
        super::certificates::warn_if_ca_is_external(&self.dir.join("ca"));
        if let Some(count) = self.nodes {
            let enrolled =
                quorate_server::enroll_machine(&self.dir, &options, count).map_err(Failure::new)?;
            let first = &enrolled.nodes[0].name;
            let last = &enrolled.nodes[enrolled.nodes.len() - 1].name;
            let http = enrolled
                .machine_http
                .as_ref()
                .map_or_else(String::new, |address| format!(", http://{address}"));
            let name = format!("{} ({first} to {last}{http})", enrolled.name);
            return match format {
                Format::Json => output::json(&enrolled),
                Format::Table => print_enrollment(&name, &enrolled.config, &enrolled.machine),
            };
        }
        let enrolled = quorate_server::enroll(&self.dir, &options).map_err(Failure::new)?;
        if format == Format::Json {
            return output::json(&enrolled);
        }
        print_enrollment(&enrolled.name, &enrolled.config, &enrolled.node)?;
        if options.machine.is_none() {
            suggest_node_count(&self.dir, &enrolled.name);
        }
        Ok(())
    }
}

/// Suggests `--nodes` if the other machines in the new node's region run several nodes.
fn suggest_node_count(dir: &Path, name: &str) {
    let (Ok(nodes), Ok(membership)) = (quorate_server::enrolled_nodes(dir), Membership::read(dir))
    else {
        return;
    };
    let Some(node) = nodes.iter().find(|node| node.name == name) else {
        return;
    };
    let count = membership.nodes_per_machine(&node.region);
    if count > 1 {
        output::remark(&format!(
            "\n{name} uses one core, but other machines run {count} nodes each. To enroll such a \
             machine instead, use --nodes {count}."
        ));
    }
}

fn print_enrollment(name: &str, config: &Path, description: &Path) -> Result<(), Failure> {
    output::line(&format!("Enrolled {name}: {}", config.display()))?;
    output::remark(&format!(
        "\nStart it with: quorate server --config {}\nThen stage the join with: quorate cluster \
         join {}",
        shell_word(&config.to_string_lossy()),
        shell_word(&description.to_string_lossy())
    ));
    Ok(())
}
