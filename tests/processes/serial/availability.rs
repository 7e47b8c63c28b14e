//! One of three nodes is killed or paused. The others continue to serve requests without waiting
//! for it. A node serves the requests that have waited while it was paused.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, http, is_ok, wait_until};
use rustix::process::Signal;

/// The maximum latency of a request while one node does not respond. The coordinator stops waiting
/// for such a node within a second. The rest is a margin for busy machines.
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[test]
#[ignore = "measures latency or memory"]
fn reads_and_writes_continue_while_one_node_is_down() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start(3);
    let agent = http();
    for number in 0..30 {
        let url = cluster.url(number % 3 + 1, "b", &format!("before-{number}"));
        assert_eq!(
            agent.put(&url).send("before").expect("a response").status(),
            204
        );
    }
    cluster.kill_node(2);
    for number in 0..30 {
        let through = if number % 2 == 0 { 1 } else { 3 };
        let url = cluster.url(through, "b", &format!("before-{number}?r=2"));
        let mut response = agent.get(&url).call().expect("a response");
        assert_eq!(response.status(), 200, "{url}");
        assert_eq!(
            response.body_mut().read_to_string().expect("a body"),
            "before"
        );
        let url = cluster.url(through, "b", &format!("after-{number}"));
        assert_eq!(
            agent.put(&url).send("after").expect("a response").status(),
            204
        );
        // The client knows the address of node 2 and has to find out that it is down.
        let key = format!("before-{number}");
        assert_eq!(cluster.ok(&["get", "b", &key, "--r", "2"]).text(), "before");
    }
    // The read needs three replicas and only two are up. So it must fail, either at once or by
    // timeout.
    let response = agent
        .get(cluster.url(1, "b", "before-0?r=3&timeout=2s"))
        .call()
        .expect("a response");
    assert!(
        [503, 504].contains(&response.status().as_u16()),
        "{response:?}"
    );

    cluster.start_node(2);
    cluster.await_all();
    for number in 0..30 {
        let url = cluster.url(2, "b", &format!("after-{number}"));
        let mut response = agent.get(&url).call().expect("a response");
        assert_eq!(
            response.body_mut().read_to_string().expect("a body"),
            "after",
            "{url}"
        );
    }
}

#[test]
#[ignore = "measures latency or memory"]
fn a_silent_node_delays_requests_only_briefly() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start(3);
    let agent = http();
    let mut slowest = Duration::ZERO;
    let mut call = |cluster: &Cluster, round: &str, number: u16| {
        let url = cluster.url(
            [1, 3][usize::from(number % 2)],
            "b",
            &format!("{round}-{number}"),
        );
        let began = Instant::now();
        let put = agent.put(&url).send(round).expect("a response").status();
        let took = began.elapsed();
        assert!(
            put == 204 && took <= SILENCE_MAX,
            "put {url}: {put} after {took:?}"
        );
        let mut response = agent.get(&url).call().expect("a response");
        let took = began.elapsed() - took;
        let status = response.status();
        assert!(
            status == 200 && took <= SILENCE_MAX,
            "get {url}: {status} after {took:?}"
        );
        assert_eq!(response.body_mut().read_to_string().expect("a body"), round);
        slowest = slowest.max(took);
    };
    for number in 0..20 {
        call(&cluster, "before", number);
    }
    // The sockets of node 2 stay open and its kernel still sends acknowledgements. So nothing
    // notifies the others that it has stopped.
    cluster.node(2).signal(Signal::STOP);
    let stopped = Instant::now();
    let mut number = 0;
    while stopped.elapsed() < Duration::from_secs(6) {
        call(&cluster, "silent", number);
        number += 1;
    }
    cluster.node(2).signal(Signal::CONT);
    cluster.await_all();
    for number in 0..20 {
        call(&cluster, "after", number);
        let key = format!("silent-{}", number % 10);
        // Node 2 may notice only now that the others have closed its connections. It rejects
        // requests until it has new ones.
        let url = cluster.url(2, "b", &key);
        let asked = Instant::now();
        let status = loop {
            let status = agent.get(&url).call().expect("a response").status();
            if status != 503 || asked.elapsed() > SILENCE_MAX {
                break status;
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        assert_eq!(status, 200);
    }
    eprintln!("{number} puts and gets while one node was silent; the slowest get took {slowest:?}");
}

/// How long a get may take while one node hangs, even if it is the first one.
const HUNG_MAX: Duration = Duration::from_millis(300);
/// A busy machine may delay some gets, but not all of them.
const ATTEMPTS: u32 = 5;

/// Runs `get` while each node hangs in turn. Returns the shortest times.
async fn time_while_hung(
    cluster: &mut Cluster,
    mut get: impl AsyncFnMut(&Cluster, u32) -> Duration,
) -> [Duration; 3] {
    let mut shortest = [Duration::MAX; 3];
    for attempt in 0..ATTEMPTS {
        for number in 1..=3 {
            cluster.await_all();
            cluster.node(number).signal(Signal::STOP);
            let took = get(&*cluster, attempt).await;
            cluster.node(number).signal(Signal::CONT);
            let shortest = &mut shortest[usize::from(number) - 1];
            *shortest = took.min(*shortest);
        }
    }
    shortest
}

/// The test pauses the node ten times, because only some pauses catch a request in its queue.
#[test]
#[ignore = "measures latency or memory"]
fn a_stall_of_a_node_without_overload_sheds_no_request() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start(1);
    cluster.ok(&["put", "b", "k", "v"]);
    let url = cluster.url(1, "b", "k");
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for _ in 0..32 {
            scope.spawn(|| {
                let agent = http();
                while !ended.load(Ordering::Relaxed) {
                    let mut response = agent.get(&url).call().expect("a response");
                    assert_eq!(response.body_mut().read_to_string().expect("a body"), "v");
                }
            });
        }
        for _ in 0..10 {
            thread::sleep(Duration::from_millis(100));
            cluster.node(1).signal(Signal::STOP);
            thread::sleep(Duration::from_millis(600));
            cluster.node(1).signal(Signal::CONT);
        }
    });
}

