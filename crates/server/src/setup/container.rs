//! Creates and renews the files of a node in a container.

use std::fs;
use std::path::Path;

use quorate_access::OPERATOR;
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_transport::{Certificate, CertificateAuthority, Identity};
use quorate_trust::{CertificatePaths, replace_file};

use super::files::{ClusterFiles, InitError, io_error, write_client};
use super::init::{addresses, check_name};

/// A node in a container, with the CA's key.
///
/// Containers may start concurrently and cannot ask an operator for a node id, so the id is taken
/// from the number at the end of the node's name: `node-4` is node 4.
pub struct Container {
    files: ClusterFiles,
    /// The node's description.
    pub node: NodeSpec,
    /// Whether the first layout contains the node. Otherwise it must join.
    pub is_founder: bool,
}

impl Container {
    /// Reads the cluster directory `cluster`, which may be read-only. It only needs to contain
    /// `layout.json` and the top-level files of `ca`.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, the CA is external, or the name or the host is invalid.
    pub fn new(
        cluster: &Path,
        name: &str,
        host: &str,
        zone: Option<&str>,
    ) -> Result<Self, InitError> {
        let files = ClusterFiles::read(cluster)?;
        if files.authority.is_external() {
            return Err(InitError::Options(
                "CA key not available: the cluster uses an external CA; mount the files from \
                 `quorate init` or `quorate enroll` instead"
                    .to_owned(),
            ));
        }
        let (node, is_founder) = match files.layout.node_by_name(name) {
            Some(node) => (node.clone(), true),
            None => (
                build_joining_node_spec(&files.layout, name, host, zone)?,
                false,
            ),
        };
        Ok(Container {
            files,
            node,
            is_founder,
        })
    }

    /// The cluster's CA.
    #[must_use]
    pub fn authority(&self) -> &CertificateAuthority {
        &self.files.authority
    }

    /// The QUIC addresses of the other nodes in the first layout.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        let others = self
            .files
            .layout
            .nodes()
            .iter()
            .filter(|node| node.id != self.node.id);
        others.map(|node| node.quic.clone()).collect()
    }

    /// Writes `NAME.toml` and the directory `NAME`.
    ///
    /// # Errors
    ///
    /// [`InitError`]. Some files may then exist in `dir`.
    pub fn write_node(&self, dir: &Path, generation: u64) -> Result<(), InitError> {
        let node = &self.node;
        self.files
            .write_nodes(dir, &node.name, &[node], None, generation)
    }

    /// Writes or replaces `client.toml` and the directory `client`, for a client with all roles.
    ///
    /// # Errors
    ///
    /// [`InitError`]. Some files may then exist in `dir`.
    pub fn write_client(&self, dir: &Path, generation: u64) -> Result<(), InitError> {
        fs::create_dir_all(dir).map_err(io_error("make", dir))?;
        // Ignore errors: if the old client files cannot be removed, the write below fails.
        let _ = fs::remove_dir_all(dir.join("client"));
        let _ = fs::remove_file(dir.join("client.toml"));
        let ca = self.authority();
        let layout = &self.files.layout;
        write_client(dir, ca, OPERATOR, generation, ca.lifetime(), layout)
    }

    /// Updates the node's trusted CAs, and renews its certificate if it is due or was signed by
    /// another CA. Returns whether the certificate was renewed.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written, or the certificate is untrusted or another node's.
    pub fn renew(&self, dir: &Path) -> Result<bool, InitError> {
        let authority = self.authority();
        let files = CertificatePaths::in_dir(&dir.join(&self.node.name), "node");
        let old = Certificate::read(&files.certificate)
            .map_err(|error| InitError::Options(error.to_string()))?;
        let name = &old.name;
        if name.cluster != authority.cluster() || name.identity != Identity::Node(self.node.id.0) {
            return Err(InitError::Options(format!(
                "certificate identity mismatch: {} belongs to {name}; check the volume mount",
                files.certificate.display()
            )));
        }
        // Renew only a certificate from this CA. Otherwise the owner of the volume could forge one
        // with a generation that is not revoked.
        if !old.is_issued_by(authority.certificate_pem()) {
            return Err(InitError::Options(format!(
                "untrusted certificate: {} was not issued by a cluster CA; reissue it with \
                 `quorate certificates issue`",
                files.certificate.display()
            )));
        }
        // Write only if something changed, so that a node with a full disk can start.
        let trusted = authority.certificate_pem().as_bytes();
        if !fs::read(&files.ca).is_ok_and(|found| found == trusted) {
            replace_file(&files.ca, trusted, 0o644).map_err(io_error("write", &files.ca))?;
        }
        let is_due = old.validity.is_due() || !authority.has_signed(&old);
        if is_due {
            let renewed = files.renew(authority, name, authority.lifetime());
            renewed.map_err(InitError::Options)?;
        }
        Ok(is_due)
    }
}

/// Describes a node that is not in the first layout, deriving its id and port from its name.
fn build_joining_node_spec(
    layout: &Layout,
    name: &str,
    host: &str,
    zone: Option<&str>,
) -> Result<NodeSpec, InitError> {
    check_name(name)?;
    let digits = name.len() - name.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    let number = name[name.len() - digits..].parse().ok();
    let id = number
        .map(NodeId)
        .filter(|id| id.0 > 0 && layout.node(*id).is_none())
        .ok_or_else(|| {
            InitError::Options(format!(
                "invalid node name {name:?}: must end with an unused node id, as in node-4"
            ))
        })?;
    // Derive the port as `init` does: the base port plus the node's number.
    let first = &layout.nodes()[0];
    let port = first.quic.rsplit_once(':').and_then(|(_, port)| {
        let port = port.parse::<u64>().ok()? + id.0;
        u16::try_from(port.checked_sub(first.id.0)?).ok()
    });
    let port =
        port.ok_or_else(|| InitError::Options(format!("port for node {} exceeds 65535", id.0)))?;
    let (quic, http) = addresses(host, port)?;
    Ok(NodeSpec {
        id,
        name: name.to_owned(),
        region: first.region.clone(),
        zone: zone.unwrap_or(name).to_owned(),
        weight: 1,
        quic,
        http,
        machine: None,
    })
}
