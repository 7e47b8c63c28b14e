//! Tests for operators: the status, layout and metrics of running nodes, and a nearly full disk.

use std::collections::{BTreeMap, BTreeSet};

use quorate_server::DiskReserve;

use crate::common::{Cluster, Reply, load, made, plans, run, send_request, start_alone, until};

fn json(reply: &Reply) -> serde_json::Value {
    assert_eq!(reply.status, 200, "{reply:?}");
    serde_json::from_str(&reply.body).unwrap()
}

// ---- Status ----

#[test]
#[ignore = "slow"]
fn every_node_reports_the_status_of_all_nodes() {
    let mut cluster = Cluster::start(3);
    cluster.put(0, "b/keys/k", "x");
    let count_reports = |overview: &serde_json::Value| {
        let nodes = overview["nodes"].as_array().unwrap().clone();
        nodes
            .into_iter()
            .filter(|node| node["clock_s"].as_u64() > Some(0))
            .count()
    };
    for at in 0..3 {
        // Each node measures its disk and its clock within a second after its start.
        until("all nodes to report their status", || {
            count_reports(&json(&cluster.page(at, "/v1/cluster"))) == 3
        });
        let overview = json(&cluster.page(at, "/v1/cluster"));
        assert_eq!(overview["served_by"], cluster.report.nodes[at].name);
        assert_eq!(overview["cluster"], cluster.report.cluster);
        let nodes = overview["nodes"].as_array().unwrap();
        for (number, node) in (1u64..).zip(nodes) {
            let made = &cluster.report.nodes[number as usize - 1];
            assert_eq!(node["id"], format!("{number:016x}"));
            assert_eq!(
                (&node["name"], &node["state"]),
                (&made.name.clone().into(), &"up".into())
            );
            assert_eq!(
                (&node["quic"], &node["http"]),
                (&made.quic.clone().into(), &made.http.clone().into())
            );
            assert_eq!(
                (&node["region"], &node["weight"]),
                (&"eu".into(), &1.into())
            );
            assert_eq!(node["version"], env!("CARGO_PKG_VERSION"));
            assert!(
                (node["ownership"].as_f64().unwrap() - 1.0 / 3.0).abs() < 1e-9,
                "{node}"
            );
            assert!(node["disk_free_bytes"].as_u64() > Some(0), "{node}");
            assert_eq!(node["unreachable"], serde_json::json!([]));
        }
    }
    let layout = json(&cluster.page(0, "/v1/cluster/layout"));
    let file: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(load(cluster.config(0)).layout).unwrap())
            .unwrap();
    assert_eq!(layout, file);

    // The status also works while only a minority of the nodes is up.
    cluster.stop_node(1);
    cluster.stop_node(2);
    until("the others to be seen as down", || {
        let overview = json(&cluster.page(0, "/v1/cluster"));
        overview["nodes"][1]["state"] == "down" && overview["nodes"][2]["state"] == "down"
    });
    let overview = json(&cluster.page(0, "/v1/cluster"));
    assert_eq!(overview["nodes"][0]["state"], "not_ready");
    let warnings = overview["warnings"].as_array().unwrap();
    // Requests and layout changes fail, and each node has a problem.
    assert_eq!(warnings.len(), 5, "{warnings:?}");
    assert_eq!(warnings[0]["code"], "quorum_unavailable");
    assert_eq!(warnings[0]["severity"], "critical");
    assert_eq!(warnings[2]["code"], "node_not_ready");
    assert_eq!(warnings[2]["nodes"][0], "node-1");
    let availability = &overview["availability"];
    assert_eq!(
        availability["outages"][0]["failing_writes"],
        availability["partitions"]
    );
    assert_eq!(availability["can_change_layout"], false);
    let status = run(async { cluster.client().await.status().await.unwrap() });
    assert_eq!((status.node.as_str(), status.silent.len()), ("node-1", 2));
}

// ---- Full disks ----

