//! Checks that all nodes agree on each layout version.

use std::collections::BTreeMap;

use quorate_node::Event as NodeEvent;

use crate::world::World;
use crate::world::actors::{Checker, Observation};

#[derive(Default)]
pub(crate) struct LayoutChecker {
    /// The digest of every layout that any node has used, by version.
    layout_digests: BTreeMap<u64, [u8; 32]>,
}

impl Checker for LayoutChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Tick if world.profile.changes || world.profile.updates => {
                self.check_layouts(world)
            }
            // Forget the known layouts. If only the destroyed nodes knew that a layout was chosen,
            // the survivors may choose a different layout with the same version.
            Observation::NodesDestroyed => self.layout_digests.clear(),
            _ => {}
        }
    }
}

impl LayoutChecker {
    /// Checks that no two nodes ever use different layouts of the same version.
    fn check_layouts(&mut self, world: &mut World) {
        let mut conflicting_versions = Vec::new();
        for node in world
            .cluster
            .hosts
            .iter()
            .filter_map(|host| host.node.as_ref())
        {
            for layout in node.layouts().all() {
                let digest = layout.digest();
                let known = self
                    .layout_digests
                    .entry(layout.version())
                    .or_insert(digest);
                if *known != digest {
                    conflicting_versions.push(layout.version());
                }
            }
        }
        if world
            .stats
            .events
            .contains_key(&NodeEvent::LayoutConflictDetected)
        {
            world
                .violations
                .push("a node was sent layouts that cannot be valid".to_owned());
            world
                .stats
                .events
                .remove(&NodeEvent::LayoutConflictDetected);
        }
        for version in conflicting_versions {
            world
                .violations
                .push(format!("there are two layouts of version {version}"));
        }
    }
}
