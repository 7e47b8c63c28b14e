//! Counts the messages and syncs of a node in clusters of three sizes. Then measures how long
//! ninety nodes take to connect to each other, to add ten more, and to converge:
//! `cargo bench -p quorate-benches --bench growth`.
//!
//! It runs in virtual time, so the figures are the same on every machine.

fn main() {
    for nodes in [10, 100, 1_000] {
        let [idle, loaded] = quorate_sim::measure_steady_load(nodes);
        println!("{nodes} nodes: idle {idle:.2?}, with puts {loaded:.2?}");
    }
    for seed in 0..3 {
        let (stages, violations) = quorate_sim::measure_growth(seed);
        for stage in stages {
            let took = stage.took.as_secs_f64();
            let megabytes = stage.bytes as f64 / 1e6;
            println!(
                "seed {seed}: {} after {took:.1} s, {} messages, {megabytes:.1} MB",
                stage.what, stage.messages
            );
        }
        assert!(violations.is_empty(), "{violations:#?}");
    }
}
