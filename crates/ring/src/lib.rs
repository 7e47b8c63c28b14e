//! Consistent hashing with virtual nodes, as in the third strategy of the Dynamo paper (section
//! 6.2). Maps keys to fixed partitions, and partitions to nodes. A *layout* is one version of the
//! ring.
//!
//! The hash ring is divided into Q equal *partitions*. A [`Layout`] says which nodes hold each
//! partition. For every region it has an ordered list of distinct nodes, which are spread over the
//! region's zones. A node's load is proportional to its weight. The list and a bucket's
//! [`Keyspace`] give the [`PreferenceList`]: the primaries of a key, followed by every other
//! node as a fallback.
//!
//! A layout is an immutable value. It depends only on its inputs, and not on their order, so every
//! machine computes the same one. Layouts are numbered. When the cluster changes, [`Layout::next`]
//! makes a new layout that moves as few replicas as the balance allows. [`diff()`] lists what
//! moved. [`Layout::next_altered`] also changes the [`Replication`] of keyspaces.
//!
//! ```
//! use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec, Keyspace};
//!
//! let node = |id: u64| NodeSpec {
//!     id: NodeId(id),
//!     name: format!("node-{id}"),
//!     region: "eu".into(),
//!     zone: format!("eu-{id}"),
//!     weight: 1,
//!     quic: format!("10.0.0.{id}:7400"),
//!     http: format!("10.0.0.{id}:8080"),
//!     machine: None,
//! };
//! let level = 1;
//! let layout = Layout::first(ClusterId(7), LayoutSpec::new(level, (1..=4).map(node).collect()))?;
//!
//! let keyspace = Keyspace::new(3, None)?;
//! let preference = layout.preference(layout.partition_of("users", b"ada"), &keyspace);
//! assert_eq!(preference.primaries.len(), 3);
//! assert_eq!(preference.fallbacks.len(), 1);
//!
//! let grown = layout.next((1..=5).map(node).collect())?;
//! assert_eq!(grown.version(), 2);
//! let moved = quorate_ring::diff(&layout, &grown)?;
//! assert!(moved.replicas_moved() <= 256 * 3 / 5);
//! # Ok::<(), quorate_ring::LayoutError>(())
//! ```
//!
//! # How replicas are assigned
//!
//! Nodes may share a machine, but the replicas of a partition never do. Replicas are therefore
//! first assigned to machines, and each machine then divides its partitions among its nodes
//! (`machines`), so that a node shares them with about one node of each other machine (`divide`).
//!
//! Three modules each answer one question, for one region at a time. They treat each machine as a
//! single node:
//!
//! 1. `balance`: how many replicas does each node get? The zone rule comes first. Within it, the
//!    highest number of replicas per weight is made as small as possible, then the next highest,
//!    and so on.
//! 2. `assign`: which partitions does each node hold? A minimum-cost flow keeps as many replicas
//!    where they are as those shares permit.
//! 3. `arrange`: in which order are the nodes of a partition's list? Nodes that stay keep their
//!    order. New nodes are placed so that each prefix of the lists is balanced too.
//!
//! Two ideas come from Garage's layout computation (Mendes Oliveira Auvolat, "An algorithm for
//! geo-distributed and redundant storage in Garage", 2023): placement on distinct nodes and zones
//! is a flow problem, and minimising a cost keeps a new placement close to the old one. The shares
//! (lexicographic, not only the peak) and the balanced order are particular to this crate.

mod arrange;
mod assign;
mod balance;
mod diff;
mod divide;
mod error;
mod flow;
mod ids;
mod keyspace;
mod layout;
mod losses;
mod machines;
mod preference;
mod raw_layout;
mod reachability;
mod replication;
mod ring;
mod spec;

pub use diff::{Diff, PartitionMove, diff};
pub use error::LayoutError;
pub use ids::{ClusterId, KeyspaceId, NodeId, Partition};
pub use keyspace::{
    CLUSTER_KEYSPACE_NAME, DEFAULT_KEYSPACE_NAME, Keyspace, MAX_REPLICATION_FACTOR,
    is_user_keyspace_name,
};
pub use layout::{Layout, NodeLoad, key_hash};
pub use losses::PartitionLossCounts;
pub use preference::PreferenceList;
pub use reachability::MachineReachability;
pub use replication::{ALTERED_KEYSPACES_MAX, Replication, ReplicationChange};
pub use spec::{
    DEFAULT_PARTITIONS, DEFAULT_REPLICAS, LayoutSpec, MAX_NODES, MAX_PARTITIONS,
    MIN_PARTITIONS_PER_NODE, NodeSpec,
};
