//! Online keyspace relocation: the replicas and the home region move from `eu` to `us`.

use std::cell::Cell;
use std::time::{Duration, Instant};

use quorate_tests::marks::{MARK_BYTES, random_text};

use crate::record::{DataType, Key, MOVED, WriteOutcome};
use crate::regions::Region;
use crate::samples::{as_millis_f64, format_ms, median};
use crate::scenario::Scenario;
use crate::workload;

/// The old and the new home region. Both have a client that writes.
const HOMES: [Region; 2] = [Region::Eu, Region::Us];
/// The number of writes per region and measurement. The demo shows their median latency.
const WRITES: usize = 5;
/// The timeout for the relocation, including the keyspace purge in `eu`. It usually takes seconds.
const MOVE_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    workload::create_bucket(&scenario.clients, MOVED, |bucket| {
        let in_eu = workload::with_local_quorums(bucket).regions([Region::Eu.name()]);
        in_eu.keyspace("shop")
    })
    .await?;
    let orders = OrderWorkload {
        scenario: &*scenario,
        mark: random_text(MARK_BYTES),
        count: Cell::new(0),
    };
    orders.measure(Region::Eu).await?;

    let began = Instant::now();
    let before = orders.count.get();
    let has_moved = Cell::new(false);
    let change = async {
        let moved = move_to_us(orders.scenario).await;
        has_moved.set(true);
        moved
    };
    let load = async {
        while !has_moved.get() {
            for region in HOMES {
                orders.place_order(region).await?;
            }
        }
        Ok::<(), String>(())
    };
    tokio::try_join!(change, load)?;
    let took = began.elapsed().as_secs_f64();
    let written = orders.count.get() - before;
    orders.scenario.view.print_paragraph(&format!(
        "Keyspace moved out of region 'eu' in {took:.1} s ({written} concurrent writes, 0 \
         failed)."
    ));

    orders.measure(Region::Us).await?;
    let name = "keyspace relocation time, including purge (s)";
    scenario.report.add(name, format!("{took:.1}"));
    Ok(())
}

/// Stages and applies the relocation to `us`, and waits until `eu` has purged the keyspace.
async fn move_to_us(scenario: &Scenario) -> Result<(), String> {
    for line in [
        "keyspace alter shop --regions us --home us",
        "cluster apply --version 2",
    ] {
        scenario.view.print_line(format!("$ quorate {line}"));
        scenario.regions.run_cli(line).await?;
    }
    let deadline = Instant::now() + MOVE_MAX;
    loop {
        let progress = scenario.regions.run_cli("cluster progress -o json").await?;
        let report: serde_json::Value = serde_json::from_str(&progress)
            .map_err(|error| format!("invalid progress report: {error}"))?;
        let mut keyspace_purges = report["keyspace_purges"].as_array().into_iter().flatten();
        if keyspace_purges.any(|keyspace_purge| keyspace_purge["free"] == true) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("keyspace relocation timed out:\n{progress}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The clients that write orders.
struct OrderWorkload<'a> {
    scenario: &'a Scenario,
    /// The prefix of every value, used to find the values in data files.
    mark: String,
    count: Cell<u32>,
}

impl OrderWorkload<'_> {
    /// Writes a new order with a conditional put. Returns the latency.
    async fn place_order(&self, region: Region) -> Result<Duration, String> {
        let number = self.count.replace(self.count.get() + 1);
        let key = Key::new(DataType::MultiValue, MOVED, format!("order-{number}"));
        let text = format!("{}, number {number}", self.mark);
        let bucket = self.scenario.client(region).bucket(MOVED);
        let began = Instant::now();
        let done = bucket.put(&key.name, text.clone()).if_absent().await;
        let record = &self.scenario.shop.record;
        record.record_write(&key, &text, &[], WriteOutcome::from_result(&done));
        done.map_err(|error| format!("failed to write order in {}: {error}", region.name()))?;
        Ok(began.elapsed())
    }

    /// Prints the latencies, and checks that only the files of the home region have orders.
    async fn measure(&self, home: Region) -> Result<(), String> {
        let mut latencies = Vec::new();
        for region in HOMES {
            let mut took = Vec::new();
            for _ in 0..WRITES {
                took.push(as_millis_f64(self.place_order(region).await?));
            }
            let took = format_ms(median(took).unwrap_or_default());
            latencies.push(format!("{took} in {}", region.name()));
        }
        let files_in = |region| {
            self.scenario
                .regions
                .count_files_containing(region, &self.mark)
        };
        let at_home = files_in(home);
        let elsewhere: usize = home.other_regions().map(files_in).iter().sum();
        let home = home.name();
        let latencies = latencies.join(", and ");
        self.scenario.view.print_paragraph(&format!(
            "Home region: {home}. Conditional write latency: {latencies}. Data files with order \
             records: {at_home} in {home}, {elsewhere} in other regions."
        ));
        if at_home == 0 || elsewhere > 0 {
            return Err(format!(
                "data placement check failed: expected orders only in region '{home}'"
            ));
        }
        Ok(())
    }
}
