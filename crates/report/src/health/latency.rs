//! Health checks that use the latency figures of the nodes.

use crate::latency::{LatencyFigure, NodeLatency};
use crate::warning::{Warning, WarningCode};

/// Warns if most links of a node lose many packets.
pub(super) fn packet_loss_warning(name: &str, latency: &NodeLatency) -> Option<Warning> {
    if !latency.is_outlier(LatencyFigure::PacketLoss) {
        return None;
    }
    let percent = latency.packet_loss_percent?;
    let message = format!(
        "Packet loss on {name}: {percent:.1}% on its links within the region in the last 10 s. \
         Check its network interface and link."
    );
    Some(Warning::for_node(WarningCode::PacketLoss, name, message))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{ClusterStatus, LatencyStats, PeerLinkStats};

    use super::*;
    use crate::fixtures::{self, assert_warning};
    use crate::overview::Overview;

    /// Returns the overview of healthy nodes in these regions, after a change to their status.
    fn overview(regions: &[&str], change: impl FnOnce(&mut ClusterStatus)) -> Overview {
        let layout = fixtures::first_layout(regions);
        let mut status = fixtures::status(&layout);
        for (node, region) in status.nodes.iter_mut().zip(regions) {
            let links = (1..)
                .zip(regions)
                .filter(|(peer, other)| *peer != node.id && *other == region)
                .map(|(peer, _)| PeerLinkStats {
                    peer,
                    sent: 1_000,
                    lost: 10,
                    round_trip_us: Some(300),
                    connects: 0,
                });
            node.latency = Some(LatencyStats {
                sync_us: Some(2_000),
                event_loop_lag_us: 1_000,
                cpu_percent: 8,
                links: links.collect(),
            });
        }
        change(&mut status);
        Overview::new(&status, &layout, 0)
    }

    fn stats(status: &mut ClusterStatus, id: usize) -> &mut LatencyStats {
        status.nodes[id - 1].latency.as_mut().unwrap()
    }

    /// Sets the loss of the links for which `is_lossy(sender, receiver)` holds.
    fn set_loss(status: &mut ClusterStatus, percent: u64, is_lossy: fn(u64, u64) -> bool) {
        for node in &mut status.nodes {
            for link in node.latency.iter_mut().flat_map(|stats| &mut stats.links) {
                if is_lossy(node.id, link.peer) {
                    link.lost = 10 * percent;
                }
            }
        }
    }

    /// Sets the round-trip time of all links of a node, as measured at both ends.
    fn set_round_trip(status: &mut ClusterStatus, id: u64, ms: u64) {
        for node in &mut status.nodes {
            for link in node.latency.iter_mut().flat_map(|stats| &mut stats.links) {
                if node.id == id || link.peer == id {
                    link.round_trip_us = Some(ms * 1_000);
                }
            }
        }
    }

    #[test]
    fn the_peers_of_a_silent_node_show_the_likely_cause() {
        let assert_cause = |cause: &str, change: fn(&mut ClusterStatus)| {
            let found = overview(&["eu"; 3], |status| {
                change(status);
                status.nodes.pop();
            });
            assert_warning(
                &found.warnings,
                WarningCode::NodeDown,
                &["node-3"],
                &[cause],
            );
        };
        assert_cause("process is running", |_| {});
        assert_cause("packet loss (30.0%)", |status| {
            set_loss(status, 30, |_, to| to == 3)
        });
        assert_cause("paused", |status| set_round_trip(status, 3, 400));
        assert_cause("paused", |status| {
            for id in [1, 2] {
                stats(status, id).links[1].connects = 5;
            }
        });
    }

    #[test]
    fn packet_loss_in_either_direction_is_attributed_to_the_lossy_node() {
        let directions: [fn(u64, u64) -> bool; 3] = [
            |from, _| from == 2,
            |_, to| to == 2,
            |from, to| from == 2 || to == 2,
        ];
        for regions in [&["eu"; 3][..], &["eu"; 5]] {
            for is_lossy in directions {
                for percent in [5, 40] {
                    let found = overview(regions, |status| set_loss(status, percent, is_lossy));
                    let fact = format!("{percent}.0%");
                    let code = WarningCode::PacketLoss;
                    assert_warning(&found.warnings, code, &["node-2"], &[&fact]);
                }
            }
        }
    }

    #[test]
    fn a_node_finds_its_outgoing_loss_without_the_other_nodes() {
        let found = overview(&["eu"; 3], |status| {
            set_loss(status, 5, |from, _| from == 1);
            status.nodes.truncate(1);
        });
        let latency = found.nodes[0].latency.as_ref().unwrap();
        assert!(packet_loss_warning("node-1", latency).is_some());
    }

    #[test]
    fn mild_loss_one_bad_link_and_buffer_overflows_raise_no_warning() {
        let changes: [fn(&mut ClusterStatus); 6] = [
            |status| set_loss(status, 2, |_, _| true),
            |status| set_loss(status, 40, |from, to| from + to == 3),
            |status| {
                set_loss(status, 20, |_, to| to == 2);
                stats(status, 2).event_loop_lag_us = 40_000;
            },
            // All nodes are overloaded.
            |status| {
                set_loss(status, 20, |_, _| true);
                for id in 1..=3 {
                    stats(status, id).event_loop_lag_us = 40_000;
                }
            },
            // Either end of the only measured link may be at fault.
            |status| {
                set_loss(status, 20, |from, to| from == 1 && to == 2);
                stats(status, 1).links.truncate(1);
            },
            |status| {
                for link in &mut stats(status, 2).links {
                    link.sent = 20;
                }
            },
        ];
        for change in changes {
            assert_eq!(overview(&["eu"; 3], change).warnings, []);
        }
    }

    #[test]
    fn an_unhealthy_node_is_reported_with_its_likely_cause() {
        // The sync time, the lag and the round-trip time in milliseconds, and the CPU usage.
        for (sync, lag, round_trip, cpu, cause) in [
            (300, 1, 1, 8, "slow disk syncs (300 ms"),
            (300, 12, 1, 8, "slow disk syncs (300 ms"),
            (80, 40, 60, 8, "paused or starved of CPU (40 ms"),
            (2, 40, 60, 95, "saturated event loop"),
            (2, 1, 200, 8, "network delay (200 ms"),
            (15, 8, 8, 8, "Check its log, disk and network"),
        ] {
            for not_ready in [None, Some("unhealthy: slow".to_owned())] {
                let is_ready = not_ready.is_none();
                let found = overview(&["eu"; 3], |status| {
                    status.nodes[0].unhealthy = vec![(2, "slow".to_owned())];
                    status.nodes[1].not_ready = not_ready;
                    let slow = stats(status, 2);
                    slow.sync_us = Some(sync * 1_000);
                    slow.event_loop_lag_us = lag * 1_000;
                    slow.cpu_percent = cpu;
                    set_round_trip(status, 2, round_trip);
                });
                let code = if is_ready {
                    WarningCode::NodeUnhealthy
                } else {
                    WarningCode::NodeNotReady
                };
                assert_warning(&found.warnings, code, &["node-2"], &[cause]);
            }
        }
    }

    #[test]
    fn the_lost_connections_of_a_paused_node_are_no_network_partition() {
        let found = overview(&["eu"; 3], |status| {
            stats(status, 2).event_loop_lag_us = 800_000;
            status.nodes[1].not_ready = Some("only 1 of 3 nodes are reachable".to_owned());
            status.nodes[1].unreachable = vec!["node-1".to_owned(), "node-3".to_owned()];
            status.nodes[2].unreachable = vec!["node-2".to_owned()];
        });
        let code = WarningCode::NodeNotReady;
        assert_warning(&found.warnings, code, &["node-2"], &["paused"]);
    }

    #[test]
    fn a_uniformly_slow_region_has_no_outliers() {
        let found = overview(&["eu", "eu", "eu", "us", "us"], |status| {
            for id in [4, 5] {
                stats(status, id).sync_us = Some(100_000);
                set_round_trip(status, id as u64, 30);
            }
        });
        for node in found.nodes {
            assert_eq!(node.latency.unwrap().outliers, [], "{}", node.name);
        }
    }
}