#[test]
fn a_node_with_a_nearly_full_disk_rejects_only_new_values() {
    let (_dir, report) = made(1);
    let mut config = load(&report.nodes[0].config);
    config.disk_reserve = DiskReserve::Bytes(0);
    let node = start_alone(config.clone()).unwrap();
    let url = |key: &str| format!("http://{}/v1/buckets/b/keys/{key}", report.nodes[0].http);
    let stored = send_request("PUT", &url("k"), &[], "x");
    assert_eq!(stored.status, 204);
    node.stop().unwrap();

    // No disk is 100 % free, so the node always considers this disk full.
    config.disk_reserve = DiskReserve::Percent(100);
    let node = start_alone(config.clone()).unwrap();
    let rejected = send_request("PUT", &url("k"), &[], "y");
    assert_eq!(rejected.status, 507, "{rejected:?}");
    assert!(
        rejected.body.contains("urn:quorate:problem:disk-full"),
        "{rejected:?}"
    );
    assert!(rejected.body.contains("free disk space"), "{rejected:?}");
    let read = send_request("GET", &url("k"), &[], "");
    assert_eq!((read.status, read.body.as_str()), (200, "x"));
    let context = read.context.unwrap();
    let removed = send_request("DELETE", &url("k"), &[("Quorate-Context", &context)], "");
    assert_eq!(removed.status, 204, "{removed:?}");
    assert_eq!(send_request("GET", &url("k"), &[], "").status, 404);
    let http = &report.nodes[0].http;
    assert_eq!(
        send_request("GET", &format!("http://{http}/readyz"), &[], "").status,
        200
    );
    let overview = send_request("GET", &format!("http://{http}/v1/cluster"), &[], "");
    assert!(
        overview.body.contains(r#""code":"disk_full""#),
        "{overview:?}"
    );
    assert_eq!(
        scrape_at(http).value("quorate_disk_full_rejections_total"),
        Some(1.0)
    );
    node.stop().unwrap();

    // With enough free space the node accepts values again.
    config.disk_reserve = DiskReserve::Auto;
    let node = start_alone(config).unwrap();
    assert_eq!(send_request("PUT", &url("k"), &[], "y").status, 204);
    node.stop().unwrap();
}

// ---- Metrics ----

/// A parsed scrape.
struct MetricsScrape {
    /// By name without suffix: type and help.
    families: BTreeMap<String, (String, String)>,
    /// By name and labels, as they appear in the text.
    samples: BTreeMap<String, f64>,
}

impl MetricsScrape {
    /// Parses the text format, and fails on anything invalid.
    fn parse(text: &str) -> MetricsScrape {
        let mut families: BTreeMap<String, (String, String)> = BTreeMap::new();
        let mut samples = BTreeMap::new();
        assert!(text.ends_with("# EOF\n"), "the text ends with an EOF line");
        for line in text.lines().filter(|line| *line != "# EOF") {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').expect("a help line has a text");
                families.entry(name.to_owned()).or_default().1 = help.to_owned();
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect("a type has a name");
                families.entry(name.to_owned()).or_default().0 = kind.to_owned();
            } else {
                let (name, value) = line.rsplit_once(' ').expect("a sample has a value");
                let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
                assert!(
                    samples.insert(name.to_owned(), value).is_none(),
                    "twice: {line}"
                );
                let base = name.split('{').next().unwrap();
                let of = |family: &&String| base.starts_with(family.as_str());
                assert!(
                    families.keys().any(|family| of(&family)),
                    "the sample belongs to no family: {line}"
                );
            }
        }
        MetricsScrape { families, samples }
    }

    fn value(&self, name: &str) -> Option<f64> {
        self.samples.get(name).copied()
    }

    /// The name as it appears in the samples, and the type.
    fn names(&self) -> BTreeSet<(String, String)> {
        let suffix = |kind: &str| match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        let named = |(name, (kind, _)): (&String, &(String, String))| {
            (format!("{name}{}", suffix(kind)), kind.clone())
        };
        self.families.iter().map(named).collect()
    }
}

fn scrape(cluster: &Cluster, at: usize) -> MetricsScrape {
    scrape_at(&cluster.report.nodes[at].http)
}

fn scrape_at(http: &str) -> MetricsScrape {
    let open_metrics = [("accept", "application/openmetrics-text")];
    let reply = send_request("GET", &format!("http://{http}/metrics"), &open_metrics, "");
    assert_eq!(reply.status, 200);
    MetricsScrape::parse(&reply.body)
}

