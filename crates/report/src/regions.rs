//! Multi-region status: the state of each region (a data centre in Cassandra), and the replication
//! lag between each pair of them.

use std::collections::BTreeMap;

use quorate_protocol::{BacklogTrend, ClusterStatus, RegionLink, format_seconds};
use serde::{Deserialize, Serialize};

use crate::nodes::{NodeOverview, NodeState};
use crate::warning::{Warning, WarningCode};

/// The state of a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum RegionState {
    /// All of its nodes are up.
    Ok,
    /// Some of its nodes are down or not ready.
    Degraded,
    /// None of its nodes responds to the queried node.
    Unreachable,
}

/// Region status as seen by the queried node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionOverview {
    /// Region name.
    pub name: String,
    /// Region state.
    pub state: RegionState,
    /// Number of nodes.
    pub nodes: usize,
    /// The names of the nodes that are not up.
    pub unavailable_nodes: Vec<String>,
    /// Seconds since any node in the region was reachable. Absent if one is reachable now.
    pub unreachable_s: Option<u64>,
}

/// Returns the regions of these nodes, sorted by name, as seen from `local_region`.
pub(crate) fn overview(
    nodes: &[NodeOverview],
    links: &[RegionLink],
    local_region: &str,
) -> Vec<RegionOverview> {
    let mut regions: BTreeMap<&str, Vec<&NodeOverview>> = BTreeMap::new();
    for node in nodes {
        regions.entry(&node.region).or_default().push(node);
    }
    regions
        .into_iter()
        .map(|(name, nodes)| {
            let unavailable_nodes: Vec<String> = nodes
                .iter()
                .filter(|node| node.state != NodeState::Up)
                .map(|node| node.name.clone())
                .collect();
            let state = match unavailable_nodes.len() {
                0 => RegionState::Ok,
                _ if nodes.iter().all(|node| node.reported.is_none()) => RegionState::Unreachable,
                _ => RegionState::Degraded,
            };
            let unreachable_s = if state == RegionState::Unreachable {
                links
                    .iter()
                    .find(|link| link.from == local_region && link.to == name)
                    .and_then(|link| link.unreachable_s)
            } else {
                None
            };
            RegionOverview {
                name: name.to_owned(),
                nodes: nodes.len(),
                unavailable_nodes,
                unreachable_s,
                state,
            }
        })
        .collect()
}

/// The link between each pair of regions, combined from the reports of all nodes.
pub(crate) fn links(status: &ClusterStatus) -> Vec<RegionLink> {
    let mut links: BTreeMap<(&str, &str), RegionLink> = BTreeMap::new();
    for reported in status.nodes.iter().flat_map(|node| &node.regions) {
        links
            .entry((&reported.from, &reported.to))
            .and_modify(|link| merge_link(link, reported))
            .or_insert_with(|| reported.clone());
    }
    links.into_values().collect()
}

/// Merges another node's report of the same link into `link`.
fn merge_link(link: &mut RegionLink, other: &RegionLink) {
    link.round_trip_us = match (link.round_trip_us, other.round_trip_us) {
        (0, known) | (known, 0) => known,
        (one, other) => one.min(other),
    };
    link.bytes_per_second += other.bytes_per_second;
    link.lag_ms = link.lag_ms.max(other.lag_ms);
    link.backlog = link.backlog.max(other.backlog);
    // The link works if any node reaches the region. Otherwise keep the longer outage duration,
    // because a restarted node counts only the time since its start.
    let both = link.unreachable_s.zip(other.unreachable_s);
    link.unreachable_s = both.map(|(one, other)| one.max(other));
}

/// Whether no node of region `from` can reach region `to`.
pub(crate) fn is_link_down(links: &[RegionLink], from: &str, to: &str) -> bool {
    let mut links = links.iter().filter(|link| link.from == from);
    links.any(|link| link.to == to && link.unreachable_s.is_some())
}

/// Whether the link between two regions is saturated in either direction, in which case status
/// requests may time out too. A saturated link always produces its own warning.
pub(crate) fn is_saturated(links: &[RegionLink], one: &str, other: &str) -> bool {
    let mut links = links_with_trend(links, BacklogTrend::Growing);
    links.any(|link| [(one, other), (other, one)].contains(&(&*link.from, &*link.to)))
}

