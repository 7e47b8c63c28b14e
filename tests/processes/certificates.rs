//! Tests certificates that expire while the cluster runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_sim::history::{Operation, Outcome};
use quorate_tests::checker::{BOUND, StopOnDrop};
use quorate_tests::clients::{Client, Quorums, REPLICAS, Recorder};
use quorate_tests::{Cluster, wait_until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Long enough for a slow machine to start a cluster, and to renew the certificates in the last
/// third of this time.
const VALID: &str = "45s";
const THINK_MAX: Duration = Duration::from_millis(30);

fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a clock").as_secs() as i64
}

fn ends(cluster: &Cluster, number: u16) -> Option<i64> {
    cluster.metric(number, "quorate_certificate_expiration_timestamp_seconds")
}

/// Starts a node that is in no layout and has a certificate that expires soon. Returns the time of
/// its expiry.
fn start_non_member(cluster: &mut Cluster, number: u16) -> i64 {
    cluster.enroll(number);
    let mut until = None;
    let tells = || {
        until = ends(cluster, number);
        until.is_some()
    };
    assert!(wait_until(BOUND, tells), "it runs");
    until.expect("the node reported it")
}

/// One node has the CA's key. The cluster's first certificates expire under load, and no request
/// fails, although each needs every replica. A node that restarts afterwards can still connect. The
/// cluster does not renew the certificate of a node that is in no layout.
#[test]
#[ignore = "slow"]
fn certificates_are_renewed_under_load_and_no_request_fails() {
    let mut cluster = Cluster::init_as(3, 1, &["--validity", VALID, "--short-lived"]);
    cluster.ok(&["certificates", "renew", "--offline", "--validity", "90d"]);
    let ca_path = cluster.client_config().with_file_name("ca");
    let ca = ca_path.to_str().expect("a path in text");
    cluster.start_all_with(|number, server| {
        if number == 1 {
            server.args(["--ca-dir", ca]);
        }
    });
    let first: Vec<i64> = (1..=3)
        .map(|number| ends(&cluster, number).expect("the node reports it"))
        .collect();
    let non_member = start_non_member(&mut cluster, 4);

    let recorder = Recorder::default();
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    let mut clients: Vec<Client<'_>> = (0..2)
        .map(|process| Client::with_long_timeout(&cluster, 3, process, &recorder))
        .collect();
    let mut rng = ChaCha8Rng::seed_from_u64(22);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in &mut clients {
            let mut rng = ChaCha8Rng::from_rng(&mut rng);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    client.act_with(&mut rng, all);
                    thread::sleep(THINK_MAX.mul_f64(rng.random()));
                }
            });
        }
        let last = non_member.max(*first.iter().max().expect("three"));
        let are_over = || {
            let renewed = |(at, first): (usize, &i64)| {
                ends(&cluster, at as u16 + 1).is_some_and(|until| until > *first)
            };
            now_s() > last && first.iter().enumerate().all(renewed)
        };
        assert!(
            wait_until(BOUND, are_over),
            "not all certificates were renewed in time"
        );
        assert_eq!(
            ends(&cluster, 4),
            Some(non_member),
            "the node outside of all layouts got a new certificate"
        );
        // Each command opens a new connection, in which the node presents its new certificate.
        for number in 1..=3 {
            let endpoint = cluster.address(number);
            let arguments = ["certificates", "--endpoint", &endpoint, "-o", "json"];
            let shown = cluster.ok(&arguments).json();
            let shown = shown["certificates"].as_array().expect("a list").clone();
            assert_eq!(shown.len(), 3);
            assert!(
                shown.iter().all(|node| node["error"].is_null()),
                "{shown:?}"
            );
        }
    });
    let history = recorder.history();
    let failed: Vec<&Operation> = history
        .iter()
        .filter(|op| op.outcome != Outcome::Ok && !op.condition_failed)
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(history.len() > 100, "{} operations", history.len());

    cluster.kill_nodes(&[2, 4]);
    cluster.start_node(2);
    cluster.await_all();
    // For a moment, the other nodes may still use their connection to the killed process.
    let put = ["put", "after", "all", "is well", "--w", "all"];
    let is_back = || cluster.cli(&put).code == Some(0);
    assert!(
        wait_until(BOUND, is_back),
        "a write to all replicas still fails"
    );
}

/// An operator with the CA's key renews the certificates of a cluster at an IPv6 address.
#[test]
#[ignore = "needs IPv6"]
fn an_operator_renews_certificates_over_ipv6() {
    let mut cluster = Cluster::init_as(1, 0, &["--host", "::1"]);
    cluster.start_node(1);
    cluster.ok(&["ready", "--timeout", "60s"]);
    let renew = |more: &[&str]| {
        let arguments = [&["certificates", "renew", "-o", "json"], more].concat();
        let shown = cluster.ok(&arguments).json();
        let node = &shown["certificates"][0];
        let until = node["until_s"].as_i64().expect("a time");
        (node["renewed"] == true, (until - now_s()) / 86_400)
    };
    let (renewed, days) = renew(&[]);
    assert!(!renewed && days > 3_000, "it is not due: {days} days");
    let (renewed, days) = renew(&["--all", "--validity", "90d"]);
    assert!(renewed && days < 91, "{days} days");
}
