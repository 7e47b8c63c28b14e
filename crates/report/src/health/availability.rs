//! Warnings about unavailable quorums.

use quorate_protocol::{ClusterStatus, LiveLayouts, shell_words};

use crate::availability::{Availability, Outage};
use crate::warning::{Warning, WarningCode};

/// The maximum number of buckets or nodes listed in one message.
const NAMED_MAX: usize = 4;

/// One warning per outage, and one if the layout cannot change.
pub(crate) fn warnings(
    availability: &Availability,
    status: &ClusterStatus,
    live: &LiveLayouts,
) -> Vec<Warning> {
    let has_regions = live.all().any(|layout| layout.regions().count() > 1);
    let mut warnings: Vec<_> = availability
        .outages
        .iter()
        .map(|outage| outage_warning(outage, availability.partitions, has_regions))
        .collect();
    if !availability.can_change_layout {
        let hint = down_nodes_hint(status, live);
        warnings.push(Warning::new(
            WarningCode::LayoutQuorumUnavailable,
            format!(
                "Layout changes are unavailable: no quorum. {}",
                hint.as_deref()
                    .unwrap_or("Resolve the other warnings first.")
            ),
        ));
    }
    warnings
}

/// Returns advice on restarting or removing unresponsive members, or `None` if all respond.
#[must_use]
pub fn down_nodes_hint(status: &ClusterStatus, live: &LiveLayouts) -> Option<String> {
    let members = live.newest().nodes().iter().map(|node| &node.name);
    let down: Vec<_> = members
        .filter(|name| status.silent.contains(name))
        .collect();
    if down.len() > NAMED_MAX {
        return Some(format!(
            "Start the {} nodes that are down. If they are permanently lost, run `quorate cluster \
             plan` with `--dead NAME` for each node or machine.",
            down.len()
        ));
    }
    let names: Vec<_> = down.iter().map(|name| name.as_str()).collect();
    let subject = match names.len() {
        0 => return None,
        1 => "it is",
        _ => "they are",
    };
    Some(format!(
        "Start {}. If {subject} permanently lost, run `quorate cluster plan {}`.",
        names.join(", "),
        shell_words(names.iter().flat_map(|name| ["--dead", name]))
    ))
}

fn outage_warning(outage: &Outage, partitions: u16, has_regions: bool) -> Warning {
    let failures = match (outage.failing_reads, outage.failing_writes) {
        (reads, 0) => format!("reads fail in {reads}"),
        (0, writes) => format!("writes fail in {writes}"),
        (reads, writes) if reads == writes => format!("reads and writes fail in {reads}"),
        (reads, writes) => format!("reads fail in {reads} and writes in {writes}"),
    };
    let clients = if has_regions {
        format!(" for clients in {}", outage.regions.join(", "))
    } else {
        String::new()
    };
    let weaker = if outage.failing_reads > 0 && outage.failing_r1_reads == 0 {
        " Reads with r=1 are still available."
    } else {
        ""
    };
    Warning::new(
        WarningCode::QuorumUnavailable,
        format!(
            "Quorum unavailable for {} (keyspace {}): {failures} of {partitions} \
             partitions{clients}.{weaker}",
            describe_buckets(outage),
            outage.keyspace
        ),
    )
}

fn describe_buckets(outage: &Outage) -> String {
    let consistency = if outage.linearizable {
        "linearizable "
    } else {
        ""
    };
    let named: Vec<_> = outage
        .buckets
        .iter()
        .take(NAMED_MAX)
        .map(|name| format!("'{name}'"))
        .collect();
    let others = outage.bucket_count.saturating_sub(named.len() as u64);
    let names = named.join(", ");
    match (outage.bucket_count, others) {
        (0, _) => "new buckets".to_owned(),
        (1, _) => format!("{consistency}bucket {names}"),
        (_, 0) => format!("{consistency}buckets {names}"),
        _ => format!("{consistency}buckets {names} and {others} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{first_layout, layout_status, status};

    #[test]
    fn an_outage_names_its_requests_buckets_and_regions() {
        let outage = Outage {
            keyspace: "shop".to_owned(),
            linearizable: false,
            buckets: ["a", "b", "c", "d", "e"].map(str::to_owned).to_vec(),
            bucket_count: 20,
            regions: vec!["eu".to_owned()],
            failing_reads: 7,
            failing_r1_reads: 0,
            failing_writes: 9,
        };
        assert_eq!(
            outage_warning(&outage, 256, true).message,
            "Quorum unavailable for buckets 'a', 'b', 'c', 'd' and 16 more (keyspace shop): \
             reads fail in 7 and writes in 9 of 256 partitions for clients in eu. Reads with r=1 \
             are still available."
        );
    }

    #[test]
    fn the_hint_names_only_a_few_nodes() {
        let layout = first_layout(&["eu"; 7]);
        let hint = |down: std::ops::Range<u8>| {
            let mut status = status(&layout);
            status.silent = down.map(|id| format!("node-{id}")).collect();
            down_nodes_hint(&status, &layout_status(&[&layout]).live)
        };
        assert_eq!(hint(0..0), None);
        assert!(
            hint(2..4)
                .unwrap()
                .contains("plan --dead node-2 --dead node-3`")
        );
        assert!(hint(2..7).unwrap().starts_with("Start the 5 nodes"));
    }
}
