//! Redis clients count while operators restart nodes and change the layout. No command may fail,
//! and no number may be returned twice.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, START_MAX, changes, free_address, wait_until};

use crate::common::start_gateway;

/// With so many keys, each node is the first replica of some.
const KEYS: usize = 16;

/// Increments all keys in one pipeline, again and again. Returns the keys with their replies.
fn count(address: &str, rounds: &AtomicUsize, stop: &AtomicBool) -> Vec<(usize, String)> {
    let mut client = TcpStream::connect(address).unwrap();
    let mut lines = BufReader::new(client.try_clone().unwrap()).lines();
    let commands: String = (0..KEYS).map(|key| format!("INCR {key}\r\n")).collect();
    let mut replies = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        client.write_all(commands.as_bytes()).unwrap();
        replies.extend((0..KEYS).map(|key| (key, lines.next().unwrap().unwrap())));
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    replies
}

#[test]
#[ignore = "slow"]
fn increments_succeed_with_unique_results_during_restarts_and_a_join() {
    let mut cluster = Cluster::init_with_capacity(3, 1);
    let [at_node, at_gateway] = [free_address(), free_address()];
    cluster.start_all_with(|number, server| {
        if number == 1 {
            server.args(["--redis-listen", &at_node]);
        }
    });
    let create = ["bucket", "create", "redis-0", "--kind", "redis"];
    cluster.ok(&create);
    let _gateway = start_gateway(&cluster, &["write"], &["--redis-listen", &at_gateway]);

    let rounds = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let let_clients_work = || {
        let enough = rounds.load(Ordering::Relaxed) + 40;
        assert!(wait_until(START_MAX, || rounds.load(Ordering::Relaxed) > enough));
    };
    let replies: Vec<(usize, String)> = thread::scope(|scope| {
        let stops = StopOnDrop(&stop);
        let clients = [&at_node, &at_node, &at_gateway, &at_gateway]
            .map(|address| scope.spawn(|| count(address, &rounds, &stop)));
        for number in [2, 3, 2, 3] {
            let_clients_work();
            cluster.node(number).stop(START_MAX);
            let_clients_work();
            cluster.start_node(number);
            cluster.await_all();
        }
        let joining = cluster.enroll(4);
        cluster.await_all();
        cluster.ok(&["cluster", "join", joining.to_str().unwrap()]);
        let version = changes::apply(&cluster);
        assert!(wait_until(START_MAX, || changes::is_done(
            &cluster, version
        )));
        let_clients_work();
        drop(stops);
        clients
            .into_iter()
            .flat_map(|c| c.join().unwrap())
            .collect()
    });

    let mut numbers = vec![Vec::new(); KEYS];
    for (key, reply) in replies {
        let number = reply.strip_prefix(':').unwrap_or_else(|| panic!("{reply}"));
        numbers[key].push(number.parse::<usize>().unwrap());
    }
    for (key, numbers) in numbers.iter_mut().enumerate() {
        numbers.sort_unstable();
        let wrong = numbers.iter().zip(1..).find(|(is, due)| *is != due);
        assert_eq!(wrong, None, "key {key}");
    }
}
