//! A network partition isolates a region, and then heals.

use std::time::Instant;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::story::Story;
use crate::view::RegionState;

/// What each side writes in every round while the regions are partitioned, and the number of
/// rounds.
const SOLD: [(Region, i64); 2] = [(Region::Eu, -1), (Region::Ap, -10)];
const ROUNDS: i64 = 4;
const LAMPS: i64 = 100;

fn lamps() -> Key {
    Key::new(DataType::Counter, "stock", "lamps")
}

fn profile() -> Key {
    Key::new(DataType::Register, "profiles", "ada")
}

/// Both sides keep accepting writes, so their values diverge.
pub(super) async fn part(story: &mut Story) -> Result<(), String> {
    let failed = |error| format!("a write of the story: {error}");
    let (lamps, profile) = (lamps(), profile());
    let eu = story.client(Region::Eu);
    let stocked = story.shop.count(&eu, &lamps, LAMPS).await;
    stocked.map_err(failed)?;
    let home = story.shop.text(Region::Eu, "home");
    let moved_in = story.shop.replace(&eu, &profile, &home).await;
    moved_in.map_err(failed)?;
    let home = Value::Texts([home].into());
    story.appears(Region::Ap, &profile, &home).await?;
    story
        .appears(Region::Ap, &lamps, &Value::Count(LAMPS))
        .await?;

    story.regions.cut_off(Region::Ap);
    story.view.set_state(Region::Ap, RegionState::Partitioned);
    for round in 0..ROUNDS {
        for (region, by) in SOLD {
            let client = story.client(region);
            let sold = story.shop.count(&client, &lamps, by).await;
            sold.map_err(failed)?;
            if round == 0 {
                let text = story.shop.text(region, "new home");
                let moved = story.shop.replace(&client, &profile, &text).await;
                moved.map_err(failed)?;
            }
        }
        story.watch(5).await;
        let [eu, ap] = [Region::Eu, Region::Ap];
        let (eu, ap) = (story.held(eu, &lamps).await?, story.held(ap, &lamps).await?);
        if eu == ap {
            return Err(format!(
                "ap is cut off, and both sides say {} lamps after different sales",
                plain(&eu)
            ));
        }
        let line = format!(
            "lamps in stock: eu says {}, ap says {}",
            plain(&eu),
            plain(&ap)
        );
        story.view.print_line(line);
    }
    for region in [Region::Eu, Region::Ap] {
        let held = story.held(region, &profile).await?;
        let line = format!("Ada's profile in {}: {}", region.name(), plain(&held));
        story.view.print_line(line);
    }
    Ok(())
}

/// The link carries packets again, and all nodes become equal.
pub(super) async fn heal(story: &mut Story) -> Result<(), String> {
    story.regions.heal();
    story.view.set_state(Region::Ap, RegionState::CatchingUp);
    story.converge(Instant::now(), "the link healed").await?;
    story.view.set_state(Region::Ap, RegionState::Connected);
    let sold: i64 = SOLD.iter().map(|(_, by)| by * ROUNDS).sum();
    for region in [Region::Eu, Region::Ap] {
        let name = region.name();
        let lamps = story.held(region, &lamps()).await?;
        let profile = story.held(region, &profile()).await?;
        let line = format!(
            "{name}: {} lamps, Ada's profile: {}",
            plain(&lamps),
            plain(&profile)
        );
        story.view.print_line(line);
    }
    let line = format!("{LAMPS} lamps less {} sold are {}.", -sold, LAMPS + sold);
    story.view.print_line(line);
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