#[tokio::test]
#[ignore = "measures latency or memory"]
async fn a_get_does_not_wait_for_a_hung_node() {
    let _serial = super::SERIAL.lock().await;
    let mut cluster = Cluster::start(3);
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
    let connect = async || {
        Client::connect(config.clone())
            .await
            .expect("two nodes respond")
    };
    let client = connect().await;
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        let put = client.bucket("b").put(key, "value").w(3);
        put.await.expect("stored");
    }
    let get = async |client: &Client, key: &str| {
        let began = Instant::now();
        let found = client
            .bucket("b")
            .get(key)
            .await
            .expect("two nodes respond");
        assert!(found.is_some(), "{key}");
        began.elapsed()
    };

    let first = time_while_hung(&mut cluster, async |_, attempt| {
        let began = Instant::now();
        let client = connect().await;
        let _ = get(&client, &keys[attempt as usize]).await;
        began.elapsed()
    });
    let first = first.await;
    eprintln!("a new client: {first:?}");
    let connected = time_while_hung(&mut cluster, async |_, _| {
        let mut longest = Duration::ZERO;
        for key in &keys {
            longest = get(&client, key).await.max(longest);
        }
        longest
    });
    let connected = connected.await;
    eprintln!(
        "a connected client, the longest of {} gets: {connected:?}",
        keys.len()
    );
    let command = time_while_hung(&mut cluster, async |cluster, attempt| {
        let began = Instant::now();
        let got = cluster.cli(&["get", "b", &keys[attempt as usize]]);
        assert_eq!(got.expect(0).text(), "value");
        began.elapsed()
    });
    let command = command.await;
    eprintln!("the command line: {command:?}");
    for shortest in [first, connected, command].as_flattened() {
        assert!(*shortest <= HUNG_MAX, "{shortest:?}");
    }
}

/// `quorate ready` succeeds if reads work, and otherwise says what is missing.
#[test]
#[ignore = "measures latency or memory"]
fn ready_means_that_reads_work() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::init(3);
    cluster.start_node(1);
    let alive = format!("http://{}/healthz", cluster.address(1));
    let is_alive = || is_ok(&alive);
    assert!(wait_until(quorate_tests::START_MAX, is_alive));
    let ready = cluster.cli(&["ready", "--timeout", "3s"]).expect(1);
    let why = "node-1 is not ready: only 1 of 3 nodes in the local region are reachable";
    assert!(ready.stderr.contains(why), "{ready:?}");
    let _ = cluster.cli(&["get", "b", "k"]).expect(1);

    cluster.start_node(3);
    cluster.ok(&["ready", "--timeout", "60s"]);
    let get = cluster.cli(&["get", "b", "k"]).expect(3);
    assert!(get.stderr.contains("k"), "{get:?}");
}
