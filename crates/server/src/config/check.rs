//! Checks that the files named in a configuration are usable and consistent with each other.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_causal::ContextKey;
use quorate_gateway::ServerTls;
use quorate_protocol::{HostCapacity, format_seconds, read_text};
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_transport::{CertificateAuthority, Credentials, Identity};

use super::addresses::MACHINE_KEYS;
use super::sizes::{ResourceSizes, SizingInputs};
use super::{ConfigError, Durability, Network, NodeConfig};
use crate::host::resources::{self, HostResources};

/// A validated configuration, with the contents of all files that it references. Its `Display`
/// output is a human-readable summary.
#[derive(Clone)]
pub struct ValidatedConfig {
    pub(crate) config: NodeConfig,
    /// The layout for the node's first start.
    pub(crate) layout: Layout,
    /// This node's description.
    pub(crate) own: NodeSpec,
    /// This node's id. The layout may not contain it yet.
    pub(crate) id: NodeId,
    pub(crate) secret: [u8; 32],
    pub(crate) credentials: Credentials,
    /// The certificate for HTTPS. `None` for plain HTTP.
    pub(crate) tls: Option<Arc<ServerTls>>,
    /// The number of nodes that the layout places on this machine.
    pub(crate) nodes_on_machine: usize,
    pub(crate) sizes: ResourceSizes,
}

impl ValidatedConfig {
    /// Returns a warning if the machine has too little memory for its nodes. A development cluster
    /// gets none, because it holds little data.
    pub(crate) fn memory_warning(&self) -> Option<String> {
        if self.config.experiments.is_some() {
            return None;
        }
        let (required_bytes, _) = self.config.required_memory();
        self.sizes.memory_warning(required_bytes)
    }

    /// Returns the resources to report in the status, once the data directory exists. A development
    /// cluster reports none, so that the status does not advise to grow it.
    pub(crate) fn host_capacity(&self) -> Option<HostCapacity> {
        if self.config.experiments.is_some() {
            return None;
        }
        let data_dir = self.config.data_dir.metadata();
        Some(HostCapacity {
            cores: self.sizes.machine.cores as u32,
            memory_bytes: self.sizes.machine.memory_bytes,
            file_system: data_dir.ok().map(|metadata| metadata.dev()),
        })
    }
}

/// Returns the error for the file at `path`, which the setting `key` refers to.
fn unusable_file(
    config: &NodeConfig,
    key: &'static str,
    path: &Path,
    reason: String,
) -> ConfigError {
    ConfigError::Unusable {
        key,
        config: config.file.clone(),
        path: path.to_owned(),
        reason,
    }
}

pub(super) fn check(config: &NodeConfig) -> Result<ValidatedConfig, ConfigError> {
    let text = read(config, "layout", "layout file", &config.layout)?;
    let layout: Layout = serde_json::from_str(&text).map_err(|error| {
        unusable_file(
            config,
            "layout",
            &config.layout,
            format!("invalid layout: {error}"),
        )
    })?;
    let own = match layout.node_by_name(&config.name) {
        Some(node) => node.clone(),
        None => read_non_member(config, &layout)?,
    };
    let id = own.id;

    let text = read(config, "secret", "context secret", &config.secret)?;
    let secret = parse_secret(&text)
        .map_err(|reason| unusable_file(config, "secret", &config.secret, reason))?;

    let credentials = Credentials::load(&config.ca, &config.certificate, &config.key)?;
    let name = credentials.name();
    if name.cluster != layout.cluster().0 {
        let reason = format!(
            "cluster mismatch: certificate is for cluster {:032x}, but layout {} is for cluster \
             {}; use a certificate issued for this cluster",
            name.cluster,
            config.layout.display(),
            layout.cluster()
        );
        return Err(unusable_file(
            config,
            "certificate",
            &config.certificate,
            reason,
        ));
    }
    if name.identity != Identity::Node(id.0) {
        let reason = format!(
            "certificate identity mismatch: issued to {}, expected '{}' (node {})",
            name.identity, config.name, id.0
        );
        return Err(unusable_file(
            config,
            "certificate",
            &config.certificate,
            reason,
        ));
    }
    if let Some(dir) = &config.ca_dir {
        check_ca_dir(config, dir, name.cluster)?;
    }
    let nodes_on_machine = resources::load_node_count(&config.data_dir, &own, layout.nodes());
    let disk_bytes = resources::disk_bytes(&config.data_dir);
    let inputs = SizingInputs::from_config(config, nodes_on_machine, disk_bytes);
    let sizes = ResourceSizes::choose(HostResources::read(), inputs);
    let mut config = config.clone();
    config.frontends.set_default_memory(sizes.http);
    Ok(ValidatedConfig {
        nodes_on_machine,
        sizes,
        tls: config.frontends.load_tls(&config.file)?.map(Arc::new),
        config,
        own,
        id,
        layout,
        secret,
        credentials,
    })
}

