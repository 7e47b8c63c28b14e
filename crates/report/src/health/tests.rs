use quorate_protocol::{
    BackupStatus, CertificateValidity, LargestGroupStats, LargestPartitionStats, NodeStatus,
    NonExpiringKeyStats, OverloadStatus,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

use super::WarningCode as Code;
use super::*;
use crate::fixtures::assert_warning;
use crate::overview::Overview;

const NOW: u64 = 1_800_000_000;

fn layout(nodes: u64) -> Layout {
    let node = |id: u64| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: "eu".into(),
        zone: format!("z{id}"),
        weight: 1,
        quic: format!("10.0.0.{id}:7400"),
        http: format!("10.0.0.{id}:8080"),
        machine: None,
    };
    Layout::first(
        ClusterId(7),
        LayoutSpec::new(1, (1..=nodes).map(node).collect()),
    )
    .unwrap()
}

fn healthy_status(nodes: u64) -> ClusterStatus {
    let node = |id: u64| NodeStatus {
        id,
        name: format!("node-{id}"),
        layout_version: 1,
        disk_bytes: 100,
        disk_free_bytes: 1_000,
        clock_s: NOW + id % 2,
        ..NodeStatus::default()
    };
    ClusterStatus {
        node: "node-1".into(),
        nodes: (1..=nodes).map(node).collect(),
        ..ClusterStatus::default()
    }
}

fn warnings_after_change(change: impl FnOnce(&mut ClusterStatus)) -> Vec<Warning> {
    let mut status = healthy_status(3);
    change(&mut status);
    Overview::new(&status, &layout(3), NOW).warnings
}

#[test]
fn a_healthy_cluster_has_no_warnings_and_its_shares_add_up() {
    let overview = Overview::new(&healthy_status(3), &layout(3), NOW);
    assert_eq!(overview.warnings, []);
    let shares: f64 = overview.nodes.iter().map(|node| node.ownership).sum();
    assert!((shares - 1.0).abs() < 1e-9, "{shares}");
    assert!(
        overview
            .nodes
            .iter()
            .all(|node| node.state == NodeState::Up)
    );
}

#[test]
fn a_certificate_that_is_due_for_renewal_is_a_warning() {
    let certificate = |renew_s| CertificateValidity {
        since_s: NOW - 100,
        until_s: NOW + 1_000,
        renew_s,
        ca_until_s: 2 * NOW,
    };
    let warnings = warnings_after_change(|status| {
        for (node, renew_s) in status.nodes.iter_mut().zip([NOW + 60, NOW]) {
            node.certificate = certificate(renew_s);
        }
    });
    assert_warning(
        &warnings,
        Code::CertificateExpiring,
        &["node-2"],
        &["after 20", "certificates renew"],
    );
}

/// Returns the warnings that block a restart if node 2 has a certificate with these times.
fn certificate_blockers(renew_s: u64, until_s: u64, ca_until_s: u64) -> Vec<Warning> {
    let mut warnings = warnings_after_change(|status| {
        status.nodes[1].certificate = CertificateValidity {
            since_s: NOW - 10_000,
            until_s,
            renew_s,
            ca_until_s,
        };
    });
    warnings.retain(|warning| warning.code.blocks_restart());
    warnings
}

#[test]
fn an_expired_certificate_or_ca_blocks_restarts() {
    let due = NOW - 100;
    let later = 2 * NOW;
    for (renew_s, until_s, ca_until_s, facts) in [
        (due, NOW - 1, later, ["expired", "renew --offline"]),
        (due, NOW - 1, 0, ["expired", "renew --offline"]),
        (due, NOW + 500, later, ["about to", "renew` on"]),
        (due, NOW - 1, NOW - 1, ["expired", "Rotate the CA"]),
        (later, later, NOW + 500, ["about to", "Rotate the CA"]),
    ] {
        let blockers = certificate_blockers(renew_s, until_s, ca_until_s);
        assert_warning(&blockers, Code::CertificateExpired, &["node-2"], &facts);
    }
}

