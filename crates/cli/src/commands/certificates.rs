//! `quorate certificates`: lists, issues and renews certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use quorate_access::{AccessTable, OPERATOR};
use quorate_client::Pem;
use quorate_protocol::{CertificateValidity, Revocations};
use quorate_report::{Warning, WarningCode};
use quorate_ring::{NodeId, NodeSpec};
use quorate_server::Membership;
use quorate_trust::{
    Certificate, CertificateAuthority, CertificateClient, CertificatePaths, Identity,
    format_system_time,
};
use serde::Serialize;

use super::access::{self, GrantArgs};
use super::cluster::{all_nodes, nodes_named, remark_if_ambiguous};
use super::generation;
use crate::failure::Failure;
use crate::options::{CaArgs, ClusterArgs, ValidityArgs};
use crate::output::{self, Format};
use crate::runtime;

/// List, issue and renew certificates
///
/// Without a subcommand, lists the certificates. Certificates that expire before the CA must be
/// renewed regularly. A node that has the CA key and is configured with `ca_dir` renews all node
/// certificates automatically. Otherwise, run `renew` on a schedule.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct CertificatesArgs {
    #[command(subcommand)]
    command: Option<CertificatesCommand>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Subcommand)]
enum CertificatesCommand {
    Renew(RenewArgs),
    Issue(IssueArgs),
    CreateCa(CreateCaArgs),
}

impl CertificatesArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.command {
            None => list_certificates(&self.cluster, format),
            Some(CertificatesCommand::Renew(renew)) => renew.run(format),
            Some(CertificatesCommand::Issue(issue)) => issue.run(format),
            Some(CertificatesCommand::CreateCa(create)) => create.run(format),
        }
    }
}

/// Renew certificates (requires the CA key)
///
/// Without NODE, renews the certificates of all running nodes that have less than 30 days and less
/// than a third of their lifetime left. Each node generates a new private key locally and switches
/// to the new certificate without dropping connections. The exit code is 1 if a node is
/// unreachable.
#[derive(clap::Args)]
struct RenewArgs {
    /// Nodes or machines to renew, regardless of expiry
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    /// Renew all nodes, regardless of expiry
    #[arg(long, conflicts_with = "nodes")]
    all: bool,

    /// Connect to NODE at this address instead of the address in the layout (see `advertise`)
    #[arg(long, value_name = "HOST:PORT", requires = "nodes")]
    at: Option<String>,

    /// Renew the certificates in each DIR offline, even if expired [default: the certificate in
    /// client.toml]
    #[arg(long, value_name = "DIR", num_args = 0.., conflicts_with_all = ["nodes", "all", "at"])]
    offline: Option<Vec<PathBuf>>,

    #[command(flatten)]
    validity: ValidityArgs,

    #[command(flatten)]
    authority: CaArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Issue a certificate and key for a client or an unreachable node
///
/// With --role, issues a client certificate and writes a client.toml for the CLI and the client
/// library to DIR. Revoke the certificate with `quorate access revoke`. Reusing a name applies the
/// new roles to both certificates.
///
/// Use the name `cli` to restore administrator access. This requires neither --role nor a valid
/// certificate.
///
/// Any other name without --role identifies a node that has lost its files or was removed. On the
/// node's host, replace the configured certificate and key with the new node.pem and node.key. A
/// removed node's previous certificate is revoked.
#[derive(clap::Args)]
struct IssueArgs {
    /// Client or node name
    name: String,

    /// Output directory
    dir: PathBuf,

    /// Certificate generation for a node or `cli` (minimum: see REVOKED in a node's data
    /// directory). For `cli`, a higher number supersedes earlier certificates on first use
    /// [default: query the cluster]
    #[arg(long, value_name = "N", conflicts_with = "roles")]
    generation: Option<u64>,

    #[command(flatten)]
    grant: GrantArgs,

    #[command(flatten)]
    validity: ValidityArgs,

