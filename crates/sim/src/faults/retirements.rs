//! Brings a retired region back after the fault phase.

use crate::world::actors::Fault;
use crate::world::{SETTLE_US, World};

pub(crate) struct RegionRejoinFault;

impl Fault for RegionRejoinFault {
    /// Applies a layout with all regions to the healed cluster, because the checks at rest expect
    /// the replicas of the first layout.
    fn heal(&mut self, world: &mut World) {
        for _ in 0..10 {
            world.run_for(SETTLE_US);
            let mut nodes = 0..world.cluster.hosts.len();
            let Some((node, apply)) =
                nodes.find_map(|n| Some((n, world.cluster.build_region_change_request(n, true)?)))
            else {
                return;
            };
            world.send_own_request(0, node, apply);
        }
        let violation = "the retired region cannot return".to_owned();
        world.violations.push(violation);
    }
}
