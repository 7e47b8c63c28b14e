//! Checks that the exported warnings, `quorate status`, the alerts and the reference agree.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{
    BacklogTrend, BackupStatus, CertificateValidity, LargestPartitionStats, LatencyComparison,
    LatencyStats, LifecycleState, NonExpiringKeyStats, OverloadStatus, PeerLinkStats, PendingHints,
    RegionLink, Slowness,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec};

use super::*;
use crate::fixtures::{first_layout, layout_status, nodes, status};
use crate::overview::Overview;
use crate::warning::WarningCode as Code;

const RULES: &str = include_str!("../../../../scripts/deploy/monitoring/alerts.yml");
const REFERENCE: &str = include_str!("../../../../docs/reference/warnings.md");

const NOW: u64 = 1_800_000_000;

/// A cluster, as seen by its first node.
struct Example {
    status: ClusterStatus,
    known: NodeLayoutStatus,
}

impl Example {
    /// A cluster of healthy nodes that has used these layouts.
    fn with_history(history: &[&Layout]) -> Example {
        let known = layout_status(history);
        let mut status = status(&known.live.current);
        for node in &mut status.nodes {
            node.clock_s = NOW;
            node.uptime_s = 86_400;
            node.maintenance.state = LifecycleState::Active;
        }
        Example { status, known }
    }

    fn healthy() -> Example {
        Example::with_history(&[&first_layout(&["eu"; 3])])
    }

    fn run_local_checks(&self, checks: &mut LocalChecks, reads: &mut u32) -> BTreeSet<Code> {
        checks.run(
            self.status.nodes[0].clone(),
            self.status.non_members.clone(),
            &self.known.live,
            || self.known.keyspaces.clone(),
            || {
                *reads += 1;
                Some(self.known.history.clone())
            },
        )
    }

    fn exported_codes(&self) -> BTreeSet<Code> {
        self.run_local_checks(&mut LocalChecks::default(), &mut 0)
    }

    fn status_codes(&self) -> BTreeSet<Code> {
        let mut overview = Overview::new(&self.status, &self.known.live.current, NOW);
        overview.check_availability(&self.status, &self.known);
        overview.warnings.iter().map(|found| found.code).collect()
    }
}

/// Returns a cluster whose first node has the condition of an exported code.
fn example(code: Code) -> Example {
    let mut example = Example::healthy();
    let own = &mut example.status.nodes[0];
    match code {
        Code::BucketWithoutReplicas => own.uncovered_buckets = vec!["cart".to_owned()],
        Code::UnderReplicated => return shrunken_cluster(),
        Code::SharedHost => return cluster_with_shared_host(),
        Code::MachineRequired => return cluster_with_large_machine(),
        Code::NodeCatchingUp => own.maintenance.catching_up = 1,
        Code::HintsFull => {
            own.are_hints_full = true;
            own.hints = vec![PendingHints {
                node: "node-2".to_owned(),
                count: 1,
                bytes: 1 << 30,
            }];
        }
        Code::NodeNotReady => own.not_ready = Some("disk failed".to_owned()),
        Code::NodeUnhealthy => own.unhealthy = vec![(1, "flapping".to_owned())],
        Code::NodeSlow => own.slowness = Some(slow_disk()),
        Code::PacketLoss => own.latency = Some(lossy_links()),
        Code::NodeInactive => own.maintenance.state = LifecycleState::Verifying,
        Code::NodeRecovering => own.maintenance.recovering = 1,
        Code::NodeOverloaded | Code::MaintenanceOverdue => {
            own.traffic.overload = Some(OverloadStatus {
                rejected: 1,
                runs_deferred_work: true,
                ..OverloadStatus::default()
            });
        }
        Code::DuplicateNode => example.status.non_members.push(duplicate_process()),
        Code::RegionLinkSaturated => own.regions = vec![saturated_link()],
        Code::DiskFull => own.disk_reserve_bytes = 1,
        Code::DiskSpaceLow => {
            own.disk_bytes = 100;
            own.disk_free_bytes = 1;
        }
        Code::DiskSlow => own.disk_backlog_bytes = 1 << 30,
        Code::CorruptRecords => own.maintenance.corrupt_keys = 1,
        Code::CorruptBlock => own.corrupt_files = Some(vec!["000012.sst".to_owned()]),
        Code::LargePartition => own.largest_partition = Some(partition(1 << 30, 1)),
        Code::KeysWithoutTtl => {
            own.disk_bytes = 100;
            own.keys_without_ttl = Some(NonExpiringKeyStats {
                bucket: "cache".to_owned(),
                keys: 1_000_000,
            });
        }
        Code::ClockFault => own.clock_fault = Some("outvoted".to_owned()),
        Code::CertificateExpiring => own.certificate = certificate(NOW + 1_000, 2 * NOW),
        Code::CertificateExpired => own.certificate = certificate(NOW - 1, 2 * NOW),
        Code::CaExpiring => own.certificate = certificate(NOW + 100, NOW + 100),
        Code::BackupOverdue | Code::BackupDegraded => {
            own.backup = Some(BackupStatus {
                warning: Some("a bucket is missing".to_owned()),
                ..BackupStatus::default()
            });
        }
        Code::LastRegionLeaving => own.leaving_buckets = vec!["cart".to_owned()],
        _ => panic!("add an example of {code}, or exclude it in `is_local`"),
    }
    example
}

