//! Weighted, zone-aware balancing: computes how many replicas each node of a region gets. A zone is
//! what Cassandra calls a rack.
//!
//! # The zone rule
//!
//! A partition's replicas are spread over the region's zones as evenly as the number of nodes in
//! each zone allows, regardless of the weights. Let `c` be the smallest number for which the sum of
//! `min(c, nodes in zone)` over all zones reaches the number of replicas. Then every zone holds at
//! least `min(c - 1, nodes in zone)` and at most `min(c, nodes in zone)` replicas.
//!
//! So three replicas in three or more zones never share a zone. In two zones they split 2 and 1.
//! Four replicas in two zones split 2 and 2, and never 3 and 1, because the loss of one zone could
//! then leave a single replica. A zone with little weight therefore holds more than its share:
//! fault tolerance takes priority over balance.
//!
//! # Shares
//!
//! Within the zone rule, and with no node twice in a partition, the highest number of replicas per
//! weight is made as small as possible, then the next highest, and so on (lexicographic min-max).
//! Minimising only the peak would not suffice: if one small zone sets the peak, nothing would make
//! the other zones share evenly.
//!
//! The numbers can be computed without searching for a placement. If every partition got the same
//! fraction of every node, any numbers within the bounds below would be met. A flow problem with
//! integer capacities that has a fractional solution also has an integral one, so a placement with
//! given numbers exists exactly when
//!
//! * no node has more replicas than there are partitions,
//! * every zone's sum lies between its two bounds times the partitions, and
//! * the sum over all nodes is the replicas times the partitions.
//!
//! Such nested bounds form a polymatroid, for which the greedy method is optimal (Federgruen and
//! Groenevelt 1986, "The greedy procedure for resource allocation problems"): give one replica
//! after another to the node that then has the fewest replicas per weight.

/// The per-node inputs of the computation.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// The node's id. It breaks ties, so that a layout does not depend on the order of the nodes.
    pub(crate) id: u64,
    /// The node's weight, at least 1. A machine's weight is the sum of its nodes' weights, which
    /// may exceed `u32`.
    pub(crate) weight: u64,
    /// The index of the node's zone within the region.
    pub(crate) zone: usize,
}

/// The minimum and maximum replicas of one partition per zone (see the zone rule).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ZoneBounds {
    pub(crate) least: Vec<usize>,
    pub(crate) most: Vec<usize>,
}

impl ZoneBounds {
    /// The most even spread of `replica_count` replicas over the zones of these nodes. There must
    /// be at least as many nodes as replicas.
    pub(crate) fn new(members: &[Member], replica_count: usize) -> ZoneBounds {
        assert!(
            replica_count <= members.len(),
            "replica count exceeds node count"
        );
        let zones = members.iter().map(|member| member.zone + 1).max();
        let mut nodes = vec![0; zones.unwrap_or(0)];
        for member in members {
            nodes[member.zone] += 1;
        }
        let zone_counts = |c: usize| nodes.iter().map(|&n| c.min(n)).collect::<Vec<_>>();
        let c = (1..=replica_count)
            .find(|&c| zone_counts(c).iter().sum::<usize>() >= replica_count)
            .expect("one copy on each node suffices");
        ZoneBounds {
            least: zone_counts(c - 1),
            most: zone_counts(c),
        }
    }
}

/// The tolerance: to avoid moves, a node may differ from its fair share by one part in `SLACK`, or
/// by one replica. Without it, changing one weight would also move replicas between other nodes,
/// just because of rounding. In return, a node may be off by 5 %, though most are much closer.
const SLACK: u32 = 20;

/// The target replica counts of a region's nodes, indexed like the members.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaQuotas {
    /// The fair share of each node, as an integer.
    pub(crate) fair: Vec<u32>,
    /// The minimum for each node: its fair share minus the tolerance.
    pub(crate) least: Vec<u32>,
    /// The maximum for each node: its fair share plus the tolerance, but never more replicas per
    /// weight than the peak of the fair shares. The region's peak load is therefore always optimal.
    pub(crate) most: Vec<u32>,
}

impl ReplicaQuotas {
    pub(crate) fn new(
        members: &[Member],
        bounds: &ZoneBounds,
        partitions: usize,
        replica_count: usize,
    ) -> ReplicaQuotas {
        let mut allocator = QuotaAllocator {
            members,
            partitions,
            replicas: vec![0; members.len()],
            in_zone: vec![0; bounds.most.len()],
            dealt: 0,
        };
        // First give each zone its minimum, regardless of its load. Then give the rest to the least
        // loaded nodes that are below their limits.
        let floors: Vec<usize> = bounds.least.iter().map(|n| n * partitions).collect();
        let ceilings: Vec<usize> = bounds.most.iter().map(|n| n * partitions).collect();
        while let Some(member) = allocator.least_loaded(&floors) {
            allocator.assign_replica(member);
        }
        while allocator.dealt < partitions * replica_count {
            let member = allocator
                .least_loaded(&ceilings)
                .expect("the zones' ceilings hold every copy");
            allocator.assign_replica(member);
        }

        let fair = allocator.replicas;
        let peak = fair
            .iter()
            .zip(members)
            .map(|(&replicas, member)| Ratio(replicas, member.weight))
            .reduce(|a, b| if a.is_less_than(b) { b } else { a })
            .expect("a region has nodes");
        let slack = |replicas: u32| (replicas / SLACK).max(1);
        let least = fair
            .iter()
            .map(|&replicas| replicas.saturating_sub(slack(replicas)))
            .collect();
        let most = fair
            .iter()
            .zip(members)
            .map(|(&replicas, member)| {
                let within_peak = peak.replicas_for(member.weight).min(partitions as u64);
                u64::from(replicas + slack(replicas)).min(within_peak) as u32
            })
            .collect();
        ReplicaQuotas { fair, least, most }
    }
}

