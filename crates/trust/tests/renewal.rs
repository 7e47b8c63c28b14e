//! Tests certificate renewal with nodes that consist only of an endpoint and a certificate manager.

use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_protocol::{CertificateMessage, CertificateValidity};
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{
    CertificateAuthority, Credentials, Endpoint, ExpectedPeer, Identity, PemText, Reloader,
    TransportSettings,
};
use quorate_trust::{
    CertificateClient, CertificateHandle, CertificateManager, CertificatePaths, renew_all,
};
use tempfile::TempDir;
use tokio::sync::watch;

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const BOUND: Duration = Duration::from_secs(60);

fn run<F: Future>(test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async { tokio::time::timeout(BOUND, test).await.expect("in time") })
}

fn calm() -> TransportSettings {
    TransportSettings {
        max_idle: Duration::from_secs(15),
        handshake_timeout: Duration::from_secs(15),
        ..TransportSettings::default()
    }
}

/// Waits for a condition. The test sets the time limit.
async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

struct Cluster {
    dir: TempDir,
    authority: CertificateAuthority,
}

struct Node {
    spec: NodeSpec,
    files: CertificatePaths,
    handle: CertificateHandle,
    endpoint: Endpoint,
}

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(7).unwrap().with_lifetime(HOUR);
        authority.save(&dir.path().join("ca")).unwrap();
        Cluster { dir, authority }
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca")
    }

    /// A node that only serves certificate requests.
    fn node(&self, id: u64, valid: Duration, signing: Option<PathBuf>) -> Node {
        let own = self.dir.path().join(format!("node-{id}"));
        std::fs::create_dir(&own).unwrap();
        let files = CertificatePaths {
            ca: self.ca().join("ca.pem"),
            certificate: own.join("node.pem"),
            key: own.join("node.key"),
        };
        let issued = self.authority.issue(&Identity::Node(id), valid).unwrap();
        issued.save(&files.certificate, &files.key).unwrap();
        let credentials = load(&files);
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let (endpoint, mut acceptor) = Endpoint::bind(any, &credentials, calm()).unwrap();
        let (manager, handle) = CertificateManager::new(
            format!("node-{id}"),
            NodeId(id),
            files.clone(),
            &credentials,
            endpoint.clone(),
            signing,
        );
        tokio::spawn(manager.run());
        let requests = handle.clone();
        tokio::spawn(async move {
            while let Some(mut connection) = acceptor.accept().await {
                let requests = requests.clone();
                tokio::spawn(async move {
                    while let Some(frames) = connection.recv().await {
                        for frame in frames {
                            match CertificateMessage::decode(&frame) {
                                Some(Ok(CertificateMessage::Request(id, request))) => {
                                    requests.submit(id, request, &connection.sender());
                                }
                                // Stands for a pending request.
                                _ => connection.send(frame).unwrap(),
                            }
                        }
                    }
                });
            }
        });
        let address = endpoint.local_addr().to_string();
        let spec = NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "local".into(),
            zone: "local".into(),
            weight: 1,
            quic: address.clone(),
            http: address,
            machine: None,
        };
        Node {
            spec,
            files,
            handle,
            endpoint,
        }
    }
}

