//! Comparisons with layouts that release 0.2.0 computed. Never update the expected values.

use crate::alignment::{drain, join, machines};
use crate::clusters::{Change, changed, first, node};
use quorate_ring::{Layout, Partition, diff};

/// A linear congruential generator (Knuth's MMIX), so that no library can change the histories.
struct Draws(u64);

impl Draws {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }
}

#[test]
fn clusters_with_one_node_per_machine_keep_their_layouts() {
    let mut draws = Draws(1);
    let mut hasher = blake3::Hasher::new();
    for _ in 0..100 {
        let zones = 1 + draws.below(4);
        let regions = 1 + draws.below(2);
        let nodes = (1..=1 + draws.below(12)).map(|id| {
            let region = ["eu", "us"][draws.below(regions) as usize];
            let zone = format!("eu-{}", draws.below(zones));
            node(id, 1 + draws.below(4) as u32, region, &zone)
        });
        let nodes = nodes.collect();
        let mut layout = first(2 << draws.below(7), 1 + draws.below(5) as u8, nodes);
        hasher.update(&layout.digest());
        for fresh in 100..106 {
            let index = draws.below(12) as usize;
            let weight = 1 + draws.below(4) as u32;
            let zone = draws.below(zones) as u8;
            let change = match draws.below(4) {
                0 => Change::Add(weight, zone),
                1 => Change::Remove(index),
                2 => Change::Reweight(index, weight),
                _ => Change::Rezone(index, zone),
            };
            if let Some(nodes) = changed(layout.nodes(), &change, fresh) {
                layout = layout.next(nodes).unwrap();
                hasher.update(&layout.digest());
            }
        }
    }
    assert_eq!(&hasher.finalize().to_hex()[..16], "7d95fee8d954ed95");
}

/// Hashes the preference lists, with machines in the place of nodes.
fn hash_machine_lists(hasher: &mut blake3::Hasher, layout: &Layout) {
    for partition in (0..layout.partitions()).map(Partition) {
        for id in layout.replicas_of(partition, "eu") {
            hasher.update(layout.node(id).unwrap().machine_name().as_bytes());
        }
    }
}

/// Each line has the sizes of the machines, and the replicas of 256 partitions after some changes.
/// A replica is one character, which counts the nodes from `0`.
const UNALIGNED: &str = include_str!("unaligned_layouts.txt");

fn unaligned_layouts() -> impl Iterator<Item = (Vec<u64>, Layout)> {
    UNALIGNED.lines().map(|line| {
        let (sizes, replicas) = line.split_once(' ').unwrap();
        let sizes: Vec<u64> = sizes.split(',').map(|size| size.parse().unwrap()).collect();
        let nodes = machines(&sizes);
        let ids = replicas.bytes().map(|c| nodes[usize::from(c - b'0')].id);
        let ids: Vec<_> = ids.collect();
        let mut stored = serde_json::to_value(first(256, 3, nodes)).unwrap();
        stored["replica_lists"]["eu"] = serde_json::json!(ids.chunks(3).collect::<Vec<_>>());
        (sizes, serde_json::from_value(stored).unwrap())
    })
}

/// The layouts after a node joins, a node leaves, and a machine joins.
fn successors(sizes: &[u64], layout: &Layout) -> [Layout; 3] {
    let larger = machines(&[sizes, &sizes[..1]].concat());
    [
        join(layout, 1),
        drain(layout, 2, 3),
        layout.next(larger).unwrap(),
    ]
}

#[test]
fn machines_keep_their_partitions_and_list_positions() {
    let mut hasher = blake3::Hasher::new();
    for (sizes, layout) in unaligned_layouts() {
        hash_machine_lists(&mut hasher, &first(256, 3, machines(&sizes)));
        for next in successors(&sizes, &layout) {
            hash_machine_lists(&mut hasher, &next);
        }
    }
    assert_eq!(&hasher.finalize().to_hex()[..16], "26e59a14fe78200c");
}

/// The replicas in `layout` of the nodes that `other` lacks.
fn load_only_in(layout: &Layout, other: &Layout) -> usize {
    let loads = layout.load().into_iter();
    let missing = loads.filter(|(id, _)| other.node(*id).is_none());
    missing.map(|(_, load)| load.replicas as usize).sum()
}

#[test]
fn no_replica_moves_for_the_sake_of_alignment() {
    let moved_by_release: [[usize; 3]; 5] = [
        [14, 16, 195],
        [20, 18, 203],
        [12, 16, 108],
        [12, 12, 174],
        [45, 48, 152],
    ];
    // In the second layout, two of the changes also move replicas to balance a machine's nodes.
    let for_balance = [[0; 3], [6, 0, 9], [0; 3], [0; 3], [0; 3]];
    for (index, (sizes, layout)) in unaligned_layouts().enumerate() {
        let same = layout.next(layout.nodes().to_vec()).unwrap();
        assert_eq!(diff(&layout, &same).unwrap().replicas_moved(), 0);
        for (change, next) in successors(&sizes, &layout).iter().enumerate() {
            let moved = diff(&layout, next).unwrap().replicas_moved();
            let needed = load_only_in(next, &layout) + load_only_in(&layout, next);
            assert_eq!(moved, needed + for_balance[index][change], "{sizes:?}");
            // 0.2.0 gave a single joining node as few as 12 of its 16 partitions.
            let slack = if change == 0 { 4 } else { 0 };
            assert!(
                moved <= moved_by_release[index][change] + slack,
                "{sizes:?}: {moved}"
            );
        }
    }
}