    #[command(flatten)]
    authority: CaArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Create a new CA, as the first step of a CA rotation
///
/// Writes ca.pem, ca.key and ca.conf to DIR without changing the cluster. See
/// docs/operating/certificates.md for the remaining steps.
#[derive(clap::Args)]
struct CreateCaArgs {
    /// Output directory
    dir: PathBuf,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl CreateCaArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        // Read the cluster id from the client certificate, because the old CA may have expired or
        // lost its key.
        let own = Certificate::read(&client_certificate_paths(&self.cluster)?.certificate);
        let new = CertificateAuthority::create(own.map_err(Failure::new)?.name.cluster);
        let saved = new.and_then(|new| new.save(&self.dir));
        saved.map_err(Failure::new)?;
        match format {
            Format::Json => output::json(&serde_json::json!({ "ca": self.dir })),
            Format::Table => output::line(&format!("Wrote a new CA to {}.", self.dir.display())),
        }
    }
}

/// Returns the certificate paths configured in client.toml.
fn client_certificate_paths(cluster: &ClusterArgs) -> Result<CertificatePaths, Failure> {
    let config = cluster.load()?;
    match (config.ca, config.certificate, config.key) {
        (Pem::File(ca), Pem::File(certificate), Pem::File(key)) => Ok(CertificatePaths {
            ca,
            certificate,
            key,
        }),
        _ => Err(Failure::new(
            "inline PEM in client.toml is not supported by this command; move it into files",
        )),
    }
}

/// Locates the certificate files in a node or client directory.
fn find_certificate_files(dir: &Path) -> Result<CertificatePaths, Failure> {
    let candidates = [
        CertificatePaths::in_dir(dir, "node"),
        CertificatePaths::in_dir(dir, "client"),
        CertificatePaths::in_dir(&dir.join("client"), "client"),
    ];
    let found = candidates.into_iter().find(|f| f.certificate.exists());
    found
        .ok_or_else(|| Failure::NotFound(format!("no node.pem or client.pem in {}", dir.display())))
}

/// Returns a warning if the CLI's own client certificate is due for renewal.
pub(crate) fn expiry_warning(cluster: &ClusterArgs) -> Option<Warning> {
    let own = cluster.load().ok()?.credentials().ok()?;
    own.validity().is_due().then(|| {
        Warning::new(
            WarningCode::ClientCertificateExpiring,
            format!(
                "Client certificate expiring: {} is valid until {}. Run `quorate certificates \
                 renew --offline` on the machine with the CA key.",
                own.name().identity,
                quorate_trust::certificate_validity(&own).format_expiry()
            ),
        )
    })
}

/// Explains the next step if the CA in this directory is external.
pub(crate) fn warn_if_ca_is_external(ca: &Path) {
    if CertificateAuthority::load(ca).is_ok_and(|authority| authority.is_external()) {
        output::remark(
            "Have your CA sign each new node.csr or client.csr, preserving its extensions, and \
             save the certificate in the same directory as node.pem or client.pem.",
        );
    }
}

/// Returns the lifetime for a new certificate: `--validity`, or the CA's default.
fn resolve_lifetime(
    validity: ValidityArgs,
    authority: &CertificateAuthority,
) -> Result<Duration, Failure> {
    match validity.lifetime()? {
        Some(_) if authority.is_external() => Err(Failure::Usage(
            "--validity has no effect: the external CA sets the lifetime".to_owned(),
        )),
        valid => Ok(valid.unwrap_or(authority.lifetime())),
    }
}

/// Returns the path of the new certificate, or of its signing request if the CA is external.
fn output_path(files: &CertificatePaths, authority: &CertificateAuthority) -> PathBuf {
    if authority.is_external() {
        files.request()
    } else {
        files.certificate.clone()
    }
}

/// Prints when a new certificate expires, unless an external CA has yet to sign it.
fn print_expiry(files: &CertificatePaths, authority: &CertificateAuthority) -> Result<(), Failure> {
    if authority.is_external() {
        return Ok(());
    }
    let new = Certificate::read(&files.certificate).map_err(Failure::new)?;
    let until = format_system_time(new.validity.until);
    output::line(&format!("The certificate expires at {until}."))
}

/// Warns the operator if the CA's expiry caps the lifetime of a renewed certificate.
fn warn_if_lifetime_is_capped(authority: &CertificateAuthority, lifetime: Duration) {
    let Some(expiry) = authority.expiry() else {
        return;
    };
    let remaining = expiry.duration_since(SystemTime::now()).unwrap_or_default();
    if lifetime > remaining {
        output::remark(&format!(
            "Certificate validity capped at the CA's expiry, {}. Renewals cannot extend it; \
             rotate the CA before then.",
            format_system_time(expiry)
        ));
    }
}

/// Renews a certificate on disk. Returns its identity.
fn renew_files(
    files: &CertificatePaths,
    authority: &CertificateAuthority,
    lifetime: Duration,
) -> Result<Identity, Failure> {
    let old = Certificate::read(&files.certificate).map_err(Failure::new)?;
    // Renew only certificates issued by this cluster's CA. Otherwise, the owner of the files could
    // obtain a certificate for any identity and generation.
    if old.name.cluster != authority.cluster() || !old.is_issued_by(authority.certificate_pem()) {
        return Err(Failure::new(format!(
            "untrusted certificate: {} was not issued by a cluster CA; create a new one with \
             `quorate certificates issue`",
            files.certificate.display()
        )));
    }
    let renewed = files.renew(authority, &old.name, lifetime);
    renewed.map_err(Failure::new)?;
    Ok(old.name.identity)
}

/// The state of a node's certificate.
#[derive(Serialize)]
struct CertificateState {
    node: String,
    /// When the certificate expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    /// When the certificate expires, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    until_s: Option<u64>,
    /// Whether the certificate is due for renewal.
    due: bool,
    /// Whether this command renewed the certificate.
    renewed: bool,
    /// Why the certificate could not be read or renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl CertificateState {
    fn new(
        node: &NodeSpec,
        response: Result<CertificateValidity, String>,
        renewed: bool,
    ) -> CertificateState {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_s = now.map_or(0, |since| since.as_secs());
        let times = response.as_ref().ok();
        CertificateState {
            node: node.name.clone(),
            until: times.map(|times| times.format_expiry()),
            until_s: times.map(|times| times.until_s),
            due: times.is_some_and(|times| times.is_due(now_s)),
            renewed,
            error: response.err(),
        }
    }

