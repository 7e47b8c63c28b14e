//! Measures balance and movement at the default size: 256 partitions, 3 to 12 nodes, 1 to 3
//! zones.
//!
//! These tests do not run by default, because the oracle is slow. Run them with
//! `cargo test --profile checked --test ring figures -- --ignored --nocapture`

use crate::clusters::{first, histories, nodes};
use crate::oracle::PlacementOracle;
use crate::placement::{band, follow};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use quorate_ring::{Layout, Partition, diff};
use std::collections::BTreeMap;

fn samples<S: Strategy>(strategy: S, count: usize) -> Vec<S::Value> {
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    (0..count)
        .map(|_| strategy.new_tree(&mut runner).expect("a sample").current())
        .collect()
}

fn show(what: &str, mut values: Vec<f64>) {
    values.sort_by(f64::total_cmp);
    let at = |part: f64| values[((values.len() - 1) as f64 * part) as usize];
    println!(
        "{what}: median {:.3}, p99 {:.3}, max {:.3} ({} samples)",
        at(0.5),
        at(0.99),
        at(1.0),
        values.len()
    );
}

/// The largest excess of a node: its share of the first places, relative to its share of all
/// replicas.
fn lead_excess(layout: &Layout) -> f64 {
    let copies = layout.replicas_of(Partition(0), "eu").count() as f64;
    let loads = layout.load().into_values();
    loads
        .filter(|load| load.replicas >= 30)
        .map(|load| f64::from(load.firsts) * copies / f64::from(load.replicas))
        .fold(1.0, f64::max)
}

#[test]
#[ignore = "figures, to be run optimised"]
fn balance_and_movement() {
    let mut peaks = vec![];
    let mut moves = vec![];
    let mut loose = vec![];
    let mut tolerant = vec![];
    let mut lead_first = vec![];
    let mut lead_next = vec![];
    let mut twice = vec![];
    let mut moved_all = 0;
    let mut needed_all = 0;
    for (list, changes) in samples(histories(4), 120) {
        let layout = first(256, 3, nodes(&list));
        let oracle = PlacementOracle::new(layout.nodes(), 256, 3);
        oracle.assert_lists(&layout);
        peaks.push(oracle.peak(&layout).value() / oracle.peak_bound().value());
        lead_first.push(lead_excess(&layout));
        follow(layout, &changes, |old, new| {
            let oracle = PlacementOracle::new(new.nodes(), 256, 3);
            oracle.assert_lists(new);
            let bound = oracle.peak_bound();
            peaks.push(oracle.peak(new).value() / bound.value());
            lead_next.push(lead_excess(new));
            let moved = diff(old, new).unwrap();
            let changes = moved.moves.iter().map(|change| change.gains.len());
            twice.push(changes.max().unwrap_or(0) as f64);
            let moved = moved.replicas_moved() as u64;
            let ratio = |needed: u64| (moved.max(1) as f64) / (needed.max(1) as f64);
            let needed = oracle.least_moves(old, bound, &band(new));
            moved_all += moved;
            needed_all += needed;
            moves.push(ratio(needed));
            // Compare with placements that only keep the peak, at its best and 5 % above it. Such a
            // placement may leave a new node empty if that node does not set the peak.
            let none: BTreeMap<_, _> = new.nodes().iter().map(|n| (n.id, (0, u64::MAX))).collect();
            loose.push(ratio(oracle.least_moves(old, bound, &none)));
            let mut above = bound;
            (above.replicas, above.weight) = (bound.replicas * 105, bound.weight * 100);
            tolerant.push(ratio(oracle.least_moves(old, above, &none)));
        });
    }
    show("peak over flow bound", peaks);
    show("moved over least with fair shares", moves);
    println!("moved in all {moved_all}, least {needed_all}");
    show("moved over least for the best peak alone", loose);
    show("moved over least for 1.05 of the best peak alone", tolerant);
    show("most replicas changed in one partition", twice);
    show("first places over a node's part, first layouts", lead_first);
    show("first places over a node's part, after changes", lead_next);
}

#[test]
#[ignore = "figures, to be run optimised"]
fn long_histories() {
    let mut lead = vec![];
    for (list, changes) in samples(histories(60), 60) {
        let last = follow(first(256, 3, nodes(&list)), &changes, |_, _| ());
        lead.push(lead_excess(&last));
    }
    show("first places over a node's part, up to 60 changes", lead);
}
