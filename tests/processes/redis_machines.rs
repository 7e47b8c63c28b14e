//! The Redis frontends of one machine behave like one server.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, RedisClient, free_address, http, quorate, wait_until};
use rustix::process::Resource;

const SOON: Duration = Duration::from_secs(60);

/// Starts one machine. Returns its Redis address, and that of each node.
fn start_machine(nodes: u16) -> (Cluster, String, Vec<String>) {
    let count = nodes.to_string();
    let mut cluster = Cluster::init_as(nodes, 0, &["--nodes-per-machine", &count]);
    let file = cluster.client_config().with_file_name("machine-1.toml");
    let mut config = std::fs::read_to_string(&file).unwrap();
    let addresses: Vec<String> = (0..nodes).map(|_| free_address()).collect();
    for (number, address) in (1..).zip(&addresses) {
        let table = format!("[nodes.node-{number}]\n");
        assert!(config.contains(&table), "{config}");
        config = config.replace(&table, &format!("{table}redis_listen = \"{address}\"\n"));
    }
    let machine = free_address();
    let config = format!("machine_redis_listen = \"{machine}\"\n{config}");
    std::fs::write(&file, config).unwrap();
    // Without SIGXFSZ, a write beyond the file size limit fails as on a full disk.
    let mut server = Command::new("sh");
    server.args(["-c", r#"trap '' XFSZ; exec "$0" server --config "$1""#]);
    server.envs(quorate_tests::OPEN_SETTINGS);
    cluster.start_node_as(1, server.arg(quorate()).arg(file));
    (1..=nodes).for_each(|node| cluster.await_node(node));
    for address in &addresses {
        let mut client = RedisClient::connect(address);
        assert!(wait_until(SOON, || client.call(&["SET", "a", "1"]) == "+OK"));
    }
    (cluster, machine, addresses)
}

/// Waits until a frontend accepts connections, and its node is ready.
fn await_frontend(address: &str) {
    let ping = || RedisClient::try_connect(address, SOON)?.try_call(&["PING"]);
    assert!(wait_until(SOON, || ping().is_ok_and(|reply| reply == "+PONG")));
}

/// Returns the script's digest. On a busy machine, the start of a script process can time out.
fn load_script(address: &str, script: &str) -> String {
    let mut client = RedisClient::connect(address);
    let mut reply = String::new();
    let is_loaded = wait_until(SOON, || {
        reply = client.call(&["SCRIPT", "LOAD", script]);
        !reply.starts_with('-')
    });
    assert!(is_loaded, "{reply}");
    reply
}

/// Returns how many requests the nodes have completed, and how many of them were failed writes.
fn store_requests(cluster: &Cluster, nodes: u16) -> (u64, u64) {
    let mut total = 0;
    let mut failed_writes = 0;
    for node in 1..=nodes {
        let url = format!("{}/metrics", cluster.origin(node));
        let mut response = http().get(url).call().unwrap();
        for line in response.body_mut().read_to_string().unwrap().lines() {
            if line.starts_with("quorate_requests_total{") {
                let count: u64 = line.rsplit(' ').next().unwrap().parse().unwrap();
                total += count;
                if line.contains(r#"operation="change""#) && !line.contains(r#"outcome="ok""#) {
                    failed_writes += count;
                }
            }
        }
    }
    (total, failed_writes)
}

/// The requests per script are only printed: a batch ends after a time slice, so its size depends
/// on the speed of the machine.
#[test]
#[ignore = "slow"]
fn scripts_on_a_hot_key_do_not_conflict() {
    const NODES: u16 = 16;
    const CLIENTS: usize = 32;
    const CALLS: usize = 20;
    let (cluster, machine, addresses) = start_machine(NODES);
    let script = "return redis.call('incr', KEYS[1])";
    let mut clients: Vec<_> = (0..CLIENTS)
        .map(|_| RedisClient::connect(&machine))
        .collect();
    let digest = load_script(&machine, script);
    let (requests_before, failed_before) = store_requests(&cluster, NODES);
    let increment = |client: &mut RedisClient| -> Vec<String> {
        let call = |_| client.call(&["EVALSHA", &digest, "1", "hot"]);
        (0..CALLS).map(call).collect()
    };
    let replies: Vec<String> = std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(|| increment(client)))
            .collect();
        let replies = threads.into_iter().map(|thread| thread.join().unwrap());
        replies.flatten().collect()
    });
    let (requests, failed) = store_requests(&cluster, NODES);

    // On an overloaded machine, scripts time out and nodes lose their turn.
    let (errors, counts): (Vec<_>, Vec<_>) = replies.iter().partition(|r| r.starts_with('-'));
    let is_unknown = |error: &str| error.starts_with("-ERR outcome unknown");
    for error in &errors {
        assert!(
            is_unknown(error) || error.ends_with("no changes were applied"),
            "{error}"
        );
    }
    let unknown = errors.iter().filter(|error| is_unknown(error)).count();
    let distinct: BTreeSet<usize> = counts.iter().map(|c| c[1..].parse().unwrap()).collect();
    assert_eq!(distinct.len(), counts.len());
    assert!(*distinct.last().unwrap() <= counts.len() + unknown);
    let per_script = (requests - requests_before) as f64 / replies.len() as f64;
    println!(
        "{per_script:.2} store requests per script, {} errors",
        errors.len()
    );
    // Only a commit with an unknown outcome can overlap the next batch.
    assert!(failed == failed_before || unknown > 0);

    // `INFO` has the totals of the address at which it is called.
    let scripts_at = |address: &String| {
        let info = RedisClient::connect(address).call(&["INFO", "commandstats"]);
        let calls = info.split_once("cmdstat_evalsha:calls=");
        calls.map_or(0, |(_, rest)| {
            rest.split(',').next().unwrap().parse().unwrap()
        })
    };
    let per_node: Vec<usize> = addresses.iter().map(scripts_at).collect();
    println!("scripts per node: {per_node:?}");
    let total = scripts_at(&machine);
    assert!((counts.len()..=replies.len()).contains(&total), "{total}");
    assert_eq!(per_node.iter().sum::<usize>(), total);
    assert!(!per_node.contains(&total), "{per_node:?}");
}

