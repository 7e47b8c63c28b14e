//! A keyspace in one layout, as commands show it.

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
    /// The buckets that were created or written to.
    pub(crate) buckets: Vec<String>,
}

impl KeyspaceDescription {
    /// Describes a keyspace. `buckets` has all buckets of the cluster.
    pub(crate) fn new(
        named: &NamedKeyspace,
        layout: &Layout,
        buckets: &[BucketDescription],
    ) -> Self {
        let (id, replication) = (named.keyspace.id(), layout.replication(&named.keyspace));
        let of_set = buckets.iter().filter(|bucket| bucket.keyspace_id == id);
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
            buckets: if named.keyspace.is_of_cluster() {
                vec![CLUSTER_BUCKET.to_owned()]
            } else {
                of_set.map(|bucket| bucket.name.clone()).collect()
            },
        }
    }

    /// The replication in words. A keyspace without a list of regions names its present regions.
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

    /// `n`, with the regions that have too few machines for it, such as `5 (3 in us)`.
    pub(crate) fn n_text(&self) -> String {
        let n = usize::from(self.replication.n);
        let fewer = self.replicas.0.iter().filter(|(_, count)| **count < n);
        let fewer = Vec::from_iter(fewer.map(|(region, count)| format!("{count} in {region}")));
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
        let copies = regions.map(|region| (region.to_owned(), layout.machines(region).min(n)));
        RegionReplicaCounts(copies.collect())
    }

    pub(crate) fn regions(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    pub(crate) fn total(&self) -> usize {
        self.0.values().sum()
    }

    /// The size of `quorum`, such as `4 of 6`.
    pub(crate) fn quorum_text(&self) -> String {
        format!("{} of {}", self.total() / 2 + 1, self.total())
    }

    /// If there are several regions, names those without which no majority is left, and gives the
    /// remedy. The text follows the word "unavailable".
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

/// The regions as `--regions` takes them, or `all`.
pub(crate) fn regions_text(regions: Option<&[String]>) -> String {
    regions.map_or_else(|| "all".to_owned(), |names| names.join(","))
}

/// A replication in words, such as `n=3 in eu,us (home eu)`.
pub(crate) fn replication_text(replication: &Replication) -> String {
    let regions = replication.regions.as_ref().map(|names| names.join(","));
    format!(
        "n={} in {} (home {})",
        replication.n,
        regions.as_deref().unwrap_or("all regions"),
        replication.home.as_deref().unwrap_or("none")
    )
}
