//! Counts the messages and syncs per node in simulated clusters of 10 and 100 nodes:
//! `cargo bench -p quorate-benches --bench growth`.
//!
//! It runs in virtual time, so the figures are the same on every machine.

use quorate_benches::{Table, options};

fn main() {
    if options::arguments("growth").is_none() {
        return;
    }
    let mut table = Table::new([
        "nodes",
        "messages/s, idle",
        "messages/s, under load",
        "syncs/s, under load",
    ]);
    for nodes in [10, 100] {
        let [idle, loaded] = quorate_sim::measure_steady_load(nodes);
        table.add_row(vec![
            nodes.to_string(),
            format!("{:.1}", idle.messages),
            format!("{:.1}", loaded.messages),
            format!("{:.1}", loaded.syncs),
        ]);
    }
    print!("{table}");
}
