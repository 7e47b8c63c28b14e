//! The chapters, one per file.

mod bytes;
mod cut;
mod latency;
mod loss;
mod relocation;
mod residency;
mod spread;

use console::style;

use crate::scenario::Scenario;

/// The number of the last chapter.
pub(crate) const LAST: u8 = 8;

/// Each chapter's title and one-line summary.
const CHAPTERS: [(&str, &str); LAST as usize] = [
    (
        "Consistency levels",
        "local_quorum does not wait for remote regions.",
    ),
    (
        "Replication lag",
        "Replication lag stays close to the network latency.",
    ),
    (
        "Region 'ap' isolated",
        "Both sides of the network partition accept writes, so replicas diverge.",
    ),
    (
        "Partition healed",
        "Replicas converge after the partition heals, with no lost writes.",
    ),
    (
        "Data residency",
        "Restricted data stays in region 'eu', even during a node failure.",
    ),
    (
        "Region 'us' down",
        "Clients fail over to another region and still read their own writes.",
    ),
    (
        "Cross-region traffic",
        "Cross-region traffic per put (6 of 9 replicas are remote).",
    ),
    (
        "Keyspace relocation",
        "Conditional writes remain available; latency is lowest in the home region.",
    ),
];

/// The numbered title of a chapter, for the terminal and the plot.
pub(crate) fn title(number: u8) -> String {
    format!("{number}. {}", CHAPTERS[usize::from(number) - 1].0)
}

/// Returns the chapters to run for the `--chapter` option. Chapters 3 and 4 run together, because 4
/// heals the partition that 3 creates.
pub(crate) fn selected(chapter: Option<u8>) -> Vec<u8> {
    match chapter {
        None => (1..=LAST).collect(),
        Some(3 | 4) => vec![3, 4],
        Some(other) => vec![other],
    }
}

/// Runs a chapter.
///
/// # Errors
/// Describes which expectation of the chapter failed.
pub(crate) async fn run(scenario: &mut Scenario, number: u8) -> Result<(), String> {
    let (_, summary) = CHAPTERS[usize::from(number) - 1];
    scenario.view.print_line("");
    let heading = style(title(number)).bold();
    scenario.view.print_line(heading.to_string());
    scenario.view.print_paragraph(summary);
    scenario.shop.samples.record_chapter(number);
    match number {
        1 => latency::run(scenario).await,
        2 => spread::run(scenario).await,
        3 => cut::partition(scenario).await,
        4 => cut::heal(scenario).await,
        5 => residency::run(scenario).await,
        6 => loss::run(scenario).await,
        7 => bytes::run(scenario).await,
        _ => relocation::run(scenario).await,
    }?;
    // Gives the viewer time to read the result.
    scenario.pause_for_viewer(6).await;
    Ok(())
}
