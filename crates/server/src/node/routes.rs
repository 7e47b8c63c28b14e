//! A node's snapshot of which node of its machine has which key.
//!
//! The snapshot is only a hint. After a wrong guess, the other node forwards the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_node::{BucketRevision, BucketRoute, Node};
use quorate_ring::{Keyspace, Layout, NodeSpec, Partition};

/// The routes of one node's frontends.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// `None` until the first update.
    partitions: Option<Arc<PartitionRoutes>>,
    buckets: BTreeMap<String, BucketRoute>,
    /// The digest of the bucket table from which `buckets` was taken.
    bucket_table: u128,
    /// The timeout of requests that specify none.
    pub(crate) default_timeout: Duration,
}

#[derive(Debug)]
struct PartitionRoutes {
    layout: Layout,
    /// For each partition, the position in the process of the machine's first node in
    /// the preference list. `None` if that is this node, or a node of another process.
    positions: Vec<Option<usize>>,
    /// Whether any partition has a position.
    has_colocated: bool,
}

/// The colocated node for a key.
pub(crate) struct Route {
    /// The node's position in the process.
    pub(crate) position: usize,
    /// The revision of the bucket's entry that the node must have.
    pub(crate) revision: BucketRevision,
}

impl Routes {
    /// Returns the routes of `node`, or `None` if these are still current. `process` has the names
    /// of all nodes in the process.
    pub(crate) fn updated(
        &self,
        node: &Node,
        own: &NodeSpec,
        process: &[String],
    ) -> Option<Routes> {
        let layout = node.described_layout();
        let bucket_table = node.bucket_table_digest();
        let current = self
            .partitions
            .as_ref()
            .filter(|partitions| partitions.layout.version() == layout.version());
        let partitions = match current {
            Some(_) if self.bucket_table == bucket_table => return None,
            Some(partitions) => Arc::clone(partitions),
            None => Arc::new(PartitionRoutes::new(layout, own, process)),
        };
        let mut buckets = BTreeMap::new();
        if partitions.has_colocated {
            buckets = node.bucket_routes();
        }
        Some(Routes {
            partitions: Some(partitions),
            buckets,
            bucket_table,
            default_timeout: node.default_timeout(),
        })
    }

    /// Whether some keys belong to a colocated node.
    pub(crate) fn has_colocated(&self) -> bool {
        self.partitions.as_ref().is_some_and(|p| p.has_colocated)
    }

    /// Returns the colocated node for a key, or `None` if this node should coordinate it.
    pub(crate) fn find(&self, bucket: &str, key: &str) -> Option<Route> {
        let partitions = self.partitions.as_ref().filter(|p| p.has_colocated)?;
        let partition = match self.buckets.get(bucket) {
            Some(route) => {
                let (name, group) = route.grouping.partition_key(bucket, key);
                partitions.layout.partition_of(name, &group)
            }
            None => partitions.layout.partition_of(bucket, key.as_bytes()),
        };
        Some(Route {
            position: partitions.positions[usize::from(partition.0)]?,
            revision: self.revision(bucket),
        })
    }

    /// The revision of a bucket's entry.
    pub(crate) fn revision(&self, bucket: &str) -> BucketRevision {
        self.buckets
            .get(bucket)
            .map(|route| route.revision)
            .unwrap_or_default()
    }
}

impl PartitionRoutes {
    fn new(layout: &Layout, own: &NodeSpec, process: &[String]) -> PartitionRoutes {
        // The node's files keep the machine name from before a `cluster relocate`.
        let own = layout.node(own.id).unwrap_or(own);
        let on_machine: BTreeMap<_, _> = layout
            .nodes()
            .iter()
            .filter(|node| node.machine_name() == own.machine_name())
            .map(|node| {
                if node.id == own.id {
                    return (node.id, None);
                }
                (node.id, process.iter().position(|name| *name == node.name))
            })
            .collect();
        // Within a region, the order of a preference list is the same for every keyspace.
        let keyspace = Keyspace::system_keyspace(1).expect("replication factor 1 is valid");
        let first_on_machine = |partition| {
            let list = layout.preference(Partition(partition), &keyspace);
            let mut nodes = list.primaries.iter().chain(&list.fallbacks);
            *nodes.find_map(|node| on_machine.get(node))?
        };
        let has_colocated = on_machine.values().any(Option::is_some);
        let partitions = if has_colocated {
            layout.partitions()
        } else {
            0
        };
        PartitionRoutes {
            layout: layout.clone(),
            positions: (0..partitions).map(first_on_machine).collect(),
            has_colocated,
        }
    }
}
