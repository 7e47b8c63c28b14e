//! Describes a keyspace in a given layout, for command output.

use std::collections::BTreeMap;

use quorate_protocol::{BucketDescription, CLUSTER_BUCKET, Consistency, NamedKeyspace};
use quorate_ring::{KeyspaceId, Layout, Replication};
use serde::Serialize;

/// A keyspace with its replication and its buckets.
#[derive(Debug, Serialize)]
pub(crate) struct KeyspaceDescription {
    pub(crate) name: String,
    pub(crate) id: KeyspaceId,
    #[serde(flatten)]
    pub(crate) replication: Replication,
    pub(crate) consistency: Consistency,
    pub(crate) replicas: RegionReplicaCounts,
    /// The keyspace's buckets, whether created explicitly or by a write.
    pub(crate) buckets: Vec<String>,
}

impl KeyspaceDescription {
    /// Describes a keyspace. `buckets` lists all buckets in the cluster.
    pub(crate) fn new(
        named: &NamedKeyspace,
        layout: &Layout,
        buckets: &[BucketDescription],
    ) -> Self {
        let id = named.keyspace.id();
        let replication = layout.replication(&named.keyspace);
        let own_buckets = buckets.iter().filter(|bucket| bucket.keyspace_id == id);
        KeyspaceDescription {
            name: named.name.clone(),
            id,
            replicas: RegionReplicaCounts::new(&replication, layout),
            replication,
            consistency: if named.keyspace.is_linearizable {
                Consistency::Linearizable
            } else {
                Consistency::Eventual
            },
            buckets: if named.keyspace.is_system_keyspace() {
                vec![CLUSTER_BUCKET.to_owned()]
            } else {
                own_buckets.map(|bucket| bucket.name.clone()).collect()
            },
        }
    }

    /// Formats the replication settings. For a keyspace that replicates to all regions, lists the
    /// current ones.
    pub(crate) fn replication_text(&self) -> String {
        if self.replication.regions.is_some() {
            return replication_text(&self.replication);
        }
        format!(
            "n={} in {} (all regions, home {})",
            self.replication.n,
            self.replicas.regions().join(","),
            self.replication.home.as_deref().unwrap_or("none")
        )
    }

    /// Formats the replication factor, noting regions with too few machines for it: `5 (3 in us)`.
    pub(crate) fn n_text(&self) -> String {
        let n = usize::from(self.replication.n);
        let fewer: Vec<_> = self
            .replicas
            .0
            .iter()
            .filter(|(_, count)| **count < n)
            .map(|(region, count)| format!("{count} in {region}"))
            .collect();
        if fewer.is_empty() {
            n.to_string()
        } else {
            format!("{n} ({})", fewer.join(", "))
        }
    }
}

/// The replica count per region, omitting regions without replicas.
#[derive(Debug, Serialize)]
pub(crate) struct RegionReplicaCounts(pub(crate) BTreeMap<String, usize>);

impl RegionReplicaCounts {
    pub(crate) fn new(replication: &Replication, layout: &Layout) -> Self {
        let n = usize::from(replication.n);
        let regions = layout.regions().filter(|region| replication.covers(region));
        let counts = regions.map(|region| (region.to_owned(), layout.machines(region).min(n)));
        RegionReplicaCounts(counts.collect())
    }

    pub(crate) fn regions(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    pub(crate) fn total(&self) -> usize {
        self.0.values().sum()
    }

    /// Formats the size of a majority quorum, such as `4 of 6`.
    pub(crate) fn quorum_text(&self) -> String {
        format!("{} of {}", self.total() / 2 + 1, self.total())
    }

    /// For a multi-region keyspace, names the regions whose failure would lose the majority, and
    /// suggests a remedy. The text is meant to follow the word "unavailable".
    pub(crate) fn needed_regions_text(&self) -> Option<String> {
        let mut needed = self.regions();
        needed.retain(|region| 2 * self.0[*region] >= self.total());
        (self.0.len() > 1 && !needed.is_empty()).then(|| {
            format!(
                "if region {} fails (quorum loss). Use three or more regions to tolerate a \
                 region failure",
                needed.join(" or ")
            )
        })
    }
}

/// Formats regions in the syntax of `--regions`, or as `all`.
pub(crate) fn regions_text(regions: Option<&[String]>) -> String {
    regions.map_or_else(|| "all".to_owned(), |names| names.join(","))
}

/// Formats replication settings, such as `n=3 in eu,us (home eu)`.
pub(crate) fn replication_text(replication: &Replication) -> String {
    let regions = replication.regions.as_ref().map(|names| names.join(","));
    format!(
        "n={} in {} (home {})",
        replication.n,
        regions.as_deref().unwrap_or("all regions"),
        replication.home.as_deref().unwrap_or("none")
    )
}
