//! Staged topology changes. They are stored in the cluster itself, in its reserved bucket, so that
//! every operator sees the same ones.
//!
//! Each node and each keyspace has its own key, so operators who stage unrelated changes do not
//! conflict. A later change with the same key replaces the earlier one, except that two changes to
//! settings are merged. Staged changes have no effect until they are applied.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_client::{Client, Context, Object};
use quorate_protocol::{
    CLUSTER_BUCKET as BUCKET, NamedKeyspace, NodeLayoutStatus, Quorum, read_text, shell_word,
};
use quorate_report::{STAGED_KEYSPACE_PREFIX, STAGED_PREFIX, StagedChange, apply_staged};
use quorate_ring::{Layout, NodeSpec};
use quorate_server::check_reachable;

use super::keyspace_plan::describe_impossible_quorum;
use super::machines::{MACHINE_PREFIX, current_nodes_named, remark_if_ambiguous, without_members};
use super::outage::staging_failure;
use super::plan::next_layout;
use crate::commands::bucket::all_buckets;
use crate::failure::Failure;
use crate::options::ClusterArgs;

/// Layout changes passed as arguments instead of being staged. Staged changes are stored in the
/// cluster, so they are unavailable when too many nodes are lost.
#[derive(Default, clap::Args)]
pub(super) struct DirectChangeArgs {
    /// Remove a node or a machine that is permanently lost (repeatable). Staged changes are ignored
    #[arg(long, value_name = "NODE")]
    dead: Vec<String>,

    /// Remove a running node or machine, as with `leave` (repeatable). Staged changes are ignored
    #[arg(long, value_name = "NODE")]
    leave: Vec<String>,

    /// Add a node or a machine, as with `join` (repeatable). Staged changes are ignored
    #[arg(long, value_name = "NAME|FILE")]
    join: Vec<PathBuf>,
}

impl DirectChangeArgs {
    /// Replaces the names of joining nodes with their description files.
    pub(super) fn resolve_names(&mut self, cluster: &ClusterArgs) -> Result<(), Failure> {
        for node in &mut self.join {
            *node = description_file(node, cluster)?;
        }
        Ok(())
    }

    /// Returns the changes passed as arguments, or `None` if there are none.
    pub(super) fn changes(
        &self,
        known: &NodeLayoutStatus,
    ) -> Result<Option<StagedChanges>, Failure> {
        let mut staged = StagedChanges::default();
        let leaving = self.leave.iter().map(|name| (name, false));
        for (name, dead) in leaving.chain(self.dead.iter().map(|name| (name, true))) {
            remark_if_ambiguous(known.live.newest().nodes(), name);
            let nodes = current_nodes_named(known, known.live.newest().nodes(), name);
            if nodes.is_empty() {
                return Err(Failure::NotFound(format!(
                    "node or machine not found: {name}"
                )));
            }
            for node in nodes {
                let change = StagedChange::Leave { dead };
                staged.changes.insert(node.name.clone(), change);
            }
        }
        for path in &self.join {
            let nodes = without_members(read_nodes(path)?, known.live.newest());
            staged.changes.extend(nodes.into_iter().map(join_change));
        }
        Ok((!staged.changes.is_empty()).then_some(staged))
    }

    /// Formats the changes as command-line arguments, each preceded by a space.
    pub(super) fn to_command_line(&self) -> String {
        let dead = self
            .dead
            .iter()
            .map(|name| format!(" --dead {}", shell_word(name)));
        let leave = self
            .leave
            .iter()
            .map(|name| format!(" --leave {}", shell_word(name)));
        let join = self
            .join
            .iter()
            .map(|path| format!(" --join {}", shell_word(&path.to_string_lossy())));
        dead.chain(leave).chain(join).collect()
    }
}

/// Returns the staged change that adds `node`, paired with the node's name.
pub(super) fn join_change(node: NodeSpec) -> (String, StagedChange) {
    (node.name.clone(), StagedChange::Join { node })
}

/// Resolves a node or machine name to its description file next to client.toml. Returns a file
/// path unchanged.
pub(super) fn description_file(node: &Path, cluster: &ClusterArgs) -> Result<PathBuf, Failure> {
    let name = node.to_string_lossy();
    if name.contains('/') || name.ends_with(".json") || node.is_file() {
        return Ok(node.to_owned());
    }
    let config = cluster.file()?;
    let files = match name.strip_prefix(MACHINE_PREFIX) {
        Some(machine) => [format!("{machine}.json"), format!("{machine}/node.json")],
        None => [format!("{name}/node.json"), format!("{name}.json")],
    };
    let mut candidates = files.iter().map(|file| config.with_file_name(file));
    candidates.find(|file| file.is_file()).ok_or_else(|| {
        Failure::NotFound(format!(
            "node or machine not found: no {} next to {}; pass the JSON file generated by \
             `quorate enroll`",
            files.join(" or "),
            config.display()
        ))
    })
}