#[test]
fn an_expired_certificate_blocks_restarts_although_the_clock_of_its_node_is_behind() {
    let mut warnings = warnings_after_change(|status| {
        status.nodes[1].clock_s = NOW - 1_200;
        status.nodes[1].certificate = CertificateValidity {
            since_s: NOW - 10_000,
            until_s: NOW - 1,
            renew_s: NOW - 100,
            ca_until_s: 2 * NOW,
        };
    });
    warnings.retain(|warning| warning.code.blocks_restart());
    assert_warning(
        &warnings,
        Code::CertificateExpired,
        &["node-2"],
        &["expired"],
    );
}

#[test]
fn a_certificate_that_outlasts_a_restart_or_is_not_due_blocks_nothing() {
    assert_eq!(certificate_blockers(NOW, NOW + 700, NOW + 700), []);
    assert_eq!(certificate_blockers(NOW + 200, NOW + 300, 2 * NOW), []);
}

#[test]
fn an_expiring_ca_is_one_warning_that_replaces_those_of_capped_certificates() {
    const DAY: u64 = 86_400;
    let with_days_left = |days: [u64; 3]| {
        warnings_after_change(|status| {
            for (node, days) in status.nodes.iter_mut().zip(days) {
                let until_s = NOW + days * DAY;
                node.certificate = CertificateValidity {
                    since_s: NOW - 100 * DAY,
                    until_s,
                    renew_s: until_s - 30 * DAY,
                    ca_until_s: until_s,
                };
            }
        })
    };
    assert_eq!(with_days_left([61, 61, 61]), []);
    assert_warning(
        &with_days_left([60, 3_650, 10]),
        Code::CaExpiring,
        &["node-1", "node-3"],
        &["2 of 3 nodes", "after 2027-01-25T", "Rotate the CA"],
    );
}

#[test]
fn a_partition_that_is_much_larger_than_the_others_is_a_warning() {
    let sizes = |bytes, average_bytes| {
        warnings_after_change(|status| {
            for node in &mut status.nodes {
                node.largest_partition = Some(LargestPartitionStats {
                    bytes,
                    average_bytes,
                    group: Some(LargestGroupStats {
                        bucket: "orders".into(),
                        group: "ada".into(),
                        bytes: bytes / 2,
                    }),
                });
            }
        })
    };
    assert_warning(
        &sizes(2 << 30, 5 << 20),
        Code::LargePartition,
        &["node-3"],
        &["2048 MiB", "'ada' in bucket 'orders' (1024 MiB)"],
    );
    assert_eq!(sizes(2 << 30, 1 << 30), []);
    assert_eq!(sizes(200 << 20, 5 << 20), []);
}

#[test]
fn keys_that_never_expire_are_a_warning_once_the_disk_fills_up() {
    let grown = |keys, disk_free_bytes| {
        warnings_after_change(|status| {
            status.nodes[0].disk_bytes = 100 << 30;
            status.nodes[0].disk_free_bytes = disk_free_bytes;
            status.nodes[0].keys_without_ttl = Some(NonExpiringKeyStats {
                bucket: "redis-0".into(),
                keys,
            });
        })
    };
    assert_warning(
        &grown(200_000, 90 << 30),
        Code::KeysWithoutTtl,
        &["node-1"],
        &["200000 keys", "'redis-0'", "--ttl 7d"],
    );
    assert_eq!(grown(200_000, 200 << 30), []);
    assert_eq!(grown(50_000, 90 << 30), []);
}

