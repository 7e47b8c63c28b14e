//! Dynamo's coordinator and replica as a sans-I/O state machine, in the style of `quinn-proto`: no
//! network, threads or clocks.
//!
//! A [`Node`] is a state machine. [`Node::handle`] takes one [`Input`] at a [`Time`] and appends
//! [`Output`]s. The *driver* executes the outputs, and reports the results as inputs. The driver is
//! a server with sockets, the simulator, or a cluster inside a test.
//!
//! The node calls only the storage directly. Reads return synchronously, whereas a commit only
//! queues a batch. Once the batch is on disk, the driver passes an [`Input::Durable`] to the node.
//!
//! # Terms
//!
//! A *layout* is one version of the ring. A *dot* is the unique id of a write: an actor and a
//! counter. A vnode's *clock* is a vector clock with gaps: the set of all dots that it has stored.
//! `docs/design/protocol.md` has the rules R1 to R20, and `docs/design/rationale.md` the reasons
//! for the design. Linearizable buckets add Multi-Paxos, with the rules L1 to L14 in
//! `docs/design/linearizable.md`.
//!
//! # Modules
//!
//! Each mechanism has a module, whose header says what belongs there. From bottom to top:
//!
//! - `api`, `config`, `feature_levels`, `time`, `host_stats`, `small_map`: inputs, outputs,
//!   configuration, feature levels, and basic types.
//! - `logging`: the macros and rules for log lines.
//! - `permissions`: what a node and a vnode may do in each lifecycle state.
//! - `cluster`: what a node knows of its cluster: layouts, buckets, latencies and clocks. Also the
//!   rules for quorums.
//! - `replica`: the data of this node: records, vnodes, Merkle trees, hints and Paxos acceptors.
//!   Only its module `rows` knows the column families and the keys of rows.
//! - `context`: the state that the following modules share, and helpers for it.
//! - `handoff`: sends hints to their targets.
//! - `gc`: garbage-collects tombstones, and prunes CRDTs.
//! - `repair`: checks missing values, and repairs corrupt records.
//! - `anti_entropy`: finds and merges the differences between replicas.
//! - `membership`: chooses new layouts, and bootstraps nodes.
//! - `schema`: synchronizes the bucket tables of all nodes.
//! - `coordinator`: handles client requests, from validation to the response. Its module
//!   `consensus` contains the Paxos proposers.
//! - `node`: dispatches each input to the other modules, and connects them.
//!
//! No module imports from one that comes later in this list. The modules from `handoff` to `schema`
//! do not import from each other either. A test checks this.

mod admission;
mod anti_entropy;
mod api;
mod cluster;
mod config;
mod context;
mod coordinator;
mod feature_levels;
mod gc;
mod handoff;
mod host_stats;
mod kinds;
mod logging;
mod membership;
mod node;
mod permissions;
mod repair;
mod replica;
mod schema;
mod small_map;
mod time;

pub use admission::{AdmissionController, AdmissionDecision, Permit, QueuedCall, RequestCost};
pub use api::{
    BucketRevision, BucketRoute, Caller, Event, Input, LocalReplicaEvent, Output, Overwrite,
    RecordCacheStats, RequestLogConfig, SlowRequest, StartCommand, WorkClass,
};
pub use config::{BucketDefaults, Config, DataLossCause, Limits};
pub use coordinator::request_log::reply_label;
#[doc(hidden)]
pub use feature_levels::{
    FEATURE_LEVELS, FeatureLevelSpec, FeatureLevels, TEST_FEATURE_LEVELS,
    newest as max_feature_level, unknown as unsupported_feature_level,
};
pub use host_stats::{HostStats, PeerLink};
pub use membership::next_layout::{LayoutJob, LayoutJobResult};
pub use node::{Inspector, Node};
#[cfg(feature = "fuzzing")]
pub use replica::fuzzing;
pub use small_map::SmallMap;
pub use time::Time;
