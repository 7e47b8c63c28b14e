//! Follows "Rotate the CA" in `docs/operating/certificates.md` under load.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use quorate_client::{Client, ClientConfig};
use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, Process, START_MAX, free_address, http, wait_until};

use crate::certificate_files::{quorate, shell};
use crate::common::start_gateway;

/// The processes that must reload their files, by the names of their logs.
const PROCESSES: [&str; 5] = ["app", "gateway", "node-1", "node-2", "node-3"];

const DISTRIBUTE: &str = "for dir in cluster/node-?/ cluster/client app/client gateway/client; do
    cp cluster/ca/ca.pem $dir; done";

fn put(address: &str, key: usize) -> u16 {
    let url = format!("http://{address}/v1/buckets/b/keys/http-{key}");
    let response = http().put(url).send("v");
    response.map_or(0, |response| response.status().as_u16())
}

/// Writes and reads with one Rust client, which logs to `app.log`.
fn run_app(dir: &Path, rounds: &AtomicUsize, stop: &AtomicBool) {
    let log = Mutex::new(File::create(dir.join("app.log")).unwrap());
    let subscriber = tracing_subscriber::fmt().with_writer(log).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(async {
        let config = ClientConfig::load(dir.join("app/client.toml")).unwrap();
        let client = Client::connect_timeout(config, START_MAX).await.unwrap();
        while !stop.load(Ordering::Relaxed) {
            let key = rounds.fetch_add(1, Ordering::Relaxed).to_string();
            client.bucket("b").put(key.as_str(), "v").await.unwrap();
            client.bucket("b").get(key.as_str()).await.unwrap();
        }
    });
}

/// Changes files, and waits until these processes have reloaded them.
fn reloading(dir: &Path, processes: &[&str], change: impl FnOnce()) {
    let log = |name: &str| fs::read_to_string(dir.join(format!("{name}.log"))).unwrap();
    let reloads = |name: &str| log(name).matches("reloaded certificate files").count();
    let before: Vec<_> = processes
        .iter()
        .map(|name| (*name, reloads(name)))
        .collect();
    change();
    for (name, before) in before {
        let has_reloaded = wait_until(START_MAX, || reloads(name) > before);
        assert!(has_reloaded, "{name}: {}", log(name));
    }
}

#[test]
#[ignore = "slow"]
fn a_ca_rotation_fails_no_request_and_closes_connections_of_the_old_ca() {
    let mut cluster = Cluster::start(3);
    let dir = cluster.dir().to_owned();
    quorate(&cluster, "bucket create b");
    quorate(&cluster, "certificates issue app app --role write");
    quorate(&cluster, "certificates issue thief thief --role write");
    let (_gateway, address) = start_gateway(&cluster, &["write"], &[]);
    let rounds = [AtomicUsize::new(0), AtomicUsize::new(0)];
    let stop = AtomicBool::new(false);
    let let_clients_work = || {
        for rounds in &rounds {
            let enough = rounds.load(Ordering::Relaxed) + 20;
            assert!(wait_until(START_MAX, || rounds.load(Ordering::Relaxed) > enough));
        }
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| run_app(&dir, &rounds[0], &stop));
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let key = rounds[1].fetch_add(1, Ordering::Relaxed);
                assert_eq!(put(&address, key), 204);
            }
        });
        let_clients_work();

        // 1. Trust both CAs.
        quorate(&cluster, "certificates create-ca new-ca");
        shell(&dir, "cat new-ca/ca.pem >>cluster/ca/ca.pem");
        reloading(&dir, &PROCESSES, || shell(&dir, DISTRIBUTE));

        // 2. Renew all certificates.
        shell(&dir, "cp new-ca/ca.key cluster/ca/ca.key");
        quorate(&cluster, "certificates renew --all");
        reloading(&dir, &PROCESSES[..2], || {
            quorate(&cluster, "certificates renew --offline cluster gateway app");
        });

        // 3. Restart the nodes.
        for number in 1..=3 {
            cluster.stop_node(number, START_MAX);
            cluster.start_node(number);
            cluster.await_all();
            assert!(wait_until(START_MAX, || cluster.is_connected()));
            let_clients_work();
        }

        // This gateway keeps connections open with a certificate of the old CA.
        shell(&dir, "cp cluster/ca/ca.pem thief/client");
        let stolen = free_address();
        let mut thief = cluster.command(&["gateway", "--http-listen", &stolen]);
        thief.env("QUORATE_CONFIG", dir.join("thief/client.toml"));
        let _thief = Process::start(&mut thief, &dir, "thief");
        assert!(wait_until(START_MAX, || put(&stolen, 0) == 204));

        // 4. Remove the old CA.
        shell(&dir, "cp new-ca/ca.pem cluster/ca/ca.pem");
        reloading(&dir, &PROCESSES, || shell(&dir, DISTRIBUTE));
        assert!(wait_until(START_MAX, || put(&stolen, 0) != 204));
        let_clients_work();
        quorate(&cluster, "status");
    });
}