/// The warnings about whole regions and the links between them.
pub(crate) fn warnings(
    regions: &[RegionOverview],
    links: &[RegionLink],
    reporter: &str,
    local_region: &str,
) -> Vec<Warning> {
    let is_unreachable = |name: &str| {
        let mut regions = regions.iter().filter(|region| region.name == name);
        regions.any(|region| region.state == RegionState::Unreachable)
    };
    let unreachable = regions.iter().filter(|region| {
        let is_late =
            region.unreachable_s.is_none() && is_saturated(links, local_region, &region.name);
        is_unreachable(&region.name) && !is_late
    });
    let unreachable = unreachable.map(|region| {
        let symptom = match region.nodes {
            1 => "no response from 1 node".to_owned(),
            nodes => format!("no response from {nodes} nodes"),
        };
        let nodes: Vec<_> = region
            .unavailable_nodes
            .iter()
            .map(String::as_str)
            .collect();
        let condition = match region.unreachable_s {
            Some(seconds) => format!("has been unreachable for {}", format_seconds(seconds)),
            None => "is unreachable".to_owned(),
        };
        Warning::new(
            WarningCode::RegionUnreachable,
            format!(
                "Region {} {condition}: {symptom} (reported by {reporter}). Check the nodes and \
                 the inter-region network.",
                region.name
            ),
        )
        .with_nodes(&nodes)
    });
    // A region that the queried node cannot reach was already reported above.
    let between = links.iter().filter_map(|link| {
        let is_known = is_unreachable(&link.from) || is_unreachable(&link.to);
        let is_reverse_reported = link.from > link.to && is_link_down(links, &link.to, &link.from);
        if is_known || is_reverse_reported {
            return None;
        }
        let seconds = link.unreachable_s?;
        Some(Warning::new(
            WarningCode::RegionLinkDown,
            format!(
                "Link from region {} to {} has been down for {}; both regions are running. Check \
                 the network between them.",
                link.from,
                link.to,
                format_seconds(seconds)
            ),
        ))
    });
    let saturated = links_with_trend(links, BacklogTrend::Growing).map(|link| {
        let from = &link.from;
        let to = &link.to;
        let lag = format_seconds(link.lag_ms / 1_000);
        Warning::new(
            WarningCode::RegionLinkSaturated,
            format!(
                "Link from region {from} to {to} is saturated: replication lag is {lag} and \
                 the backlog is not shrinking. Check the link for packet loss, add bandwidth, or \
                 reduce cross-region writes."
            ),
        )
    });
    unreachable.chain(between).chain(saturated).collect()
}

/// A note for each link that is catching up.
pub(crate) fn notes(links: &[RegionLink]) -> Vec<Warning> {
    let draining = links_with_trend(links, BacklogTrend::Draining).map(|link| {
        let from = &link.from;
        let to = &link.to;
        let lag = format_seconds(link.lag_ms / 1_000);
        Warning::new(
            WarningCode::RegionCatchingUp,
            format!("Replication from region {from} to {to} is catching up: lag is {lag}."),
        )
    });
    draining.collect()
}

