//! `quorate access revoke`: revokes a token, a client certificate or a node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_access::OPERATOR;
use quorate_client::Client;
use quorate_client::internal::RevokeOutcome;
use quorate_protocol::{AUTHORITY_NAME, KnownLayouts, Revocations};
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_trust::Authority;
use serde_json::json;

use super::{access, enrollment};
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Revoke a token, a client certificate, or a node that is not a member
///
/// A revocation is permanent, covers all renewals of a certificate, and ends open connections. The
/// command names the nodes that have not confirmed it. They learn of it from their peers.
///
/// After revoking `cli`, create a new one with `quorate certificates issue cli DIR`, which needs
/// the CA key. A node that leaves is revoked automatically once it has delivered its hints. If you
/// revoke it earlier, it cannot deliver them.
#[derive(clap::Args)]
pub(crate) struct Revoke {
    /// The name of the credential or the node
    name: String,

    /// Authenticate with the CA key in this directory, instead of the certificate of client.toml
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// What a name stands for.
struct Target {
    revocations: Revocations,
    /// The error to report after the revocations were sent.
    failure: Option<Failure>,
}

impl Revoke {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let name = &self.name;
        if name == AUTHORITY_NAME {
            return Err(Failure::Usage(
                "the holder of the CA key cannot be revoked: rotate the CA".to_owned(),
            ));
        }
        let outcomes = runtime::block_on(Box::pin(self.revoke()))?;
        let mut unconfirmed = Vec::new();
        for RevokeOutcome { node, failure } in &outcomes {
            if let Some(why) = failure {
                output::remark(&format!("{node}: {why}"));
                unconfirmed.push(node.as_str());
            }
        }
        if unconfirmed.len() == outcomes.len() {
            return Err(Failure::new(format!(
                "no node has confirmed the revocation of {name}: repeat the command"
            )));
        }
        match format {
            Format::Json => output::json(&json!({ "revoked": name, "unconfirmed": unconfirmed })),
            Format::Table if unconfirmed.is_empty() => {
                output::line(&format!("Revoked {name}. All nodes have confirmed."))
            }
            Format::Table => output::line(&format!(
                "Revoked {name}. Not confirmed by {}: a node accepts it until it reaches a peer.",
                unconfirmed.join(", ")
            )),
        }
    }

    async fn revoke(&self) -> Result<Vec<RevokeOutcome>, Failure> {
        let client = match &self.ca {
            None => self.cluster.connect().await?,
            Some(dir) => {
                let within = dir.join("ca");
                let authority = Authority::load(if within.is_dir() { &within } else { dir });
                let authority = authority.map_err(Failure::new)?;
                enrollment::connect(&authority, &self.cluster.load()?.endpoints).await?
            }
        };
        let known = client.layouts().await.map_err(Failure::new)?;
        let target = self.resolve(&client, &known).await?;
        let members = known.live.all().flat_map(Layout::nodes);
        let members: BTreeMap<NodeId, NodeSpec> = members
            .filter(|node| !known.live.is_dead(node.id))
            .map(|node| (node.id, node.clone()))
            .collect();
        let members = Vec::from_iter(members.into_values());
        let outcomes = client.revoke(&members, &target.revocations).await;
        target.failure.map_or(Ok(outcomes), Err)
    }

    /// Finds what to revoke, and marks it in the access table.
    async fn resolve(&self, client: &Client, known: &KnownLayouts) -> Result<Target, Failure> {
        let name = self.name.as_str();
        let before = client.latest_revocations().await.map_err(Failure::new)?;
        let next_enrollment = before.client(name).saturating_add(1);
        let mut target = Target {
            revocations: Revocations::default(),
            failure: None,
        };
        if name == OPERATOR {
            target.revocations.revoke_client(name, next_enrollment);
            return Ok(target);
        }
        // This includes entries that are marked already, so a repeated command finishes the work.
        let mut listed = Revocations::default();
        let marked = access::change(client, |table| {
            listed = table.revocations_of(name);
            Ok(table.revoke(name, access::now_s()))
        })
        .await;
        for hash in listed.tokens().read() {
            target.revocations.revoke_token(hash);
        }
        for (certificate, _) in listed.clients() {
            let next = before.client(certificate).saturating_add(1);
            target.revocations.revoke_client(certificate, next);
        }
        if matches!(marked, Ok(1..)) || !listed.without(&before).is_empty() {
            return Ok(target);
        }

        let nodes = self.non_members(client, known).await?;
        for id in &nodes {
            let next = before.node(*id).saturating_add(1);
            let next = next.max(enrollment::after_removal(known));
            target.revocations.revoke_node(*id, next);
        }
        if nodes.is_empty() {
            // The table may be unreadable, or the certificate's holder may have damaged it.
            target.revocations.revoke_client(name, next_enrollment);
            target.failure = Some(match marked {
                Ok(_) => Failure::NotFound(format!(
                    "there is no valid credential or node named {name}: see quorate access list"
                )),
                Err(why) => Failure::new(format!(
                    "cannot look up {name} in the access table: {why}. Repeat the command"
                )),
            });
        }
        Ok(target)
    }

    /// The nodes with this name that have left or have not joined. Fails for a member.
    async fn non_members(
        &self,
        client: &Client,
        known: &KnownLayouts,
    ) -> Result<BTreeSet<NodeId>, Failure> {
        let name = self.name.as_str();
        if known.live.all().any(|one| one.node_by_name(name).is_some()) {
            return Err(Failure::new(format!(
                "{name} is a member: remove it with `quorate cluster leave {name}`, with --dead if \
                 it is lost or compromised"
            )));
        }
        let file = self.cluster.file()?;
        let admitted = quorate_server::admitted(file.parent().unwrap_or(Path::new("")));
        // Not every operator may read the CA directory.
        let admitted = admitted.unwrap_or_default();
        let running = client.status().await.map_err(Failure::new)?.non_members;
        let past = known.history.iter().flat_map(|past| &past.nodes);
        let recorded = past.chain(&admitted).map(|node| (node.id, &node.name));
        let all = recorded.chain(running.iter().map(|node| (node.id, &node.name)));
        let named = all.filter(|(id, other)| *other == name && known.live.node(*id).is_none());
        Ok(named.map(|(id, _)| id).collect())
    }
}
