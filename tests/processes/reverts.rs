//! A node that returns to an earlier state of its memory and disk.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use quorate_tests::network::{Network, Node};
use quorate_tests::{Cluster, Process, free_address, free_base_port, http, is_ok, wait_until};
use rustix::process::Signal;

use crate::common::{await_log, run};

const SOON: Duration = Duration::from_secs(60);
const REVERTED: &str = "node was reverted to a snapshot";

/// Forwards the layout address of each node to the port on which it listens.
fn forward(cluster: &Cluster, ports: [u16; 3]) -> Network {
    let node = |(number, port)| Node {
        region: "local".to_owned(),
        public_address: cluster.address(number).parse().unwrap(),
        listen_address: SocketAddr::from(([127, 0, 0, 1], port)),
    };
    let nodes: Vec<Node> = (1..).zip(ports).map(node).collect();
    Network::start(&nodes, 0).unwrap()
}

fn put_keys(origin: &str, value: &str) {
    for key in 0..10 {
        let url = format!("{origin}/v1/buckets/b/keys/{value}-{key}?w=all");
        assert!(wait_until(SOON, || {
            http()
                .put(&url)
                .send(value)
                .is_ok_and(|response| response.status() == 204)
        }));
    }
}

/// The snapshot is a stopped process with its data directory. Meanwhile, a second process continues
/// as that node on a copy of the directory, as if the virtual machine had restarted.
#[test]
#[ignore = "slow"]
fn a_reverted_node_restarts_and_recovers_and_a_paused_one_does_not() {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "8"]);
    let base = free_base_port(4);
    let listen = |number: u16| format!("127.0.0.1:{}", base + number);
    let network = forward(&cluster, [base + 1, base + 2, base + 3]);
    cluster.start_all_with(|number, server| {
        server.env("QUORATE_QUIC_LISTEN", listen(number));
    });
    run(&cluster, 0, "bucket create b");
    put_keys(&cluster.origin(1), "early");

    cluster.node(1).signal(Signal::STOP);
    cluster.await_metric(2, "quorate_peers_up", |up| up == 1);
    cluster.node(1).signal(Signal::CONT);
    put_keys(&cluster.origin(1), "resumed");
    run(&cluster, 0, "get b early-0 --r all");
    assert!(!cluster.node(1).log().contains(REVERTED));

    cluster.node(1).signal(Signal::STOP);
    cluster.await_metric(2, "quorate_peers_up", |up| up == 1);
    let copy = cluster.dir().join("later");
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(cluster.data_dir(1)).arg(&copy);
    assert!(cp.status().unwrap().success());
    drop(network);
    let network = forward(&cluster, [base + 4, base + 2, base + 3]);
    let address = free_address();
    let mut server = cluster.server(1);
    server
        .env("QUORATE_QUIC_LISTEN", listen(4))
        .env("QUORATE_HTTP_LISTEN", &address)
        .env("QUORATE_DATA_DIR", &copy);
    let mut later = Process::start(&mut server, cluster.dir(), "later");
    assert!(wait_until(SOON, || is_ok(&format!(
        "http://{address}/readyz"
    ))));
    put_keys(&format!("http://{address}"), "forgotten");
    // The peers learn its commit number when it reconnects.
    later.stop(SOON);
    let mut later = Process::start(&mut server, cluster.dir(), "later");
    put_keys(&format!("http://{address}"), "last");
    later.kill();

    drop(network);
    let _network = forward(&cluster, [base + 1, base + 2, base + 3]);
    cluster.node(1).signal(Signal::CONT);
    await_log(cluster.node(1), REVERTED, 1);
    await_log(cluster.node(1), "recovery finished", 1);
    put_keys(&cluster.origin(1), "new");
    cluster.kill_nodes(&[2, 3]);
    for value in ["early", "resumed", "forgotten", "last", "new"] {
        for key in 0..10 {
            let url = cluster.url(1, "b", &format!("{value}-{key}?r=1"));
            let mut response = http().get(url).call().unwrap();
            assert_eq!(response.body_mut().read_to_string().unwrap(), value);
        }
    }
}
