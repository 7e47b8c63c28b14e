//! Region failover: all processes of a region are killed. Its clients switch to another region, and
//! the region recovers.

use std::time::{Duration, Instant};

use quorate_client::Session;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::samples::{as_millis_f64, format_ms};
use crate::scenario::Scenario;
use crate::view::RegionState;

/// The timeout for each region's clients to get a write acknowledged during the outage.
const WRITE_MAX: Duration = Duration::from_secs(30);

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let key = Key::new(DataType::Set, "carts", "grace");
    let session = Session::new();
    let client = scenario.client(Region::Us).in_session(&session);
    let item = scenario.shop.unique_text(Region::Us, "book");
    let added = scenario.shop.add(&client, &key, &item).await;
    added.map_err(|error| format!("write failed in region 'us': {error}"))?;
    // Wait until the write has reached another region. Otherwise it would be unavailable until the
    // killed region returns.
    let cart = Value::Texts([item.clone()].into());
    scenario.wait_for_value(Region::Eu, &key, &cart).await?;

    scenario.regions.kill(Region::Us);
    scenario.view.set_state(Region::Us, RegionState::Down);
    let killed = Instant::now();
    let cart = client
        .bucket(key.bucket)
        .set(&key.name)
        .get()
        .await
        .map_err(|error| format!("read failed after failover from region 'us': {error}"))?;
    if !cart.contains(&item) {
        return Err(format!(
            "read-your-writes violation in region 'us': wrote '{item}', read {cart:?}"
        ));
    }
    let after = format_ms(as_millis_f64(killed.elapsed()));
    scenario.view.print_paragraph(&format!(
        "Killed all nodes in region 'us'. Client failover completed in {after}."
    ));
    scenario.report.add("client failover time", after);
    let before = scenario.shop.record.totals();
    let samples = &scenario.shop.samples;
    let written = Region::ALL.map(|region| (region, samples.acknowledged_writes(region)));
    scenario.pause_for_viewer(12).await;
    let deadline = Instant::now() + WRITE_MAX;
    let mut since = Vec::new();
    for (region, before) in written {
        while samples.acknowledged_writes(region) == before {
            if Instant::now() > deadline {
                return Err(format!(
                    "no writes acknowledged for clients in region '{}' during the outage",
                    region.name()
                ));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        since.push(format!(
            "{} in {}",
            samples.acknowledged_writes(region) - before,
            region.name()
        ));
    }
    let now = scenario.shop.record.totals();
    scenario.view.print_paragraph(&format!(
        "Writes acknowledged during the outage: {}. Rejected: {}. Outcome unknown: {}.",
        since.join(", "),
        now.rejected - before.rejected,
        now.unknown - before.unknown,
    ));

    scenario.regions.restart(Region::Us);
    scenario.view.set_state(Region::Us, RegionState::CatchingUp);
    scenario.regions.wait_until_ready(&[Region::Us]).await?;
    scenario.converge(Instant::now(), "region recovery").await?;
    scenario.view.set_state(Region::Us, RegionState::Connected);
    Ok(())
}
