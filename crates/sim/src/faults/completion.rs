//! Completes the layout changes that are in progress when the fault phase ends.

use quorate_ring::{Layout, NodeId, Partition};

use super::disaster::force_layouts;
use super::set_throttle;
use crate::world::actors::Fault;
use crate::world::{CONNECTION_CHECK_US, World};

/// The time limit for completing a pending layout change after healing.
const CHANGE_US: u64 = 90_000_000;
/// The bootstrap throttle after healing, in bytes per second.
const FINISHING_THROTTLE: u64 = 1 << 20;

pub(crate) struct RebalanceFinalizer {
    /// Whether nodes that gain no partition have full disks until the change completes.
    has_full_disks: bool,
}

impl RebalanceFinalizer {
    pub(crate) fn new(has_full_disks: bool) -> Self {
        RebalanceFinalizer { has_full_disks }
    }
}

impl Fault for RebalanceFinalizer {
    fn heal(&mut self, world: &mut World) {
        finish_change(world, self.has_full_disks);
    }
}

/// Runs the healed cluster until all layout changes are complete and all nodes use the same layout.
/// With `has_full_disks`, only nodes that gain partitions have free disk space until then.
pub(crate) fn finish_change(world: &mut World, has_full_disks: bool) {
    // Operators may have set the throttle a moment ago. Wait until those requests have arrived,
    // so that they do not overwrite the setting below.
    world.run_for(CONNECTION_CHECK_US);
    // Raise the bootstrap throttle. At the lowest value that a run can draw, the layout changes
    // would not complete in time.
    for node in 0..world.cluster.hosts.len() {
        set_throttle(world, node, Some(FINISHING_THROTTLE));
    }
    // Records cross a slow link twice: in the bootstrap stream, and in the anti-entropy exchanges
    // that follow it.
    let until = world.now + world.extend_for_slow_links(CHANGE_US) + world.extend_for_slow_links(0);
    if world.fault_log.disaster.is_some() {
        force_layouts(world, until);
    }
    while world.now < until && !world.cluster.is_layout_settled() {
        if has_full_disks {
            fill_source_disks(world);
        }
        world.run_for(CONNECTION_CHECK_US);
    }
    if !world.cluster.is_layout_settled() {
        let nodes = world
            .cluster
            .hosts
            .iter_mut()
            .filter_map(|host| Some((host.node.as_mut()?, host.full)));
        let states: Vec<String> = nodes
            .map(|(node, is_full)| {
                let maintenance = node.inspect().pending_maintenance();
                let is_verified = node.inspect().is_verified();
                let known = node.layouts();
                let changes = known.changes.iter().map(|c| {
                    (
                        c.chosen.layout.version(),
                        &c.bootstrapped,
                        &c.final_sync_done,
                    )
                });
                format!(
                    "{} and {:?}; full: {is_full}; verified: {is_verified}; {maintenance}",
                    known.current.version(),
                    changes.collect::<Vec<_>>()
                )
            })
            .collect();
        world
            .violations
            .push(format!("a layout change does not finish: {states:?}"));
    }
    for i in 0..world.cluster.hosts.len() {
        if world.cluster.hosts[i].full {
            world.fill_disk(i, false);
        }
    }
    if let Some(latest) = world.cluster.layouts().pop() {
        world.cluster.settled_layout = latest;
    }
}

/// Fills the disks of the nodes that gain no partition in the layout change, and frees all others.
fn fill_source_disks(world: &mut World) {
    let layouts = world.cluster.layouts();
    let (latest, older) = layouts.split_last().expect("there is a layout");
    let keyspaces = world.cluster.keyspaces();
    // In the `mixed` profile, free the disks while a node is recovering. Full disks block recovery
    // (`docs/operating/failures.md`), and thus the final sync. Other profiles keep the disks full
    // to preserve their pinned seeds.
    let mut damaged = world
        .fault_log
        .lost_disks
        .iter()
        .flat_map(|i| &world.cluster.hosts[*i].node);
    let needs_room =
        world.profile.mixed && damaged.any(|node| node.inspect().incomplete_vnodes() > 0);
    for i in 0..world.cluster.hosts.len() {
        let holds = |layout: &Layout, p, keyspace| {
            layout
                .primaries(Partition(p), keyspace)
                .contains(&NodeId(i as u64))
        };
        let gains = |p, keyspace| {
            holds(latest, p, keyspace) && !older.iter().all(|layout| holds(layout, p, keyspace))
        };
        let is_full = !needs_room
            && !keyspaces
                .iter()
                .any(|keyspace| (0..latest.partitions()).any(|p| gains(p, keyspace)));
        if is_full != world.cluster.hosts[i].full {
            world.count("change with full disks");
            world.fill_disk(i, is_full);
        }
    }
}