fn load(files: &CertificatePaths) -> Credentials {
    Credentials::load(&files.ca, &files.certificate, &files.key).unwrap()
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn valid(times: &CertificateValidity) -> Duration {
    Duration::from_secs(times.until_s - times.since_s)
}

#[test]
fn a_renewal_over_the_network_keeps_connections_open() {
    run(async {
        let cluster = Cluster::new();
        let node = cluster.node(1, HOUR, None);
        let certificates = CertificateClient::with_ca(&cluster.authority).unwrap();
        let client = cluster
            .authority
            .issue(&Identity::Client("c".into()), DAY)
            .unwrap();
        let ca = cluster.authority.certificate_pem();
        let client = Credentials::from_pem(ca, client.certificate_pem, client.key_pem).unwrap();
        let dialler = Endpoint::dialler(&client, calm()).unwrap();
        let address = node.endpoint.local_addr();
        let dialled = dialler.dial(address, ExpectedPeer::Node(1)).await;
        let mut under_way = dialled.unwrap();

        assert_eq!(
            valid(&certificates.fetch_validity(&node.spec).await.unwrap()),
            HOUR
        );
        let old_key = text(&node.files.key);
        let renewed = certificates.renew(&node.spec, &cluster.authority, DAY);
        assert_eq!(valid(&renewed.await.unwrap()), DAY);
        assert_eq!(
            valid(&certificates.fetch_validity(&node.spec).await.unwrap()),
            DAY
        );
        assert_eq!(valid(&node.handle.validity()), DAY);
        assert_eq!(
            valid(&quorate_trust::certificate_validity(&load(&node.files))),
            DAY
        );
        assert_ne!(text(&node.files.key), old_key);

        under_way.send("on and on").unwrap();
        assert_eq!(under_way.recv().await.unwrap(), ["on and on"]);
    });
}

#[test]
fn unsuitable_certificates_are_rejected_without_effect() {
    run(async {
        let cluster = Cluster::new();
        let node = cluster.node(1, HOUR, None);
        let certificates = CertificateClient::with_ca(&cluster.authority).unwrap();
        let before = (text(&node.files.certificate), text(&node.files.key));

        let stranger = CertificateAuthority::create(7).unwrap();
        let rejected = certificates.renew(&node.spec, &stranger, DAY).await;
        let why = rejected.unwrap_err();
        assert!(why.contains("was not issued by the CA"), "{why}");
        let rejected = certificates.renew(&node.spec, &cluster.authority, Duration::ZERO);
        let why = rejected.await.unwrap_err();
        assert!(why.contains("expired"), "{why}");
        // If another node has the address, it does not even get the request.
        let mut other = node.spec.clone();
        other.id = NodeId(2);
        let why = certificates.fetch_validity(&other).await.unwrap_err();
        assert!(why.contains("node identity mismatch"), "{why}");
        assert_eq!(valid(&node.handle.validity()), HOUR);
        let after = (text(&node.files.certificate), text(&node.files.key));
        assert!(before == after);
    });
}

#[test]
fn two_simultaneous_renewals_do_not_disturb_each_other() {
    run(async {
        let cluster = Cluster::new();
        let node = cluster.node(1, HOUR, None);
        let certificates = CertificateClient::with_ca(&cluster.authority).unwrap();
        for _ in 0..5 {
            let renew = || certificates.renew(&node.spec, &cluster.authority, DAY);
            let (one, other) = tokio::join!(renew(), renew());
            assert_eq!((valid(&one.unwrap()), valid(&other.unwrap())), (DAY, DAY));
            load(&node.files);
        }
    });
}

#[test]
fn replaced_files_are_used_if_they_are_valid() {
    run(async {
        let cluster = Cluster::new();
        let node = cluster.node(1, HOUR, None);
        let issue = |id, valid| cluster.authority.issue(&Identity::Node(id), valid).unwrap();
        let replace = |id, valid| {
            let issued = issue(id, valid);
            std::fs::write(&node.files.certificate, issued.certificate_pem).unwrap();
            std::fs::write(&node.files.key, issued.key_pem).unwrap();
            node.handle.check_files();
        };
        let certificates = CertificateClient::with_ca(&cluster.authority).unwrap();
        // A certificate of another node, an expired one, and a torn file. The certificate manager
        // responds to a request only after the check that precedes it.
        for (id, other) in [(2, DAY), (1, Duration::ZERO)] {
            replace(id, other);
            assert_eq!(
                valid(&certificates.fetch_validity(&node.spec).await.unwrap()),
                HOUR
            );
        }
        std::fs::write(&node.files.certificate, "torn").unwrap();
        node.handle.check_files();
        assert_eq!(
            valid(&certificates.fetch_validity(&node.spec).await.unwrap()),
            HOUR
        );
        replace(1, DAY);
        assert_eq!(
            valid(&certificates.fetch_validity(&node.spec).await.unwrap()),
            DAY
        );
    });
}

#[test]
#[ignore = "asserts latency"]
fn a_node_with_the_ca_key_renews_certificates_when_they_are_due() {
    run(async {
        let cluster = Cluster::new();
        let (members, others) = watch::channel(Vec::new());
        let short = Duration::from_secs(9);
        let signing = cluster.ca();
        let authority = cluster.node(1, short, Some(signing.clone()));
        let due = cluster.node(2, short, None);
        let fresh = cluster.node(3, DAY, None);
        let began = Instant::now();
        let endpoint = authority.endpoint.clone();
        tokio::spawn(renew_all("node-1".to_owned(), signing, endpoint, others));
        members.send_replace(vec![due.spec.clone(), fresh.spec.clone()]);
        until(|| {
            let renewed = |node: &Node| valid(&node.handle.validity()) == HOUR;
            renewed(&authority) && renewed(&due)
        })
        .await;
        let took = began.elapsed();
        assert!(took > short / 3 && took < short, "after {took:?}");
        assert_eq!(valid(&fresh.handle.validity()), DAY);
    });
}

#[test]
fn online_and_offline_renewals_keep_the_generation() {
    run(async {
        let cluster = Cluster::new();
        let node = cluster.node(1, HOUR, None);
        let mut name = node.endpoint.name().clone();
        name.generation = 7;
        node.files.renew(&cluster.authority, &name, HOUR).unwrap();
        node.handle.check_files();
        until(|| *node.endpoint.credentials().name() == name).await;
        let certificates = CertificateClient::with_ca(&cluster.authority).unwrap();
        let renewed = certificates.renew(&node.spec, &cluster.authority, DAY);
        assert_eq!(valid(&renewed.await.unwrap()), DAY);
        assert_eq!(*load(&node.files).name(), name);
    });
}

#[test]
fn a_half_written_ca_file_is_not_loaded() {
    run(async {
        let cluster = Cluster::new();
        let files = cluster.node(1, HOUR, None).files;
        let endpoint = Endpoint::dialler(&load(&files), calm()).unwrap();
        let ca = files.ca.clone();
        let mut reloader = Reloader::new(move || {
            let read = |path: &Path| PemText::read(path, "a file");
            Ok([
                read(&files.ca)?,
                read(&files.certificate)?,
                read(&files.key)?,
            ])
        });
        let old = text(&ca);
        let both = old.clone() + CertificateAuthority::create(7).unwrap().certificate_pem();
        let torn = &both[..both.len() - 100];
        let old = old.as_str();
        let both = both.as_str();
        for (step, contents) in ["", "", torn, torn, both, both, old, both]
            .iter()
            .enumerate()
        {
            std::fs::write(&ca, contents).unwrap();
            assert_eq!(reloader.poll(&endpoint).await.is_some(), step == 5);
        }
    });
}
