//! A machine with a wrong clock, a full disk, a removed node or a hung node.

use std::process::Command;
use std::time::Duration;

use quorate_tests::changes::{apply, complete};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, Process, free_address, http, is_ok, quorate_command, wait_until};

use crate::common::{assert_says, create_token, run};
use crate::faults::guarantees::consensus::shift_clock;

/// Creates a cluster whose machines have two nodes each.
fn init_machines(machines: u16) -> Cluster {
    let options = ["--nodes-per-machine", "2", "--partitions", "16"];
    Cluster::init_as(2 * machines, 0, &options)
}

fn machine_server(cluster: &Cluster, machine: u16) -> Command {
    let file = format!("machine-{machine}.toml");
    let mut server = quorate_command();
    server.args(["server", "--config"]);
    server.arg(cluster.client_config().with_file_name(file));
    server
}

/// Returns the status and the body of a put.
fn put_with_token(address: &str, token: &str) -> (u16, String) {
    let mut response = http()
        .put(format!("http://{address}/v1/buckets/b/keys/k"))
        .header("authorization", format!("Bearer {token}"))
        .send("v")
        .unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    (response.status().as_u16(), body)
}

#[test]
#[ignore = "needs a C compiler"]
fn tokens_expire_on_a_machine_and_at_a_gateway_whose_clocks_are_behind() {
    const SKEW_S: i32 = -600;
    let mut cluster = init_machines(3);
    for machine in 1..=3 {
        let mut server = machine_server(&cluster, machine);
        server.args(["--http-authentication", "token"]);
        if machine == 1 {
            shift_clock(&cluster, &mut server, SKEW_S);
        }
        cluster.start_node_as(2 * machine - 1, &mut server);
    }
    (1..=6).for_each(|node| cluster.await_node(node));
    run(&cluster, 0, "bucket create b");
    let expiring = run(&cluster, 0, "access create brief --role write --expires 1s");
    let expiring = expiring.lines().next().unwrap();
    let lasting = create_token(&cluster, "lasting");

    let dir = cluster.dir().join("gateway");
    let issue = format!("certificates issue gateway {}", dir.display());
    run(&cluster, 0, &format!("{issue} --role write --role metrics"));
    let address = free_address();
    let mut gateway = quorate_command();
    gateway.args(["gateway", "--http-authentication", "token"]);
    gateway.args(["--http-listen", &address, "--config"]);
    shift_clock(&cluster, gateway.arg(dir.join("client.toml")), SKEW_S);
    let _gateway = Process::start(&mut gateway, cluster.dir(), "gateway");
    assert!(wait_until(BOUND, || is_ok(&format!(
        "http://{address}/readyz"
    ))));

    let mut accepting = Vec::new();
    for address in [cluster.machine_address(1), address] {
        assert!(wait_until(BOUND, || put_with_token(&address, &lasting).0 == 204));
        let has_expired = || {
            let (status, body) = put_with_token(&address, expiring);
            status == 401 && body.contains("expired")
        };
        if !wait_until(Duration::from_secs(20), has_expired) {
            accepting.push(address);
        }
    }
    assert_eq!(accepting, [""; 0]);
}

#[test]
#[ignore = "slow"]
fn a_joining_node_with_a_full_disk_blocks_a_restart() {
    let mut cluster = Cluster::init_as(3, 1, &["--partitions", "16"]);
    cluster.start_all();
    let _ = cluster.enroll_as(4, &[]);
    cluster.start_node(4);
    cluster.await_node(4);
    let description = cluster.data_dir(4).with_file_name("node.json");
    run(
        &cluster,
        0,
        &format!("cluster join {}", description.display()),
    );
    run(&cluster, 0, "cluster pause");
    apply(&cluster);
    let is_safe = |cluster: &Cluster| cluster.cli(&["status", "--check-restart"]).code == Some(0);
    assert!(wait_until(BOUND, || is_safe(&cluster)));

    cluster.stop_node(4, BOUND);
    cluster.start_node_with(4, |_, server| {
        server.args(["--disk-reserve", "9999GiB"]);
    });
    let check = || {
        cluster
            .cli(&["status", "--check-restart"])
            .text()
            .to_owned()
    };
    let is_named = wait_until(BOUND, || check().contains("[disk_full]"));
    assert!(is_named, "{}", check());
    assert_says(&run(&cluster, 1, "status --check-restart"), "node-4");
}

#[test]
#[ignore = "slow"]
fn an_isolated_machine_gives_no_connection_to_its_removed_node() {
    let mut cluster = init_machines(3);
    for machine in 1..=3 {
        let mut server = machine_server(&cluster, machine);
        cluster.start_node_as(2 * machine - 1, &mut server);
    }
    (1..=6).for_each(|node| cluster.await_node(node));
    run(&cluster, 0, "put b k v --w all");
    run(&cluster, 0, "cluster leave node-1");
    complete(&cluster);
    let status_at = |address: &str| {
        let url = format!("http://{address}/v1/buckets/b/keys/k?r=1");
        http().get(url).call().unwrap().status().as_u16()
    };
    assert!(wait_until(BOUND, || status_at(&cluster.address(1)) == 503));

    cluster.kill_nodes(&[3, 5]);
    let machine = cluster.machine_address(1);
    assert!(wait_until(BOUND, || !is_ok(&format!(
        "http://{machine}/readyz"
    ))));
    for _ in 0..10 {
        assert_eq!(status_at(&machine), 200);
    }
}

mod release_gate {
    use quorate_tests::disk;
    use rustix::process::Signal;

    use super::*;

    #[test]
    #[ignore = "waits for the shutdown timeout"]
    fn sigterm_ends_a_process_whose_nodes_hang() {
        let mut cluster = init_machines(1);
        let hanging = cluster.dir().join("hanging");
        let mut server = machine_server(&cluster, 1);
        disk::control(&mut server, cluster.dir());
        cluster.start_node_as(1, server.env("HANGING_SYNCS", &hanging));
        (1..=2).for_each(|node| cluster.await_node(node));
        run(&cluster, 0, "put b k acknowledged");

        std::fs::write(&hanging, "").unwrap();
        cluster.node(1).signal(Signal::TERM);
        assert!(!cluster.node(1).ended(Duration::from_secs(50)).success());
        assert_says(&cluster.node(1).log(), "shutdown timed out: node-");

        std::fs::remove_file(&hanging).unwrap();
        cluster.start_node_as(1, &mut server);
        (1..=2).for_each(|node| cluster.await_node(node));
        assert_says(&run(&cluster, 0, "get b k"), "acknowledged");
    }
}
