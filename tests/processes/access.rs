//! Tests credentials: tokens over HTTPS, client certificates over QUIC, and their revocation.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, CommandOutput, http, run, wait_until};

/// The timeout for a change of the credentials to reach every node.
const SOON: Duration = Duration::from_secs(20);

/// The status of a request with a token.
fn status(cluster: &Cluster, node: u16, bucket: &str, token: &str) -> u16 {
    let url = cluster.url(node, bucket, "ada");
    let request = http()
        .put(&url)
        .header("Authorization", format!("Bearer {token}"));
    request
        .send("milk")
        .map_or(0, |reply| reply.status().as_u16())
}

#[test]
fn tokens_and_certificates_follow_their_roles_until_they_are_revoked() {
    let mut cluster = Cluster::start(3);
    let create = [
        "access",
        "create",
        "shop",
        "--role",
        "write",
        "--bucket",
        "orders,cart*",
    ];
    let created = cluster.ok(&create);
    let token = created.text().trim().to_owned();
    for node in 1..=3 {
        assert!(wait_until(SOON, || status(&cluster, node, "carts", &token) == 204));
        assert_eq!(status(&cluster, node, "orders", &token), 204);
        assert_eq!(status(&cluster, node, "users", &token), 403);
        assert_eq!(status(&cluster, node, "carts", "wrong"), 401);
    }
    let again = cluster.cli(&create).expect(1);
    assert!(again.stderr.contains("access revoke shop"), "{again:?}");

    let dir_path = cluster.dir().join("reader");
    let dir = dir_path.to_str().expect("a text");
    cluster.ok(&["certificates", "issue", "reader", dir, "--role", "read"]);
    let config = format!("{dir}/client.toml");
    let reader = |arguments: &[&str]| -> CommandOutput {
        let mut command = quorate_tests::quorate_command();
        run(command.args(arguments).args(["--config", &config]))
    };
    assert!(wait_until(SOON, || reader(&["get", "carts", "ada"]).code == Some(0)));
    for (denied, role) in [
        (&["put", "carts", "ada", "x"][..], "'write'"),
        (&["bucket", "create", "b"], "'buckets'"),
        (&["status"], "'metrics'"),
        (&["repair"], "'operator'"),
        // The credentials themselves are in a bucket of the cluster.
        (
            &["access", "create", "x", "--role", "operator"],
            "'operator'",
        ),
    ] {
        let rejected = reader(denied).expect(1);
        assert!(rejected.stderr.contains(role), "{denied:?}: {rejected:?}");
    }

    // Another certificate with the same name changes the roles of both.
    let other = format!("{dir}-2");
    let issue = ["certificates", "issue", "reader", &other];
    let more = ["--role", "read", "--role", "metrics"];
    cluster.ok(&[&issue[..], &more].concat());
    assert!(wait_until(SOON, || reader(&["status"]).code == Some(0)));
    let rejected = reader(&["certificates"]).expect(1);
    assert!(rejected.stderr.contains("'operator'"), "{rejected:?}");

    let listed = cluster.ok(&["access", "list", "-o", "json"]).json();
    assert_eq!(
        listed["credentials"].as_array().map(Vec::len),
        Some(2),
        "{listed}"
    );
    // Node 3 misses the revocation, and knows the token from its last run.
    cluster.kill_node(3);
    for name in ["shop", "reader"] {
        cluster.ok(&["access", "revoke", name]);
        let _ = cluster.cli(&["access", "revoke", name]).expect(3);
    }
    for node in 1..=2 {
        assert!(wait_until(SOON, || status(&cluster, node, "carts", &token) == 401));
    }
    cluster.start_node(3);
    let is_rejected = || {
        let status = status(&cluster, 3, "carts", &token);
        assert_ne!(status, 204, "node 3 accepts a revoked token");
        status == 401
    };
    assert!(wait_until(SOON, is_rejected));
    assert!(wait_until(SOON, || reader(&["get", "carts", "ada"]).code == Some(1)));
}

/// Writes a certificate for 127.0.0.1 that signs itself.
pub(crate) fn write_certificate(dir: &Path) {
    let key =
        rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("a certificate");
    fs::write(dir.join("https.key"), key.signing_key.serialize_pem())
        .expect("a writable directory");
    fs::write(dir.join("https.pem"), key.cert.pem()).expect("a writable directory");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs curl"]
fn https_needs_a_token_and_replaces_its_certificate_while_it_runs() {
    let mut cluster = Cluster::init(1);
    let dir = cluster.dir().to_owned();
    write_certificate(&dir);
    let mut server = cluster.server(1);
    server.args(["--http-authentication", "token", "--http-certificate"]);
    server.arg(dir.join("https.pem"));
    server.arg("--http-key").arg(dir.join("https.key"));
    cluster.start_node_as(1, &mut server);
    cluster.ok(&["ready"]);
    let created = cluster.ok(&["access", "create", "shop", "--role", "write"]);
    let header = format!("Authorization: Bearer {}", created.text().trim());
    let url = cluster.url(1, "carts", "ada").replace("http:", "https:");
    let curl = |more: &[&str]| -> CommandOutput {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code} %{http_version}",
            "--cacert",
        ]);
        run(curl.arg(dir.join("https.pem")).args(more).arg(&url))
    };
    let put = ["-X", "PUT", "-d", "milk", "-H", &header];
    assert!(wait_until(SOON, || curl(&put).stdout == b"204 2"));
    assert_eq!(
        curl(&["-H", &header, "--http1.1"]).expect(0).text(),
        "200 1.1"
    );
    assert_eq!(curl(&[]).expect(0).text(), "401 2");
    let plain = http().get(cluster.url(1, "carts", "ada")).call();
    assert!(plain.is_err(), "{plain:?}");

    write_certificate(&dir);
    let _ = curl(&put).expect(60);
    cluster.node(1).signal(rustix::process::Signal::HUP);
    assert!(wait_until(SOON, || curl(&put).code == Some(0)));
}
