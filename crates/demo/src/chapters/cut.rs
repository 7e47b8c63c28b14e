//! A network partition isolates a region, and then heals.

use std::time::Instant;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::scenario::Scenario;
use crate::view::RegionState;

/// Each side's writes per round during the partition, and the number of rounds.
const SOLD: [(Region, i64); 2] = [(Region::Eu, -1), (Region::Ap, -10)];
const ROUNDS: i64 = 4;
const LAMPS: i64 = 100;

fn lamps() -> Key {
    Key::new(DataType::Counter, "stock", "lamps")
}

fn profile() -> Key {
    Key::new(DataType::MultiValue, "profiles", "ada")
}

/// Both sides keep accepting writes, so their values diverge.
pub(super) async fn part(scenario: &mut Scenario) -> Result<(), String> {
    let failed = |error| format!("write failed: {error}");
    let (lamps, profile) = (lamps(), profile());
    let eu = scenario.client(Region::Eu);
    let stocked = scenario.shop.count(&eu, &lamps, LAMPS).await;
    stocked.map_err(failed)?;
    let home = scenario.shop.text(Region::Eu, "home");
    let moved_in = scenario.shop.replace(&eu, &profile, &home).await;
    moved_in.map_err(failed)?;
    let home = Value::Texts([home].into());
    scenario.appears(Region::Ap, &profile, &home).await?;
    scenario
        .appears(Region::Ap, &lamps, &Value::Count(LAMPS))
        .await?;

    scenario.regions.cut_off(Region::Ap);
    scenario
        .view
        .set_state(Region::Ap, RegionState::Partitioned);
    for round in 0..ROUNDS {
        for (region, by) in SOLD {
            let client = scenario.client(region);
            let sold = scenario.shop.count(&client, &lamps, by).await;
            sold.map_err(failed)?;
            if round == 0 {
                let text = scenario.shop.text(region, "new home");
                let moved = scenario.shop.replace(&client, &profile, &text).await;
                moved.map_err(failed)?;
            }
        }
        scenario.watch(5).await;
        let [eu, ap] = [Region::Eu, Region::Ap];
        let (eu, ap) = (
            scenario.held(eu, &lamps).await?,
            scenario.held(ap, &lamps).await?,
        );
        if eu == ap {
            return Err(format!(
                "expected counters to diverge during the partition, but both equal {}",
                plain(&eu)
            ));
        }
        let line = format!("stock counter: eu={}, ap={}", plain(&eu), plain(&ap));
        scenario.view.print_line(line);
    }
    for region in [Region::Eu, Region::Ap] {
        let held = scenario.held(region, &profile).await?;
        let line = format!("user profile in {}: {}", region.name(), plain(&held));
        scenario.view.print_line(line);
    }
    Ok(())
}

/// The link carries packets again, and all nodes become equal.
pub(super) async fn heal(scenario: &mut Scenario) -> Result<(), String> {
    scenario.regions.heal();
    scenario.view.set_state(Region::Ap, RegionState::CatchingUp);
    scenario
        .converge(Instant::now(), "partition recovery")
        .await?;
    scenario.view.set_state(Region::Ap, RegionState::Connected);
    let sold: i64 = SOLD.iter().map(|(_, by)| by * ROUNDS).sum();
    for region in [Region::Eu, Region::Ap] {
        let name = region.name();
        let lamps = scenario.held(region, &lamps()).await?;
        let profile = scenario.held(region, &profile()).await?;
        let line = format!(
            "{name}: stock counter: {}, user profile: {}",
            plain(&lamps),
            plain(&profile)
        );
        scenario.view.print_line(line);
    }
    let line = format!(
        "Expected stock: {LAMPS} initial - {} sold = {}.",
        -sold,
        LAMPS + sold
    );
    scenario.view.print_line(line);
    Ok(())
}

fn plain(value: &Value) -> String {
    match value {
        Value::Count(count) => count.to_string(),
        Value::Texts(texts) => {
            let texts = texts.iter().map(|text| format!("'{text}'"));
            texts.collect::<Vec<_>>().join(" and ")
        }
    }
}
