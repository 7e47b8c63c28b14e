//! An operator who often asks for the cluster status. Every running node must answer, regardless of
//! other failures. The operator also asks for the layouts and buckets, and for repairs.

use quorate_protocol::ClusterStatus;

use super::*;

/// One in this many requests asks for a repair. Repairs are rare, because they start an exchange at
/// once, which hides earlier failures.
const REPAIR_ONE_IN: u64 = 16;

impl World {
    /// Asks a random node for the cluster status, or sometimes for something else.
    pub(super) fn ask_status(&mut self) {
        if self.healing {
            return;
        }
        self.schedule(STATUS_US, Event::AskStatus);
        let node = self.rng.random_range(0..self.hosts.len());
        let partition =
            (self.sequence / REPAIR_ONE_IN % u64::from(self.settled_layout.partitions())) as u16;
        let request = match self.sequence % REPAIR_ONE_IN {
            1 => Request::Repair(Repair { partition }),
            2 => Request::Describe,
            3 => Request::Buckets,
            4 => Request::Layouts,
            _ => Request::Status,
        };
        self.send_own_request(0, node, request);
    }

    /// Checks that the status lists every node once, either with its status or as silent. The asked
    /// node must be listed with its status.
    pub(super) fn check_status(&mut self, asked: usize, status: &ClusterStatus) {
        let answered = status.nodes.iter().map(|node| node.name.clone());
        let mut all: Vec<String> = answered.chain(status.silent.iter().cloned()).collect();
        all.sort();
        let layout = self.settled_layout.nodes().iter();
        let mut expected: Vec<String> = layout.map(|node| node.name.clone()).collect();
        expected.sort();
        let own = status.nodes.iter().any(|node| node.id == asked as u64);
        // While the layout changes, nodes may use different layouts, so their lists differ. A node
        // that is in no layout still lists itself.
        let differs = all != expected && !self.profile.changes;
        if differs || !own {
            self.violations.push(format!(
                "node {asked} did not list exactly the nodes that exist: {status:?}"
            ));
        }
    }
}