#[test]
fn the_default_format_of_metrics_is_that_of_prometheus() {
    let cluster = Cluster::start(1);
    let text = cluster.page(0, "/metrics").body;
    let mut types = BTreeMap::new();
    for line in text.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declaration.split_once(' ').expect("a name and a type");
            assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
            types.insert(name, kind);
        } else if !line.starts_with("# HELP ") {
            let name = line.split(['{', ' ']).next().expect("a name");
            let base = ["_bucket", "_sum", "_count"]
                .iter()
                .filter_map(|end| name.strip_suffix(end))
                .next();
            let is_of_histogram = base.is_some_and(|base| types.get(base) == Some(&"histogram"));
            assert!(
                types.contains_key(name) || is_of_histogram,
                "no type: {line}"
            );
        }
    }
    assert!(types.len() > 100, "{types:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn requests_are_counted() {
    let cluster = Cluster::start(3);
    let before = scrape(&cluster, 0);
    assert_eq!(cluster.put(0, "b/keys/k", "12345").status, 204);
    let beside = [("Quorate-Context", "none")];
    let put = cluster.http(0, "PUT", "b/keys/k", &beside, "67");
    assert_eq!(put.status, 204);
    assert_eq!(cluster.get(0, "b/keys/k").status, 300);
    assert_eq!(cluster.get(0, "b/keys/none").status, 404);
    assert_eq!(cluster.put(0, "b/keys/k?w=4", "x").status, 422);
    run(async {
        let client = cluster.client().await;
        client.bucket("b").get("k").await.unwrap();
    });
    let after = scrape(&cluster, 0);
    let grew = |name: &str| {
        let of = |exported: &MetricsScrape| {
            exported
                .value(name)
                .unwrap_or_else(|| panic!("{name} is not exported"))
        };
        of(&after) - of(&before)
    };
    assert_eq!(
        grew("quorate_requests_total{operation=\"put\",outcome=\"ok\"}"),
        2.0
    );
    assert_eq!(
        grew("quorate_requests_total{operation=\"put\",outcome=\"rejected\"}"),
        1.0
    );
    assert_eq!(
        grew("quorate_rejected_total{reason=\"invalid_argument\"}"),
        1.0
    );
    assert_eq!(
        grew("quorate_requests_total{operation=\"get\",outcome=\"not_found\"}"),
        1.0
    );
    assert_eq!(grew("quorate_sibling_puts_total"), 1.0);
    assert!(grew("quorate_reads_with_siblings_total") >= 1.0);
    assert_eq!(grew("quorate_put_bytes_total"), 8.0);
    assert!(grew("quorate_get_bytes_total") >= 7.0);
    assert_eq!(
        grew("quorate_http_responses_total{class=\"2xx\"}"),
        3.0,
        "two puts and a scrape"
    );
    assert_eq!(grew("quorate_http_responses_total{class=\"3xx\"}"), 1.0);
    assert_eq!(grew("quorate_http_responses_total{class=\"4xx\"}"), 2.0);
    assert_eq!(
        grew("quorate_request_duration_seconds_count{operation=\"put\"}"),
        3.0
    );
    let bucket = "quorate_request_duration_seconds_bucket{le=\"+Inf\",operation=\"put\"}";
    let other = "quorate_request_duration_seconds_bucket{operation=\"put\",le=\"+Inf\"}";
    let in_all = after.value(bucket).or(after.value(other));
    assert_eq!(
        in_all,
        after.value("quorate_request_duration_seconds_count{operation=\"put\"}")
    );
    assert!(grew("quorate_storage_commits_total") >= 2.0);
    assert!(grew("quorate_storage_syncs_total") >= 1.0);
    assert!(grew("quorate_storage_sync_duration_seconds_sum") > 0.0);
    assert!(grew("quorate_quic_sent_bytes_total") > 0.0);
    assert!(grew("quorate_quic_received_bytes_total") > 0.0);
    let replica = scrape(&cluster, 1);
    let merges = replica.value("quorate_replica_requests_total{kind=\"merge\"}");
    assert!(merges >= Some(2.0), "{merges:?}");
    until("the metrics of the last second", || {
        let now = scrape(&cluster, 0);
        now.value("quorate_peers_up") == Some(2.0)
            && now.value("quorate_ready") == Some(1.0)
            && now.value("quorate_node_connections") == Some(4.0)
            && now.value("quorate_disk_free_bytes") > Some(0.0)
            && now.value("quorate_process_resident_memory_bytes") > Some(1e6)
            && now.value("quorate_process_cpu_seconds_total") > Some(0.0)
    });
}

