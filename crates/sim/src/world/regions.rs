//! Multi-region clusters: WAN latency and data residency.

use quorate_protocol::{BucketId, BucketKind};

use quorate_protocol::KeyRecord;

use super::*;
use crate::types::KINDS;

/// The regions of a cluster that has more than one. The nodes are distributed over them evenly.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// The region to which the buckets with CRDTs are restricted, if there is more than one.
pub(super) const HOME: &str = REGIONS[0];

/// The region of a node.
pub(super) fn region_of(node: usize, regions: usize) -> &'static str {
    match regions {
        1 => "here",
        _ => REGIONS[node % regions],
    }
}

/// Draws the number of machines in each region. In half of the seeds, each node has its own. These
/// seeds run as if nodes could not share machines.
pub(super) fn draw_machines(seed: u64, profile: &Profile, nodes: usize) -> usize {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    rng.set_stream(2);
    let most = (nodes + profile.spares).div_ceil(profile.regions);
    if rng.random_bool(0.5) {
        most
    } else {
        rng.random_range(usize::from(profile.copies)..=most)
    }
}

/// The first node on the machine of this node. All nodes of a machine are in the same region.
fn first_on_machine(node: usize, regions: usize, machines: usize) -> usize {
    node % (regions * machines)
}

impl World {
    /// The description of a node of the simulated cluster.
    pub(super) fn spec(i: usize, weight: u32, regions: usize, machines: usize) -> NodeSpec {
        let first = first_on_machine(i, regions, machines);
        NodeSpec {
            id: NodeId(i as u64),
            name: format!("node-{i}"),
            region: region_of(i, regions).to_owned(),
            zone: format!("zone-{first}"),
            weight,
            quic: format!("node-{i}:1"),
            http: format!("node-{i}:2"),
            machine: (first != i).then(|| format!("node-{first}")),
        }
    }

    /// All nodes on the machine of this node.
    pub(super) fn on_machine_of(&self, node: usize) -> Vec<usize> {
        let first = |node| first_on_machine(node, self.profile.regions, self.machines);
        let all = 0..self.hosts.len();
        all.filter(|other| first(*other) == first(node)).collect()
    }

    /// The number of machines on which these nodes are.
    pub(super) fn machines_of<'a>(&self, nodes: impl IntoIterator<Item = &'a usize>) -> usize {
        let first = |node: &usize| first_on_machine(*node, self.profile.regions, self.machines);
        nodes.into_iter().map(first).collect::<BTreeSet<_>>().len()
    }

    /// Whether a node may hold data of buckets with CRDTs.
    pub(super) fn may_hold_crdt(&self, node: usize) -> bool {
        !self.restricts_crdts() || region_of(node, self.profile.regions) == HOME
    }

    /// Whether the buckets with CRDTs stay in [`HOME`]. Alterations would move them.
    pub(super) fn restricts_crdts(&self) -> bool {
        self.profile.regions > 1 && !self.profile.alterations
    }

    /// The additional latency of a message if the nodes are in different regions.
    pub(super) fn distance_us(&self, from: usize, to: usize) -> u64 {
        if self.is_far(from, to) {
            self.faults.region_delay_us
        } else {
            0
        }
    }

    /// How long a message waits for the link to another region. Only copies that no client waits
    /// for do, because they have a lower priority.
    pub(super) fn queueing_us(&mut self, from: usize, to: usize, message: &Message) -> u64 {
        let is_copy = matches!(
            message,
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) if merge.route.quiet
        );
        let most = self.faults.copy_queue_us_max;
        if most > 0 && is_copy && self.is_far(from, to) {
            self.rng.random_range(0..most)
        } else {
            0
        }
    }

    /// Whether two nodes are in different regions.
    pub(super) fn is_far(&self, one: usize, other: usize) -> bool {
        let regions = self.profile.regions;
        region_of(one, regions) != region_of(other, regions)
    }

    /// Selects the nodes of one region, which is to be cut off from all others.
    pub(super) fn one_region(&mut self) -> Vec<bool> {
        let regions = self.profile.regions;
        let cut_off = self.rng.random_range(0..regions);
        (0..self.hosts.len())
            .map(|i| i % regions == cut_off)
            .collect()
    }

    /// Checks that no node is sent a record of a bucket that is restricted to other regions.
    pub(super) fn check_residency(&mut self, to: usize, message: &Message) {
        // If a disk lost data, its node may have lost the bucket table, and with it the
        // restriction.
        if self.may_hold_crdt(to) || !self.lost_disks.is_empty() {
            return;
        }
        let of = |records: &[KeyRecord]| records.iter().map(|r| r.bucket).collect();
        let buckets: Vec<BucketId> = match message {
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) => {
                merge.changes.iter().map(|c| c.bucket).collect()
            }
            Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => match &**asked {
                MaintenanceRequest::Reconcile(asked) => of(&asked.records),
                _ => return,
            },
            Message::Reply(_, ReplicaReply::Maintenance(reply)) => match &**reply {
                MaintenanceReply::Stream(Some(page)) => of(&page.records),
                _ => return,
            },
            _ => return,
        };
        let kinds = KINDS.into_iter();
        let kinds = kinds.filter(|kind| *kind != BucketKind::Register);
        let restricted: Vec<BucketId> = kinds
            .map(|kind| BucketId::new(&crdt::bucket_of(kind), 0))
            .collect();
        if buckets
            .iter()
            .any(|id| restricted.contains(&id.with_generation(0)))
        {
            self.violations.push(format!(
                "node {to} is outside of region '{HOME}', but was sent a record of a bucket that \
                 is restricted to it"
            ));
        }
    }
}
