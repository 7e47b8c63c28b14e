//! `quorate access revoke`: revokes a token, a client certificate or a node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_access::{AccessTable, CredentialKind, OPERATOR};
use quorate_client::Client;
use quorate_client::internal::RevokeOutcome;
use quorate_protocol::{
    CA_CLIENT_NAME, NodeLayoutStatus, NonMember, Quorum, Revocations, shell_word,
};
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_trust::CertificateAuthority;
use serde_json::json;

use super::cluster::{MACHINE_PREFIX, remark_if_ambiguous};
use super::{access, generation};
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Revoke a token, a client certificate, or a node that is not a member
///
/// Revocation is permanent, covers all renewals of a certificate, and closes open connections.
/// Nodes that have not confirmed the revocation are listed, and receive it later from their peers.
///
/// After revoking `cli`, issue a new certificate with `quorate certificates issue cli DIR`, which
/// needs the CA key. A node that leaves is revoked automatically once it has delivered its hints. A
/// node that is revoked earlier cannot deliver its remaining hints.
#[derive(clap::Args)]
pub(crate) struct RevokeArgs {
    /// Credential or node name, or machine:NAME for all nodes of a machine
    name: String,

    /// Type of NAME, if ambiguous. Also allows revoking a certificate that `quorate access list`
    /// does not show
    #[arg(long, value_enum)]
    kind: Option<RevocationTarget>,

