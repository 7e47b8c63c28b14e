//! Data residency: a bucket's data remains in `eu`, even while a node in that region is down.

use quorate_client::Quorum;
use quorate_tests::marks::{MARK_BYTES, random_text};

use crate::record::{DataType, Key, RESTRICTED};
use crate::regions::Region;
use crate::scenario::Scenario;
use crate::view::RegionState;
use crate::workload;

const PATIENTS: usize = 50;

pub(super) async fn run(scenario: &mut Scenario) -> Result<(), String> {
    workload::create_bucket(&scenario.clients, RESTRICTED, |bucket| {
        workload::with_local_quorums(bucket).regions([Region::Eu.name()])
    })
    .await?;

    let down = Region::Eu.nodes()[1];
    scenario.regions.cluster.kill_node(down);
    scenario.view.set_state(Region::Eu, RegionState::Degraded);
    // Every value begins with this mark, so that grep finds all of them.
    let mark = random_text(MARK_BYTES);
    let client = scenario.client(Region::Eu);
    for number in 0..PATIENTS {
        let key = Key::new(
            DataType::MultiValue,
            RESTRICTED,
            format!("patient-{number}"),
        );
        let value = format!("{mark}, number {number}");
        let put = || {
            scenario
                .shop
                .put(&client, &key, value.as_bytes(), Quorum::Local)
        };
        // Retry on failure. If the killed node received this write, its outcome is unknown.
        let done = match put().await {
            Err(error) if error.is_outcome_unknown() => put().await,
            done => done,
        };
        done.map_err(|error| format!("write to '{RESTRICTED}' failed: {error}"))?;
    }
    // Wait, because a faulty hinted handoff or anti-entropy would need time to copy data to the
    // other regions.
    scenario.pause_for_viewer(12).await;

    let [eu, us, ap] =
        Region::ALL.map(|region| scenario.regions.count_files_containing(region, &mark));
    scenario.view.print_paragraph(&format!(
        "Wrote {PATIENTS} patient records with node-{down} (region 'eu') down. Matching data \
         files per region: eu={eu}, us={us}, ap={ap}."
    ));
    scenario
        .report
        .add("data residency violations (files)", (us + ap).to_string());
    scenario.regions.start_node(down);
    scenario.regions.wait_until_ready(&[Region::Eu]).await?;
    scenario.view.set_state(Region::Eu, RegionState::Connected);
    if eu == 0 {
        return Err("region-restricted data not found in region 'eu'".into());
    }
    if us + ap > 0 {
        return Err(format!(
            "data residency violation: {} files outside region 'eu' contain restricted data",
            us + ap
        ));
    }
    Ok(())
}