fn links_with_trend(
    links: &[RegionLink],
    trend: BacklogTrend,
) -> impl Iterator<Item = &RegionLink> {
    links.iter().filter(move |link| link.backlog == Some(trend))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::NodeStatus;
    use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

    use super::WarningCode::*;
    use super::*;
    use crate::fixtures::assert_warning;
    use crate::overview::Overview;

    const REGIONS: [&str; 3] = ["ap", "eu", "us"];

    /// Two nodes in each region: node 1 is in `ap`, node 2 in `eu`, and so on.
    fn region_of(node: u64) -> &'static str {
        REGIONS[(node as usize - 1) % 3]
    }

    fn name(node: u64) -> String {
        format!("node-{node}")
    }

    fn layout() -> Layout {
        let node = |id: u64| NodeSpec {
            id: NodeId(id),
            name: name(id),
            region: region_of(id).into(),
            zone: format!("z{id}"),
            weight: 1,
            quic: format!("10.0.0.{id}:7400"),
            http: format!("10.0.0.{id}:8080"),
            machine: None,
        };
        Layout::first(
            ClusterId(7),
            LayoutSpec::new(1, (1..=6).map(node).collect()),
        )
        .unwrap()
    }

    /// The overview from node 2, in `eu`. The `silent` nodes do not respond to it. For each pair in
    /// `cut`, no node of the first region reaches the second.
    fn overview(silent: &[u64], cut: &[(&str, &str)]) -> Overview {
        Overview::new(&status(silent, cut), &layout(), 0)
    }

    fn status(silent: &[u64], cut: &[(&str, &str)]) -> ClusterStatus {
        let reported = (1..=6).filter(|node| !silent.contains(node)).map(|id| {
            let others = REGIONS.into_iter().filter(|to| *to != region_of(id));
            let is_cut = |to: &str| cut.contains(&(region_of(id), to));
            NodeStatus {
                id,
                name: name(id),
                regions: others
                    .map(|to| RegionLink {
                        from: region_of(id).into(),
                        to: to.into(),
                        round_trip_us: 20_000 + id,
                        bytes_per_second: 100,
                        lag_ms: 10 + id,
                        unreachable_s: is_cut(to).then_some(60 + id),
                        backlog: None,
                    })
                    .collect(),
                unreachable: (1..=6)
                    .filter(|other| is_cut(region_of(*other)))
                    .map(name)
                    .collect(),
                ..NodeStatus::default()
            }
        });
        ClusterStatus {
            node: "node-2".into(),
            nodes: reported.collect(),
            silent: silent.iter().copied().map(name).collect(),
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn a_saturated_link_is_blamed_instead_of_the_nodes_behind_it() {
        let warnings = |silent: &[u64], lost: &[u64]| {
            let mut status = status(silent, &[]);
            for node in &mut status.nodes {
                node.unreachable = lost.iter().copied().map(name).collect();
            }
            let reporter = status.nodes.iter_mut().find(|node| node.id == 2).unwrap();
            let to_us = &mut reporter.regions[1];
            to_us.backlog = Some(BacklogTrend::Growing);
            to_us.lag_ms = 46_000;
            Overview::new(&status, &layout(), 0).warnings
        };
        for late in [&[][..], &[3], &[3, 6]] {
            let found = warnings(late, &[]);
            assert_warning(&found, RegionLinkSaturated, &[], &["eu to us", "46s"]);
        }
        // A node still gets a warning if no other node reaches it, or if it is behind a different
        // link.
        assert_warning(&warnings(&[3], &[3])[1..], NodeDown, &["node-3"], &[]);
        assert_warning(&warnings(&[4], &[])[1..], NodeDown, &["node-4"], &[]);
    }

    #[test]
    fn a_draining_link_does_not_hide_unresponsive_nodes() {
        let cases: [(&[u64], WarningCode); 2] = [(&[3], NodeDown), (&[3, 6], RegionUnreachable)];
        for (silent, code) in cases {
            let mut status = status(silent, &[]);
            let reporter = status.nodes.iter_mut().find(|node| node.id == 2).unwrap();
            reporter.regions[1].backlog = Some(BacklogTrend::Draining);
            let found = Overview::new(&status, &layout(), 0).warnings;
            assert!(found.iter().any(|w| w.code == code), "{found:?}");
        }
    }

    #[test]
    fn the_reports_of_a_regions_nodes_are_combined() {
        let overview = overview(&[], &[]);
        assert_eq!(overview.warnings, []);
        let states = overview.regions.iter().map(|region| region.state);
        assert_eq!(states.collect::<Vec<_>>(), [RegionState::Ok; 3]);
        let pairs: Vec<_> = overview
            .links
            .iter()
            .map(|link| (&*link.from, &*link.to))
            .collect();
        let all = [
            ("ap", "eu"),
            ("ap", "us"),
            ("eu", "ap"),
            ("eu", "us"),
            ("us", "ap"),
            ("us", "eu"),
        ];
        assert_eq!(pairs, all);
        // Combined from the reports of nodes 1 and 4.
        let expected = RegionLink {
            from: "ap".into(),
            to: "eu".into(),
            round_trip_us: 20_001,
            bytes_per_second: 200,
            lag_ms: 14,
            unreachable_s: None,
            backlog: None,
        };
        assert_eq!(overview.links[0], expected);
    }

    #[test]
    fn an_unreachable_region_is_one_warning() {
        let cut = [("eu", "ap"), ("us", "ap")];
        let overview = overview(&[1, 4], &cut);
        let ap = &overview.regions[0];
        assert_eq!(ap.state, RegionState::Unreachable);
        assert_eq!((ap.nodes, ap.unreachable_s), (2, Some(65)));
        assert_warning(
            &overview.warnings,
            RegionUnreachable,
            &["node-1", "node-4"],
            &["Region ap", "1m5s"],
        );
    }

    #[test]
    fn a_region_with_one_unresponsive_node_is_degraded() {
        let overview = overview(&[4], &[]);
        let ap = &overview.regions[0];
        assert_eq!(ap.state, RegionState::Degraded);
        assert_eq!(ap.unavailable_nodes, ["node-4"]);
        assert_eq!(ap.unreachable_s, None);
        assert_warning(&overview.warnings, NodeDown, &["node-4"], &[]);
    }

    /// The queried node reaches both regions, but they cannot reach each other.
    #[test]
    fn two_regions_that_cannot_reach_each_other_are_one_warning() {
        let overview = overview(&[], &[("ap", "us"), ("us", "ap")]);
        assert_warning(
            &overview.warnings,
            RegionLinkDown,
            &[],
            &["ap to us", "1m4s"],
        );
    }
}
