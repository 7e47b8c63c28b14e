use quorate_protocol::{
    BackupStatus, CertificateTimes, LargestGroup, LargestPartition, NodeStatus, Overload,
    UndatedKeys,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

use super::*;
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

fn well(nodes: u64) -> ClusterStatus {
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

fn warnings_of(change: impl FnOnce(&mut ClusterStatus)) -> Vec<String> {
    let mut status = well(3);
    change(&mut status);
    Overview::new(&status, &layout(3), NOW).warnings
}

#[track_caller]
fn one(warnings: &[String], parts: &[&str]) {
    let [only] = warnings else {
        panic!("one warning is expected: {warnings:?}");
    };
    for part in parts {
        assert!(only.contains(part), "{part:?} is not in {only}");
    }
}

#[test]
fn a_healthy_cluster_has_no_warnings_and_its_shares_add_up() {
    let overview = Overview::new(&well(3), &layout(3), NOW);
    assert_eq!(overview.warnings, Vec::<String>::new());
    let shares: f64 = overview.nodes.iter().map(|node| node.share).sum();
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
    let times = |renew_s| CertificateTimes {
        since_s: NOW - 100,
        until_s: NOW + 100,
        renew_s,
    };
    let warnings = warnings_of(|status| {
        for (node, renew_s) in status.nodes.iter_mut().zip([NOW + 60, NOW]) {
            node.certificate = times(renew_s);
        }
    });
    one(
        &warnings,
        &["node-2's certificate expires at 20", "certificates renew"],
    );
}

#[test]
fn a_partition_that_is_much_larger_than_the_others_is_a_warning() {
    let sizes = |bytes, average_bytes| {
        warnings_of(|status| {
            for node in &mut status.nodes {
                node.largest_partition = Some(LargestPartition {
                    bytes,
                    average_bytes,
                    group: Some(LargestGroup {
                        bucket: "orders".into(),
                        group: "ada".into(),
                        bytes: bytes / 2,
                    }),
                });
            }
        })
    };
    one(
        &sizes(2 << 30, 5 << 20),
        &["2048 MiB", "'ada' in bucket 'orders', with 1024 MiB"],
    );
    assert_eq!(sizes(2 << 30, 1 << 30), [""; 0]);
    assert_eq!(sizes(200 << 20, 5 << 20), [""; 0]);
}

#[test]
fn keys_that_never_expire_are_a_warning_once_the_disk_fills_up() {
    let grown = |keys, disk_free_bytes| {
        warnings_of(|status| {
            status.nodes[0].disk_bytes = 100 << 30;
            status.nodes[0].disk_free_bytes = disk_free_bytes;
            status.nodes[0].undated_keys = Some(UndatedKeys {
                bucket: "redis-0".into(),
                keys,
            });
        })
    };
    one(
        &grown(200_000, 90 << 30),
        &["200000 keys", "bucket 'redis-0'", "--ttl 7d"],
    );
    assert_eq!(grown(200_000, 200 << 30), [""; 0]);
    assert_eq!(grown(50_000, 90 << 30), [""; 0]);
}

#[test]
fn a_backup_that_is_late_missing_or_endless_is_a_warning() {
    const DAY: u64 = 86_400;
    let reported = |age_s: Option<u64>, change: fn(&mut BackupStatus)| {
        warnings_of(|status| {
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
    assert_eq!(reported(Some(7_000), |_| {}), [""; 0]);
    one(
        &reported(Some(8_000), |_| {}),
        &["should make a backup every 1h"],
    );
    one(&reported(None, |_| {}), &["should make a backup every 1h"]);
    let is_running = |backup: &mut BackupStatus| backup.running = true;
    assert_eq!(reported(Some(8_000), is_running), [""; 0]);
    let endless = reported(Some(2 * DAY), is_running);
    one(&endless, &["node-1 has been making one for too long"]);
    let fails = |backup: &mut BackupStatus| backup.error = Some("no space".into());
    one(
        &reported(Some(60), fails),
        &["No node can make backups now", "no space"],
    );
    let warns = |backup: &mut BackupStatus| backup.warning = Some("one is gone".into());
    one(
        &reported(Some(60), warns),
        &["Look at the backups: one is gone."],
    );
    // A node whose clock is ahead does not make an old backup new.
    let apart = warnings_of(|status| {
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
    let is_late = |warning: &String| warning.contains("should make a backup");
    assert!(apart.iter().any(is_late), "{apart:?}");
}

#[test]
fn a_lost_machine_is_one_warning() {
    let mut nodes = layout(4).nodes().to_vec();
    for node in &mut nodes[2..] {
        (node.machine, node.zone) = (Some("host-b".into()), "b".into());
    }
    let layout = layout(4).next(nodes).unwrap();
    let mut status = well(4);
    status.nodes.pop();
    let warnings = Overview::new(&status, &layout, NOW).warnings;
    one(&warnings, &["node-4 does not answer"]);
    status.nodes.pop();
    let warnings = Overview::new(&status, &layout, NOW).warnings;
    one(&warnings, &["Machine host-b (2 nodes) does not answer"]);
}

#[test]
fn a_node_that_is_down_is_named_once_with_its_address() {
    let warnings = warnings_of(|status| {
        status.nodes.remove(1);
        status.silent.push("node-2".into());
        status.nodes[0].unreachable.push("node-2".into());
        status.nodes[1].unreachable.push("node-2".into());
    });
    one(&warnings, &["node-2", "node-1", "10.0.0.2:7400"]);
}

#[test]
fn a_neighbour_in_its_process_says_why_a_node_is_down() {
    let warnings = warnings_of(|status| {
        status.nodes.remove(1);
        status.silent.push("node-2".into());
        let failure = ("node-2".to_owned(), "its files are corrupt".to_owned());
        status.nodes[1].failed_neighbours.extend([failure]);
    });
    one(&warnings, &["node-2 cannot run: its files are corrupt."]);
}

#[test]
fn a_node_that_only_one_other_cannot_reach_is_not_down() {
    let mut status = well(3);
    status.nodes.remove(1);
    status.silent.push("node-2".into());
    status.nodes[0].unreachable.push("node-2".into());
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.nodes[1].state, NodeState::CutOff);
    one(
        &overview.warnings,
        &["node-2 does not answer node-1", "network"],
    );
    // The node is connected, but does not answer.
    status.nodes[0].unreachable.clear();
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.nodes[1].state, NodeState::Down);
}

#[test]
fn a_joining_node_that_is_down_is_no_fault_of_the_network() {
    let warnings = warnings_of(|status| {
        status.silent.push("node-4".into());
        status.nodes[0].unreachable.push("node-4".into());
    });
    one(&warnings, &["do not answer: node-4.", "cluster progress"]);
}

#[test]
fn a_non_member_is_a_note_and_not_a_warning() {
    let mut status = well(3);
    status.non_members.push(NonMember {
        id: quorate_ring::NodeId(4),
        name: "node-4".into(),
        quic: "10.0.0.4:7400".into(),
        http: String::new(),
        has_left: false,
        is_copy: false,
    });
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.warnings, Vec::<String>::new());
    one(
        &overview.notes,
        &["node-4", "10.0.0.4:7400", "cluster plan", "cluster join"],
    );
    assert_eq!(overview.nodes.len(), 3);
    status.non_members[0].has_left = true;
    let notes = Overview::new(&status, &layout(3), NOW).notes;
    one(&notes, &["node-4", "has left the cluster: stop it"]);
    assert!(!notes[0].contains("cluster join"));
    // A copy of a node is a problem.
    status.non_members[0].is_copy = true;
    let overview = Overview::new(&status, &layout(3), NOW);
    assert_eq!(overview.notes, Vec::<String>::new());
    one(
        &overview.warnings,
        &["files of node-4, at 10.0.0.4:7400", "Stop it"],
    );
}

#[test]
fn an_unhealthy_node_is_named_once_whether_it_answers_or_not() {
    for answering in [2, 3] {
        let warnings = warnings_of(|status| {
            let unhealthy = vec![(status.nodes[2].id, "it is slow".to_owned())];
            status.nodes.truncate(answering);
            for node in &mut status.nodes {
                node.unhealthy = unhealthy.clone();
            }
        });
        one(&warnings, &["node-3 is unhealthy: it is slow."]);
    }
}

#[test]
fn a_broken_link_between_two_nodes_is_a_warning() {
    let warnings = warnings_of(|status| status.nodes[2].unreachable.push("node-2".into()));
    one(&warnings, &["node-3 cannot reach node-2", "network"]);
}

#[test]
fn unready_nodes_full_disks_and_old_layouts_are_warnings() {
    let warnings = warnings_of(|status| status.nodes[0].not_ready = Some("closing".into()));
    one(&warnings, &["node-1 is not ready: closing"]);
    let warnings = warnings_of(|status| status.nodes[0].disk_free_bytes = 5);
    one(&warnings, &["node-1", "nearly full", "5 bytes"]);
    let warnings = warnings_of(|status| status.nodes[0].disk_free_bytes = 0);
    assert_eq!(warnings, Vec::<String>::new(), "0 is unknown");
    let refuses = |status: &mut ClusterStatus| status.nodes[0].disk_reserve_bytes = 2_000;
    one(
        &warnings_of(refuses),
        &["node-1", "forwards puts", "reads and deletes go on"],
    );
    let waits = |status: &mut ClusterStatus| status.nodes[1].disk_backlog_bytes = 100 << 20;
    one(&warnings_of(waits), &["node-2's disk is slow", "100 MiB"]);
    let another = |layout_s| {
        warnings_of(|status| {
            status.nodes[2].layout_version = 2;
            status.nodes[2].layout_s = layout_s;
        })
    };
    assert_eq!(
        another(3),
        Vec::<String>::new(),
        "a layout of a few seconds is no warning"
    );
    let warnings = another(60);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[1].starts_with("node-2 has layout version 1, and node-3 has had 2 for 1m"));
}

#[test]
fn lost_state_and_corruption_are_warnings() {
    let warnings = warnings_of(|status| status.nodes[1].maintenance.recovering = 7);
    one(&warnings, &["node-2 has lost state", "7 partitions"]);
    let warnings = warnings_of(|status| status.nodes[1].maintenance.corrupt_keys = 3);
    one(&warnings, &["node-2", "3 corrupt records", "disk"]);
    let unverified = |uptime_s| {
        warnings_of(|status| {
            status.nodes[2].maintenance.state = quorate_protocol::LifecycleState::Verifying;
            status.nodes[2].uptime_s = uptime_s;
        })
    };
    assert_eq!(unverified(2), Vec::<String>::new());
    one(&unverified(60), &["node-3 is in the state verifying"]);
}

#[test]
fn the_node_whose_secret_differs_is_named() {
    let warnings = warnings_of(|status| status.nodes[1].secret = 7);
    one(&warnings, &["The `secret` of node-2 differs", "Copy"]);
    let mut two = well(2);
    two.nodes[0].secret = 7;
    let overview = Overview::new(&two, &layout(2), NOW);
    one(&overview.warnings, &["files of node-1 and node-2 differ"]);
}

#[test]
fn a_clock_fault_is_reported_once_with_its_consequences() {
    let warnings = warnings_of(|status| {
        status.nodes[2].clock_s = NOW + 365 * 86_400;
        status.nodes[2].clock_fault = Some("node-3's clock is 365d ahead".into());
    });
    one(
        &warnings,
        &["node-3's clock is 365d ahead. ", "NTP", "`lww`", "ttl"],
    );
}

#[test]
fn a_clock_an_hour_off_is_named_with_the_remedy() {
    let warnings = warnings_of(|status| status.nodes[1].clock_s = NOW - 3_600);
    one(&warnings, &["node-2's clock is 1h behind", "`lww`", "NTP"]);
    let warnings = warnings_of(|status| status.nodes[1].clock_s = NOW + 3_725);
    one(&warnings, &["node-2's clock is 1h2m ahead"]);
    let warnings = warnings_of(|status| status.nodes[1].clock_s = 0);
    assert_eq!(warnings, Vec::<String>::new(), "0 is unknown");
    // Two nodes, and a caller whose clock agrees with one of them.
    let mut two = well(2);
    two.nodes[0].clock_s = NOW - 3_600;
    one(
        &Overview::new(&two, &layout(2), NOW).warnings,
        &["node-1's clock is 1h behind"],
    );
    one(
        &Overview::new(&two, &layout(2), 0).warnings,
        &["node-1 and node-2", "apart"],
    );
    let mut single = well(1);
    single.nodes[0].clock_s = NOW - 3_600;
    one(
        &Overview::new(&single, &layout(1), NOW).warnings,
        &["node-1 and this machine", "1h"],
    );
}

#[test]
fn a_node_that_sheds_is_named_with_its_busiest_client() {
    let sheds = |credential: Option<&str>| {
        warnings_of(|status| {
            status.nodes[1].traffic.overload = Some(Overload {
                refused: 1_234,
                busiest_percent: 87,
                busiest_credential: credential.map(str::to_owned),
                ..Overload::default()
            });
        })
    };
    one(
        &sheds(Some("shop")),
        &["node-2 is overloaded", "1234 requests", "'shop' takes 87 %"],
    );
    one(&sheds(None), &["without a credential takes 87 %"]);
}

#[test]
fn deferred_work_that_runs_despite_an_overload_is_a_warning_of_its_own() {
    let runs_deferred_work = |refused| {
        warnings_of(|status| {
            status.nodes[2].traffic.overload = Some(Overload {
                refused,
                runs_deferred_work: true,
                ..Overload::default()
            });
        })
    };
    one(
        &runs_deferred_work(0),
        &["node-3 is overloaded", "deferred work", "add nodes"],
    );
    assert_eq!(runs_deferred_work(5).len(), 2);
}
