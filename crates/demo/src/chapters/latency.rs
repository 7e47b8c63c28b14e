//! Write latency at each consistency level, compared with the round-trip times to other regions.

use std::time::Instant;

use quorate_client::Quorum;

use crate::record::{DataType, Key};
use crate::regions::Region;
use crate::samples::{as_millis_f64, format_ms, median};
use crate::scenario::Scenario;

const LEVELS: [(&str, Quorum); 4] = [
    ("one", Quorum::Count(1)),
    ("local_quorum", Quorum::Local),
    ("quorum", Quorum::Majority),
    ("each_quorum", Quorum::Each),
];

/// The number of writes per consistency level. The demo shows their median latency.
const WRITES: usize = 9;

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    let width = |name: &str| name.len().max(6) + 2;
    let names = LEVELS.map(|(name, _)| format!("{name:>0$}", width(name)));
    scenario
        .view
        .print_line(format!("{:8}{}  round trips", "write in", names.concat()));
    for region in Region::ALL {
        let client = scenario.client(region);
        let mut line = format!("{:8}", region.name());
        let mut all = Vec::new();
        for (name, level) in LEVELS {
            let mut took = Vec::new();
            for number in 0..WRITES {
                let key = format!("{}-{name}-{number}", region.name());
                let key = Key::new(DataType::MultiValue, "profiles", key);
                let began = Instant::now();
                let done = scenario.shop.put(&client, &key, b"measured", level).await;
                done.map_err(|error| format!("write with w={name} failed: {error}"))?;
                took.push(as_millis_f64(began.elapsed()));
            }
            let took = median(took).unwrap_or_default();
            line += &format!("{:>1$}", format_ms(took), width(name));
            all.push(format!("{took:.0}"));
        }
        let levels = "one, local_quorum, quorum, each_quorum";
        let row = format!("{}: {levels}", region.name());
        scenario.report.add(row, format!("{} ms", all.join(", ")));
        let trips = region.other_regions().map(|other| {
            let trip = 2 * region.delay_to(other);
            format!("{} {} ms", other.name(), trip.as_millis())
        });
        scenario
            .view
            .print_line(format!("{line}  {}", trips.join(", ")));
    }
    Ok(())
}
