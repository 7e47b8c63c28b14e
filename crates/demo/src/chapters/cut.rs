//! A network partition isolates a region, and then heals.

use std::time::Instant;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::scenario::Scenario;
use crate::view::RegionState;

/// The change to the stock counter that each side of the network partition applies per round.
const SOLD: [(Region, i64); 2] = [(Region::Eu, -1), (Region::Ap, -10)];
const ROUNDS: i64 = 4;
const LAMPS: i64 = 100;

fn stock_key() -> Key {
    Key::new(DataType::Counter, "stock", "lamps")
}

fn profile_key() -> Key {
    Key::new(DataType::MultiValue, "profiles", "ada")
}

/// Isolates `ap`. Both sides keep accepting writes, so their values diverge.
pub(super) async fn partition(scenario: &mut Scenario) -> Result<(), String> {
    let failed = |error| format!("write failed: {error}");
    let lamps = stock_key();
    let profile = profile_key();
    let eu = scenario.client(Region::Eu);
    let stocked = scenario.shop.increment_counter(&eu, &lamps, LAMPS).await;
    stocked.map_err(failed)?;
    let home = scenario.shop.unique_text(Region::Eu, "home");
    let moved_in = scenario.shop.replace(&eu, &profile, &home).await;
    moved_in.map_err(failed)?;
    let home = Value::Texts([home].into());
    scenario.wait_for_value(Region::Ap, &profile, &home).await?;
    scenario
        .wait_for_value(Region::Ap, &lamps, &Value::Count(LAMPS))
        .await?;

    scenario.regions.isolate(Region::Ap);
    scenario
        .view
        .set_state(Region::Ap, RegionState::Partitioned);
    for round in 0..ROUNDS {
        for (region, by) in SOLD {
            let client = scenario.client(region);
            let sold = scenario.shop.increment_counter(&client, &lamps, by).await;
            sold.map_err(failed)?;
            if round == 0 {
                let text = scenario.shop.unique_text(region, "new home");
                let moved = scenario.shop.replace(&client, &profile, &text).await;
                moved.map_err(failed)?;
            }
        }
        scenario.pause_for_viewer(5).await;
        let eu = scenario.read_local_value(Region::Eu, &lamps).await?;
        let ap = scenario.read_local_value(Region::Ap, &lamps).await?;
        if eu == ap {
            return Err(format!(
                "expected counters to diverge during the partition, but both equal {}",
                format_value(&eu)
            ));
        }
        let line = format!(
            "stock counter: eu={}, ap={}",
            format_value(&eu),
            format_value(&ap)
        );
        scenario.view.print_line(line);
    }
    for region in [Region::Eu, Region::Ap] {
        let held = scenario.read_local_value(region, &profile).await?;
        let line = format!("user profile in {}: {}", region.name(), format_value(&held));
        scenario.view.print_line(line);
    }
    Ok(())
}

/// Heals the partition, and waits for all replicas to converge.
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
        let lamps = scenario.read_local_value(region, &stock_key()).await?;
        let profile = scenario.read_local_value(region, &profile_key()).await?;
        let line = format!(
            "{name}: stock counter: {}, user profile: {}",
            format_value(&lamps),
            format_value(&profile)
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

fn format_value(value: &Value) -> String {
    match value {
        Value::Count(count) => count.to_string(),
        Value::Texts(texts) => {
            let texts = texts.iter().map(|text| format!("'{text}'"));
            texts.collect::<Vec<_>>().join(" and ")
        }
    }
}
