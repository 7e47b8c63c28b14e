//! Chooses the generation for a newly issued certificate: the lowest one that is not revoked.

use std::time::Duration;

use quorate_access::CredentialKind;
use quorate_client::{Client, ClientConfig};
use quorate_protocol::{CA_CLIENT_NAME, NodeLayoutStatus, Revocations, shell_word};
use quorate_ring::{NodeId, NodeSpec};
use quorate_trust::{CertificateAuthority, Identity};

use super::access;
use crate::failure::Failure;

/// The lifetime of the temporary certificate that a command issues to itself, which cannot be
/// revoked.
const CA_CLIENT_LIFETIME: Duration = Duration::from_secs(3_600);

/// The timeout for probing a rejoining node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects with a temporary certificate signed by the CA key, which grants all roles.
pub(crate) async fn connect(
    authority: &CertificateAuthority,
    addresses: &[String],
) -> Result<Client, Failure> {
    let own = Identity::Client(CA_CLIENT_NAME.to_owned());
    let issued = authority
        .issue(&own, CA_CLIENT_LIFETIME)
        .map_err(Failure::new)?;
    let ca = authority.certificate_pem();
    let config = ClientConfig::new(addresses, ca, issued.certificate_pem, issued.key_pem);
    let client = Client::connect_for_command(config).await;
    client.map_err(Failure::new)
}

/// Returns the currently valid certificate generation of a node or of the `cli` client. One
/// reachable node is enough.
pub(crate) async fn current(
    authority: &CertificateAuthority,
    addresses: &[String],
    identity: &Identity,
) -> Result<u64, Failure> {
    query(&connect(authority, addresses).await?, identity).await
}

/// Like [`current`], but over an existing connection.
pub(crate) async fn query(client: &Client, identity: &Identity) -> Result<u64, Failure> {
    let revoked = client.latest_revocations().await.map_err(Failure::new)?;
    Ok(match identity {
        Identity::Node(id) => revoked.node(NodeId(*id)),
        Identity::Client(name) => revoked.client(name),
    })
}

/// Like [`current`], for several nodes.
pub(crate) async fn current_for_nodes(
    authority: &CertificateAuthority,
    addresses: &[String],
    nodes: &[NodeSpec],
) -> Result<Vec<u64>, Failure> {
    let client = connect(authority, addresses).await?;
    let revoked = client.latest_revocations().await.map_err(Failure::new)?;
    Ok(nodes.iter().map(|node| revoked.node(node.id)).collect())
}

/// Like [`for_node`], for nodes that are about to join. Fails while the removal of one is still in
/// progress.
pub(crate) async fn for_joining_nodes(
    authority: &CertificateAuthority,
    addresses: &[String],
    nodes: &[NodeSpec],
) -> Result<Vec<u64>, Failure> {
    let client = connect(authority, addresses).await?;
    let live = client.layouts().await.map_err(Failure::new)?.live;
    let mut generations = Vec::new();
    for node in nodes {
        if live.node(node.id).is_some() && live.newest().node(node.id).is_none() {
            return Err(Failure::new("node removal is still in progress"));
        }
        generations.push(for_node(&client, node.id, None).await?);
    }
    Ok(generations)
}

/// Returns the generation for a node's new certificate. A former member's previous generation is
/// revoked first, because it would otherwise be valid for the new member too. Fails if the result
/// differs from `expected`.
pub(crate) async fn for_node(
    client: &Client,
    node: NodeId,
    expected: Option<u64>,
) -> Result<u64, Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let revoked = client.latest_revocations().await.map_err(Failure::new)?;
    let mut previous = Revocations::default();
    if last_layout(&known, node).is_some() {
        previous.revoke_node(node, generation_above_former_members(&known));
    }
    let valid = revoked.node(node).max(previous.node(node));
    if expected.is_some_and(|number| number != valid) {
        return Err(Failure::Usage(format!(
            "certificate generation mismatch: expected {valid}; omit --generation"
        )));
    }
    if !previous.is_empty() {
        revoke_on_any_node(client, &previous).await?;
    }
    Ok(valid)
}

/// Returns the version of the last layout that contained a former member, or `None` for any other
/// node.
fn last_layout(known: &NodeLayoutStatus, node: NodeId) -> Option<u64> {
    if known.live.node(node).is_some() {
        return None;
    }
    known
        .history
        .iter()
        .filter(|past| past.nodes.iter().any(|spec| spec.id == node))
        .map(|past| past.version)
        .max()
}

/// Checks that a previously removed or revoked node runs with a new certificate generation, so that
/// a delayed revocation of the old generation cannot affect the new member.
pub(crate) async fn check_can_join(
    client: &Client,
    known: &NodeLayoutStatus,
    node: &NodeSpec,
) -> Result<(), Failure> {
    let revoked = client.revocations().await.map_err(Failure::new)?;
    let valid = revoked.node(node.id);
    let last = last_layout(known, node.id);
    let keeps_old =
        last.is_some_and(|last| valid < Revocations::first_generation_for_layout(last + 1));
    // The client refuses to connect to a revoked node, so a successful probe implies a new
    // certificate.
    if keeps_old || (valid > 0 && client.probe(node, PROBE_TIMEOUT).await.is_err()) {
        return Err(Failure::new(format!(
            "{} was removed or revoked and requires a new certificate; run `quorate \
             certificates issue {} DIR` and start the node with the new files",
            node.name,
            shell_word(&node.name)
        )));
    }
    Ok(())
}

/// Returns the certificate generation for a client that is registered in the access table.
pub(crate) async fn for_client(client: &Client, name: &str) -> Result<u64, Failure> {
    let (table, _) = access::read_table(&client.for_commands()).await?;
    let revoked = client.latest_revocations().await.map_err(Failure::new)?;
    // Collect the revocations implied by the access table, and send any that the nodes lack. The
    // two can differ if the table was restored from a backup.
    let mut previous = Revocations::default();
    for old in table.all() {
        if old.name == name && old.kind == CredentialKind::Certificate {
            let is_revoked = old.revoked_s.is_some();
            previous.revoke_client(name, old.generation.saturating_add(is_revoked.into()));
        }
    }
    if !previous.without(&revoked).is_empty() {
        revoke_on_any_node(client, &previous).await?;
    }
    Ok(previous.client(name).max(revoked.client(name)))
}

/// Returns a certificate generation higher than that of any former member.
pub(crate) fn generation_above_former_members(known: &NodeLayoutStatus) -> u64 {
    Revocations::first_generation_for_layout(known.live.newest().version())
}

/// Sends revocations to all nodes. Succeeds if at least one confirms.
async fn revoke_on_any_node(client: &Client, revoked: &Revocations) -> Result<(), Failure> {
    let mut last_error = String::new();
    for outcome in client.revoke(client.layout().nodes(), revoked).await {
        match outcome.failure {
            Some(error) => last_error = error,
            None => return Ok(()),
        }
    }
    Err(Failure::new(format!(
        "failed to revoke the previous generation: {last_error}"
    )))
}
