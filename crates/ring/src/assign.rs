//! Replica placement by minimum-cost flow: computes which partitions each node of one region holds.
//!
//! Each unit of flow is one replica. It goes from the source to a partition, then to one of the
//! partition's zones, then to a node, and from there to the sink. Each zone gets its minimum number
//! of replicas directly, and the zones of a partition share the rest. A node's capacity is its
//! share. The integral maximum flows are exactly the placements that obey the zone rule and the
//! shares. An existing replica costs 0 and a new one costs 1, so the cheapest maximum flow moves
//! exactly the minimum number of replicas for these shares.
//!
//! The first placement uses the same computation, with a round-robin placement in place of an older
//! layout. Ties are broken by a hash, so that each node shares partitions with many others. The
//! load of a lost node then spreads over all other nodes, rather than falling on only two.

use crate::arrange::{self, Replica};
use crate::balance::{Member, ReplicaQuotas, ZoneBounds};
use crate::flow::Network;

/// One region whose replicas are to be assigned.
pub(crate) struct Region {
    pub(crate) partitions: usize,
    /// The number of replicas per partition, at most the number of members.
    pub(crate) replica_count: usize,
    /// The region's nodes, sorted by id.
    pub(crate) members: Vec<Member>,
    /// Each partition's preference list in the previous layout, as indexes into `members`. `None`
    /// is a replica on a node that has left. Empty if there is no previous layout.
    pub(crate) previous: Vec<Vec<Option<usize>>>,
}

impl Region {
    /// Returns the preference list of each partition, as indexes into `members`.
    pub(crate) fn assign(&self) -> Vec<Vec<usize>> {
        let bounds = ZoneBounds::new(&self.members, self.replica_count);
        let mut shares =
            ReplicaQuotas::new(&self.members, &bounds, self.partitions, self.replica_count);
        let lists = if self.previous.is_empty() {
            // There is no data to move yet, so use exactly the fair shares, without tolerance.
            shares.least.clone_from(&shares.fair);
            shares.most.clone_from(&shares.fair);
            let initial = self.round_robin_placement(&bounds, &shares.fair);
            self.place_with_fewest_moves(&bounds, &shares, &initial)
                .into_iter()
                .map(|set| set.into_iter().map(Replica::free).collect())
                .collect()
        } else {
            let kept: Vec<Vec<usize>> = self
                .previous
                .iter()
                .map(|list| list.iter().copied().flatten().collect())
                .collect();
            let sets = self.place_with_fewest_moves(&bounds, &shares, &kept);
            self.keep_order(sets)
        };
        arrange::arrange(&self.members, &bounds, lists)
    }

    /// Returns an initial placement that obeys the zone rule and approximates the shares. Each
    /// partition takes the nodes that are furthest behind their pro-rata share.
    fn round_robin_placement(&self, bounds: &ZoneBounds, fair: &[u32]) -> Vec<Vec<usize>> {
        let mut assigned = vec![0_i64; self.members.len()];
        let mut lists = Vec::with_capacity(self.partitions);
        for partition in 0..self.partitions {
            let mut by_need: Vec<usize> = (0..self.members.len()).collect();
            by_need.sort_by_cached_key(|&v| {
                let due = i64::from(fair[v]) * (partition as i64 + 1);
                let behind = due - assigned[v] * self.partitions as i64;
                (-behind, tie_breaker(partition, self.members[v].id))
            });
            let mut list = Vec::with_capacity(self.replica_count);
            let mut in_zone = vec![0; bounds.most.len()];
            for limits in [&bounds.least, &bounds.most] {
                for &v in &by_need {
                    let zone = self.members[v].zone;
                    if list.len() < self.replica_count
                        && in_zone[zone] < limits[zone]
                        && !list.contains(&v)
                    {
                        in_zone[zone] += 1;
                        assigned[v] += 1;
                        list.push(v);
                    }
                }
            }
            lists.push(list);
        }
        lists
    }