fn shrunken_cluster() -> Example {
    let three = first_layout(&["eu"; 3]);
    let two = three.next_altered(nodes(&["eu"; 2]), &[]).unwrap();
    Example::with_history(&[&three, &two])
}

fn cluster_with_shared_host() -> Example {
    let mut nodes = nodes(&["eu"; 3]);
    nodes[2].quic = "node-2:3".to_owned();
    Example::with_history(&[&Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).unwrap()])
}

fn cluster_with_large_machine() -> Example {
    let mut nodes = nodes(&["eu"; 4]);
    nodes[1].machine = Some(nodes[0].name.clone());
    nodes[1].zone = nodes[0].zone.clone();
    Example::with_history(&[&Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).unwrap()])
}

fn duplicate_process() -> NonMember {
    NonMember {
        id: NodeId(2),
        name: "node-2".to_owned(),
        quic: "copy:1".to_owned(),
        http: String::new(),
        has_left: false,
        is_duplicate: true,
    }
}

fn slow_disk() -> Slowness {
    Slowness {
        sync: LatencyComparison::new(Duration::from_millis(300), Duration::from_millis(2)),
        response: None,
    }
}

fn lossy_links() -> LatencyStats {
    let link = |peer| PeerLinkStats {
        peer,
        sent: 1_000,
        lost: 100,
        round_trip_us: Some(300),
        connects: 0,
    };
    LatencyStats {
        sync_us: None,
        event_loop_lag_us: 1_000,
        cpu_percent: 10,
        links: vec![link(2), link(3)],
    }
}

fn saturated_link() -> RegionLink {
    RegionLink {
        from: "eu".to_owned(),
        to: "us".to_owned(),
        round_trip_us: 80_000,
        bytes_per_second: 1_000,
        lag_ms: 9_000,
        unreachable_s: None,
        backlog: Some(BacklogTrend::Growing),
    }
}

fn partition(bytes: u64, average_bytes: u64) -> LargestPartitionStats {
    LargestPartitionStats {
        bytes,
        average_bytes,
        group: None,
    }
}

/// A certificate that is due for renewal.
fn certificate(until_s: u64, ca_until_s: u64) -> CertificateValidity {
    CertificateValidity {
        since_s: 1,
        until_s,
        renew_s: 2,
        ca_until_s,
    }
}

#[test]
fn each_exported_code_is_reported_by_the_node_and_by_status() {
    for code in LocalChecks::codes() {
        let example = example(code);
        assert!(example.exported_codes().contains(&code), "node: {code}");
        assert!(example.status_codes().contains(&code), "status: {code}");
    }
}

#[test]
fn a_node_exports_nothing_that_needs_the_status_of_its_peers() {
    let mut example = Example::healthy();
    assert_eq!(example.exported_codes(), BTreeSet::new());

    // The peer may be down instead of partitioned, and other nodes may still take backups.
    let own = &mut example.status.nodes[0];
    own.unreachable = vec!["node-2".to_owned()];
    own.backup = Some(BackupStatus {
        error: Some("access denied".to_owned()),
        ..BackupStatus::default()
    });
    assert_eq!(example.exported_codes(), BTreeSet::new());
}

#[test]
fn the_history_is_read_only_after_a_change_that_leaves_a_small_region() {
    let mut checks = LocalChecks::default();
    let mut reads = 0;
    Example::healthy().run_local_checks(&mut checks, &mut reads);
    assert_eq!(reads, 0);

    let mut shrunken = shrunken_cluster();
    for _ in 0..3 {
        let codes = shrunken.run_local_checks(&mut checks, &mut reads);
        assert!(codes.contains(&Code::UnderReplicated));
    }
    assert_eq!(reads, 1);

    shrunken.known.keyspaces.clear();
    let codes = shrunken.run_local_checks(&mut checks, &mut reads);
    assert!(!codes.contains(&Code::UnderReplicated));
}

/// Returns the text of each alerting rule, by name.
fn rules() -> BTreeMap<&'static str, &'static str> {
    RULES
        .split("- alert: ")
        .skip(1)
        .filter_map(|rule| rule.split_once('\n'))
        .collect()
}

/// Returns the codes in the label matchers of a rule that start with `matcher`.
fn matched_codes<'a>(rule: &'a str, matcher: &str) -> BTreeSet<&'a str> {
    rule.split(matcher)
        .skip(1)
        .filter_map(|rest| rest.split('"').nth(1))
        .flat_map(|pattern| pattern.split('|'))
        .collect()
}

