//! Cross-region traffic for each put.

use std::time::{Duration, Instant};

use quorate_client::Quorum;

use crate::record::{DataType, Key};
use crate::regions::Region;
use crate::scenario::Scenario;

const PUTS: usize = 300;
const VALUE_BYTES: usize = 1024;
/// How long idle traffic is measured, and how long replication traffic gets to drain.
const QUIET: Duration = Duration::from_secs(4);

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let client = scenario.client(Region::Eu);
    let paused = scenario.shop.pause().await;
    // Wait first, because the workload's last writes may still be replicating to other regions.
    tokio::time::sleep(QUIET).await;
    let began = Instant::now();
    let before = scenario.regions.cross_region_bytes();
    tokio::time::sleep(QUIET).await;
    let idle =
        (scenario.regions.cross_region_bytes() - before) as f64 / began.elapsed().as_secs_f64();

    let began = Instant::now();
    let before = scenario.regions.cross_region_bytes();
    for number in 0..PUTS {
        let key = Key::new(DataType::MultiValue, "profiles", format!("photo-{number}"));
        let mut value = [0; VALUE_BYTES];
        rand::fill(&mut value[..]);
        let done = scenario
            .shop
            .put(&client, &key, &value, Quorum::Local)
            .await;
        done.map_err(|error| format!("failed to put {VALUE_BYTES} bytes: {error}"))?;
    }
    tokio::time::sleep(QUIET).await;
    let all = (scenario.regions.cross_region_bytes() - before) as f64;
    drop(paused);

    let bytes_per_put = (all - idle * began.elapsed().as_secs_f64()) / PUTS as f64;
    let amplification = bytes_per_put / VALUE_BYTES as f64;
    scenario.view.print_paragraph(&format!(
        "Cross-region traffic: {bytes_per_put:.0} bytes per put, {amplification:.1} times the \
         value size ({PUTS} puts of {VALUE_BYTES} random bytes from eu to two remote regions). \
         Idle traffic: {:.1} kB/s.",
        idle / 1000.0
    ));
    scenario.report.add(
        "cross-region bytes per 1,024-byte put",
        format!("{bytes_per_put:.0}"),
    );
    Ok(())
}
