//! The replication of a keyspace in one layout, as `ALTER KEYSPACE` changes it in Cassandra.
//!
//! A keyspace id is part of stored keys, so it never changes. Instead, a layout has a table with a
//! row for each altered keyspace. A keyspace without a row has its initial replication.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::LayoutError;
use crate::ids::KeyspaceId;
use crate::keyspace::{Keyspace, normalize_regions};
use crate::layout::Layout;
use crate::spec::{self, NodeSpec};

/// The maximum number of keyspaces whose replication was ever changed. Each takes a row in every
/// layout.
pub const ALTERED_KEYSPACES_MAX: usize = 1024;

/// The replication settings of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The replication factor per region. A region with fewer machines has one replica per machine.
    pub n: u8,
    /// The regions. `None` means every region of the layout.
    pub regions: Option<Vec<String>>,
    /// The *home region*. Its primaries come first in each preference list, so it has the write
    /// owners. In a [`ReplicationChange`], `None` keeps the home region if the keyspace still
    /// covers it. In a layout, `None` means that none of the keyspace's regions has nodes.
    pub home: Option<String>,
}

impl Replication {
    /// Whether this region has replicas, or will get them once it has nodes.
    #[must_use]
    pub fn covers(&self, region: &str) -> bool {
        let named = self.regions.as_ref();
        named.is_none_or(|names| names.iter().any(|name| name == region))
    }
}

/// A change of the replication of one keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationChange {
    /// The keyspace to alter.
    pub keyspace: Keyspace,
    /// The keyspace's replication in the next layout.
    pub to: Replication,
}

/// A layout's regions, oldest first, and the replication settings of each altered keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicationTable {
    /// The regions that have nodes, the oldest first.
    pub(crate) regions: Vec<String>,
    pub(crate) rows: BTreeMap<KeyspaceId, Replication>,
}

impl ReplicationTable {
    /// Updates the table for these nodes, which must be sorted by id. New regions are appended in
    /// the order of their lowest node ids. If a keyspace's home region has left the cluster, the
    /// keyspace's oldest remaining region becomes its home region.
    pub(crate) fn for_nodes(mut self, nodes: &[NodeSpec]) -> Self {
        let mut regions: Vec<String> = Vec::new();
        let kept = self
            .regions
            .iter()
            .filter(|region| nodes.iter().any(|node| node.region == **region));
        for region in kept.chain(nodes.iter().map(|node| &node.region)) {
            if !regions.contains(region) {
                regions.push(region.clone());
            }
        }
        for row in self.rows.values_mut() {
            row.home = resolve_home_region(row, &regions);
        }
        self.regions = regions;
        self
    }

    /// The greatest `n` among the altered keyspaces that cover `region`, or 0.
    pub(crate) fn max_altered_replication_factor(&self, region: &str) -> u8 {
        let rows = self.rows.values().filter(|row| row.covers(region));
        rows.map(|row| row.n).max().unwrap_or(0)
    }

    /// Checks the bounds of the table, and sorts the regions of each row.
    pub(crate) fn normalize(mut self) -> Result<Self, LayoutError> {
        if self.rows.len() > ALTERED_KEYSPACES_MAX {
            return Err(LayoutError::TooManyAlteredKeyspaces);
        }
        for row in self.rows.values_mut() {
            spec::check_replication_factor(row.n)?;
            row.regions = normalize_regions(row.regions.take())?;
        }
        Ok(self)
    }
}

/// Returns the configured home region if the keyspace has replicas there, and otherwise the oldest
/// region with replicas.
fn resolve_home_region(replication: &Replication, regions_by_age: &[String]) -> Option<String> {
    let mut covered = regions_by_age.iter().filter(|r| replication.covers(r));
    let configured = covered
        .clone()
        .find(|region| Some(*region) == replication.home.as_ref());
    configured.or_else(|| covered.next()).cloned()
}

impl Layout {
    /// The replication of a keyspace in this layout, with its home region.
    #[must_use]
    pub fn replication(&self, keyspace: &Keyspace) -> Replication {
        let table = self.table();
        if !table.rows.is_empty()
            && let Some(row) = table.rows.get(&keyspace.id())
        {
            return row.clone();
        }
        let mut initial = Replication {
            n: keyspace.n,
            regions: keyspace.regions.clone(),
            home: None,
        };
        initial.home = resolve_home_region(&initial, &table.regions);
        initial
    }

    /// The keyspaces that this or an earlier layout has altered, each with its replication.
    #[must_use]
    pub fn altered_keyspaces(&self) -> &BTreeMap<KeyspaceId, Replication> {
        &self.table().rows
    }

    /// The regions that have nodes, in the order in which they joined the cluster. Regions that
    /// joined together are in the order of their lowest node ids.
    #[must_use]
    pub fn regions_by_age(&self) -> &[String] {
        &self.table().regions
    }

    /// Returns the replication table for the next layout, which has these nodes.
    pub(crate) fn next_replication_table(
        &self,
        nodes: &[NodeSpec],
        alterations: &[ReplicationChange],
    ) -> Result<ReplicationTable, LayoutError> {
        let mut table = self.table().clone();
        for ReplicationChange { keyspace, to } in alterations {
            let before = self.replication(keyspace);
            let row = Replication {
                n: to.n,
                regions: normalize_regions(to.regions.clone())?,
                home: to.home.clone().or_else(|| before.home.clone()),
            };
            validate_replication_change(keyspace, &before, to, nodes)?;
            table.rows.insert(keyspace.id(), row);
        }
        Ok(table.normalize()?.for_nodes(nodes))
    }
}

/// Validates the new replication `to` of a keyspace against these nodes. A replication factor or
/// region that is unchanged from `before` is accepted even if nodes have left since.
fn validate_replication_change(
    keyspace: &Keyspace,
    before: &Replication,
    to: &Replication,
    nodes: &[NodeSpec],
) -> Result<(), LayoutError> {
    spec::check_replication_factor(to.n)?;
    if keyspace.is_system_keyspace() {
        return Err(LayoutError::ClusterKeyspaceAltered);
    }
    if keyspace.is_linearizable && to.regions.is_none() {
        return Err(LayoutError::LinearizableInAllRegions);
    }
    let machines = crate::machines::group_by_region(nodes);
    let added = to
        .regions
        .iter()
        .flatten()
        .filter(|region| !before.regions.iter().flatten().any(|old| old == *region));
    if let Some(missing) = added
        .chain(&to.home)
        .find(|region| !machines.contains_key(region.as_str()))
    {
        return Err(LayoutError::UnknownRegion {
            region: crate::error::excerpt(missing),
            known: machines.keys().map(|name| (*name).to_owned()).collect(),
        });
    }
    if let Some(home) = to.home.as_ref().filter(|home| !to.covers(home)) {
        return Err(LayoutError::HomeWithoutReplicas(home.clone()));
    }
    for (region, machines) in machines {
        if to.n > before.n && to.covers(region) && usize::from(to.n) > machines.len() {
            return Err(LayoutError::TooFewMachines {
                n: to.n,
                region: region.to_owned(),
                machines: machines.len(),
            });
        }
    }
    Ok(())
}
