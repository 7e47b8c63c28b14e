//! Creates and renews the files of the nodes in a container.

use std::fs;
use std::path::Path;

use quorate_access::OPERATOR;
use quorate_report::group_in_order;
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_transport::{Certificate, CertificateAuthority, Identity};
use quorate_trust::{CertificatePaths, replace_file};

use super::addresses::{addresses, port_of};
use super::files::{ClusterFiles, InitError, io_error, write_client};
use super::init::check_name;
use crate::host::resources::HostResources;

/// The documented minimum memory of a node.
const NODE_MEMORY_MIB_MIN: u64 = 512;

/// The nodes in a container, with the CA's key.
///
/// A container is a machine, and runs as many nodes as each machine of the first layout. Containers
/// may start concurrently and cannot ask an operator for node ids, so the ids follow from the
/// number at the end of the container's name. With one node per machine, `node-4` runs node 4. With
/// two, it runs nodes 7 and 8 as `machine-4`.
pub struct Container {
    files: ClusterFiles,
    name: String,
    /// The nodes' descriptions. There is at least one.
    pub nodes: Vec<NodeSpec>,
    /// Whether the first layout contains the nodes. Otherwise they must join.
    pub is_founder: bool,
}

impl Container {
    /// Reads the cluster directory `cluster`, which may be read-only. It only needs to contain
    /// `layout.json` and the top-level files of `ca`.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, the CA is external, the name or the host is invalid, the layout's
    /// machines differ in their node count, or this process has too little memory for the nodes.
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
        let machines = group_in_order(files.layout.nodes(), |node| node.machine_name());
        let count = nodes_per_machine(&machines)?;
        check_memory(count, HostResources::read().memory_bytes)?;
        check_name(name)?;
        let founder = if count == 1 {
            machines.iter().find(|machine| machine[0].name == name)
        } else {
            let index = trailing_number(name).and_then(|number| usize::try_from(number - 1).ok());
            index.and_then(|index| machines.get(index))
        };
        let is_founder = founder.is_some();
        let nodes = match founder {
            Some(machine) => machine.iter().copied().cloned().collect(),
            None => plan_joining_nodes(&files.layout, count, name, host, zone)?,
        };
        Ok(Container {
            files,
            name: name.to_owned(),
            nodes,
            is_founder,
        })
    }

    /// The cluster's CA.
    #[must_use]
    pub fn authority(&self) -> &CertificateAuthority {
        &self.files.authority
    }

    /// The QUIC addresses of the other containers' nodes in the first layout. They alternate
    /// between machines, so that a machine that is down delays a client by only one attempt.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        let nodes = self.files.layout.nodes().iter();
        let others = nodes.filter(|node| !self.nodes.contains(node));
        let machines = group_in_order(others, |node| node.machine_name());
        (0..self.nodes.len())
            .flat_map(|turn| machines.iter().map(move |nodes| nodes[turn].quic.clone()))
            .collect()
    }

    /// Writes `NAME.toml`, and one directory per node. `generations` has the certificate generation
    /// of each node, in order.
    ///
    /// # Errors
    ///
    /// [`InitError`]. Some files may then exist in `dir`.
    pub fn write_nodes(&self, dir: &Path, generations: &[u64]) -> Result<(), InitError> {
        for (node, generation) in self.nodes.iter().zip(generations) {
            self.files.write_node_dir(dir, node, *generation)?;
        }
        let nodes: Vec<&NodeSpec> = self.nodes.iter().collect();
        self.files.write_config(dir, &self.name, &nodes)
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

    /// Updates the nodes' trusted CAs, and renews each certificate that is due or was signed by
    /// another CA. Returns whether any was renewed.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written. If `dir` has other nodes or an untrusted certificate,
    /// nothing is changed.
    pub fn renew(&self, dir: &Path) -> Result<bool, InitError> {
        self.check_node_count(dir)?;
        let mut certificates = Vec::new();
        for node in &self.nodes {
            let files = CertificatePaths::in_dir(&dir.join(&node.name), "node");
            certificates.push((self.read_certificate(node, &files)?, files));
        }
        let authority = self.authority();
        let trusted = authority.certificate_pem().as_bytes();
        let mut is_renewed = false;
        for (old, files) in certificates {
            // Write only if something changed, so that a node with a full disk can start.
            if !fs::read(&files.ca).is_ok_and(|found| found == trusted) {
                replace_file(&files.ca, trusted, 0o644).map_err(io_error("write", &files.ca))?;
            }
            if old.validity.is_due() || !authority.has_signed(&old) {
                let renewed = files.renew(authority, &old.name, authority.lifetime());
                renewed.map_err(InitError::Options)?;
                is_renewed = true;
            }
        }
        Ok(is_renewed)
    }

    /// Checks that the configuration in `dir` has as many nodes as this container. The server would
    /// run any others too, but nothing would renew their certificates.
    fn check_node_count(&self, dir: &Path) -> Result<(), InitError> {
        let path = dir.join(format!("{}.toml", self.name));
        // The server reports a missing or malformed configuration.
        let text = fs::read_to_string(&path).ok();
        let Some(config) = text.and_then(|text| text.parse::<toml::Table>().ok()) else {
            return Ok(());
        };
        let tables = config.get("nodes").and_then(toml::Value::as_table);
        let found = tables.map_or(1, toml::Table::len);
        if found == self.nodes.len() {
            return Ok(());
        }
        Err(InitError::Options(format!(
            "node count mismatch: {found} in {}, but {} per machine in layout.json; use the \
             layout.json that this volume was created with",
            path.display(),
            self.nodes.len()
        )))
    }

    /// Reads a node's certificate, and checks that this CA may renew it.
    fn read_certificate(
        &self,
        node: &NodeSpec,
        files: &CertificatePaths,
    ) -> Result<Certificate, InitError> {
        let authority = self.authority();
        let certificate = Certificate::read(&files.certificate)
            .map_err(|error| InitError::Options(error.to_string()))?;
        let name = &certificate.name;
        if name.cluster != authority.cluster() || name.identity != Identity::Node(node.id.0) {
            return Err(InitError::Options(format!(
                "certificate identity mismatch: {} belongs to {name}; check the volume mount",
                files.certificate.display()
            )));
        }
        // Renew only a certificate from this CA. Otherwise the owner of the volume could forge one
        // with a generation that is not revoked.
        if !certificate.is_issued_by(authority.certificate_pem()) {
            return Err(InitError::Options(format!(
                "untrusted certificate: {} was not issued by a cluster CA; reissue it with \
                 `quorate certificates issue`",
                files.certificate.display()
            )));
        }
        Ok(certificate)
    }
}

