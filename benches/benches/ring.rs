//! Measures the time to compute layouts and preference lists:
//! `cargo bench -p quorate-benches --bench ring`.

#![allow(missing_docs, reason = "criterion's macros define public functions")]

use criterion::{Criterion, criterion_group, criterion_main};
use quorate_ring::{ClusterId, Keyspace, Layout, LayoutSpec, NodeId, NodeSpec, Partition};

/// Nodes have seven different weights, and are in five zones.
fn node(id: u32) -> NodeSpec {
    NodeSpec {
        id: NodeId(id.into()),
        name: format!("node-{id}"),
        region: "eu".to_owned(),
        zone: format!("z{}", id % 5),
        weight: 1 + id % 7,
        quic: format!("10.0.0.{id}:7400"),
        http: format!("10.0.0.{id}:8080"),
        machine: None,
    }
}

fn layouts(criterion: &mut Criterion) {
    for (count, partitions) in [(12, 256), (100, 4096)] {
        let nodes: Vec<NodeSpec> = (1..=count).map(node).collect();
        let first = || {
            let spec = LayoutSpec {
                partitions,
                ..LayoutSpec::new(1, nodes.clone())
            };
            Layout::first(ClusterId(1), spec).expect("the cluster is valid")
        };
        let layout = first();
        let set = Keyspace::new(3, None).expect("the set is valid");
        let mut group = criterion.benchmark_group(format!("{count} nodes"));
        group.sample_size(10);
        group.bench_function("first layout", |bench| bench.iter(first));
        group.bench_function("one node leaves", |bench| {
            bench.iter(|| layout.next(nodes[1..].to_vec()).expect("enough nodes stay"));
        });
        group.bench_function("preference list", |bench| {
            bench.iter(|| layout.preference(Partition(7), &set));
        });
    }
}

criterion_group!(benches, layouts);
criterion_main!(benches);
