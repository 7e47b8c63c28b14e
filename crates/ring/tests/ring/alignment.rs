//! Aligned placement: a node shares its partitions with about one node of each other machine.

use crate::clusters::{first, fixed_cases, node};
use proptest::prelude::*;
use quorate_ring::{Layout, NodeId, NodeSpec, Partition, diff};
use std::collections::{BTreeMap, BTreeSet};

/// A node on a numbered machine, which is a zone of its own.
fn node_on(machine: usize, id: u64, region: &str) -> NodeSpec {
    NodeSpec {
        machine: Some(format!("{region}-{machine}")),
        ..node(id, 1, region, &format!("zone-{machine}"))
    }
}

/// Machines with these numbers of nodes. A node keeps its id if its machine grows.
pub(crate) fn machines(sizes: &[u64]) -> Vec<NodeSpec> {
    let mut nodes = Vec::new();
    for (machine, &size) in sizes.iter().enumerate() {
        nodes.extend((0..size).map(|i| node_on(machine, 100 * machine as u64 + i + 1, "eu")));
    }
    nodes
}

/// Adds a node to a machine.
pub(crate) fn join(layout: &Layout, machine: usize) -> Layout {
    let mut nodes = layout.nodes().to_vec();
    nodes.push(node_on(machine, 10_000 + layout.version(), "eu"));
    layout.next(nodes).unwrap()
}

/// Removes a node from a machine. `index` counts modulo the machine's nodes.
pub(crate) fn drain(layout: &Layout, machine: usize, index: usize) -> Layout {
    let leaving = nth_on(layout, machine, index);
    let mut nodes = layout.nodes().to_vec();
    nodes.retain(|node| node.id != leaving);
    layout.next(nodes).unwrap()
}

fn nth_on(layout: &Layout, machine: usize, index: usize) -> NodeId {
    let name = format!("eu-{machine}");
    let nodes = layout.nodes().iter().filter(|n| n.machine_name() == name);
    nodes.cycle().nth(index).unwrap().id
}

/// Replaces the nodes for which `is_replaced` holds. With a `machine`, their successors run there.
fn replace(
    layout: &Layout,
    machine: Option<&str>,
    is_replaced: impl Fn(&NodeSpec) -> bool,
) -> Layout {
    let mut nodes = layout.nodes().to_vec();
    for node in nodes.iter_mut().filter(|node| is_replaced(node)) {
        node.id = NodeId(100_000 * layout.version() + 99_999 - node.id.0 % 50_000);
        node.name = format!("node-{}", node.id.0);
        node.machine = machine.map(str::to_owned).or(node.machine.take());
    }
    layout.next(nodes).unwrap()
}

fn lists(layout: &Layout, region: &str) -> Vec<Vec<NodeId>> {
    (0..layout.partitions())
        .map(|p| layout.replicas_of(Partition(p), region).collect())
        .collect()
}

/// What the placement of one region achieves.
#[derive(Debug)]
struct Figures {
    /// The mean number of nodes with which a node shares a partition.
    peers: f64,
    /// The part of the replica pairs that go to a node's main partner on each machine, in percent.
    partner_share: usize,
    /// The highest number of replicas per weight, relative to the mean of the node's machine.
    stored: f64,
    /// The same for the first positions of the lists.
    firsts: f64,
}

fn figures(layout: &Layout, region: &str) -> Figures {
    let mut shared: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
    for list in lists(layout, region) {
        for &node in &list {
            for &peer in list.iter().filter(|&&peer| peer != node) {
                *shared.entry((node, peer)).or_default() += 1;
            }
        }
    }
    let mut with_partner: BTreeMap<(NodeId, &str), usize> = BTreeMap::new();
    for (&(node, peer), &count) in &shared {
        let machine = layout.node(peer).unwrap().machine_name();
        let most = with_partner.entry((node, machine)).or_default();
        *most = count.max(*most);
    }
    let nodes = layout.nodes().iter().filter(|node| node.region == region);
    Figures {
        peers: shared.len() as f64 / nodes.count() as f64,
        partner_share: 100 * with_partner.values().sum::<usize>() / shared.values().sum::<usize>(),
        stored: peak(layout, region, usize::MAX),
        firsts: peak(layout, region, 1),
    }
}