/// Checks that a CA node has this cluster's CA key, which it needs to renew node certificates.
fn check_ca_dir(config: &NodeConfig, dir: &Path, cluster: u128) -> Result<(), ConfigError> {
    let unusable = |reason: String| unusable_file(config, "ca_dir", dir, reason);
    let authority = CertificateAuthority::load(dir).map_err(|error| unusable(error.to_string()))?;
    if authority.cluster() != cluster {
        return Err(unusable("CA belongs to a different cluster".to_owned()));
    }
    if authority.is_external() {
        return Err(unusable("CA key not available (external CA)".to_owned()));
    }
    Ok(())
}

/// Reads the description of a node that the layout does not contain.
fn read_non_member(config: &NodeConfig, layout: &Layout) -> Result<NodeSpec, ConfigError> {
    let Some(path) = &config.node else {
        let names: Vec<&str> = layout.nodes().iter().map(|n| n.name.as_str()).collect();
        let names = names.join(", ");
        let reason = format!(
            "node '{}' not found in layout (nodes: {names}); check `name` and `layout`, or set \
             `node` for a joining node (see `quorate enroll`)",
            config.name
        );
        return Err(unusable_file(config, "layout", &config.layout, reason));
    };
    let text = read(config, "node", "node file", path)?;
    let own: NodeSpec = serde_json::from_str(&text).map_err(|error| {
        unusable_file(config, "node", path, format!("invalid node file: {error}"))
    })?;
    if own.name != config.name {
        let reason = format!(
            "node name mismatch: file is for '{}', but `name` is '{}'",
            own.name, config.name
        );
        return Err(unusable_file(config, "node", path, reason));
    }
    if let Some(other) = layout.node(own.id) {
        let reason = format!(
            "node id conflict: '{}' has id {}, already assigned to '{}'; re-enroll this node \
             with `quorate enroll`",
            own.name, own.id.0, other.name
        );
        return Err(unusable_file(config, "node", path, reason));
    }
    Ok(own)
}

fn read(
    config: &NodeConfig,
    key: &'static str,
    description: &'static str,
    path: &Path,
) -> Result<String, ConfigError> {
    read_text(path).map_err(|source| ConfigError::Read {
        what: description,
        path: PathBuf::from(path),
        source,
        fix: format!(
            "set `{key}` in {} to the file generated by `quorate init`",
            config.file.display()
        ),
    })
}

/// Parses 32 bytes in hexadecimal. Lines that begin with `#` are comments.
fn parse_secret(text: &str) -> Result<[u8; 32], String> {
    let message = "invalid secret: expected 64 hexadecimal digits; copy the file from another node \
        in this cluster";
    let mut lines = text
        .lines()
        .map(str::trim)
        .filter(|l| !l.is_empty() && !l.starts_with('#'));
    let digits = match (lines.next(), lines.next()) {
        (Some(line), None) if line.len() == 64 && line.is_ascii() => line,
        _ => return Err(message.to_owned()),
    };
    let mut secret = [0; 32];
    for (index, byte) in secret.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * index..2 * index + 2], 16)
            .map_err(|_| message.to_owned())?;
    }
    Ok(secret)
}