/// Reads a node or machine description file. The result is never empty.
pub(super) fn read_nodes(path: &Path) -> Result<Vec<NodeSpec>, Failure> {
    let text =
        read_text(path).map_err(|error| Failure::io(format!("read {}", path.display()), &error))?;
    let nodes = match serde_json::from_str::<Vec<NodeSpec>>(&text) {
        Ok(nodes) if !nodes.is_empty() => Ok(nodes),
        _ => serde_json::from_str(&text).map(|node| vec![node]),
    };
    let nodes = nodes.map_err(|error| {
        Failure::new(format!(
            "invalid node description {}: {error}; pass the node.json or MACHINE.json generated \
             by `quorate enroll`",
            path.display()
        ))
    })?;
    for address in nodes.iter().flat_map(|node| [&node.quic, &node.http]) {
        check_reachable(address)
            .map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
    }
    Ok(nodes)
}

/// All staged changes, keyed by node or keyspace name.
#[derive(Debug, Default)]
pub(super) struct StagedChanges {
    pub(super) changes: BTreeMap<String, StagedChange>,
    /// The causal context of each staged change, which is needed to replace or delete it.
    contexts: BTreeMap<String, Context>,
}

impl StagedChanges {
    /// Reads all staged changes.
    pub(super) async fn read(client: &Client) -> Result<StagedChanges, Failure> {
        let client = &client.for_commands();
        let mut staged = StagedChanges::default();
        for name in StagedChanges::names(client).await? {
            let key = format!("{STAGED_PREFIX}{name}");
            match client.bucket(BUCKET).get(&key).r(Quorum::Majority).await {
                Ok(None) => {}
                Ok(Some(found)) => staged.insert(name, found)?,
                Err(error) => return Err(staging_failure(client, error).await),
            }
        }
        Ok(staged)
    }

    /// Fails if a replication change is staged for a keyspace that no longer has buckets.
    pub(super) fn check_keyspaces_exist(&self, keyspaces: &[NamedKeyspace]) -> Result<(), Failure> {
        for (name, change) in &self.changes {
            if let StagedChange::Alter(alteration) = change
                && !keyspaces
                    .iter()
                    .any(|named| named.keyspace == alteration.set)
            {
                let name = name.strip_prefix(STAGED_KEYSPACE_PREFIX).unwrap_or(name);
                return Err(Failure::new(format!(
                    "cannot apply staged change: keyspace {name} no longer has buckets; run \
                     `quorate cluster revert {}`",
                    shell_word(name)
                )));
            }
        }
        Ok(())
    }

    /// Returns the nodes that are staged to join.
    pub(super) fn joining(self) -> impl Iterator<Item = NodeSpec> {
        self.changes
            .into_values()
            .filter_map(|change| match change {
                StagedChange::Join { node } => Some(node),
                _ => None,
            })
    }

    /// Decodes and adds the staged change stored under `name`. Fails if it is invalid or has
    /// conflicting siblings.
    fn insert(&mut self, name: String, found: Object) -> Result<(), Failure> {
        let argument = shell_word(name.strip_prefix(STAGED_KEYSPACE_PREFIX).unwrap_or(&name));
        let mut changes = Vec::new();
        for sibling in &found.siblings {
            let change: StagedChange =
                serde_json::from_slice(&sibling.value.data).map_err(|error| {
                    Failure::new(format!(
                        "invalid staged change for {name}: {error}; run `quorate cluster revert \
                     {argument}`"
                    ))
                })?;
            changes.push(change);
        }
        self.contexts.insert(name.clone(), found.context);
        changes.dedup();
        let [change] = &changes[..] else {
            let all: Vec<String> = changes.iter().map(StagedChange::describe).collect();
            return Err(Failure::new(format!(
                "conflicting staged changes for {name} ({}); restage one, or discard both with \
                 `quorate cluster revert {argument}`",
                all.join("; ")
            )));
        };
        self.changes.insert(name, change.clone());
        Ok(())
    }

