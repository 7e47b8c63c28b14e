//! Makes the nodes of a machine look like one server.
//!
//! *Siblings* are nodes that share a process, a cluster and a machine name. The nodes of
//! `quorate dev` share only the first two, because each of them simulates a machine.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_ring::ClusterId;

use crate::config::ValidatedConfig;

/// The state that siblings share. It outlives the restart of any of them.
#[derive(Debug, Default)]
pub(crate) struct Machine {}

/// The machines of one process, by cluster and machine name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machines(Arc<Mutex<BTreeMap<(ClusterId, String), Arc<Machine>>>>);

impl Machines {
    /// Returns the machine of a node.
    pub(crate) fn of(&self, node: &ValidatedConfig) -> Arc<Machine> {
        let key = (node.layout.cluster(), node.own.machine_name().to_owned());
        let mut machines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(machines.entry(key).or_default())
    }
}