#[test]
fn a_backup_that_is_late_missing_or_endless_is_a_warning() {
    const DAY: u64 = 86_400;
    let reported = |age_s: Option<u64>, change: fn(&mut BackupStatus)| {
        warnings_after_change(|status| {
            for node in &mut status.nodes {
                node.uptime_s = 9 * DAY;
                let mut backup = BackupStatus {
                    last_s: age_s.map_or(0, |age| node.clock_s - age),
                    interval_s: 3_600,
                    ..BackupStatus::default()
                };
                change(&mut backup);
                node.backup = Some(backup);
            }
        })
    };
    assert_eq!(reported(Some(7_000), |_| {}), []);
    assert_warning(
        &reported(Some(8_000), |_| {}),
        Code::BackupOverdue,
        &[],
        &["1h"],
    );
    assert_warning(&reported(None, |_| {}), Code::BackupOverdue, &[], &["1h"]);
    let is_running = |backup: &mut BackupStatus| backup.running = true;
    assert_eq!(reported(Some(8_000), is_running), []);
    let endless = reported(Some(2 * DAY), is_running);
    assert_warning(&endless, Code::BackupOverdue, &[], &["running on node-1"]);
    let fails = |backup: &mut BackupStatus| backup.error = Some("no space".into());
    assert_warning(
        &reported(Some(60), fails),
        Code::BackupFailing,
        &[],
        &["no space"],
    );
    let warns = |backup: &mut BackupStatus| backup.warning = Some("one is gone".into());
    assert_warning(
        &reported(Some(60), warns),
        Code::BackupDegraded,
        &[],
        &["one is gone"],
    );
    // A node whose clock is ahead must not make an old backup look recent.
    let apart = warnings_after_change(|status| {
        for (node, ahead) in status.nodes.iter_mut().zip([0, 5 * DAY, 0]) {
            node.uptime_s = 9 * DAY;
            node.clock_s += ahead;
            node.backup = Some(BackupStatus {
                last_s: node.clock_s - DAY,
                interval_s: 3_600,
                ..BackupStatus::default()
            });
        }
    });
    assert!(
        apart
            .iter()
            .any(|warning| warning.code == Code::BackupOverdue),
        "{apart:?}"
    );
}

#[test]
fn a_lost_machine_is_one_warning() {
    let mut nodes = layout(5).nodes().to_vec();
    for node in &mut nodes[3..] {
        node.machine = Some("host-b".into());
        node.zone = "b".into();
    }
    let layout = layout(5).next(nodes).unwrap();
    let mut status = healthy_status(5);
    status.nodes.pop();
    let warnings = Overview::new(&status, &layout, NOW).warnings;
    assert_warning(&warnings, Code::NodeDown, &["node-5"], &[]);
    status.nodes.pop();
    let warnings = Overview::new(&status, &layout, NOW).warnings;
    assert_warning(
        &warnings,
        Code::MachineDown,
        &["node-4", "node-5"],
        &["host-b (2 nodes)"],
    );
}

#[test]
fn a_node_that_is_down_is_named_once_with_its_address() {
    let warnings = warnings_after_change(|status| {
        status.nodes.remove(1);
        status.silent.push("node-2".into());
        status.nodes[0].unreachable.push("node-2".into());
        status.nodes[1].unreachable.push("node-2".into());
    });
    assert_warning(
        &warnings,
        Code::NodeDown,
        &["node-2"],
        &["node-1", "10.0.0.2:7400"],
    );
}

#[test]
fn a_colocated_node_reports_why_a_node_is_down() {
    let warnings = warnings_after_change(|status| {
        status.nodes.remove(1);
        status.silent.push("node-2".into());
        let failure = ("node-2".to_owned(), "its files are corrupt".to_owned());
        status.nodes[1].failed_colocated_nodes.extend([failure]);
    });
    assert_warning(
        &warnings,
        Code::NodeFailed,
        &["node-2"],
        &["its files are corrupt"],
    );
}

#[test]
fn a_node_that_only_one_other_cannot_reach_is_not_down() {
    let mut status = healthy_status(3);
    status.nodes.remove(1);
    status.silent.push("node-2".into());
    status.nodes[0].unreachable.push("node-2".into());
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.nodes[1].state, NodeState::Partitioned);
    assert_warning(
        &overview.warnings,
        Code::NodePartitioned,
        &["node-2"],
        &["node-1"],
    );
    // The node is connected, but does not respond.
    status.nodes[0].unreachable.clear();
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.nodes[1].state, NodeState::Down);
}

#[test]
fn a_down_joining_node_is_not_reported_as_a_network_partition() {
    let warnings = warnings_after_change(|status| {
        status.silent.push("node-4".into());
        status.nodes[0].unreachable.push("node-4".into());
    });
    assert_warning(
        &warnings,
        Code::LayoutChangeBlocked,
        &["node-4"],
        &["cluster progress"],
    );
}

