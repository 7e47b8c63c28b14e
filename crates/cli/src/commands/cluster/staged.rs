//! Staged topology changes. They are stored in the cluster itself, in its reserved bucket, so that
//! every operator sees the same ones.
//!
//! There is one key for each node and each keyspace, so operators who stage changes of different
//! ones do not conflict. A later change with the same key replaces the earlier one, or adds to it
//! if both change settings. Staged changes have no effect until they are applied.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_client::{Client, Context, Object};
use quorate_protocol::{CLUSTER_BUCKET as BUCKET, KnownLayouts, NamedKeyspace, Quorum};
use quorate_report::{STAGED_KEYSPACE_PREFIX, STAGED_PREFIX, StagedChange, apply_staged};
use quorate_ring::{Layout, NodeSpec};
use quorate_server::check_reachable;

use super::keyspace_plan::impossible_quorum;
use super::machines::named_now;
use super::outage::staging_failure;
use super::plan::next_layout;
use crate::commands::bucket::all_buckets;
use crate::failure::Failure;
use crate::options::ClusterArgs;

/// Changes that are given as arguments instead of being staged. They are needed if too many nodes
/// are lost: staged changes are stored in the cluster, and could then be neither read nor written.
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

    /// The changes that were given, if any.
    pub(super) fn changes(&self, known: &KnownLayouts) -> Result<Option<StagedChanges>, Failure> {
        let mut staged = StagedChanges::default();
        let leaving = self.leave.iter().map(|name| (name, false));
        for (name, dead) in leaving.chain(self.dead.iter().map(|name| (name, true))) {
            let nodes = named_now(known, known.live.newest().nodes(), name);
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
            staged
                .changes
                .extend(read_nodes(path)?.into_iter().map(join));
        }
        Ok((!staged.changes.is_empty()).then_some(staged))
    }

    /// The same changes as command-line arguments, with a space before each.
    pub(super) fn describe(&self) -> String {
        let dead = self.dead.iter().map(|name| format!(" --dead {name}"));
        let leave = self.leave.iter().map(|name| format!(" --leave {name}"));
        let join = self.join.iter();
        let join = join.map(|path| format!(" --join {}", path.display()));
        dead.chain(leave).chain(join).collect()
    }
}

/// The change with which a node joins, and the node's name.
pub(super) fn join(node: NodeSpec) -> (String, StagedChange) {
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
    let files = [format!("{name}/node.json"), format!("{name}.json")];
    let mut candidates = files.iter().map(|file| config.with_file_name(file));
    candidates.find(|file| file.is_file()).ok_or_else(|| {
        Failure::NotFound(format!(
            "node or machine not found: no {} next to {}; run `quorate enroll`, and pass the JSON \
             file that it writes",
            files.join(" or "),
            config.display()
        ))
    })
}

/// Reads the description of a node, or those of all nodes of a machine. Returns at least one.
pub(super) fn read_nodes(path: &Path) -> Result<Vec<NodeSpec>, Failure> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| Failure::io(format!("read {}", path.display()), &error))?;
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

/// All staged changes, by the names of the nodes and keyspaces.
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

    /// Fails if an alteration is staged for a keyspace that no longer has buckets.
    pub(super) fn check_keyspaces_exist(&self, sets: &[NamedKeyspace]) -> Result<(), Failure> {
        for (name, change) in &self.changes {
            if let StagedChange::Alter(alteration) = change
                && !sets.iter().any(|named| named.keyspace == alteration.set)
            {
                let name = name.strip_prefix(STAGED_KEYSPACE_PREFIX).unwrap_or(name);
                return Err(Failure::new(format!(
                    "cannot apply staged change: keyspace {name} no longer has buckets; run \
                     `quorate cluster revert {name}`"
                )));
            }
        }
        Ok(())
    }

    /// The nodes that are staged to join.
    pub(super) fn joining(self) -> impl Iterator<Item = NodeSpec> {
        self.changes
            .into_values()
            .filter_map(|change| match change {
                StagedChange::Join { node } => Some(node),
                _ => None,
            })
    }

    /// Adds the change that was found for a node. Fails if it is not valid, or if there are
    /// several.
    fn insert(&mut self, name: String, found: Object) -> Result<(), Failure> {
        let argument = name.strip_prefix(STAGED_KEYSPACE_PREFIX).unwrap_or(&name);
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

    /// Stages changes, if they result in a valid layout together with the changes that are staged
    /// already. Returns the staged changes of these nodes, and descriptions of the changes that
    /// they replaced.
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
        let next = next_layout(current, &apply).await;
        let next = next.map_err(|error| {
            Failure::new(format!("invalid layout: {error}; nothing was staged"))
        })?;
        for (_, change) in &merged {
            if !override_buckets && let StagedChange::Alter(alteration) = change {
                let buckets = all_buckets(client).await?;
                if let Some(why) = impossible_quorum(&alteration.set, &next, &buckets) {
                    return Err(Failure::new(format!(
                        "{why} (nothing was staged); lower the quorum first, or use \
                         --override-buckets"
                    )));
                }
            }
        }
        for (at, (name, change)) in merged.iter().enumerate() {
            let json = serde_json::to_vec(change).map_err(Failure::new)?;
            let put = client
                .bucket(BUCKET)
                .put(format!("{STAGED_PREFIX}{name}"), json)
                .content_type("application/json")
                .w(Quorum::Majority)
                .context(staged.contexts.get(name).cloned());
            put.await.map_err(|error| match at {
                0 => Failure::of_request(&error),
                _ => Failure::new(format!(
                    "staged {at} of {} changes, failed at '{name} {}': {error}; retry, or run \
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
        let Some(found) = before.map_err(|error| Failure::of_request(&error))? else {
            return Ok(false);
        };
        let delete = client
            .bucket(BUCKET)
            .delete(&key)
            .context(found.context)
            .w(Quorum::Majority);
        delete.await.map_err(|error| Failure::of_request(&error))?;
        Ok(true)
    }

    /// The names of all staged changes, valid or not.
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

    /// Removes these changes from the staged ones, because they were applied. Changes that were
    /// staged in the meantime stay.
    pub(super) async fn remove_applied(self, client: &Client) -> Result<(), Failure> {
        let client = &client.for_commands();
        for (name, context) in self.contexts {
            let key = format!("{STAGED_PREFIX}{name}");
            let delete = client
                .bucket(BUCKET)
                .delete(&key)
                .context(context)
                .w(Quorum::Majority);
            delete.await.map_err(|error| Failure::of_request(&error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_report::StagedAlteration;

    use super::*;
    use crate::commands::keyspace::tests::shop;

    #[test]
    fn an_alteration_of_a_set_without_buckets_must_be_reverted() {
        let change = StagedChange::Alter(StagedAlteration {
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
