//! Several nodes on one machine: copies never share a machine, and its nodes share its load.

use crate::clusters::{first, fixed_cases, node};
use proptest::prelude::*;
use quorate_ring::{Keyspace, Layout, LayoutError, NodeId, NodeSpec, Partition, diff};
use std::collections::BTreeSet;

/// Nodes on machines, given by the weights of the nodes of each machine. Every machine is in a zone
/// of its own.
fn on_machines(machines: &[Vec<u32>]) -> Vec<NodeSpec> {
    let all = machines
        .iter()
        .enumerate()
        .flat_map(|(at, weights)| weights.iter().map(move |weight| (at, *weight)));
    (1..)
        .zip(all)
        .map(|(id, (at, weight))| NodeSpec {
            machine: Some(format!("host-{at}")),
            ..node(id, weight, "eu", &format!("eu-{at}"))
        })
        .collect()
}

fn machine(layout: &Layout, id: NodeId) -> &str {
    layout
        .node(id)
        .expect("a node of the layout")
        .machine_name()
}

fn assert_apart(layout: &Layout) {
    let all: BTreeSet<&str> = layout.nodes().iter().map(NodeSpec::machine_name).collect();
    for p in (0..layout.partitions()).map(Partition) {
        for n in 1..=5 {
            let preference = layout.preference(p, &Keyspace::new(n, None).unwrap());
            assert_eq!(preference.primaries.len(), all.len().min(n.into()));
            // The list begins with one node of each machine: the primaries, then the fallbacks.
            let listed = preference.primaries.iter().chain(&preference.fallbacks);
            let begin: BTreeSet<&str> = listed
                .take(all.len())
                .map(|id| machine(layout, *id))
                .collect();
            assert_eq!(begin, all, "partition {p}, n = {n}: {preference:?}");
        }
    }
}

/// Checks that the nodes of each machine share its replicas, and also the first places in the
/// lists, in proportion to their weights. The tolerance is that of nodes on different machines, for
/// each place in the lists. First places may use the tolerance of `first_places` places: they
/// drift with changes, because no data moves for their sake.
fn assert_shared(layout: &Layout, first_places: f64) {
    let load = layout.load();
    let of_machine = |name: &str| {
        let nodes = layout.nodes().iter().filter(|n| n.machine_name() == name);
        nodes.fold((0.0, 0.0, 0.0), |(weight, replicas, firsts), node| {
            let load = load[&node.id];
            (
                weight + f64::from(node.weight),
                replicas + f64::from(load.replicas),
                firsts + f64::from(load.firsts),
            )
        })
    };
    for node in layout.nodes() {
        let (weight, replicas, firsts) = of_machine(node.machine_name());
        let part = f64::from(node.weight) / weight;
        let load = load[&node.id];
        let is_fair = |has: u32, of: f64, places: f64| {
            let fair = of * part;
            (f64::from(has) - fair).abs() <= fair / 20.0 + 2.0 * places
        };
        assert!(
            is_fair(load.replicas, replicas, 3.0) && is_fair(load.firsts, firsts, first_places),
            "{} has {load:?} of {replicas} and {firsts}",
            node.name
        );
    }
}

/// The replicas that stay on their machine, but move to another node there.
fn moved_within_machines(old: &Layout, new: &Layout) -> usize {
    let moves = diff(old, new).unwrap().moves;
    let within = moves.iter().map(|change| {
        let lost: Vec<&str> = change.losses.iter().map(|id| machine(old, *id)).collect();
        let gains = change.gains.iter().map(|id| machine(new, *id));
        gains.filter(|machine| lost.contains(machine)).count()
    });
    within.sum()
}

fn machines() -> impl Strategy<Value = Vec<Vec<u32>>> {
    prop::collection::vec(prop::collection::vec(1_u32..4, 1..=4), 2..=6)
}

