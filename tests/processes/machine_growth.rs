//! A cluster with one node per machine grows into its cores with `quorate grow`.

use std::fs;
use std::time::Duration;

use quorate_tests::changes::{await_health, complete};
use quorate_tests::{Cluster, START_MAX, free_address, http, is_ok, wait_until};

use crate::common::{assert_says, call_redis, run};

const KEYS: u16 = 150;
const STOP_MAX: Duration = Duration::from_secs(60);

/// Reads all keys through the HTTP and Redis addresses that the machines had from the start.
fn check_keys(cluster: &Cluster, redis: &[String]) {
    let agent = http();
    for key in 0..KEYS {
        let url = cluster.url(key % 3 + 1, "b", &format!("k{key}"));
        let mut response = agent.get(url).call().expect("a response");
        let value = response.body_mut().read_to_string().expect("a body");
        assert_eq!(value, format!("v{key}"));
    }
    for address in redis {
        assert_says(&call_redis(address, "GET greeting\r\n"), "hello");
    }
}

#[test]
#[ignore = "slow"]
fn three_single_nodes_grow_into_machines_and_keep_their_data_and_addresses() {
    let mut cluster = Cluster::init_as(3, 9, &["--partitions", "32"]);
    let redis: Vec<String> = (0..3).map(|_| free_address()).collect();
    for (node, address) in (1..).zip(&redis) {
        let file = cluster.node_config(node);
        let text = fs::read_to_string(&file).expect("a configuration");
        let settings = format!("redis_listen = \"{address}\"\nmemory_bytes = \"128 MiB\"\n");
        fs::write(file, text + &settings).expect("a writable file");
    }
    cluster.start_all();
    let agent = http();
    for key in 0..KEYS {
        let url = cluster.url(key % 3 + 1, "b", &format!("k{key}"));
        let put = agent.put(url).send(format!("v{key}"));
        assert_eq!(put.expect("a response").status(), 204);
    }
    assert_says(&call_redis(&redis[0], "SET greeting hello\r\n"), "+OK");

    // The cluster is the source of the weight and the memory.
    run(&cluster, 0, "cluster weight node-3 2");
    complete(&cluster);
    let dir = cluster.dir().join("cluster").display().to_string();
    let grow = ["grow", &dir, "--nodes-per-machine", "3", "-o", "json"];
    let report = cluster.ok(&grow).json();
    for machine in 1..=3 {
        let grown = &report["machines"][usize::from(machine) - 1];
        assert_eq!(grown["http"], cluster.address(machine));
        let may_restart = || cluster.cli(&["status", "--check-restart"]).code == Some(0);
        assert!(wait_until(START_MAX, may_restart));
        cluster.stop_node(machine, STOP_MAX);
        cluster.start_node(machine);
        let all_ready = format!("{}/readyz?all", cluster.origin(machine));
        assert!(wait_until(START_MAX, || is_ok(&all_ready)));
        check_keys(&cluster, &redis);
    }
    assert_eq!(cluster.ok(&grow).json(), report);

    let join = format!("cluster join {dir}/node-1.json machine:node-2 machine:node-3");
    assert_says(&run(&cluster, 0, &join), "weight 2");
    let plan = cluster.ok(&["cluster", "plan", "-o", "json"]).json();
    assert_eq!(plan["changes"].as_object().expect("changes").len(), 6);
    assert!(!plan["warnings"].to_string().contains("machine"), "{plan}");
    complete(&cluster);
    await_health(&cluster);
    check_keys(&cluster, &redis);
    let repeated = cluster.ok(&grow[..4]);
    assert_says(repeated.text(), "Nothing to do");

    // The name of the first node still means that node alone.
    let staged = run(&cluster, 0, "cluster leave node-1");
    assert_says(&staged, "Staged: node-1 leaves.");
    assert_says(&staged, "use machine:node-1");
    let staged = run(&cluster, 0, "cluster leave machine:node-1");
    assert_says(&staged, "Staged: node-1 (3 nodes) leaves.");
    let reverted = run(&cluster, 0, "cluster revert machine:node-1");
    assert_says(&reverted, "node-1, node-4, node-5");
    let renewed = run(&cluster, 0, "certificates renew machine:node-2");
    assert_eq!(renewed.matches("renewed").count(), 3, "{renewed}");
    let refused = run(&cluster, 1, "access revoke machine:node-2");
    assert_says(&refused, "is a cluster member");

    cluster.kill_node(3);
    let plan = run(&cluster, 0, "cluster plan --dead machine:node-3");
    assert_says(&plan, "node-3 (3 nodes) is removed as dead");
}
