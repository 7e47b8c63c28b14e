//! `quorate certificates`: shows how long the nodes' certificates are valid, and renews them.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use quorate_access::AccessTable;
use quorate_protocol::CertificateTimes;
use quorate_ring::NodeSpec;
use quorate_trust::{Authority, CertificateClient};
use serde::Serialize;

use super::access::{self, GrantArgs};
use super::cluster::all_nodes;
use crate::failure::Failure;
use crate::options::{AuthorityArgs, ClusterArgs, ValidityArgs};
use crate::output::{self, Format};
use crate::runtime;

/// Show how long the nodes' certificates are valid, and renew them
///
/// Without a subcommand, this command lists the certificates. Those that expire before the CA must
/// be renewed regularly. A node can do this for all nodes, if it has the CA's key and `authority`
/// in its configuration. Otherwise, run `renew` from a timer.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Certificates {
    #[command(subcommand)]
    command: Option<Command>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Subcommand)]
enum Command {
    Renew(Renew),
    Issue(Issue),
}

impl Certificates {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.command {
            None => show(&self.cluster, format),
            Some(Command::Renew(renew)) => renew.run(format),
            Some(Command::Issue(issue)) => issue.run(format),
        }
    }
}

/// Renew certificates of running nodes, on the machine that has the CA's key
///
/// Without NODE, it renews all certificates that are due. A certificate is due if less than 30 days
/// and less than a third of its lifetime are left. Each node makes a new private key, which never
/// leaves the node. It uses the new certificate at once, and no connection breaks. The exit code is
/// 1 if a node cannot be reached.
#[derive(clap::Args)]
struct Renew {
    /// The names of nodes to renew, due or not
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    /// Renew all nodes, due or not
    #[arg(long, conflicts_with = "nodes")]
    all: bool,

    /// The current address of NODE, if the layout still has its old address; see `advertise` in the
    /// node's configuration
    #[arg(long, value_name = "HOST:PORT", requires = "nodes")]
    at: Option<String>,

    #[command(flatten)]
    validity: ValidityArgs,

    #[command(flatten)]
    authority: AuthorityArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Make a certificate and key for a client, or for a node that can no longer be reached
///
/// With --role, it is for a client. DIR then gets a client.toml for `quorate` and for programs that
/// use the client library. `quorate access revoke` revokes the certificate. If you issue a second
/// one with the same name, both get the new roles.
///
/// Without --role, it is for a node whose certificate has expired. Such a node is unreachable, so
/// the new certificate must be copied to it. There, node.pem and node.key replace the certificate
/// and the key that the node's configuration names. A running node loads them within a minute, or
/// at once on SIGHUP.
#[derive(clap::Args)]
struct Issue {
    /// The name of the client or the node
    name: String,

    /// The directory for the files
    dir: PathBuf,

    #[command(flatten)]
    grant: GrantArgs,

    #[command(flatten)]
    validity: ValidityArgs,

    #[command(flatten)]
    authority: AuthorityArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The state of a node's certificate.
#[derive(Serialize)]
struct CertificateState {
    node: String,
    /// When the certificate expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    /// The same time in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    until_s: Option<u64>,
    /// Whether it is time to renew the certificate.
    due: bool,
    /// Whether this command renewed it.
    renewed: bool,
    /// Why the certificate could not be read or renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    trouble: Option<String>,
}

impl CertificateState {
    fn new(
        node: &NodeSpec,
        answer: Result<CertificateTimes, String>,
        renewed: bool,
    ) -> CertificateState {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_s = now.map_or(0, |since| since.as_secs());
        let times = answer.as_ref().ok();
        CertificateState {
            node: node.name.clone(),
            until: times.map(|times| times.until_text()),
            until_s: times.map(|times| times.until_s),
            due: times.is_some_and(|times| times.is_due(now_s)),
            renewed,
            trouble: answer.err(),
        }
    }

    fn describe(&self) -> String {
        match (&self.trouble, self.renewed, self.due) {
            (Some(trouble), ..) => trouble.clone(),
            (None, true, _) => "renewed".to_owned(),
            (None, false, true) => "due for renewal".to_owned(),
            (None, false, false) => "good".to_owned(),
        }
    }
}

fn print(found: &[CertificateState], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&serde_json::json!({ "certificates": found }));
    }
    let mut table = output::table(&["NODE", "VALID UNTIL", "STATE"]);
    for found in found {
        let until = found.until.clone().unwrap_or_else(|| "-".to_owned());
        table.add_row([found.node.clone(), until, found.describe()]);
    }
    output::lines(&table.trim_fmt())
}