#[test]
fn a_non_member_is_a_note_and_not_a_warning() {
    let mut status = healthy_status(3);
    status.non_members.push(NonMember {
        id: quorate_ring::NodeId(4),
        name: "node-4".into(),
        quic: "10.0.0.4:7400".into(),
        http: String::new(),
        has_left: false,
        is_duplicate: false,
    });
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.warnings, []);
    assert_warning(
        &overview.notes,
        Code::NodeNotJoined,
        &["node-4"],
        &["10.0.0.4:7400", "cluster join"],
    );
    assert_eq!(overview.nodes.len(), 3);
    status.non_members[0].has_left = true;
    let notes = Overview::new(&status, &layout(3), NOW).notes;
    assert_warning(&notes, Code::NodeRemoved, &["node-4"], &[]);
    assert!(!notes[0].message.contains("cluster join"));
    // A duplicate of a member is a warning, not a note.
    status.non_members[0].is_duplicate = true;
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.notes, []);
    assert_warning(
        &overview.warnings,
        Code::DuplicateNode,
        &["node-4"],
        &["10.0.0.4:7400"],
    );
}

#[test]
fn an_unhealthy_node_is_named_once_whether_it_responds_or_not() {
    for responding in [2, 3] {
        let warnings = warnings_after_change(|status| {
            let unhealthy = vec![(status.nodes[2].id, "it is slow".to_owned())];
            status.nodes.truncate(responding);
            for node in &mut status.nodes {
                node.unhealthy = unhealthy.clone();
            }
        });
        assert_warning(&warnings, Code::NodeUnhealthy, &["node-3"], &["it is slow"]);
    }
}

#[test]
fn a_slow_node_is_named_with_its_latencies_unless_it_is_unhealthy() {
    let latency = |node_us, peers_us| quorate_protocol::LatencyComparison { node_us, peers_us };
    let slowness = Some(quorate_protocol::Slowness {
        sync: latency(300_000, 2_000),
        response: Some(latency(450_000, 800)),
    });
    let warnings = warnings_after_change(|status| status.nodes[2].slowness = slowness);
    let facts = "is slow: sync time 300.0 ms (peers: 2.0 ms).";
    assert_warning(&warnings, Code::NodeSlow, &["node-3"], &[facts]);

    let warnings = warnings_after_change(|status| {
        let node = &mut status.nodes[2];
        node.slowness = slowness;
        node.unhealthy = vec![(node.id, "it hangs".to_owned())];
    });
    assert_warning(&warnings, Code::NodeUnhealthy, &["node-3"], &["it hangs"]);
}

#[test]
fn a_broken_link_between_two_nodes_is_a_warning() {
    let warnings =
        warnings_after_change(|status| status.nodes[2].unreachable.push("node-2".into()));
    assert_warning(&warnings, Code::PeerUnreachable, &["node-3"], &["node-2"]);
}

#[test]
fn unready_nodes_full_disks_and_old_layouts_are_warnings() {
    let warnings =
        warnings_after_change(|status| status.nodes[0].not_ready = Some("closing".into()));
    assert_warning(&warnings, Code::NodeNotReady, &["node-1"], &["closing"]);
    let warnings = warnings_after_change(|status| status.nodes[0].disk_free_bytes = 5);
    assert_warning(&warnings, Code::DiskSpaceLow, &["node-1"], &["5 bytes"]);
    let warnings = warnings_after_change(|status| status.nodes[0].disk_free_bytes = 0);
    assert_eq!(warnings, [], "0 is unknown");
    assert_warning(
        &warnings_after_change(|status| status.nodes[0].disk_reserve_bytes = 2_000),
        Code::DiskFull,
        &["node-1"],
        &["2000"],
    );
    assert_warning(
        &warnings_after_change(|status| status.nodes[1].disk_backlog_bytes = 100 << 20),
        Code::DiskSlow,
        &["node-2"],
        &["100 MiB"],
    );
    let with_newer_layout = |layout_s| {
        warnings_after_change(|status| {
            status.nodes[2].layout_version = 2;
            status.nodes[2].layout_s = layout_s;
        })
    };
    assert_eq!(
        with_newer_layout(3),
        [],
        "a layout of a few seconds is no warning"
    );
    let warnings = with_newer_layout(60);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert_warning(
        &warnings[1..],
        Code::LayoutOutdated,
        &["node-2"],
        &["version 1", "version 2 for 1m"],
    );
}

