//! Minimum-cost maximum flow in a small network with integer capacities.
//!
//! This is the primal-dual method. It repeats two steps until the sink cannot be reached. First it
//! finds shortest paths under the remaining costs (Dijkstra over reduced costs, after Edmonds and
//! Karp 1972, "Theoretical improvements in algorithmic efficiency for network flow problems"). Then
//! it finds a maximum flow along shortest paths only (Dinic 1970). Costs have few distinct values
//! here, so a handful of rounds moves everything. Augmenting path by path would take one search for
//! every replica.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

/// A directed network with capacities and costs, built once and run once.
pub(crate) struct Network {
    /// Each arc is followed by its reverse, so `arc ^ 1` is the other direction.
    arcs: Vec<Arc>,
    /// The arcs that leave each vertex, in the order in which they were added and are tried.
    leaving: Vec<Vec<usize>>,
}

struct Arc {
    to: usize,
    /// The residual capacity. For a reverse arc, this is the current flow of its forward arc.
    room: u32,
    cost: i64,
}

const UNREACHED: i64 = i64::MAX;

impl Network {
    pub(crate) fn new(vertices: usize) -> Network {
        Network {
            arcs: Vec::new(),
            leaving: vec![Vec::new(); vertices],
        }
    }

    /// Adds an arc and returns its index. `cost` is per unit. It must not be negative, because
    /// potentials start at zero.
    pub(crate) fn add_arc(&mut self, from: usize, to: usize, capacity: u32, cost: i64) -> usize {
        assert!(cost >= 0, "edge cost must not be negative");
        let index = self.arcs.len();
        self.arcs.push(Arc {
            to,
            room: capacity,
            cost,
        });
        self.arcs.push(Arc {
            to: from,
            room: 0,
            cost: -cost,
        });
        self.leaving[from].push(index);
        self.leaving[to].push(index + 1);
        index
    }

    /// The flow along an arc.
    pub(crate) fn flow(&self, arc: usize) -> u32 {
        self.arcs[arc ^ 1].room
    }

    /// Sends the maximum flow from `source` to `sink` at minimum cost. Returns the amount.
    pub(crate) fn run(&mut self, source: usize, sink: usize) -> u64 {
        let mut potential = vec![0; self.leaving.len()];
        let mut sent = 0;
        while self.update_potentials(source, sink, &mut potential) {
            while let Some(level) = self.build_level_graph(source, sink, &potential) {
                let mut tried = vec![0; self.leaving.len()];
                loop {
                    let more = self.push(source, sink, u32::MAX, &potential, &level, &mut tried);
                    if more == 0 {
                        break;
                    }
                    sent += u64::from(more);
                }
            }
        }
        sent
    }

    /// The reduced cost of an arc under the potentials. It is non-negative for every arc with
    /// residual capacity, and 0 along shortest paths.
    fn reduced_cost(&self, arc: usize, potential: &[i64]) -> i64 {
        let from = self.arcs[arc ^ 1].to;
        self.arcs[arc].cost + potential[from] - potential[self.arcs[arc].to]
    }

    /// Raises the potentials by the distances from the source. Returns whether the sink can be
    /// reached.
    fn update_potentials(&self, source: usize, sink: usize, potential: &mut [i64]) -> bool {
        let mut distance = vec![UNREACHED; self.leaving.len()];
        distance[source] = 0;
        let mut queue = BinaryHeap::from([Reverse((0, source))]);
        while let Some(Reverse((so_far, vertex))) = queue.pop() {
            if so_far > distance[vertex] {
                continue;
            }
            for &arc in &self.leaving[vertex] {
                if self.arcs[arc].room == 0 {
                    continue;
                }
                let to = self.arcs[arc].to;
                let through = so_far + self.reduced_cost(arc, potential);
                if through < distance[to] {
                    distance[to] = through;
                    queue.push(Reverse((through, to)));
                }
            }
        }
        let limit = distance[sink];
        if limit == UNREACHED {
            return false;
        }
        // Cap the increase at the sink's distance, so that reduced costs stay non-negative for
        // vertices that are farther away or unreachable.
        for (potential, distance) in potential.iter_mut().zip(distance) {
            *potential += distance.min(limit);
        }
        true
    }

    /// Builds Dinic's level graph: each vertex's number of arcs from the source along shortest
    /// paths. Returns `None` if no such path reaches the sink.
    fn build_level_graph(&self, source: usize, sink: usize, potential: &[i64]) -> Option<Vec<u32>> {
        let mut level = vec![u32::MAX; self.leaving.len()];
        level[source] = 0;
        let mut queue = VecDeque::from([source]);
        while let Some(vertex) = queue.pop_front() {
            for &arc in &self.leaving[vertex] {
                let to = self.arcs[arc].to;
                if self.arcs[arc].room > 0
                    && level[to] == u32::MAX
                    && self.reduced_cost(arc, potential) == 0
                {
                    level[to] = level[vertex] + 1;
                    queue.push_back(to);
                }
            }
        }
        (level[sink] != u32::MAX).then_some(level)
    }

    /// Pushes flow along one path from `vertex` to the sink. `tried` counts the arcs of each vertex
    /// that are exhausted. The recursion is as deep as the path is long. The path visits each node
    /// of the region at most once, with only a few other vertices in between.
    fn push(
        &mut self,
        vertex: usize,
        sink: usize,
        limit: u32,
        potential: &[i64],
        level: &[u32],
        tried: &mut [usize],
    ) -> u32 {
        if vertex == sink {
            return limit;
        }
        while let Some(&arc) = self.leaving[vertex].get(tried[vertex]) {
            let to = self.arcs[arc].to;
            if self.arcs[arc].room > 0
                && level[to] == level[vertex] + 1
                && self.reduced_cost(arc, potential) == 0
            {
                let limit = limit.min(self.arcs[arc].room);
                let sent = self.push(to, sink, limit, potential, level, tried);
                if sent > 0 {
                    self.arcs[arc].room -= sent;
                    self.arcs[arc ^ 1].room += sent;
                    return sent;
                }
            }
            tried[vertex] += 1;
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minimum_cost_flow_reroutes_earlier_flow() {
        // Part of the flow along the cheap path 0-1-2-3 must be undone before the second unit can
        // arrive.
        let mut network = Network::new(4);
        let ab = network.add_arc(0, 1, 1, 0);
        let ac = network.add_arc(0, 2, 1, 5);
        let bc = network.add_arc(1, 2, 1, 0);
        let bd = network.add_arc(1, 3, 1, 7);
        let cd = network.add_arc(2, 3, 1, 0);
        assert_eq!(network.run(0, 3), 2);
        let flows: Vec<u32> = [ab, ac, bc, bd, cd]
            .into_iter()
            .map(|arc| network.flow(arc))
            .collect();
        assert_eq!(flows, [1, 1, 0, 1, 1]);
    }

    #[test]
    fn nothing_flows_to_an_unreachable_sink() {
        let mut network = Network::new(3);
        network.add_arc(0, 1, 4, 0);
        assert_eq!(network.run(0, 2), 0);
    }
}