#[test]
fn nodes_of_one_process_have_separate_metrics() {
    let cluster = Cluster::start(3);
    for at in 0..3 {
        let name = &cluster.report.nodes[at].name;
        let exported = scrape(&cluster, at);
        let own: Vec<_> = exported
            .samples
            .keys()
            .filter(|sample| sample.starts_with("quorate_node_info"))
            .collect();
        assert_eq!(own.len(), 1);
        assert!(own[0].contains(&format!("name=\"{name}\"")), "{own:?}");
    }
    let settled =
        scrape(&cluster, 1).value("quorate_requests_total{operation=\"put\",outcome=\"ok\"}");
    assert_eq!(cluster.put(0, "b/keys/k", "x").status, 204);
    assert_eq!(
        scrape(&cluster, 1).value("quorate_requests_total{operation=\"put\",outcome=\"ok\"}"),
        settled,
        "the client was connected to another node"
    );
}

/// With `QUORATE_UPDATE_DOCS=1` this test rewrites the table.
#[test]
fn the_documentation_lists_what_is_exported_and_nothing_else() {
    // Use two regions, because some metrics exist only for other regions.
    let mut plans = plans(2);
    plans[1].region = "us".into();
    let cluster = Cluster::start_as(&plans);
    let exported = scrape(&cluster, 0);
    for (name, kind) in exported.names() {
        assert!(name.starts_with("quorate_"), "{name}");
        assert!(name.is_ascii() && name.to_lowercase() == name, "{name}");
        let help = &exported.families[name.trim_end_matches("_total").trim_end_matches("_info")].1;
        assert!(
            help.len() > 10,
            "{name} of kind {kind} has no help: {help:?}"
        );
    }
    // These are all labels. None of them contains values that clients choose.
    let labels: BTreeSet<&str> = exported
        .samples
        .keys()
        .filter_map(|sample| sample.split_once('{'))
        .filter(|(name, _)| !name.ends_with("_info"))
        .flat_map(|(_, labels)| labels.trim_end_matches('}').split(','))
        .map(|label| label.split('=').next().unwrap())
        .collect();
    assert_eq!(
        labels,
        BTreeSet::from([
            "class",
            "code",
            "command",
            "from_region",
            "kind",
            "le",
            "operation",
            "outcome",
            "peer",
            "reason",
            "setting",
            "severity",
            "state",
            "to_region",
            "value"
        ])
    );

    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let mut labels_of: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for sample in exported.samples.keys() {
        let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
        let name = ["_bucket", "_count", "_sum"]
            .iter()
            .fold(name, |name, suffix| {
                let base = name.trim_end_matches(suffix);
                if exported.families.contains_key(base) {
                    base
                } else {
                    name
                }
            });
        let labels = labels
            .trim_end_matches('}')
            .split(',')
            .filter(|label| !label.is_empty());
        let names = labels
            .map(|label| label.split('=').next().unwrap().to_owned())
            .filter(|name| name != "le");
        labels_of.entry(name.to_owned()).or_default().extend(names);
    }
    let rows: Vec<String> = exported
        .names()
        .into_iter()
        .map(|(name, kind)| {
            let base = name.trim_end_matches("_total").trim_end_matches("_info");
            let help = exported.families[base].1.trim_end_matches('.');
            let labels = labels_of
                .get(&name)
                .into_iter()
                .flatten()
                .map(|label| format!("`{label}`"))
                .collect::<Vec<_>>()
                .join(", ");
            format!("| `{name}` | {kind} | {labels} | {help} |")
        })
        .collect();
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let (head, table) = text
        .split_once("\n| name |")
        .expect("docs/reference/metrics.md has a table");
    if std::env::var_os("QUORATE_UPDATE_DOCS").is_some() {
        let table = format!(
            "| name | type | labels | meaning |\n|---|---|---|---|\n{}\n",
            rows.join("\n")
        );
        std::fs::write(file, format!("{head}\n{table}")).unwrap();
        return;
    }
    let documented: Vec<&str> = table
        .lines()
        .filter(|line| line.starts_with("| `"))
        .collect();
    assert_eq!(
        documented, rows,
        "if the change is intended: QUORATE_UPDATE_DOCS=1 cargo test -p quorate-server \
         the_documentation"
    );
}