impl fmt::Display for ValidatedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ValidatedConfig {
            config,
            layout,
            own: node,
            ..
        } = self;
        let durability = match config.durability {
            Durability::Fsync => "fsync: writes are acknowledged after they are synced to disk",
            Durability::Os => {
                "os: writes are acknowledged without fsync and may be lost on power failure"
            }
        };
        writeln!(f, "{} is valid.", config.file.display())?;
        writeln!(
            f,
            "  node         {} (id {}) in region {}, zone {}, on machine {}",
            node.name,
            self.id.0,
            node.region,
            node.zone,
            node.machine_name()
        )?;
        writeln!(
            f,
            "  cluster      {}, layout version {}, {} nodes",
            layout.cluster(),
            layout.version(),
            layout.nodes().len()
        )?;
        writeln!(
            f,
            "  QUIC         listens on {} (UDP), advertised as {}",
            config.quic_listen,
            config.advertise.as_ref().unwrap_or(&node.quic)
        )?;
        let auto = Network::auto(node, [layout].into_iter());
        let network = match config.network.unwrap_or(auto) {
            Network::Lan if config.network.is_none() => {
                "lan: single region; switches to wan if a region is added"
            }
            Network::Lan => "lan: single region",
            Network::Wan => "wan: round trips up to 400 ms",
        };
        writeln!(f, "  network      {network}")?;
        let scheme = if self.tls.is_some() { "HTTPS" } else { "HTTP" };
        let clients = if config.frontends.access.requires_token {
            "token required"
        } else {
            "no authentication"
        };
        let addresses = config.frontends.addresses.or(config.machine);
        if let Some(listen) = addresses.http {
            writeln!(f, "  {scheme:<12} listens on {listen} (TCP); {clients}")?;
            let admin = addresses.admin.unwrap_or(listen);
            writeln!(
                f,
                "  metrics      served with the admin API on {admin} (TCP)"
            )?;
        }
        if let Some(redis) = addresses.redis {
            let tls = if self.tls.is_some() && !redis.ip().is_loopback() {
                "with TLS"
            } else {
                "without TLS"
            };
            writeln!(
                f,
                "  Redis        listens on {redis} (TCP), {tls}; {clients}"
            )?;
        }
        for (key, address) in config.machine.with_keys(MACHINE_KEYS) {
            writeln!(f, "  machine      shares {address} (TCP, {key})")?;
        }
        if let Some(backups) = &config.backups {
            let every = format_seconds(backups.interval.as_secs());
            match backups.open() {
                Ok(_) => writeln!(
                    f,
                    "  backups      every {every} to {}",
                    backups.redacted_location()
                )?,
                Err(error) => writeln!(f, "  backups      unavailable: {error}")?,
            }
        }
        writeln!(f, "  data         {}", config.data_dir.display())?;
        writeln!(f, "  durability   {durability}")?;
        writeln!(f, "{}", self.sizes)?;
        if let Some(warning) = self.memory_warning() {
            writeln!(f, "  warning      {warning}")?;
        }
        writeln!(
            f,
            "  queues       HTTP bodies {} MiB, responses {} MiB, disk writes {} MiB",
            config.frontends.limits.body_bytes_max >> 20,
            config.frontends.limits.response_memory_max() >> 20,
            self.sizes.disk_backlog >> 20
        )?;
        writeln!(
            f,
            "  secret       {:08x}: must be the same on every node",
            ContextKey::new(&self.secret).id()
        )?;
        let times = quorate_trust::certificate_validity(&self.credentials);
        let until = times.format_expiry();
        let renewed = match &config.ca_dir {
            None => "",
            Some(_) => "; CA node (renews all node certificates)",
        };
        writeln!(f, "  certificate  valid until {until}{renewed}")?;
        writeln!(
            f,
            "  disk         {}; below this, only reads and deletes are accepted",
            config.disk_reserve
        )?;
        writeln!(f, "  reads        up to {}% hedged", config.hedge_percent)?;
        writeln!(
            f,
            "  background   disk I/O {} bytes/s per task type, anti-entropy {} bytes/s, \
             intra-region streaming {} bytes/s",
            config.background_bytes_per_second,
            config.anti_entropy_bytes_per_second,
            config.stream_bytes_per_second
        )?;
        if let Some(endpoint) = &config.otlp_endpoint {
            writeln!(
                f,
                "  telemetry    exported to {endpoint}, sampling {}% of requests without a \
                 traceparent",
                config.otlp_sample_percent
            )?;
        }
        write!(
            f,
            "  limits       {} bytes per value, {} siblings, {} concurrent requests",
            config.value_bytes_max, config.max_siblings, config.requests_max
        )
    }
}

impl fmt::Debug for ValidatedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secret, so that it cannot appear in a log.
        f.debug_struct("ValidatedConfig")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_32_hex_bytes_and_ignores_comments() {
        let digits = "0f".repeat(32);
        assert_eq!(
            parse_secret(&format!("# keep it\n{digits}\n")),
            Ok([15; 32])
        );
        for invalid in [
            "",
            "0f",
            &digits[1..],
            &format!("{digits}{digits}"),
            &"zz".repeat(32),
            &"é".repeat(32),
        ] {
            assert!(parse_secret(invalid).is_err(), "{invalid}");
        }
    }
}
