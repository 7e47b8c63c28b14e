//! Tests that the expiry of a CA is announced, and that renewals hide no other deadline.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_tests::{Cluster, START_MAX, http, wait_until};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use serde_json::{Value, json};

use crate::certificate_files::{quorate, shell};
use crate::common::{assert_says, start_gateway};

const METRIC: &str = "quorate_ca_expiration_timestamp_seconds";
const CAPPED: &str = "capped at the CA's expiry";

/// Writes a CA that expires in 45 days. Returns that time in seconds since the Unix epoch.
fn create_expiring_ca(dir: &Path) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(1970, 1, 1) + now + Duration::from_secs(45 * 86_400);
    let key = KeyPair::generate().unwrap();
    fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
    params.not_after.unix_timestamp()
}

/// The affected nodes of each `ca_expiring` warning.
fn ca_warnings(cluster: &Cluster) -> Value {
    let status = cluster.ok(&["status", "-o", "json"]).json();
    let warnings = status["warnings"].as_array().expect("a list of warnings");
    warnings
        .iter()
        .filter(|warning| warning["code"] == "ca_expiring")
        .map(|warning| warning["nodes"].clone())
        .collect()
}

#[track_caller]
fn await_ca_warnings(cluster: &Cluster, expected: &Value) {
    let is_reported = wait_until(START_MAX, || ca_warnings(cluster) == *expected);
    assert!(is_reported, "{}", quorate(cluster, "status"));
}

fn gateway_ca_expiry(address: &str) -> Option<i64> {
    let url = format!("http://{address}/metrics");
    let mut response = http().get(url).call().ok()?;
    let text = response.body_mut().read_to_string().ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(METRIC))?;
    let seconds: f64 = value.trim().parse().ok()?;
    Some(seconds as i64)
}

/// Runs `certificates renew`, and returns its standard error.
fn renew(cluster: &Cluster, arguments: &[&str]) -> String {
    let arguments = [&["certificates", "renew"], arguments].concat();
    cluster.ok(&arguments).stderr
}

#[test]
fn an_expiring_ca_is_reported_despite_renewals_until_it_is_rotated() {
    let ca = tempfile::tempdir().unwrap();
    let expiry_s = create_expiring_ca(ca.path());
    let options = ["--ca", ca.path().to_str().unwrap(), "--validity", "90d"];
    let mut cluster = Cluster::init_as(2, 0, &options);
    cluster.start_all();
    let (_gateway, address) = start_gateway(&cluster, &["write"], &[]);
    let both_nodes = json!([["node-1", "node-2"]]);
    await_ca_warnings(&cluster, &both_nodes);

    assert_says(&renew(&cluster, &["--all"]), CAPPED);
    assert_says(&renew(&cluster, &["--offline"]), CAPPED);
    assert!(!renew(&cluster, &["node-1", "--validity", "10d"]).contains(CAPPED));
    let node_expiry = || cluster.metric(1, "quorate_certificate_expiration_timestamp_seconds");
    assert!(wait_until(START_MAX, || {
        node_expiry().is_some_and(|until_s| until_s < expiry_s)
    }));
    await_ca_warnings(&cluster, &both_nodes);
    assert_eq!(cluster.metric(1, METRIC), Some(expiry_s));
    assert_eq!(gateway_ca_expiry(&address), Some(expiry_s));

    // Trusting a new CA changes nothing for a certificate of the old one.
    quorate(&cluster, "certificates create-ca new-ca");
    shell(
        cluster.dir(),
        "cat new-ca/ca.pem >>cluster/ca/ca.pem
         cp new-ca/ca.key cluster/ca/ca.key
         for dir in cluster/node-?/ cluster/client gateway/client; do
             cp cluster/ca/ca.pem $dir
         done",
    );
    for name in ["node-1", "node-2"] {
        let log = cluster.dir().join(format!("{name}.log"));
        assert!(wait_until(START_MAX, || {
            let text = fs::read_to_string(&log).unwrap();
            text.contains("reloaded certificate files")
        }));
    }
    assert!(!renew(&cluster, &["node-1"]).contains(CAPPED));
    await_ca_warnings(&cluster, &json!([["node-2"]]));

    // The old CA is still trusted, but no certificate depends on it.
    renew(&cluster, &["node-2"]);
    await_ca_warnings(&cluster, &json!([]));
    assert!(wait_until(START_MAX, || {
        cluster.metric(2, METRIC) > Some(expiry_s)
    }));
    assert_eq!(gateway_ca_expiry(&address), Some(expiry_s));
    quorate(&cluster, "certificates renew --offline gateway");
    assert!(wait_until(START_MAX, || {
        gateway_ca_expiry(&address) > Some(expiry_s)
    }));
}

#[test]
fn a_new_cluster_has_no_ca_warning_even_with_short_lived_certificates() {
    let mut cluster = Cluster::init_as(1, 0, &["--validity", "2d"]);
    cluster.start_all();
    assert!(wait_until(START_MAX, || cluster.metric(1, METRIC) > Some(0)));
    assert_eq!(ca_warnings(&cluster), json!([]));
}

#[test]
fn certificate_role_grants_do_not_expire() {
    let cluster = Cluster::start(1);
    quorate(
        &cluster,
        "certificates issue gateway gateway --role write --validity 2d",
    );
    let list = cluster.ok(&["access", "list", "-o", "json"]).json();
    let credential = &list["credentials"][0];
    assert_eq!(credential["name"], "gateway");
    assert_eq!(credential["expires_s"], Value::Null);
}
