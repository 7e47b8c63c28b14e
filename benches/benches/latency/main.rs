//! Measures latency under overload, background work and faulty nodes, with server processes on this
//! machine. Prints each figure beside its aim, and plots latency over time.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench latency -- [ROW]...
//! ```
//!
//! Three nodes with `fsync` hold values of 1 KiB. Clients use HTTP and tokens. The data is on
//! tmpfs, and each sync takes 0.5 ms longer, so that the figures do not depend on a disk.
//!
//! - `peak`: overwrites in a closed loop for 20 s.
//! - `calm`: `BENCH_RATE` requests a second for 30 s. Half of them are gets.
//! - `export`, `backup`: the calm load during these commands.
//! - `return`: the calm load while a node catches up after 40 s.
//! - `drop`: the calm load while the nodes purge a second bucket of the same size.
//! - `replacement`: the calm load while a new node replaces a dead one.
//! - `sustained`: overwrites at half of the peak, in `BENCH_MINUTES` intervals of 60 s. It runs
//!   once.
//! - `later-peak`: the peak again, against the first one.
//! - `overload`: twice the first peak for 60 s, and half of it before and afterwards. A second
//!   credential sends 50 requests a second.
//! - `large-set`, `redis-large-set`: 300 connections read one set of 8,000 members for 30 s. The
//!   figures are those of the second credential.
//! - `new-peak`: the peak of another new cluster, against the first one. It shows how much the
//!   speed of the machine has changed since then.
//! - `scrub`: the calm load while the nodes scrub all partitions. The scrub interval is 30 s, and
//!   so is the interval of garbage collection.
//! - `killed`, `slow-link`, `flapping`, `hanging-sync`: one of five nodes has this fault. The
//!   others get 100 puts of 4 KiB a second, half of them conditional. The measurement begins after
//!   10 s, and takes 30 s.
//!
//! Without a name it runs all rows, which takes more than an hour. It adds `peak`, `calm` or
//! `killed` if a row refers to them. Progress goes to standard error.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `BENCH_BINARY` | the release build | the servers' binary |
//! | `BENCH_KEYS` | 300,000 | the number of keys |
//! | `BENCH_RUNS` | 3 | the runs of each row; the table shows their median |
//! | `BENCH_SECONDS` | none | replaces the times above, except for the 10 s |
//! | `BENCH_MINUTES` | 30 | the number of intervals of `sustained` |
//! | `BENCH_RATE` | 1,500 | the rate of the calm load |
//! | `BENCH_PEAK` | measured | the peak, so that two binaries get the same rates |
//! | `BENCH_DISK` | none | a directory for the data on a real disk, without the added delay |
//! | `BENCH_OUT` | `target/latency` | the directory for the table and the plot |
//!
//! The nodes get all settings that begin with `QUORATE_`.

mod load;
mod nodes;
mod plot;
mod report;
mod rows;
mod samples;

use quorate_benches::options;

use crate::nodes::{BenchCluster, ClusterSetup};
use crate::report::{Report, RunResult};

/// A row's name, its cluster, the row that it refers to, and its measurement. The measurement gets
/// the first figure of that row.
type Row = (
    &'static str,
    ClusterSetup,
    Option<&'static str>,
    fn(&mut BenchCluster, f64) -> RunResult,
);

const ROWS: [Row; 18] = [
    ("peak", ClusterSetup::Default, None, rows::peak),
    ("calm", ClusterSetup::Default, None, rows::calm),
    ("export", ClusterSetup::Default, Some("calm"), rows::export),
    ("backup", ClusterSetup::Default, Some("calm"), rows::backup),
    (
        "return",
        ClusterSetup::Default,
        Some("calm"),
        rows::node_returns,
    ),
    (
        "drop",
        ClusterSetup::Default,
        Some("calm"),
        rows::drop_bucket,
    ),
    (
        "replacement",
        ClusterSetup::Default,
        Some("calm"),
        rows::replacement,
    ),
    (
        "sustained",
        ClusterSetup::Default,
        Some("peak"),
        rows::sustained,
    ),
    (
        "later-peak",
        ClusterSetup::Default,
        Some("peak"),
        rows::later_peak,
    ),
    (
        "overload",
        ClusterSetup::Default,
        Some("peak"),
        rows::overload,
    ),
    ("large-set", ClusterSetup::Default, None, rows::large_set),
    (
        "redis-large-set",
        ClusterSetup::Default,
        None,
        rows::redis_large_set,
    ),
    ("new-peak", ClusterSetup::New, Some("peak"), rows::new_peak),
    ("scrub", ClusterSetup::Scrubbing, Some("calm"), rows::scrub),
    ("killed", ClusterSetup::Faulty, None, rows::killed),
    (
        "slow-link",
        ClusterSetup::Faulty,
        Some("killed"),
        rows::slow_link,
    ),
    (
        "flapping",
        ClusterSetup::Faulty,
        Some("killed"),
        rows::flapping,
    ),
    (
        "hanging-sync",
        ClusterSetup::Faulty,
        Some("killed"),
        rows::hanging_sync,
    ),
];

fn main() {
    let Some(wanted) = options::arguments("latency") else {
        return;
    };
    for name in &wanted {
        assert!(ROWS.iter().any(|row| row.0 == name), "no row {name}");
    }
    tempfile::env::override_temp_dir(&nodes::real_disk().unwrap_or("/dev/shm".into()))
        .expect("it is set only once");

    let peak = options::number("BENCH_PEAK", 0);
    let given = |name| (name == "peak" && peak > 0).then_some(peak as f64);
    let is_wanted = |name| wanted.is_empty() || wanted.iter().any(|wanted| wanted == name);
    let is_needed = |name| {
        given(name).is_none()
            && ROWS
                .iter()
                .any(|row| is_wanted(row.0) && row.2 == Some(name))
    };
    let mut report = Report::new();
    let mut cluster: Option<BenchCluster> = None;
    for (name, setup, reference, measure) in ROWS {
        if !is_wanted(name) && !is_needed(name) {
            continue;
        }
        let reference = reference.and_then(|row| given(row).or(report.first_figure(row)));
        let count = if name == "sustained" { 1 } else { runs() };
        let runs = (1..=count).map(|number| {
            eprintln!("{name}, run {number} of {count}");
            cluster.take_if(|nodes| !nodes.is_reusable_for(setup));
            let nodes = cluster.get_or_insert_with(|| BenchCluster::start(setup));
            nodes.settle();
            measure(nodes, reference.unwrap_or(f64::NAN))
        });
        report.add(name, runs.collect());
    }
    report.print();
}

fn runs() -> u64 {
    options::number("BENCH_RUNS", 3).max(1)
}

fn keys() -> u64 {
    options::number("BENCH_KEYS", 300_000)
}