fn show(cluster: &ClusterArgs, format: Format) -> Result<(), Failure> {
    runtime::block_on(async {
        let config = cluster.load()?;
        let client = cluster.connect().await?;
        let credentials = config.credentials().map_err(Failure::new)?;
        let certificates = CertificateClient::new(&credentials).map_err(Failure::new)?;
        let mut found = Vec::new();
        for node in all_nodes(&client).await? {
            let answer = certificates.show(&node).await;
            found.push(CertificateState::new(&node, answer, false));
        }
        print(&found, format)
    })
}

impl Renew {
    fn run(self, format: Format) -> Result<(), Failure> {
        if self.at.is_some() && self.nodes.len() > 1 {
            return Err(Failure::Usage(
                "--at is the address of one node: name only that node".to_owned(),
            ));
        }
        let valid = self.validity.valid()?.unwrap_or(Duration::MAX);
        let authority = Authority::load(&self.authority.dir(&self.cluster)?);
        let authority = authority.map_err(Failure::new)?;
        let found = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let certificates =
                CertificateClient::with_authority(&authority).map_err(Failure::new)?;
            let mut nodes = all_nodes(&client).await?;
            if let Some(unknown) = self
                .nodes
                .iter()
                .find(|name| !nodes.iter().any(|node| node.name == **name))
            {
                return Err(Failure::NotFound(format!(
                    "there is no node named {unknown}: run `quorate certificates` to list the nodes"
                )));
            }
            nodes.retain(|node| self.nodes.is_empty() || self.nodes.contains(&node.name));
            if let Some(at) = &self.at {
                for node in &mut nodes {
                    node.quic.clone_from(at);
                }
            }
            let mut found = Vec::new();
            for node in nodes {
                let now = CertificateState::new(&node, certificates.show(&node).await, false);
                let is_wanted = now.due || self.all || !self.nodes.is_empty();
                if now.trouble.is_some() || !is_wanted {
                    found.push(now);
                    continue;
                }
                let renewed = certificates.renew(&node, &authority, valid).await;
                let is_renewed = renewed.is_ok();
                found.push(CertificateState::new(&node, renewed, is_renewed));
            }
            Ok(found)
        })?;
        print(&found, format)?;
        Failure::reported_unless(found.iter().all(|found| found.trouble.is_none()))
    }
}

impl Issue {
    fn run(self, format: Format) -> Result<(), Failure> {
        if !self.grant.roles.is_empty() {
            return self.for_client(format);
        }
        if !self.grant.buckets.is_empty() {
            return Err(access::no_role());
        }
        let dir = self.authority.dir(&self.cluster)?;
        let valid = self.validity.valid()?.unwrap_or(Duration::MAX);
        quorate_server::issue(&dir, &self.name, valid, &self.dir).map_err(Failure::new)?;
        let (certificate, key) = (self.dir.join("node.pem"), self.dir.join("node.key"));
        match format {
            Format::Json => {
                output::json(&serde_json::json!({ "certificate": certificate, "key": key }))
            }
            Format::Table => output::line(&format!(
                "Wrote {} and {} for {}.",
                certificate.display(),
                key.display(),
                self.name
            )),
        }
    }

    fn for_client(self, format: Format) -> Result<(), Failure> {
        let ca = self.authority.dir(&self.cluster)?;
        let valid = self.validity.valid()?;
        let now_s = access::now_s();
        let expires_s = valid.map(|valid| now_s.saturating_add(valid.as_secs()));
        // First check the name and the roles with an empty table. The cluster's table is changed
        // last. So if a step fails, an existing certificate with this name keeps its roles.
        AccessTable::default()
            .add_certificate(&self.name, self.grant.grant(), now_s, expires_s)
            .map_err(Failure::new)?;
        let config = self.dir.join("client.toml");
        if config.exists() {
            return Err(Failure::new(format!(
                "{} exists already: choose another directory",
                config.display()
            )));
        }
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let (layout, valid) = (client.layout(), valid.unwrap_or(Duration::MAX));
            quorate_server::issue_client(&ca, &self.name, valid, &layout, &self.dir)
                .map_err(Failure::new)?;
            access::change(&client, |table| {
                table.add_certificate(&self.name, self.grant.grant(), now_s, expires_s)
            })
            .await
        })?;
        match format {
            Format::Json => output::json(&serde_json::json!({ "config": config })),
            Format::Table => output::line(&format!(
                "Wrote {} for {}. Keep its directory secret: it includes the private key.",
                config.display(),
                self.name
            )),
        }
    }
}
