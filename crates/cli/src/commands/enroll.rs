//! `quorate enroll`: creates the certificate and configuration of a new node or machine.

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use quorate_server::EnrollOptions;

use crate::failure::Failure;
use crate::output::{self, Format};

/// Make the certificate and configuration of a node or a machine that is to join
///
/// DIR is the directory that `quorate init` made for the cluster. Its CA key signs the certificate.
/// The command writes NAME.toml and the directory NAME there. The node's host needs only these two.
/// The running cluster does not change: the node joins with `quorate cluster join`.
#[derive(clap::Args)]
pub(crate) struct EnrollArgs {
    /// The cluster's directory
    dir: PathBuf,

    /// The node's name [default: node-I, with the next free number]
    #[arg(long)]
    name: Option<String>,

    /// Enroll a new machine with this number of nodes, which one process runs
    ///
    /// The command writes MACHINE.toml, MACHINE.json and a directory for each node. MACHINE is the
    /// value of --machine, or machine-I. The nodes get consecutive ports.
    #[arg(long, value_name = "N", conflicts_with = "name")]
    nodes: Option<NonZeroU16>,

    /// The node's region [default: that of the cluster's first node]
    #[arg(long)]
    region: Option<String>,

    /// The node's failure domain within the region [default: the machine's name]
    #[arg(long)]
    zone: Option<String>,

    /// The machine, if other nodes run on it too: copies of a key never share a machine [default:
    /// the node's name]
    #[arg(long)]
    machine: Option<String>,

    /// The node's capacity relative to the others
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    weight: u32,

    /// The host name or address of the node [default: 127.0.0.1, if all other nodes are on this
    /// machine]
    #[arg(long)]
    host: Option<String>,

    /// The port of the node: UDP for QUIC, TCP for HTTP [default: the next after those of the
    /// cluster's nodes]
    #[arg(long)]
    port: Option<u16>,
}

impl EnrollArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let options = EnrollOptions {
            name: self.name,
            region: self.region,
            zone: self.zone,
            machine: self.machine,
            weight: self.weight,
            host: self.host,
            port: self.port,
        };
        super::certificates::remark_if_external(&self.dir.join("ca"));
        if let Some(count) = self.nodes {
            let made = quorate_server::enroll_machine(&self.dir, &options, count);
            let made = made.map_err(Failure::new)?;
            let (first, last) = (&made.nodes[0].name, &made.nodes[made.nodes.len() - 1].name);
            let name = format!("{} ({first} to {last})", made.name);
            return match format {
                Format::Json => output::json(&made),
                Format::Table => show(&name, &made.config, &made.machine),
            };
        }
        let made = quorate_server::enroll(&self.dir, &options).map_err(Failure::new)?;
        match format {
            Format::Json => output::json(&made),
            Format::Table => show(&made.name, &made.config, &made.node),
        }
    }
}

fn show(name: &str, config: &Path, description: &Path) -> Result<(), Failure> {
    output::line(&format!("{name} is enrolled: {}", config.display()))?;
    output::remark(&format!(
        "\nStart it with: quorate server --config {}\n\
         Then let it join with: quorate cluster join {}",
        config.display(),
        description.display()
    ));
    Ok(())
}