/// The highest load per weight for a keyspace with this `n`, relative to the mean of its machine.
fn peak(layout: &Layout, region: &str, n: usize) -> f64 {
    let mut counts: BTreeMap<NodeId, f64> = BTreeMap::new();
    for list in lists(layout, region) {
        for &node in list.iter().take(n) {
            *counts.entry(node).or_default() += 1.0;
        }
    }
    let mut totals: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
    for node in layout.nodes() {
        let (count, weight) = totals.entry(node.machine_name()).or_default();
        *count += counts.get(&node.id).unwrap_or(&0.0);
        *weight += f64::from(node.weight);
    }
    let loads = counts.iter().map(|(&id, count)| {
        let node = layout.node(id).unwrap();
        let (total, weight) = totals[node.machine_name()];
        count / f64::from(node.weight) / (total / weight)
    });
    loads.fold(0.0, f64::max)
}

#[track_caller]
fn assert_aligned(layout: &Layout, partner_share: usize, firsts: f64) {
    for region in layout.regions() {
        let found = figures(layout, region);
        assert!(
            found.partner_share >= partner_share && found.stored <= 1.1 && found.firsts <= firsts,
            "{region}: {found:?}"
        );
    }
}

/// Three equal machines with at least 16 partitions per node. The ids vary, because they decide the
/// order of the machines in each list.
fn three_machines(size: u64, seed: u64) -> Vec<NodeSpec> {
    let mut nodes = machines(&[size; 3]);
    for node in &mut nodes {
        node.id.0 += 1000 * seed;
    }
    nodes
}

/// Each machine gains a node and loses one, in six changes.
fn join_and_drain(mut layout: Layout, steps: &[usize], drained: &[usize]) -> Layout {
    for &step in steps {
        layout = match step {
            0..3 => join(&layout, step),
            _ => drain(&layout, step - 3, drained[step - 3]),
        };
        assert!(figures(&layout, "eu").stored <= 1.1);
    }
    layout
}

proptest! {
    #![proptest_config(fixed_cases(12))]

    #[test]
    fn three_equal_machines_are_aligned_also_after_replacements(
        size in 2_u64..=16,
        seed in 0_u64..9,
        machine in 0_usize..3,
        index in 0_usize..16,
    ) {
        let layout = first(256, 3, three_machines(size, seed));
        assert_aligned(&layout, 100, 1.2);

        let lost = nth_on(&layout, machine, index);
        let next = replace(&layout, None, |node| node.id == lost);
        assert_aligned(&next, 100, 1.2);
        let moved = diff(&layout, &next).unwrap().replicas_moved();
        prop_assert_eq!(moved, layout.load()[&lost].replicas as usize);

        let last = replace(&next, Some("fresh"), |node| node.machine_name() == "eu-1");
        assert_aligned(&last, 100, 1.2);
        prop_assert_eq!(diff(&next, &last).unwrap().replicas_moved(), 256);
    }

    #[test]
    fn machines_that_grow_together_are_aligned(
        sizes in prop::sample::select(vec![vec![1, 16], vec![1, 4, 16], vec![4, 16], vec![2, 8]]),
        seed in 0_u64..9,
    ) {
        let mut layout = first(256, 3, three_machines(sizes[0], seed));
        for step in sizes.windows(2) {
            let next = layout.next(three_machines(step[1], seed)).unwrap();
            assert_aligned(&next, 100, 1.2);
            let moved = diff(&layout, &next).unwrap().replicas_moved() as u64;
            prop_assert_eq!(moved, 768 - 768 * step[0] / step[1]);
            layout = next;
        }
    }

    #[test]
    fn three_joins_and_three_drains_keep_most_of_the_alignment(
        seed in 0_u64..9,
        steps in Just(vec![0, 1, 2, 3, 4, 5]).prop_shuffle(),
        drained in prop::collection::vec(0_usize..17, 3),
    ) {
        let layout = first(256, 3, three_machines(16, seed));
        assert_aligned(&join_and_drain(layout, &steps, &drained), 85, 1.4);
    }

    #[test]
    fn weights_are_respected(weights in prop::collection::vec(1_u32..=3, 2..=6)) {
        let mut nodes = machines(&[weights.len() as u64; 3]);
        for (node, &weight) in nodes.iter_mut().zip(weights.iter().cycle()) {
            node.weight = weight;
        }
        let layout = first(512, 3, nodes.clone());
        assert_aligned(&layout, 100, 1.2);
        nodes[0].weight += 2;
        assert_aligned(&layout.next(nodes).unwrap(), 60, 1.2);
    }
}