proptest! {
    #![proptest_config(fixed_cases(48))]

    #[test]
    fn copies_never_share_a_machine(
        list in machines(),
        changes in prop::collection::vec((any::<usize>(), 0_u8..4), 1..=4),
    ) {
        let mut layout = first(64, 3, on_machines(&list));
        assert_apart(&layout);
        assert_shared(&layout, 1.0);
        for (fresh, (at, change)) in (100..).zip(changes) {
            let mut nodes = layout.nodes().to_vec();
            let at = at % nodes.len();
            let of = nodes[at].clone();
            let next_to_it = NodeSpec {
                machine: of.machine.clone(),
                ..node(fresh, 2, &of.region, &of.zone)
            };
            match change {
                0 => nodes.push(next_to_it),
                1 => nodes.push(node(fresh, 3, "eu", "eu-fresh")),
                2 if nodes.len() > 1 => drop(nodes.remove(at)),
                _ => nodes.retain(|n| n.machine == of.machine || n.id.0 % 2 == 0),
            }
            let next = layout.next(nodes).unwrap();
            assert_apart(&next);
            let again = next.next(next.nodes().to_vec()).unwrap();
            prop_assert_eq!(diff(&next, &again).unwrap().replicas_moved(), 0);
            assert_shared(&next, 2.0);
            layout = next;
        }
    }
}

#[test]
fn nothing_moves_within_a_machine_if_another_one_leaves_or_joins() {
    let four = on_machines(&vec![vec![1, 1]; 4]);
    let layout = first(256, 3, four.clone());
    let three = layout.next(four[..6].to_vec()).unwrap();
    assert_eq!(moved_within_machines(&layout, &three), 0);
    let again = three.next(four).unwrap();
    assert_eq!(moved_within_machines(&three, &again), 0);
}

/// The disks of the old machines may be nearly full, so their nodes must not gain partitions.
#[test]
fn new_machines_take_their_partitions_evenly_from_all_nodes() {
    for (partitions, nodes, before, after) in [(256, 8, 3, 6), (256, 8, 3, 4), (1024, 16, 6, 7)] {
        let machines = |count| on_machines(&vec![vec![1; nodes]; count]);
        let old = first(partitions, 3, machines(before));
        let new = old.next(machines(after)).unwrap();
        assert_apart(&new);
        assert_eq!(moved_within_machines(&old, &new), 0);
        for layout in [old, new] {
            let fair = 3.0 * f64::from(partitions) / layout.nodes().len() as f64;
            for load in layout.load().values() {
                assert!(
                    (f64::from(load.replicas) - fair).abs() <= fair / 10.0,
                    "{load:?}, {fair}"
                );
            }
        }
    }
}

/// A machine's first node may have been installed without a name for the machine.
#[test]
fn a_second_node_takes_half_of_the_work_of_its_machine() {
    let mut nodes: Vec<NodeSpec> = (1..=3).map(|id| node(id, 1, "eu", "eu-a")).collect();
    let layout = first(256, 3, nodes.clone());
    for id in 1..=3 {
        nodes.push(NodeSpec {
            machine: Some(format!("node-{id}")),
            ..node(id + 10, 1, "eu", "eu-a")
        });
    }
    let next = layout.next(nodes).unwrap();
    assert_apart(&next);
    assert_shared(&next, 1.0);
    let moved = diff(&layout, &next).unwrap().replicas_moved();
    assert!((3 * 120..=3 * 128).contains(&moved), "{moved}");
}

#[test]
fn a_machine_is_in_one_zone() {
    let mut nodes = on_machines(&[vec![1, 1], vec![1]]);
    nodes[1].zone = "elsewhere".into();
    let layout = first(16, 3, on_machines(&[vec![1, 1], vec![1]]));
    let error = layout.next(nodes).unwrap_err();
    assert!(matches!(error, LayoutError::SplitMachine { .. }));
    assert_eq!(
        error.to_string(),
        "region or zone mismatch between nodes \"node-1\" and \"node-2\" on machine \"host-0\""
    );
}