/// A load, as a fraction of replicas per weight that is compared without rounding.
#[derive(Clone, Copy)]
struct Ratio(u32, u64);

impl Ratio {
    fn is_less_than(self, other: Ratio) -> bool {
        u64::from(self.0) * other.1 < u64::from(other.0) * self.1
    }

    /// The most replicas that a node of this weight may have without exceeding the ratio.
    fn replicas_for(self, weight: u64) -> u64 {
        u64::from(self.0) * weight / self.1
    }
}

/// The state of the greedy allocation of replicas to nodes.
struct QuotaAllocator<'a> {
    members: &'a [Member],
    partitions: usize,
    replicas: Vec<u32>,
    in_zone: Vec<usize>,
    dealt: usize,
}

impl QuotaAllocator<'_> {
    /// Returns the node that would have the fewest replicas per weight after receiving one more,
    /// among those that can take one without their zone exceeding `limits`. Ties go to the lowest
    /// id.
    fn least_loaded(&self, limits: &[usize]) -> Option<usize> {
        let mut best: Option<(Ratio, usize)> = None;
        for (index, member) in self.members.iter().enumerate() {
            if self.in_zone[member.zone] >= limits[member.zone]
                || self.replicas[index] as usize >= self.partitions
            {
                continue;
            }
            let after = Ratio(self.replicas[index] + 1, member.weight);
            if best.is_none_or(|(least, _)| after.is_less_than(least)) {
                best = Some((after, index));
            }
        }
        best.map(|(_, index)| index)
    }

    fn assign_replica(&mut self, member: usize) {
        self.replicas[member] += 1;
        self.in_zone[self.members[member].zone] += 1;
        self.dealt += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(nodes: &[(u64, usize)]) -> Vec<Member> {
        nodes
            .iter()
            .enumerate()
            .map(|(id, &(weight, zone))| Member {
                id: id as u64,
                weight,
                zone,
            })
            .collect()
    }

    fn bounds(nodes_in_zones: &[usize], replica_count: usize) -> (Vec<usize>, Vec<usize>) {
        let nodes: Vec<(u64, usize)> = nodes_in_zones
            .iter()
            .enumerate()
            .flat_map(|(zone, &nodes)| vec![(1, zone); nodes])
            .collect();
        let bounds = ZoneBounds::new(&members(&nodes), replica_count);
        (bounds.least, bounds.most)
    }

    #[test]
    fn replicas_are_spread_evenly_over_the_zones() {
        assert_eq!(bounds(&[3], 3), (vec![2], vec![3]));
        assert_eq!(bounds(&[3, 3], 3), (vec![1, 1], vec![2, 2]));
        assert_eq!(bounds(&[1, 5], 3), (vec![1, 1], vec![1, 2]));
        assert_eq!(bounds(&[4, 4], 4), (vec![1, 1], vec![2, 2]));
        assert_eq!(bounds(&[2, 2, 2, 2], 3), (vec![0; 4], vec![1; 4]));
        assert_eq!(bounds(&[1, 1, 9], 5), (vec![1, 1, 2], vec![1, 1, 3]));
        assert_eq!(bounds(&[2, 2, 2, 2], 5), (vec![1; 4], vec![2; 4]));
    }

    fn fair_shares(nodes: &[(u64, usize)], partitions: usize, replica_count: usize) -> Vec<u32> {
        let members = members(nodes);
        let bounds = ZoneBounds::new(&members, replica_count);
        ReplicaQuotas::new(&members, &bounds, partitions, replica_count).fair
    }

    #[test]
    fn shares_follow_weights_within_the_zone_rule() {
        assert_eq!(
            fair_shares(&[(1, 0), (2, 0), (3, 0), (6, 0)], 64, 1),
            [5, 11, 16, 32]
        );
        // No node holds a partition twice: weights 1, 1, 2 with three replicas are equal shares.
        assert_eq!(fair_shares(&[(1, 0), (1, 0), (2, 0)], 64, 3), [64, 64, 64]);
        // The first zone has one small node, but must hold a third of the replicas. The other nodes
        // share the rest by weight.
        assert_eq!(
            fair_shares(&[(1, 0), (10, 1), (30, 1), (20, 2), (20, 2)], 64, 3),
            [64, 16, 48, 32, 32]
        );
        // More zones than replicas: the heavy zone is capped at one replica of every partition.
        assert_eq!(
            fair_shares(&[(90, 0), (90, 0), (10, 1), (10, 2), (10, 3)], 60, 2),
            [30, 30, 20, 20, 20]
        );
    }

    #[test]
    fn bounds_enclose_the_fair_numbers() {
        let members = members(&[(7, 0), (5, 0), (3, 1), (9, 1), (100, 2)]);
        let bounds = ZoneBounds::new(&members, 3);
        let shares = ReplicaQuotas::new(&members, &bounds, 256, 3);
        for index in 0..members.len() {
            assert!(
                shares.least[index] <= shares.fair[index]
                    && shares.fair[index] <= shares.most[index]
            );
        }
    }
}
