//! Replication lag: the time at which one write appears in each region.

use std::time::Instant;

use quorate_client::Quorum;

use crate::record::{DataType, Key, Value};
use crate::regions::Region;
use crate::samples::{as_millis_f64, format_ms};
use crate::scenario::Scenario;

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let key = Key::new(DataType::MultiValue, "profiles", "one-write");
    let text = scenario.shop.unique_text(Region::Eu, "hello");
    let client = scenario.client(Region::Eu);
    let value = Value::Texts([text.clone()].into());
    let began = Instant::now();
    let written = async {
        let done = scenario
            .shop
            .put(&client, &key, text.as_bytes(), Quorum::Local);
        let done = done.await.map(|()| began.elapsed());
        done.map_err(|error| format!("write failed in region 'eu': {error}"))
    };
    let time_until_visible = |region| {
        let scenario = &*scenario;
        let key = &key;
        let value = &value;
        async move {
            scenario.wait_for_value(region, key, value).await?;
            Ok(began.elapsed())
        }
    };
    let (written, us, ap) = tokio::try_join!(
        written,
        time_until_visible(Region::Us),
        time_until_visible(Region::Ap)
    )?;
    let line = format!(
        "eu: acknowledged after {}",
        format_ms(as_millis_f64(written))
    );
    scenario.view.print_line(line);
    for (region, after) in [(Region::Us, us), (Region::Ap, ap)] {
        let name = region.name();
        let after = format_ms(as_millis_f64(after));
        let delay = Region::Eu.delay_to(region).as_millis();
        let line = format!("{name}: visible after {after} (link latency {delay} ms)");
        scenario.view.print_line(line);
        let row = format!("replication lag from eu to {name}");
        scenario.report.add(row, after);
    }
    Ok(())
}
