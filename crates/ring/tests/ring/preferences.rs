//! Properties of preference lists.

use crate::clusters::{CLUSTER, clusters, first, node};
use proptest::prelude::*;
use quorate_ring::{Keyspace, Layout, LayoutSpec, NodeId, NodeSpec, Partition};
use std::collections::BTreeSet;

fn regional() -> Layout {
    let regions = [("eu", 5), ("us", 2), ("ap", 4)];
    let nodes = regions.iter().flat_map(|&(region, count)| {
        let first = region.bytes().map(u64::from).sum::<u64>() * 10;
        (0..count).map(move |i| node(first + i, 1, region, &format!("{region}-{}", i % 3)))
    });
    first(64, 3, nodes.collect())
}

fn assert_complete(layout: &Layout, partition: Partition, set: &Keyspace) {
    let preference = layout.preference(partition, set);
    let present = layout.replication(set);
    let expected: usize = layout
        .regions()
        .filter(|region| present.covers(region))
        .map(|region| {
            let nodes = layout.nodes().iter().filter(|node| node.region == region);
            nodes.count().min(set.n.into())
        })
        .sum();
    assert_eq!(preference.primaries.len(), expected);
    let region = |id: &NodeId| &layout.node(*id).expect("a node of the layout").region;
    let is_covered = |id: &NodeId| present.covers(region(id));
    let age = |id: &NodeId| layout.regions_by_age().iter().position(|r| r == region(id));
    assert!(preference.primaries.iter().all(is_covered));
    assert!(preference.primaries.is_sorted_by_key(age));
    assert!(preference.fallbacks.is_sorted_by_key(|id| !is_covered(id)));

    let all = preference.primaries.iter().chain(&preference.fallbacks);
    let distinct: BTreeSet<NodeId> = all.clone().copied().collect();
    assert_eq!(all.count(), layout.nodes().len());
    assert_eq!(distinct.len(), layout.nodes().len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn preference_lists_contain_every_node_once(
        (_, list) in clusters(),
        n in 1_u8..=14,
        p in (0_u16..64).prop_map(Partition),
    ) {
        let layout = first(64, 3, crate::clusters::nodes(&list));
        let set = |n| Keyspace::new(n, None).unwrap();
        assert_complete(&layout, p, &set(n));
        // A bucket with more copies has all the replicas of one with fewer, in the same order.
        let small = layout.preference(p, &set(n));
        let large = layout.preference(p, &set(n + 1));
        prop_assert!(large.primaries.starts_with(&small.primaries));
        let replicas: Vec<NodeId> = layout.replicas_of(p, "eu").collect();
        let primaries = &large.primaries;
        prop_assert!(primaries.starts_with(&replicas) || replicas.starts_with(primaries));
    }
}

#[test]
fn only_the_regions_of_the_keyspace_have_primaries() {
    let layout = regional();
    let sets = [
        Keyspace::new(3, None),
        Keyspace::new(1, None),
        Keyspace::new(4, Some(vec!["us".into(), "ap".into()])),
        Keyspace::new(2, Some(vec!["eu".into(), "mars".into()])),
    ];
    for set in sets.map(Result::unwrap) {
        for p in (0..64).map(Partition) {
            assert_complete(&layout, p, &set);
        }
    }
    let nowhere = Keyspace::new(3, Some(vec!["mars".into()])).unwrap();
    let preference = layout.preference(Partition(0), &nowhere);
    assert!(preference.primaries.is_empty());
    assert_eq!(preference.fallbacks.len(), layout.nodes().len());
}

#[test]
fn fallbacks_walk_the_ring_clockwise() {
    let layout = regional();
    let set = Keyspace::new(1, Some(vec!["eu".into()])).unwrap();
    for p in 0..64 {
        let preference = layout.preference(Partition(p), &set);
        let clockwise = |region: &str| {
            let mut walked: Vec<NodeId> = Vec::new();
            for step in 0..64 {
                for id in layout.replicas_of(Partition((p + step) % 64), region) {
                    if !walked.contains(&id) {
                        walked.push(id);
                    }
                }
            }
            walked
        };
        // The nodes of the other regions take turns: four of one, two of the other.
        let eu = clockwise("eu");
        let ap = clockwise("ap");
        let us = clockwise("us");
        assert_eq!(preference.primaries, eu[..1]);
        let turns = [ap[0], us[0], ap[1], us[1], ap[2], ap[3]];
        let walked = [&eu[1..], &turns].concat();
        assert_eq!(preference.fallbacks, walked);
    }
}

#[test]
fn a_node_too_light_for_a_replica_is_the_last_fallback() {
    let mut nodes: Vec<NodeSpec> = (1..=4).map(|id| node(id, 1000, "eu", "eu-a")).collect();
    nodes[0].weight = 1;
    let layout = Layout::first(CLUSTER, LayoutSpec::new(1, nodes)).unwrap();
    assert_eq!(layout.load()[&NodeId(1)].replicas, 0);
    let set = Keyspace::new(2, None).unwrap();
    let all = Keyspace::new(4, None).unwrap();
    for p in (0..256).map(Partition) {
        assert_eq!(
            layout.preference(p, &set).fallbacks.last(),
            Some(&NodeId(1))
        );
        assert_eq!(
            layout.preference(p, &all).primaries.last(),
            Some(&NodeId(1))
        );
    }
}

/// Two of three replicas are a majority and one is not. The replicas of one region may have been a
/// local quorum, even if there is only one.
#[test]
fn the_losses_of_dead_nodes_are_counted_by_partition() {
    let of = |nodes: &[(u64, &str)], dead: &[u64]| {
        let nodes = nodes
            .iter()
            .map(|(id, region)| node(*id, 1, region, &format!("zone-{id}")));
        let layout = first(16, 3, nodes.collect());
        let dead = dead.iter().copied().map(NodeId).collect();
        let losses = layout.losses(&Keyspace::new(3, None).expect("a sound set"), &dead);
        (losses.gone, losses.uncertain, losses.is_none())
    };
    let three = [(1, "eu"), (2, "eu"), (3, "eu")];
    assert_eq!(of(&three, &[]), (0, 0, true));
    assert_eq!(of(&three, &[1]), (0, 0, true));
    assert_eq!(of(&three, &[1, 2]), (0, 16, false));
    assert_eq!(of(&three, &[1, 2, 3]), (16, 0, false));
    // One of two replicas is no majority: the other one has every acknowledged write.
    assert_eq!(of(&three[..2], &[1]), (0, 0, true));
    let far = [(1, "eu"), (2, "eu"), (3, "us"), (4, "us"), (5, "us")];
    assert_eq!(of(&far, &[1]), (0, 0, true));
    assert_eq!(of(&far, &[1, 2]), (0, 16, false));
    assert_eq!(of(&far, &[1, 3]), (0, 0, true));
    let single = [(1, "eu"), (2, "eu"), (3, "eu"), (4, "us")];
    assert_eq!(of(&single, &[1]), (0, 0, true));
    assert_eq!(of(&single, &[4]), (0, 16, false));
}