    /// Returns each partition's set of nodes. The sets obey the zone spreading rule and the nodes'
    /// shares, with as few replicas as possible that are not in `kept`.
    fn place_with_fewest_moves(
        &self,
        bounds: &ZoneBounds,
        shares: &ReplicaQuotas,
        kept: &[Vec<usize>],
    ) -> Vec<Vec<usize>> {
        let zones = bounds.most.len();
        let nodes = self.members.len();
        let total = self.partitions * self.replica_count;
        // Make missing a node's minimum share by one replica cost more than moving every replica of
        // the region, so that shares take priority over minimising moves.
        let shortfall = total as i64 + 1;

        const SOURCE: usize = 0;
        const SINK: usize = 1;
        let node = |v: usize| 2 + v;
        let partition = |p: usize| 2 + nodes + p * (zones + 1);
        let zone_of = |p: usize, z: usize| partition(p) + 1 + z;
        let mut network = Network::new(partition(self.partitions));

        for v in 0..nodes {
            network.add_arc(node(v), SINK, shares.least[v], 0);
            network.add_arc(node(v), SINK, shares.most[v] - shares.least[v], shortfall);
        }
        let any_zone = self.replica_count - bounds.least.iter().sum::<usize>();
        let mut possible = Vec::with_capacity(self.partitions * nodes);
        for (p, kept) in kept.iter().enumerate() {
            network.add_arc(SOURCE, partition(p), any_zone as u32, 0);
            for z in 0..zones {
                let least = bounds.least[z];
                let most = bounds.most[z];
                network.add_arc(SOURCE, zone_of(p, z), least as u32, 0);
                network.add_arc(partition(p), zone_of(p, z), (most - least) as u32, 0);
            }
            let mut order: Vec<usize> = (0..nodes).collect();
            order.sort_by_cached_key(|&v| tie_breaker(p, self.members[v].id));
            for v in order {
                let cost = i64::from(!kept.contains(&v));
                let arc = network.add_arc(zone_of(p, self.members[v].zone), node(v), 1, cost);
                possible.push((p, v, arc));
            }
        }

        let sent = network.run(SOURCE, SINK);
        assert_eq!(
            sent, total as u64,
            "no placement satisfies the ownership targets"
        );
        let mut sets = vec![Vec::with_capacity(self.replica_count); self.partitions];
        for (p, v, arc) in possible {
            if network.flow(arc) == 1 {
                sets[p].push(v);
            }
        }
        sets
    }

    /// Orders each partition's node set like its previous preference list. Remaining nodes keep
    /// their positions, and newly assigned nodes fill the vacated ones.
    fn keep_order(&self, sets: Vec<Vec<usize>>) -> Vec<Vec<Replica>> {
        let mut lists = Vec::with_capacity(sets.len());
        for (set, previous) in sets.into_iter().zip(&self.previous) {
            let mut new: Vec<usize> = set
                .iter()
                .copied()
                .filter(|&v| !previous.contains(&Some(v)))
                .collect();
            // Fill the vacated positions in order. If the preference list shrinks, the last vacated
            // positions are dropped.
            let mut list = Vec::with_capacity(self.replica_count);
            for &previous_owner in previous {
                match previous_owner {
                    Some(v) if set.contains(&v) => list.push(Replica::kept(v)),
                    _ if new.is_empty() => {}
                    _ => {
                        // Prefer a node in the same zone, so that the zones stay interleaved.
                        let zone = previous_owner.map(|v| self.members[v].zone);
                        let index = new
                            .iter()
                            .position(|&v| Some(self.members[v].zone) == zone)
                            .unwrap_or(0);
                        list.push(Replica::taken(new.remove(index), previous_owner));
                    }
                }
            }
            list.extend(new.into_iter().map(Replica::free));
            lists.push(list);
        }
        lists
    }
}

/// Returns a pseudo-random hash of the two inputs (the finaliser of SplitMix64, Steele, Lea and
/// Flood 2014). It only breaks ties, so it need not be cryptographic.
pub(crate) fn tie_breaker(partition: usize, id: u64) -> u64 {
    let mut x = id ^ (partition as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for _ in 0..2 {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^= x >> 31;
    }
    x
}