#[test]
fn the_order_of_the_weights_on_a_machine_does_not_matter() {
    for weights in [[1, 3, 3, 1, 1, 3], [1, 2, 2, 1, 2, 1]] {
        let mut nodes = machines(&[2; 3]);
        for (node, weight) in nodes.iter_mut().zip(weights) {
            node.weight = weight;
        }
        assert_aligned(&first(256, 3, nodes), 100, 1.2);
    }
}

#[test]
fn a_machine_that_is_replaced_after_growth_is_nearly_aligned() {
    let grown = first(256, 3, machines(&[4; 3])).next(machines(&[12; 3]));
    let is_lost = |node: &NodeSpec| node.machine_name() == "eu-1";
    let next = replace(&grown.unwrap(), Some("fresh"), is_lost);
    assert_aligned(&next, 95, 1.2);
}

#[test]
fn unequal_machines_have_few_peers() {
    let layout = first(512, 3, machines(&[16, 15, 24]));
    assert_aligned(&layout, 65, 1.2);
    assert!(figures(&layout, "eu").peers <= 4.0);
}

#[test]
fn more_machines_than_replicas_are_aligned() {
    let layout = first(256, 3, machines(&[8; 6]));
    assert_aligned(&layout, 80, 1.2);
    let grown = first(256, 3, machines(&[1; 6])).next(machines(&[8; 6]));
    assert_aligned(&grown.unwrap(), 80, 1.2);
    let joined = first(256, 3, machines(&[8; 3])).next(machines(&[8; 4]));
    assert_aligned(&joined.unwrap(), 95, 1.2);
}

#[test]
fn each_region_is_aligned_and_balanced_for_every_n() {
    let mut nodes = machines(&[4; 5]);
    nodes.extend((0..40).map(|i| node_on(i % 5, 1000 + i as u64, "us")));
    let layout = first(256, 5, nodes.clone());
    nodes.extend((0..20).map(|i| node_on(i % 5, 2000 + i as u64, "eu")));
    let grown = layout.next(nodes).unwrap();
    assert_eq!(lists(&layout, "us"), lists(&grown, "us"));
    for layout in [layout, grown] {
        assert_aligned(&layout, 95, 1.2);
        for region in layout.regions() {
            for (n, most) in [(2, 1.2), (3, 1.1), (4, 1.1)] {
                assert!(peak(&layout, region, n) <= most, "{region}, n = {n}");
            }
        }
    }
}

/// A backup reads four consecutive partitions at a time, and a restore writes in the same order.
#[test]
fn consecutive_partitions_are_spread_over_the_nodes() {
    let founded = first(256, 3, machines(&[16; 3]));
    let grown = first(256, 3, machines(&[1; 3])).next(machines(&[16; 3]));
    for layout in [founded, grown.unwrap()] {
        let lists = lists(&layout, "eu");
        let mean_nodes = |window: usize| {
            let windows = lists.windows(window);
            let count = windows.len();
            let nodes = windows.map(|lists| lists.iter().flatten().collect::<BTreeSet<_>>().len());
            nodes.sum::<usize>() / count
        };
        assert!(mean_nodes(4) >= 10, "{} of 12", mean_nodes(4));
        assert!(mean_nodes(64) >= 46, "{} of 48", mean_nodes(64));
    }
}

#[test]
#[ignore = "figures, to be run optimised"]
fn alignment_figures() {
    let show = |what: &str, layout: &Layout| println!("{what}: {:.2?}", figures(layout, "eu"));
    for (partitions, sizes) in [
        (256, vec![16; 3]),
        (512, vec![16; 3]),
        (512, vec![16, 15, 24]),
        (512, vec![8; 6]),
        (4096, vec![32; 10]),
    ] {
        println!("{sizes:?}, {partitions} partitions");
        let layout = first(partitions, 3, machines(&sizes));
        show("  first", &layout);
        let small = first(partitions, 3, machines(&vec![1; sizes.len()]));
        show("  grown", &small.next(machines(&sizes)).unwrap());
        let larger = machines(&[&sizes[..], &sizes[..1]].concat());
        show("  another machine", &layout.next(larger).unwrap());
        let mut changed = layout;
        for round in 1..=if partitions > 512 { 1 } else { 5 } {
            for machine in 0..3 {
                changed = join(&changed, machine);
            }
            for machine in 0..3 {
                changed = drain(&changed, machine, 5 * machine + round);
            }
            if round % 4 == 1 {
                show(&format!("  {} changes", 6 * round), &changed);
            }
        }
    }
}
