//! Tests certificate lifetimes, offline renewal, and external CAs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_tests::{Cluster, START_MAX, run, wait_until};
use quorate_trust::{Certificate, CertificatePaths};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

use crate::common::assert_says;

const DAY: Duration = Duration::from_secs(86_400);

/// Runs a command in the cluster's temporary directory, and returns its output.
#[track_caller]
pub(crate) fn quorate(cluster: &Cluster, line: &str) -> String {
    let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
    let done = run(command.current_dir(cluster.dir())).expect(0);
    done.text().to_owned()
}

pub(crate) fn shell(dir: &Path, script: &str) {
    let _ = run(Command::new("sh").args(["-ec", script]).current_dir(dir)).expect(0);
}

fn certificate(cluster: &Cluster, file: &str) -> Certificate {
    Certificate::read(&cluster.dir().join(file)).unwrap()
}

/// The days that a certificate has left, rounded up.
fn days_left(cluster: &Cluster, file: &str) -> u64 {
    let until = certificate(cluster, file).validity.until;
    let left = until.duration_since(SystemTime::now()).unwrap();
    left.as_secs().div_ceil(DAY.as_secs())
}

/// Replaces a certificate with an old one that has this generation and expires at `until`.
fn age(cluster: &Cluster, dir: &str, stem: &str, generation: u64, until: SystemTime) {
    let text = |path: &Path| fs::read_to_string(path).unwrap();
    let key = |files: &CertificatePaths| KeyPair::from_pem(&text(&files.key)).unwrap();
    let ca = CertificatePaths::in_dir(&cluster.dir().join("cluster/ca"), "ca");
    let issuer = Issuer::from_ca_cert_pem(&text(&ca.certificate), key(&ca)).unwrap();
    let files = CertificatePaths::in_dir(&cluster.dir().join(dir), stem);
    let mut name = Certificate::read(&files.certificate).unwrap().name;
    name.generation = generation;
    let mut params = CertificateParams::new(vec![name.to_dns().unwrap()]).unwrap();
    params.not_after = date_time_ymd(1970, 1, 1) + until.duration_since(UNIX_EPOCH).unwrap();
    let old = params.signed_by(&key(&files), &issuer).unwrap();
    fs::write(&files.certificate, old.pem()).unwrap();
}

#[test]
fn all_commands_honour_the_certificate_lifetime() {
    let mut cluster = Cluster::init_as(1, 3, &["--validity", "40d"]);
    cluster.start_all();
    for (line, file) in [
        ("enroll cluster", "cluster/node-2/node.pem"),
        ("enroll cluster --nodes 2", "cluster/node-4/node.pem"),
        ("certificates", "cluster/client/client.pem"),
        ("certificates renew --all", "cluster/node-1/node.pem"),
        ("certificates issue node-1 a", "a/node.pem"),
        ("certificates issue b b --role read", "b/client/client.pem"),
        ("certificates issue cli c", "c/client/client.pem"),
        (
            "prepare cluster d --name node-1 --host h",
            "d/node-1/node.pem",
        ),
    ] {
        quorate(&cluster, line);
        assert_eq!(days_left(&cluster, file), 40, "{line}");
    }
}

#[test]
fn status_warns_before_cli_expires_and_the_ca_key_renews_it_offline() {
    let mut cluster = Cluster::start(1);
    let now = SystemTime::now();
    let warning = "[client_certificate_expiring]";
    assert!(!quorate(&cluster, "status").contains(warning));
    age(&cluster, "cluster/client", "client", 0, now + DAY);
    assert_says(&quorate(&cluster, "status"), warning);

    cluster.kill_node(1);
    age(&cluster, "cluster/client", "client", 3, now - DAY);
    quorate(&cluster, "certificates renew --offline");
    let renewed = certificate(&cluster, "cluster/client/client.pem");
    assert!(!renewed.validity.is_due());
    assert_eq!(renewed.name.generation, 3);
}