    /// Stages changes if, together with those already staged, they produce a valid layout. Returns
    /// the resulting change for each name, and descriptions of the changes that were replaced.
    pub(super) async fn stage(
        client: &Client,
        current: &Layout,
        changes: Vec<(String, StagedChange)>,
        override_buckets: bool,
    ) -> Result<(Vec<(String, StagedChange)>, Vec<String>), Failure> {
        let client = &client.for_commands();
        let mut staged = StagedChanges::read(client).await?;
        let mut replaced = Vec::new();
        let mut merged = Vec::new();
        for (name, change) in changes {
            let before = staged.changes.get(&name).cloned();
            let change = change.combine_with(before.as_ref());
            if let Some(before) =
                before.filter(|before| *before != change && !change.includes(before))
            {
                replaced.push(format!(
                    "replaces staged change: {name} {}",
                    before.describe()
                ));
            }
            staged.changes.insert(name.clone(), change.clone());
            merged.push((name, change));
        }
        let apply = apply_staged(&staged.changes, current).map_err(Failure::new)?;
        let next = next_layout(current, &apply).await.map_err(|error| {
            Failure::new(format!("invalid layout: {error}; nothing was staged"))
        })?;
        for (_, change) in &merged {
            if !override_buckets && let StagedChange::Alter(alteration) = change {
                let buckets = all_buckets(client).await?;
                if let Some(reason) = describe_impossible_quorum(&alteration.set, &next, &buckets) {
                    return Err(Failure::new(format!(
                        "{reason} (nothing was staged); lower the quorum first, or use \
                         --override-buckets"
                    )));
                }
            }
        }
        for (index, (name, change)) in merged.iter().enumerate() {
            let json = serde_json::to_vec(change).map_err(Failure::new)?;
            let put = client
                .bucket(BUCKET)
                .put(format!("{STAGED_PREFIX}{name}"), json)
                .content_type("application/json")
                .w(Quorum::Majority)
                .context(staged.contexts.get(name).cloned());
            put.await.map_err(|error| match index {
                0 => Failure::from_client_error(&error),
                _ => Failure::new(format!(
                    "staged {index} of {} changes, failed at '{name} {}': {error}; retry, or run \
                     `quorate cluster revert`",
                    merged.len(),
                    change.describe(),
                )),
            })?;
        }
        Ok((merged, replaced))
    }

    /// Removes the staged change with this name. Returns whether there was one.
    pub(super) async fn revert(client: &Client, name: &str) -> Result<bool, Failure> {
        let client = &client.for_commands();
        let key = format!("{STAGED_PREFIX}{name}");
        let before = client.bucket(BUCKET).get(&key).r(Quorum::Majority).await;
        let Some(found) = before.map_err(|error| Failure::from_client_error(&error))? else {
            return Ok(false);
        };
        let delete = client
            .bucket(BUCKET)
            .delete(&key)
            .context(found.context)
            .w(Quorum::Majority);
        delete
            .await
            .map_err(|error| Failure::from_client_error(&error))?;
        Ok(true)
    }

    /// Returns the names of all staged changes, including invalid ones.
    pub(super) async fn names(client: &Client) -> Result<Vec<String>, Failure> {
        let client = &client.for_commands();
        let bucket = client.bucket(BUCKET);
        let keys = bucket
            .keys()
            .prefix(STAGED_PREFIX)
            .r(Quorum::Majority)
            .await;
        let keys = match keys {
            Ok(keys) => keys,
            Err(error) => return Err(staging_failure(client, error).await),
        };
        let names = keys.iter().map(|key| key[STAGED_PREFIX.len()..].to_owned());
        Ok(names.collect())
    }

    /// Deletes these changes from the cluster after they were applied. Changes staged in the
    /// meantime are preserved.
    pub(super) async fn remove_applied(self, client: &Client) -> Result<(), Failure> {
        let client = &client.for_commands();
        for (name, context) in self.contexts {
            let key = format!("{STAGED_PREFIX}{name}");
            let delete = client
                .bucket(BUCKET)
                .delete(&key)
                .context(context)
                .w(Quorum::Majority);
            delete
                .await
                .map_err(|error| Failure::from_client_error(&error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_report::StagedKeyspaceChange;

    use super::*;
    use crate::commands::keyspace::tests::shop;

    #[test]
    fn altering_a_keyspace_without_buckets_must_be_reverted() {
        let change = StagedChange::Alter(StagedKeyspaceChange {
            set: shop(3).keyspace,
            n: Some(2),
            regions: None,
            all_regions: false,
            home: None,
        });
        let mut staged = StagedChanges::default();
        staged.changes.insert("keyspace shop".to_owned(), change);
        assert!(staged.check_keyspaces_exist(&[shop(3)]).is_ok());
        let error = staged.check_keyspaces_exist(&[]).unwrap_err().to_string();
        assert!(error.contains("`quorate cluster revert shop`"), "{error}");
    }
}
