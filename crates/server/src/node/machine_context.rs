//! What a machine gives to each of its nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use crate::observe::machine_log::LogHistory;
use crate::observe::metrics::FrontendStats;

/// The state of the process that a node reports or adds to. It outlives the node's restarts.
#[derive(Clone, Debug)]
pub(crate) struct MachineContext {
    /// The names of all nodes in the process. The list never changes, so a position identifies a
    /// node.
    pub(crate) node_names: Vec<String>,
    /// The reason of each failed node, by node name.
    pub(crate) failures: watch::Receiver<BTreeMap<String, String>>,
    /// What the nodes have logged.
    pub(crate) log_history: Arc<Mutex<LogHistory>>,
    /// The counters of the frontends on this node's thread.
    pub(crate) frontend_stats: Arc<FrontendStats>,
}