    /// Authenticate with the CA key in this directory instead of the certificate in client.toml
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The type of identity to revoke.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum RevocationTarget {
    Token,
    Certificate,
    Node,
}

impl RevokeArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let name = &self.name;
        if name == CA_CLIENT_NAME {
            return Err(Failure::Usage(
                "cannot revoke the CA's own identity; rotate the CA instead".to_owned(),
            ));
        }
        let outcomes = runtime::block_on(Box::pin(self.revoke()))?;
        let mut unconfirmed = Vec::new();
        for RevokeOutcome { node, failure } in &outcomes {
            if let Some(error) = failure {
                output::remark(&format!("{node}: {error}"));
                unconfirmed.push(node.as_str());
            }
        }
        match format {
            Format::Json => output::json(&json!({ "revoked": name, "unconfirmed": unconfirmed })),
            Format::Table if unconfirmed.is_empty() => {
                output::line(&format!("Revoked {name}. All nodes have confirmed."))
            }
            Format::Table => output::line(&format!(
                "Revoked {name}. Not confirmed by {}; access remains possible on these nodes \
                 until the revocation propagates.",
                unconfirmed.join(", ")
            )),
        }
    }

    async fn revoke(&self) -> Result<Vec<RevokeOutcome>, Failure> {
        let client = match &self.ca {
            None => self.cluster.connect().await?,
            Some(dir) => {
                let within = dir.join("ca");
                let authority =
                    CertificateAuthority::load(if within.is_dir() { &within } else { dir })
                        .map_err(Failure::new)?;
                generation::connect(&authority, &self.cluster.load()?.endpoints).await?
            }
        };
        let known = client.layouts().await.map_err(Failure::new)?;
        let running = client.status().await.map(|status| status.non_members);
        let others = running.as_deref().unwrap_or_default();
        let revoked = self.resolve_revocations(&client, &known, others).await?;
        if revoked.nodes().next().is_none() && self.name != OPERATOR {
            let kind = match self.kind {
                Some(RevocationTarget::Token) => Some(CredentialKind::Token),
                Some(RevocationTarget::Certificate) => Some(CredentialKind::Certificate),
                Some(RevocationTarget::Node) | None => None,
            };
            let marked = access::update_table(&client, |table| {
                Ok(table.revoke_kind(&self.name, kind.as_ref(), access::now_s()))
            });
            if let Err(error) = marked.await {
                output::remark(&format!("Backups may not include this revocation: {error}"));
            }
        }
        let members: BTreeMap<NodeId, NodeSpec> = known
            .live
            .all()
            .flat_map(Layout::nodes)
            .filter(|node| !known.live.is_dead(node.id))
            .map(|node| (node.id, node.clone()))
            .collect();
        let members: Vec<_> = members.into_values().collect();
        let mut outcomes = client.revoke(&members, &revoked).await;
        // Only members propagate revocations, so at least one must confirm.
        if outcomes.iter().all(|outcome| outcome.failure.is_some()) {
            let error = outcomes.pop().and_then(|outcome| outcome.failure);
            return Err(Failure::new(format!(
                "revocation of {} not confirmed by any member: {}; retry the command",
                self.name,
                error.unwrap_or_default()
            )));
        }
        let others: Vec<_> = others
            .iter()
            .filter(|node| !node.is_duplicate && revoked.node(node.id) == 0)
            .map(non_member_spec)
            .collect();
        outcomes.extend(client.revoke(&others, &revoked).await);
        outcomes.extend(running.err().map(|error| RevokeOutcome {
            node: "nodes outside the layout".to_owned(),
            failure: Some(error.to_string()),
        }));
        Ok(outcomes)
    }

    /// Resolves the name to the revocations to send, without modifying the cluster.
    async fn resolve_revocations(
        &self,
        client: &Client,
        known: &NodeLayoutStatus,
        running: &[NonMember],
    ) -> Result<Revocations, Failure> {
        let name = self.name.as_str();
        let before = client.latest_revocations().await.map_err(Failure::new)?;
        let mut listed = Revocations::default();
        let next_generation = before.client(name).saturating_add(1);
        match (self.kind, name) {
            (Some(RevocationTarget::Node), _) => {}
            (Some(RevocationTarget::Certificate), _) | (None, OPERATOR) => {
                if name != OPERATOR {
                    self.check_certificate(client).await?;
                }
                listed.revoke_client(name, next_generation);
            }
            _ => listed = self.access_table_revocations(client).await?,
        }
        let pending = listed.without(&before);
        let mut is_repeated = pending != listed || before.client(name) > 0;
        let mut revoked = Revocations::default();
        for hash in pending.tokens().read() {
            revoked.revoke_token(hash);
        }
        for (certificate, _) in pending.clients() {
            if self.kind != Some(RevocationTarget::Token) {
                revoked.revoke_client(certificate, before.client(certificate).saturating_add(1));
            }
        }

        let nodes = match self.kind {
            None | Some(RevocationTarget::Node) => self.matching_node_ids(known, running)?,
            Some(_) => BTreeSet::new(),
        };
        if !nodes.is_empty() && !revoked.is_empty() {
            return Err(Failure::Usage(format!(
                "ambiguous name: {name} matches both a credential and a node; specify --kind"
            )));
        }
        for id in nodes {
            if known.live.node(id).is_some() {
                return Err(Failure::new(format!(
                    "{name} is a cluster member; run `quorate cluster leave {}` (add --dead \
                     for a lost or compromised node)",
                    shell_word(name)
                )));
            }
            is_repeated |= before.node(id) > 0;
            let next = before.node(id).saturating_add(1);
            revoked.revoke_node(
                id,
                next.max(generation::generation_above_former_members(known)),
            );
        }
        if revoked.is_empty() {
            return Err(Failure::NotFound(format!(
                "no valid credential or node named {name}; see `quorate access list`"
            )));
        }
        if is_repeated {
            output::remark(&format!(
                "{name} was already revoked; revoking any reissued credentials."
            ));
        }
        Ok(revoked)
    }

    /// Rejects a name that is invalid or belongs to a token. An unknown name only causes a warning,
    /// because the access table may have been overwritten.
    async fn check_certificate(&self, client: &Client) -> Result<(), Failure> {
        let name = &self.name;
        AccessTable::check_name(name).map_err(Failure::Usage)?;
        let warning = match self.access_table_revocations(client).await {
            Ok(found) if found.client(name) > 0 => return Ok(()),
            Ok(found) if !found.is_empty() => {
                return Err(Failure::Usage(format!(
                    "{name} is a token, not a certificate; use --kind token"
                )));
            }
            Ok(_) => format!("certificate not found: {name}; check the spelling"),
            Err(_) => {
                format!("failed to read the access table; any token named {name} remains valid")
            }
        };
        output::remark(&format!("Warning: {warning}."));
        Ok(())
    }

    /// Returns the revocations for all access table entries with this name. Entries already marked
    /// as revoked are included, so that rerunning the command completes an interrupted revocation.
    async fn access_table_revocations(&self, client: &Client) -> Result<Revocations, Failure> {
        let client = client.for_commands();
        let mut found = access::read_table(&client).await;
        if found.is_err() {
            output::remark(
                "Quorum unavailable: reading from one replica, which may be missing recent \
                 credentials.",
            );
            found = access::read_table_with_quorum(&client, Quorum::Count(1)).await;
        }
        let (table, _) = found.map_err(|error| {
            Failure::new(format!(
                "failed to read the access table: {error}; use --kind to revoke a certificate or \
                 node"
            ))
        })?;
        Ok(table.build_revocation_list(&self.name))
    }

    /// Returns the ids of all current, former and enrolled nodes with this name. A machine requires
    /// its prefix, because a revocation is permanent and a credential may have the same name.
    fn matching_node_ids(
        &self,
        known: &NodeLayoutStatus,
        running: &[NonMember],
    ) -> Result<BTreeSet<NodeId>, Failure> {
        let file = self.cluster.file()?;
        let enrolled = quorate_server::enrolled_nodes(file.parent().unwrap_or(Path::new("")));
        // Ignore errors, because the operator may lack permission to read the CA directory.
        let enrolled = enrolled.unwrap_or_default();
        let past = known.history.iter().rev().flat_map(|past| &past.nodes);
        let members = known.live.all().rev().flat_map(Layout::nodes).chain(past);
        let mut specs: Vec<NodeSpec> = members.chain(&enrolled).cloned().collect();
        // Keep the latest description of each node, which may have moved to another machine.
        specs.sort_by_key(|node| node.id);
        specs.dedup_by_key(|node| node.id);
        if let Some(machine) = self.name.strip_prefix(MACHINE_PREFIX) {
            let on_machine = specs.iter().filter(|node| node.machine_name() == machine);
            return Ok(on_machine.map(|node| node.id).collect());
        }
        remark_if_ambiguous(&specs, &self.name);
        let recorded = specs.iter().map(|node| (node.id, &node.name));
        let all = recorded.chain(running.iter().map(|node| (node.id, &node.name)));
        let named = all.filter(|(_, name)| **name == self.name);
        Ok(named.map(|(id, _)| id).collect())
    }
}

fn non_member_spec(node: &NonMember) -> NodeSpec {
    NodeSpec {
        id: node.id,
        name: node.name.clone(),
        region: String::new(),
        zone: String::new(),
        weight: 1,
        quic: node.quic.clone(),
        http: node.http.clone(),
        machine: None,
    }
}