    fn describe(&self) -> String {
        match (&self.error, self.renewed, self.due) {
            (Some(error), ..) => error.clone(),
            (None, true, _) => "renewed".to_owned(),
            (None, false, true) => "due for renewal".to_owned(),
            (None, false, false) => "good".to_owned(),
        }
    }
}

fn print_states(states: &[CertificateState], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&serde_json::json!({ "certificates": states }));
    }
    let mut table = output::table(&["NODE", "VALID UNTIL", "STATE"]);
    for state in states {
        let until = state.until.clone().unwrap_or_else(|| "-".to_owned());
        table.add_row([state.node.clone(), until, state.describe()]);
    }
    output::lines(&table.trim_fmt())
}

fn list_certificates(cluster: &ClusterArgs, format: Format) -> Result<(), Failure> {
    runtime::block_on(async {
        let config = cluster.load()?;
        let client = cluster.connect().await?;
        let credentials = config.credentials().map_err(Failure::new)?;
        let certificates = CertificateClient::new(&credentials).map_err(Failure::new)?;
        let mut states = Vec::new();
        for node in all_nodes(&client).await? {
            let response = certificates.fetch_validity(&node).await;
            states.push(CertificateState::new(&node, response, false));
        }
        print_states(&states, format)
    })
}

fn at_requires_one_node() -> Failure {
    Failure::Usage("--at requires exactly one node".to_owned())
}

impl RenewArgs {
    fn run_offline(&self, dirs: &[PathBuf], format: Format) -> Result<(), Failure> {
        let ca = self.authority.dir(&self.cluster)?;
        let authority = CertificateAuthority::load(&ca).map_err(Failure::new)?;
        let valid = resolve_lifetime(self.validity, &authority)?;
        let all: Vec<CertificatePaths> = match dirs {
            [] => vec![client_certificate_paths(&self.cluster)?],
            _ => dirs
                .iter()
                .map(|dir| find_certificate_files(dir))
                .collect::<Result<_, _>>()?,
        };
        let mut paths = Vec::new();
        for files in &all {
            let identity = renew_files(files, &authority, valid)?;
            let path = output_path(files, &authority);
            if format == Format::Table {
                output::line(&format!("Wrote {} for {identity}.", path.display()))?;
                print_expiry(files, &authority)?;
            }
            paths.push(path);
        }
        warn_if_ca_is_external(&ca);
        warn_if_lifetime_is_capped(&authority, valid);
        match format {
            Format::Json => output::json(&serde_json::json!({ "files": paths })),
            Format::Table => Ok(()),
        }
    }

    /// Returns the nodes that the arguments name, or all if there are none.
    fn select_nodes(&self, mut nodes: Vec<NodeSpec>) -> Result<Vec<NodeSpec>, Failure> {
        let mut selected = Vec::new();
        for name in &self.nodes {
            remark_if_ambiguous(&nodes, name);
            let named = nodes_named(&nodes, name);
            if named.is_empty() {
                return Err(Failure::NotFound(format!(
                    "node not found: {name}; run `quorate certificates` to list the nodes"
                )));
            }
            selected.extend(named.iter().map(|node| node.id));
        }
        if self.at.is_some() && selected.len() > 1 {
            return Err(at_requires_one_node());
        }
        nodes.retain(|node| self.nodes.is_empty() || selected.contains(&node.id));
        Ok(nodes)
    }

