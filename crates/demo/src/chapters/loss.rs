//! Region failover: all processes of a region are killed. Its clients switch to another region, and
//! the region recovers.

use std::time::{Duration, Instant};

use quorate_client::Session;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::samples::{format_ms, ms};
use crate::scenario::Scenario;
use crate::view::RegionState;

/// How long the clients of a region may take until a write is acknowledged.
const WRITE_MAX: Duration = Duration::from_secs(30);

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let key = Key::new(DataType::Set, "carts", "grace");
    let session = Session::default();
    let client = scenario.client(Region::Us).in_session(&session);
    let item = scenario.shop.text(Region::Us, "book");
    let added = scenario.shop.add(&client, &key, &item).await;
    added.map_err(|error| format!("write failed in region 'us': {error}"))?;
    // Wait until the write has reached another region. Otherwise it would be unavailable until the
    // killed region returns.
    let cart = Value::Texts([item.clone()].into());
    scenario.appears(Region::Eu, &key, &cart).await?;

    scenario.regions.kill(Region::Us);
    scenario.view.set_state(Region::Us, RegionState::Down);
    let killed = Instant::now();
    let cart = client.bucket(key.bucket).set(&key.name).get().await;
    let cart =
        cart.map_err(|error| format!("read failed after failover from region 'us': {error}"))?;
    if !cart.contains(&item) {
        return Err(format!(
            "read-your-writes violation in region 'us': wrote '{item}', read {cart:?}"
        ));
    }
    let after = format_ms(ms(killed.elapsed()));
    scenario.view.print_paragraph(&format!(
        "Killed all nodes in region 'us'. Client failover completed in {after}."
    ));
    scenario.report.add("client failover time", after);
    let before = scenario.shop.record.totals();
    let samples = &scenario.shop.samples;
    let written = Region::ALL.map(|region| (region, samples.writes(region)));
    scenario.watch(12).await;
    let until = Instant::now() + WRITE_MAX;
    let mut since = Vec::new();
    for (region, before) in written {
        while samples.writes(region) == before {
            if Instant::now() > until {
                return Err(format!(
                    "no writes acknowledged for clients in region '{}' during the outage",
                    region.name()
                ));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        since.push(format!(
            "{} in {}",
            samples.writes(region) - before,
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
    scenario.regions.ready(&[Region::Us]).await?;
    scenario.converge(Instant::now(), "region recovery").await?;
    scenario.view.set_state(Region::Us, RegionState::Connected);
    Ok(())
}