#[test]
fn prepare_renews_a_due_certificate_and_stores_no_administrator_key() {
    let cluster = Cluster::init_as(1, 0, &["--validity", "40d"]);
    let prepare = "prepare cluster volume --name node-1 --host h";
    let file = "volume/node-1/node.pem";
    quorate(&cluster, prepare);
    assert!(!cluster.dir().join("volume/client").exists());
    let prepare = format!("{prepare} --client-dir memory");
    assert_says(&quorate(&cluster, &prepare), "already exists");
    for until in [SystemTime::now() + DAY, SystemTime::now() - DAY] {
        age(&cluster, "volume/node-1", "node", 3, until);
        quorate(&cluster, &prepare);
        assert_eq!(days_left(&cluster, file), 40);
        assert_eq!(certificate(&cluster, file).name.generation, 3);
    }
    assert_eq!(days_left(&cluster, "memory/client/client.pem"), 40);

    quorate(&cluster, "certificates create-ca new");
    shell(cluster.dir(), "cp new/ca.pem new/ca.key cluster/ca");
    // Only the volume's own ca.pem trusts the certificate now, as it would trust a forged one.
    let mut untrusted = cluster.command(&prepare.split(' ').collect::<Vec<_>>());
    let rejected = run(untrusted.current_dir(cluster.dir())).expect(1);
    assert_says(&rejected.stderr, "untrusted certificate");
    shell(
        cluster.dir(),
        "cat volume/node-1/ca.pem >>cluster/ca/ca.pem",
    );
    assert_says(&quorate(&cluster, &prepare), "renewed");
    quorate(
        &cluster,
        "server --config volume/node-1.toml --check-config",
    );
}

#[test]
fn an_expired_unused_ca_is_ignored() {
    let mut cluster = Cluster::init(1);
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(2020, 1, 1);
    let expired = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    for dir in ["ca", "client", "node-1"] {
        let path = cluster.dir().join(format!("cluster/{dir}/ca.pem"));
        let valid = fs::read_to_string(&path).unwrap();
        fs::write(&path, expired.pem() + &valid).unwrap();
    }
    cluster.start_all();
    quorate(&cluster, "certificates renew --all");
}

/// A root CA in `root/ca.pem`, and an intermediate CA in `ca.pem` (with its chain) and `ca.key`.
fn company(key: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let new = format!("openssl req -x509 -newkey {key} -nodes -days 400");
    let script = format!(
        "mkdir root
         {new} -subj /O=Example/CN=Root -keyout root.key -out root/ca.pem
         {new} -subj /C=DE/O=Example/CN=Databases -keyout ca.key -out ca.pem \
             -CA root/ca.pem -CAkey root.key -addext keyUsage=critical,keyCertSign
         cat root/ca.pem >>ca.pem"
    );
    shell(dir.path(), &script);
    dir
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs openssl"]
fn an_intermediate_ca_works_with_init_enroll_issue_and_renew() {
    for key in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-384"] {
        let ca = company(key);
        let mut cluster = Cluster::init_as(1, 1, &["--ca", ca.path().to_str().unwrap()]);
        cluster.start_all();
        cluster.enroll(2);
        cluster.await_all();
        quorate(&cluster, "certificates issue app app --role write");
        quorate(&cluster, "certificates renew --all");
        quorate(&cluster, "certificates renew --offline app");
        quorate(&cluster, "put b k v --config app/client.toml");
        let own = cluster.dir().join("cluster/node-1");
        let trusted = fs::read_to_string(own.join("ca.pem")).unwrap();
        assert_eq!(trusted.matches("BEGIN CERT").count(), 1, "not the root");
        let verify = "openssl verify -CAfile root/ca.pem -untrusted ca.pem";
        shell(ca.path(), &format!("{verify} '{}/node.pem'", own.display()));
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs openssl"]
fn certificates_signed_elsewhere_need_no_ca_key() {
    let ca = company("rsa:2048");
    let root = ca.path().join("root");
    let mut cluster = Cluster::init_as(1, 1, &["--ca", root.to_str().unwrap()]);
    let dir = cluster.dir().display().to_string();
    let sign = |stem: &str, days: u32| {
        let script = format!(
            "openssl x509 -req -in '{dir}/{stem}.csr' -copy_extensions copy -days {days} \
                 -CA ca.pem -CAkey ca.key -out leaf.pem
             cat leaf.pem ca.pem >'{dir}/{stem}.pem'"
        );
        shell(ca.path(), &script);
    };
    quorate(&cluster, "enroll cluster");
    for stem in ["client/client", "node-1/node", "node-2/node"] {
        sign(&format!("cluster/{stem}"), 40);
    }
    cluster.start_all();
    cluster.start_node(2);
    cluster.await_all();
    quorate(&cluster, "certificates issue app app --role write");
    sign("app/client/client", 40);

    let ends = || cluster.metric(1, "quorate_certificate_expiration_timestamp_seconds");
    assert!(wait_until(START_MAX, || ends() > Some(0)));
    let before = ends();
    quorate(&cluster, "certificates renew --offline cluster/node-1");
    sign("cluster/node-1/node", 80);
    assert!(wait_until(START_MAX, || ends() > before));
    quorate(&cluster, "put b k v --config app/client.toml");
    assert!(!cluster.dir().join("cluster/ca/ca.key").exists());
}