    fn run(self, format: Format) -> Result<(), Failure> {
        if let Some(dirs) = &self.offline {
            return self.run_offline(dirs, format);
        }
        if self.at.is_some() && self.nodes.len() > 1 {
            return Err(at_requires_one_node());
        }
        let authority = CertificateAuthority::load(&self.authority.dir(&self.cluster)?)
            .map_err(Failure::new)?;
        let valid = resolve_lifetime(self.validity, &authority)?;
        let states = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let certificates = CertificateClient::with_ca(&authority).map_err(Failure::new)?;
            let revocations = client.latest_revocations().await.map_err(Failure::new)?;
            certificates.revoke(&revocations);
            let mut nodes = self.select_nodes(all_nodes(&client).await?)?;
            if let Some(address) = &self.at {
                for node in &mut nodes {
                    node.quic.clone_from(address);
                }
            }
            let mut states = Vec::new();
            for node in nodes {
                let current =
                    CertificateState::new(&node, certificates.fetch_validity(&node).await, false);
                let is_wanted = current.due || self.all || !self.nodes.is_empty();
                if current.error.is_some() || !is_wanted {
                    states.push(current);
                    continue;
                }
                let renewed = certificates.renew(&node, &authority, valid).await;
                let is_renewed = renewed.is_ok();
                states.push(CertificateState::new(&node, renewed, is_renewed));
            }
            Ok(states)
        })?;
        print_states(&states, format)?;
        if states.iter().any(|state| state.renewed) {
            warn_if_lifetime_is_capped(&authority, valid);
        }
        Failure::reported_unless(states.iter().all(|state| state.error.is_none()))
    }
}

/// The maximum `--generation` for a client, which leaves headroom for later revocations.
const CLIENT_GENERATION_MAX: u64 = 1 << 48;