/// Returns the node count that all machines have in common.
fn nodes_per_machine(machines: &[Vec<&NodeSpec>]) -> Result<usize, InitError> {
    let first = &machines[0];
    let Some(other) = machines.iter().find(|other| other.len() != first.len()) else {
        return Ok(first.len());
    };
    Err(InitError::Options(format!(
        "unequal node counts in layout.json: {} on {}, but {} on {}; all containers run the same \
         number of nodes, so use the layout.json from `quorate init`",
        first.len(),
        first[0].machine_name(),
        other.len(),
        other[0].machine_name()
    )))
}

/// Checks that the container's memory is enough for its nodes. The count comes from the layout, so
/// a limit that was meant for one node is easily overlooked.
fn check_memory(nodes: usize, memory_bytes: u64) -> Result<(), InitError> {
    let available_mib = memory_bytes >> 20;
    let required_mib = NODE_MEMORY_MIB_MIN * nodes as u64;
    // Like a single node outside a container, this one only warns about its memory.
    if nodes == 1 || available_mib >= required_mib {
        return Ok(());
    }
    Err(InitError::Options(format!(
        "not enough memory for {nodes} nodes: {available_mib} MiB available, \
         {NODE_MEMORY_MIB_MIN} MiB per node required; raise the container's memory limit to at \
         least {required_mib} MiB"
    )))
}

/// Returns the positive number at the end of a container's name.
fn trailing_number(name: &str) -> Option<u64> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let number = name[prefix.len()..].parse().ok()?;
    (number > 0).then_some(number)
}

/// Describes the `count` nodes of a container that is not in the first layout. They get the ids,
/// names and ports that `init` would have given to the machine with the container's number.
fn plan_joining_nodes(
    layout: &Layout,
    count: usize,
    name: &str,
    host: &str,
    zone: Option<&str>,
) -> Result<Vec<NodeSpec>, InitError> {
    let invalid_name = || {
        let unit = if count == 1 {
            "node id"
        } else {
            "machine number"
        };
        InitError::Options(format!(
            "invalid node name {name:?}: must end with an unused {unit}, as in node-4"
        ))
    };
    let number = trailing_number(name).ok_or_else(invalid_name)?;
    let last_id = number.checked_mul(count as u64).ok_or_else(invalid_name)?;
    let first_id = last_id - count as u64 + 1;
    let machine = (count > 1).then(|| format!("machine-{number}"));
    // A machine with several nodes serves HTTP at the base port.
    let http_id = if count == 1 { first_id } else { 0 };
    let (_, http) = addresses(host, port_for(layout, NodeId(http_id))?)?;
    let mut nodes = Vec::new();
    for id in (first_id..=last_id).map(NodeId) {
        if layout.node(id).is_some() {
            return Err(invalid_name());
        }
        let (quic, _) = addresses(host, port_for(layout, id)?)?;
        nodes.push(NodeSpec {
            id,
            name: match machine {
                Some(_) => format!("node-{}", id.0),
                None => name.to_owned(),
            },
            region: layout.nodes()[0].region.clone(),
            zone: zone.or(machine.as_deref()).unwrap_or(name).to_owned(),
            weight: 1,
            quic,
            http: http.clone(),
            machine: machine.clone(),
        });
    }
    Ok(nodes)
}

/// Derives a node's port as `init` does: the base port plus the node's id.
fn port_for(layout: &Layout, id: NodeId) -> Result<u16, InitError> {
    let first = &layout.nodes()[0];
    let port = port_of(&first.quic).and_then(|port| {
        let port = u64::from(port).checked_add(id.0)?;
        u16::try_from(port.checked_sub(first.id.0)?).ok()
    });
    port.ok_or_else(|| InitError::Options(format!("port for node {} exceeds 65535", id.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_nodes_need_the_minimum_memory_each() {
        assert!(check_memory(1, 256 << 20).is_ok());
        assert!(check_memory(4, 2 << 30).is_ok());
        let error = check_memory(5, 2 << 30).unwrap_err().to_string();
        assert!(error.contains("at least 2560 MiB"), "{error}");
    }
}