#[test]
fn lost_state_and_corruption_are_warnings() {
    let warnings = warnings_after_change(|status| status.nodes[1].maintenance.recovering = 7);
    assert_warning(
        &warnings,
        Code::NodeRecovering,
        &["node-2"],
        &["7 partitions"],
    );
    let warnings = warnings_after_change(|status| status.nodes[1].maintenance.corrupt_keys = 3);
    assert_warning(&warnings, Code::CorruptRecords, &["node-2"], &["3 corrupt"]);
    let unverified = |uptime_s| {
        warnings_after_change(|status| {
            status.nodes[2].maintenance.state = quorate_protocol::LifecycleState::Verifying;
            status.nodes[2].uptime_s = uptime_s;
        })
    };
    assert_eq!(unverified(2), []);
    assert_warning(
        &unverified(60),
        Code::NodeInactive,
        &["node-3"],
        &["verifying"],
    );
}

#[test]
fn the_node_whose_secret_differs_is_named() {
    let warnings = warnings_after_change(|status| status.nodes[1].secret = 7);
    assert_warning(&warnings, Code::SecretMismatch, &["node-2"], &[]);
    let mut two = healthy_status(2);
    two.nodes[0].secret = 7;
    let overview = Overview::new(&two, &layout(2), NOW);
    assert_warning(
        &overview.warnings,
        Code::SecretMismatch,
        &["node-1", "node-2"],
        &[],
    );
}

#[test]
fn a_clock_fault_is_reported_once_with_its_consequences() {
    let warnings = warnings_after_change(|status| {
        status.nodes[2].clock_s = NOW + 365 * 86_400;
        status.nodes[2].clock_fault = Some("node-3's clock is 365d ahead".into());
    });
    assert_warning(
        &warnings,
        Code::ClockFault,
        &["node-3"],
        &["365d ahead", "`lww`"],
    );
}

#[test]
fn a_clock_an_hour_off_is_named_with_the_remedy() {
    let warnings = warnings_after_change(|status| status.nodes[1].clock_s = NOW - 3_600);
    assert_warning(
        &warnings,
        Code::ClockSkew,
        &["node-2"],
        &["1h behind", "NTP"],
    );
    let warnings = warnings_after_change(|status| status.nodes[1].clock_s = NOW + 3_725);
    assert_warning(&warnings, Code::ClockSkew, &["node-2"], &["1h2m ahead"]);
    let warnings = warnings_after_change(|status| status.nodes[1].clock_s = 0);
    assert_eq!(warnings, [], "0 is unknown");
    // Two nodes, and a caller whose clock agrees with one of them.
    let mut two = healthy_status(2);
    two.nodes[0].clock_s = NOW - 3_600;
    assert_warning(
        &Overview::new(&two, &layout(2), NOW).warnings,
        Code::ClockSkew,
        &["node-1"],
        &["1h behind"],
    );
    assert_warning(
        &Overview::new(&two, &layout(2), 0).warnings,
        Code::ClockSkew,
        &["node-1", "node-2"],
        &[],
    );
    let mut single = healthy_status(1);
    single.nodes[0].clock_s = NOW - 3_600;
    assert_warning(
        &Overview::new(&single, &layout(1), NOW).warnings,
        Code::ClockSkew,
        &["node-1"],
        &["this machine", "1h"],
    );
}

#[test]
fn an_overloaded_node_is_named_with_its_busiest_client() {
    let overloaded_by = |credential: Option<&str>| {
        warnings_after_change(|status| {
            status.nodes[1].traffic.overload = Some(OverloadStatus {
                rejected: 1_234,
                busiest_percent: 87,
                busiest_credential: credential.map(str::to_owned),
                ..OverloadStatus::default()
            });
        })
    };
    assert_warning(
        &overloaded_by(Some("shop")),
        Code::NodeOverloaded,
        &["node-2"],
        &["1234 requests", "'shop'", "87%"],
    );
    assert_warning(
        &overloaded_by(None),
        Code::NodeOverloaded,
        &["node-2"],
        &["anonymous", "87%"],
    );
}

#[test]
fn deferred_work_that_runs_despite_an_overload_is_a_warning_of_its_own() {
    let runs_deferred_work = |rejected| {
        warnings_after_change(|status| {
            status.nodes[2].traffic.overload = Some(OverloadStatus {
                rejected,
                runs_deferred_work: true,
                ..OverloadStatus::default()
            });
        })
    };
    assert_warning(
        &runs_deferred_work(0),
        Code::MaintenanceOverdue,
        &["node-3"],
        &[],
    );
    assert_eq!(runs_deferred_work(5).len(), 2);
}
