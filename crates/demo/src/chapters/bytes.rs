//! Cross-region traffic for each put.

use std::time::{Duration, Instant};

use quorate_client::Quorum;

use crate::record::{DataType, Key};
use crate::regions::Region;
use crate::scenario::Scenario;

const PUTS: usize = 300;
const VALUE_BYTES: usize = 1024;
/// How long the traffic of idle regions is measured. Also the wait for the replication traffic that
/// follows a put.
const QUIET: Duration = Duration::from_secs(4);

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let client = scenario.client(Region::Eu);
    let paused = scenario.shop.pause().await;
    // Writes that the other clients made last may still be on their way to the other regions.
    tokio::time::sleep(QUIET).await;
    let (began, before) = (Instant::now(), scenario.regions.bytes_between());
    tokio::time::sleep(QUIET).await;
    let idle = (scenario.regions.bytes_between() - before) as f64 / began.elapsed().as_secs_f64();

    let (began, before) = (Instant::now(), scenario.regions.bytes_between());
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
    let all = (scenario.regions.bytes_between() - before) as f64;
    drop(paused);

    let each = (all - idle * began.elapsed().as_secs_f64()) / PUTS as f64;
    let times = each / VALUE_BYTES as f64;
    scenario.view.print_paragraph(&format!(
        "Cross-region traffic: {each:.0} bytes per put, {times:.1} times the value size ({PUTS} \
         puts of {VALUE_BYTES} random bytes from eu to two remote regions). Idle traffic: {:.1} \
         kB/s.",
        idle / 1000.0
    ));
    scenario.report.add(
        "cross-region bytes per 1,024-byte put",
        format!("{each:.0}"),
    );
    Ok(())
}