impl IssueArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        if self.grant.roles.is_empty() && !self.grant.buckets.is_empty() {
            return Err(access::missing_role_error());
        }
        let ca = self.authority.dir(&self.cluster)?;
        let authority = CertificateAuthority::load(&ca).map_err(Failure::new)?;
        let valid = resolve_lifetime(self.validity, &authority)?;
        warn_if_ca_is_external(&ca);
        if !self.grant.roles.is_empty() || self.name == OPERATOR {
            return self.issue_for_client(&ca, &authority, valid, format);
        }
        let identity = quorate_server::enrolled_identity(&ca, &self.name).map_err(Failure::new)?;
        let files = CertificatePaths::in_dir(&self.dir, "node");
        if files.key.exists() || files.certificate.exists() {
            return Err(Failure::new(format!(
                "node.pem or node.key already exists in {}; choose another directory",
                self.dir.display()
            )));
        }
        let generation = self.choose_generation(&ca, &authority, &identity)?;
        quorate_server::issue_node_certificate(&ca, &self.name, generation, valid, &self.dir)
            .map_err(Failure::new)?;
        let certificate = output_path(&files, &authority);
        let key = &files.key;
        match format {
            Format::Json => {
                output::json(&serde_json::json!({ "certificate": certificate, "key": key }))
            }
            Format::Table => {
                output::line(&format!(
                    "Wrote {} and {} for {}.",
                    certificate.display(),
                    key.display(),
                    self.name
                ))?;
                print_expiry(&files, &authority)
            }
        }
    }

    /// Determines the generation of the new certificate, and revokes a former member's previous
    /// one. Authenticates with the CA key if available, so that no client certificate is needed.
    fn choose_generation(
        &self,
        ca: &Path,
        authority: &CertificateAuthority,
        identity: &Identity,
    ) -> Result<u64, Failure> {
        if let (Some(generation), Identity::Client(_)) = (self.generation, identity) {
            if generation > CLIENT_GENERATION_MAX {
                return Err(Failure::Usage(format!(
                    "certificate generation out of range (maximum {CLIENT_GENERATION_MAX}); omit \
                     --generation"
                )));
            }
            output::remark(
                "On first use, this certificate revokes the client's earlier certificates. \
                 Nodes reject it if --generation exceeds the value in their REVOKED file by \
                 more than 65536.",
            );
            return Ok(generation);
        }
        let mut addresses = match self.cluster.load() {
            Ok(config) => config.endpoints,
            Err(_) => self.cluster.endpoints.clone(),
        };
        for node in read_membership(ca).map_or(Vec::new(), |found| found.members) {
            if !addresses.contains(&node.quic) {
                addresses.push(node.quic);
            }
        }
        runtime::block_on(Box::pin(async {
            let client = if authority.is_external() {
                self.cluster.connect().await
            } else {
                generation::connect(authority, &addresses).await
            };
            match (client, identity) {
                (Ok(client), Identity::Node(id)) => {
                    // Fall back to the offline generation if the node cannot report layouts, as
                    // when it is still waiting to join or create its cluster.
                    if client.layouts().await.is_err() {
                        return self.choose_offline_generation(ca);
                    }
                    generation::for_node(&client, NodeId(*id), self.generation).await
                }
                (Ok(client), Identity::Client(_)) => generation::query(&client, identity).await,
                (Err(_), _) => self.choose_offline_generation(ca),
            }
        }))
    }

    /// Returns the certificate generation to use when no node is reachable.
    fn choose_offline_generation(&self, ca: &Path) -> Result<u64, Failure> {
        let Some(generation) = self.generation else {
            output::remark(&format!(
                "Failed to query the cluster; defaulting to certificate generation 0. If {} was \
                 previously revoked, rerun with --generation.",
                self.name
            ));
            return Ok(0);
        };
        // Removing a node revokes certificate generations only up to a bound derived from the
        // layout version, so reject a generation that would escape revocation.
        let version = read_membership(ca)?.version;
        if generation >= Revocations::first_generation_for_layout(version + 1) {
            return Err(Failure::Usage(format!(
                "--generation is too high for layout version {version}; omit it and retry with \
                 at least one other node running"
            )));
        }
        Ok(generation)
    }

    /// Writes a client's certificate and configuration, and adds its roles to the access table.
    async fn enroll_client(&self, ca: &Path, valid: Duration) -> Result<(), Failure> {
        let now_s = access::now_s();
        // Validate the name and roles against an empty table first, and update the cluster's table
        // last. If any step fails, an existing certificate with this name keeps its roles.
        AccessTable::default()
            .add_certificate(&self.name, self.grant.grant(), now_s)
            .map_err(Failure::new)?;
        let client = self.cluster.connect().await?;
        let generation = generation::for_client(&client, &self.name).await?;
        let layout = client.layout();
        quorate_server::issue_client(ca, &self.name, generation, valid, &layout, &self.dir)
            .map_err(Failure::new)?;
        access::update_table(&client, |table| {
            table.enroll_certificate(&self.name, generation, self.grant.grant(), now_s)
        })
        .await
    }

    fn issue_for_client(
        &self,
        ca: &Path,
        authority: &CertificateAuthority,
        valid: Duration,
        format: Format,
    ) -> Result<(), Failure> {
        let config = self.dir.join("client.toml");
        if config.exists() {
            return Err(Failure::new(format!(
                "{} already exists; choose another directory",
                config.display()
            )));
        }
        if self.grant.roles.is_empty() {
            let membership = read_membership(ca)?;
            let identity = Identity::Client(OPERATOR.to_owned());
            let generation = self.choose_generation(ca, authority, &identity)?;
            let layout = membership.layout();
            quorate_server::issue_client(ca, OPERATOR, generation, valid, layout, &self.dir)
                .map_err(Failure::new)?;
        } else {
            runtime::block_on(self.enroll_client(ca, valid))?;
        }
        match format {
            Format::Json => output::json(&serde_json::json!({ "config": config })),
            Format::Table => {
                output::line(&format!(
                    "Wrote {} for {}. Restrict access to this directory, which contains the \
                     private key.",
                    config.display(),
                    self.name
                ))?;
                let dir = self.dir.join("client");
                print_expiry(&CertificatePaths::in_dir(&dir, "client"), authority)?;
                if self.name == OPERATOR {
                    output::remark(&format!(
                        "To replace a revoked certificate in the cluster directory, run:\n  \
                         cp {}/* CLUSTER_DIR/client/",
                        dir.display()
                    ));
                }
                Ok(())
            }
        }
    }
}

/// Reads the membership record from the CA directory or its parent.
fn read_membership(ca: &Path) -> Result<Membership, Failure> {
    let found = Membership::read(ca).or_else(|_| Membership::read(&ca.join("..")));
    found.map_err(Failure::new)
}