/// Returns the items of the reference's list of alerts. Each is an alert or a reason for having
/// none, and the text that lists its codes.
fn documented_alerts() -> Vec<(&'static str, &'static str)> {
    let (_, section) = REFERENCE.split_once("\n## Alerts\n").unwrap();
    section
        .split("\n- ")
        .skip(1)
        .map(|item| item.split("\n\n").next().unwrap().split_once(':').unwrap())
        .map(|(subject, codes)| (subject.trim_matches('`'), codes))
        .collect()
}

fn is_listed(text: &str, code: impl std::fmt::Display) -> bool {
    text.contains(&format!("`{code}`"))
}

#[test]
fn each_code_has_an_alert_or_a_reason() {
    let rules = rules();
    let documented = documented_alerts();
    let (_, plans) = REFERENCE.split_once("\n## Layout plans\n").unwrap();
    let plans = plans.split("\n## ").next().unwrap();
    for &code in WarningCode::ALL {
        let subjects: Vec<&str> = documented
            .iter()
            .filter(|(_, codes)| is_listed(codes, code))
            .map(|(subject, _)| *subject)
            .collect();
        // The reference gives one reason for all notices, and one for all warnings of plans.
        let is_only_in_plans = !is_local(code) && plans.contains(&format!("\n| `{code}` |"));
        if code.severity() == Severity::Info || is_only_in_plans {
            continue;
        }
        assert!(!subjects.is_empty(), "{code} is not in the list of alerts");
        for subject in subjects {
            if subject.starts_with("Quorate") || is_local(code) {
                assert!(rules.contains_key(subject), "{code}: no alert {subject}");
            }
        }
    }
}

#[test]
fn the_rules_select_the_exported_codes_that_the_reference_lists() {
    let rules = rules();
    let documented: BTreeMap<&str, &str> = documented_alerts().into_iter().collect();
    let exported: BTreeSet<String> = LocalChecks::codes().map(|code| code.to_string()).collect();
    for (alert, rule) in &rules {
        for code in matched_codes(rule, "code=") {
            assert!(exported.contains(code), "{alert}: {code} is not exported");
            assert!(is_listed(documented[alert], code), "{alert}: {code}");
        }
    }

    // These two rules have no other input than the gauge.
    let excluded = matched_codes(rules["QuorateNodeWarning"], "code!~");
    let cluster_wide = matched_codes(rules["QuorateClusterWarning"], "code=");
    for code in WarningCode::ALL {
        let name = code.to_string();
        assert_eq!(
            is_listed(documented["QuorateNodeWarning"], code),
            exported.contains(&name) && !excluded.contains(name.as_str()),
            "QuorateNodeWarning: {code}"
        );
        assert_eq!(
            is_listed(documented["QuorateClusterWarning"], code),
            cluster_wide.contains(name.as_str()),
            "QuorateClusterWarning: {code}"
        );
    }
}

#[test]
fn each_code_that_the_general_rule_excludes_has_another_rule() {
    // The rules for these use other metrics, which cover more than the warning does.
    let covered_by_other_metrics = [
        // Gateways export no warnings.
        "ca_expiring",
        // The warning ends when the certificate is about to expire, or expires with its CA.
        "certificate_expiring",
        // The alert fires at twice the reserve.
        "disk_full",
        // A node outside the layouts exports no warnings.
        "node_not_ready",
        // The warning ends while the node is also not ready, which would interrupt the average.
        "node_unhealthy",
    ];
    let excluded = matched_codes(rules()["QuorateNodeWarning"], "code!~");
    let selected = matched_codes(RULES, "code=");
    let unselected: Vec<&str> = excluded.difference(&selected).copied().collect();
    assert_eq!(unselected, covered_by_other_metrics);
}

/// Returns the number that follows `prefix` in a rule, whose whitespace is collapsed.
fn threshold(alert: &str, prefix: &str) -> u64 {
    let words: Vec<&str> = rules()[alert].split_whitespace().collect();
    let rule = words.join(" ");
    let (_, rest) = rule.split_once(prefix).unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn the_rules_have_the_thresholds_of_status() {
    let warns = |code, change: &dyn Fn(&mut NodeStatus)| {
        let mut example = Example::healthy();
        change(&mut example.status.nodes[0]);
        example.status_codes().contains(&code)
    };

    let skew_s = threshold("QuorateClockSkew", ")) ) > ");
    let warns_of_skew = |skew_s| warns(Code::ClockSkew, &|own| own.clock_s = NOW + skew_s);
    assert!(!warns_of_skew(skew_s));
    assert!(warns_of_skew(skew_s + 1));

    let left_s = threshold("QuorateCaExpiring", "time() < ") * 86_400;
    let warns_of_ca = |left_s| {
        warns(Code::CaExpiring, &|own| {
            own.certificate.ca_until_s = NOW + left_s;
        })
    };
    assert!(!warns_of_ca(left_s + 1));
    assert!(warns_of_ca(left_s));
}
