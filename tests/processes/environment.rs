//! Tests how a node deals with the settings of its host.

use std::net::TcpListener;

use quorate_tests::{Cluster, START_MAX, run, wait_until};

use crate::common::await_log;

#[test]
#[ignore = "slow"]
fn traces_for_a_local_collector_bypass_the_proxy() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    collector.set_nonblocking(true).unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
    let cluster = Cluster::start_with(1, |_, server| {
        server
            .args(["--otlp-endpoint", &url(&collector)])
            .args(["--otlp-sample-percent", "100"])
            .env("HTTPS_PROXY", url(&proxy))
            .env_remove("ALL_PROXY")
            .env_remove("all_proxy")
            .env_remove("NO_PROXY")
            .env_remove("no_proxy");
    });
    cluster.ok(&["put", "traced", "k", "x"]);
    assert!(wait_until(START_MAX, || collector.accept().is_ok()));
}

#[test]
#[ignore = "slow"]
fn too_little_memory_gets_a_warning() {
    let mut cluster = Cluster::init(1);
    let mut server = cluster.server(1);
    server.env("QUORATE_MEMORY_BYTES", "1024 GiB");
    cluster.start_node_as(1, &mut server);
    await_log(cluster.node(1), "not enough memory", 1);
    let mut check = cluster.server(1);
    check.env("QUORATE_MEMORY_BYTES", "1024 GiB");
    let summary = run(check.arg("--check-config")).expect(0);
    assert!(summary.text().contains("not enough memory"));
}