#[test]
#[ignore = "slow"]
fn scripts_and_subscriber_counts_survive_node_restarts() {
    let (mut cluster, _, addresses) = start_machine(3);
    let connect = |node: usize| RedisClient::connect(&addresses[node - 1]);
    let subscribe = |node: usize, command: &str, name: &str| {
        let mut client = connect(node);
        let reply = client.call(&[command, name]);
        assert_eq!(reply, format!("*3 {command} {name} :1"));
        client
    };
    let digest = load_script(&addresses[0], "return 7");
    let mut first = subscribe(1, "subscribe", "news");
    let mut second = subscribe(2, "subscribe", "news");
    let mut third = subscribe(3, "psubscribe", "n*");
    for node in 1..=3 {
        assert_eq!(connect(node).call(&["PUBLISH", "news", "a"]), ":3");
        assert_eq!(second.reply(), "*3 message news a");
    }

    // Each node restarts inside the process once its disk has failed and works again.
    cluster.node(1).limit_files(1 << 20);
    let value = "x".repeat(2 << 20);
    let mut key = 0;
    let have_all_failed = || {
        key += 1;
        connect(1).call(&["SET", &key.to_string(), &value]);
        let log = cluster.node(1).log();
        (1..=3).all(|node| log.contains(&format!("the database reopens node=\"node-{node}\"")))
    };
    assert!(wait_until(SOON, have_all_failed));
    cluster.node(1).limit(Resource::Fsize, None);
    for subscriber in [&mut first, &mut second, &mut third] {
        subscriber.wait_for_close();
    }
    for address in &addresses {
        await_frontend(address);
    }
    // A frontend may disconnect its subscribers once more, when it notices a colocated node's
    // restart.
    let has_counted_both = |node| {
        let _subscribers = [1, 2].map(|node| subscribe(node, "subscribe", "sports"));
        let mut client = connect(node);
        client.call(&["PUBLISH", "sports", "b"]) == ":2"
            && client.call(&["PUBSUB", "NUMSUB", "sports"]) == "*2 sports :2"
    };
    let has_run_script = |node| {
        let reply = connect(node).call(&["EVALSHA", &digest, "0"]);
        assert!(!reply.contains("NOSCRIPT"), "{reply}");
        reply == ":7"
    };
    for node in 1..=3 {
        assert!(wait_until(SOON, || has_run_script(node)));
        assert!(wait_until(SOON, || has_counted_both(node)));
    }
}
