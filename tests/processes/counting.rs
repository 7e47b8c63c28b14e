//! Increments whose outcome is often unknown, because of timeouts and killed nodes. Each counts
//! exactly once.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, http, wait_until};
use rustix::process::Signal;

const CLIENTS: u32 = 4;
/// A counter stores the ids of its operations. So many operations on a single counter would be
/// slow.
const COUNTERS: u32 = 8;
/// The number of faults. The nodes are killed and paused in turn.
const FAULTS: u16 = 6;
/// The number of increments before each fault, and while a node is paused. The others notice the
/// pause in less time.
const INCREMENTS_BETWEEN: u32 = 150;
/// How long a client retries one increment. An operation with an unknown outcome may be retried for
/// a minute.
const ATTEMPTS_FOR: Duration = Duration::from_secs(50);

fn url(cluster: &Cluster, node: u16, key: u32) -> String {
    let address = cluster.address(node);
    format!("http://{address}/v1/buckets/hits/crdt/counter-{key}")
}

#[test]
#[ignore = "slow"]
fn increments_count_once_each_despite_faults() {
    let mut cluster = Cluster::start(3);
    let create = ["bucket", "create", "hits", "--kind", "counter"];
    cluster.ok(&create);
    let urls: Vec<Vec<String>> = (1..=3)
        .map(|node| (0..COUNTERS).map(|key| url(&cluster, node, key)).collect())
        .collect();
    let counted: Vec<AtomicU32> = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
    let sent_again = AtomicU32::new(0);
    let ended = AtomicBool::new(false);
    let client = |client: u32| {
        // A paused node does not respond. So the client needs a timeout.
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(Duration::from_secs(1)))
            .build();
        let agent: ureq::Agent = config.into();
        for i in (client..).step_by(CLIENTS as usize) {
            if ended.load(Ordering::Relaxed) {
                return;
            }
            let key = (i % COUNTERS) as usize;
            let until = Instant::now() + ATTEMPTS_FOR;
            for attempt in 0u32.. {
                let url = &urls[(i + attempt) as usize % urls.len()][key];
                let retry = attempt > 0;
                let body =
                    format!(r#"{{"increment": 1, "op_id": "increment {i}", "retry": {retry}}}"#);
                // The timeout is so short that many outcomes are unknown.
                let request = agent.post(format!("{url}?timeout=100ms"));
                let response = request.content_type("application/json").send(&body);
                if response.is_ok_and(|response| response.status() == 204) {
                    break;
                }
                sent_again.fetch_add(1, Ordering::Relaxed);
                assert!(
                    Instant::now() < until,
                    "increment {i} is never acknowledged"
                );
            }
            counted[key].fetch_add(1, Ordering::Relaxed);
        }
    };
    let count = |key: &AtomicU32| key.load(Ordering::Relaxed);
    let continues = || {
        let all = || counted.iter().map(count).sum::<u32>();
        let next = all() + INCREMENTS_BETWEEN;
        wait_until(2 * ATTEMPTS_FOR, || all() >= next)
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        let client = &client;
        for number in 0..CLIENTS {
            scope.spawn(move || client(number));
        }
        for fault in 0..FAULTS {
            assert!(continues(), "no increments succeed");
            let node = fault % 3 + 1;
            if fault % 2 == 0 {
                cluster.kill_node(node);
                cluster.start_node(node);
            } else {
                cluster.node(node).signal(Signal::STOP);
                let continues = continues();
                cluster.node(node).signal(Signal::CONT);
                assert!(
                    continues,
                    "no increments succeed while node {node} is paused"
                );
            }
            cluster.await_all();
        }
    });
    let again = sent_again.load(Ordering::Relaxed);
    println!("{again} attempts of unknown outcome or rejected");
    assert!(again > 0, "the test caused no retries");
    let agent = http();
    for key in 0..COUNTERS {
        for node in 1..=3 {
            let url = format!("{}?r=all", url(&cluster, node, key));
            let mut response = agent.get(&url).call().expect("a response");
            let text = response.body_mut().read_to_string().expect("a document");
            let shown: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            assert_eq!(
                shown["value"],
                count(&counted[key as usize]),
                "{url}: {text}"
            );
        }
    }
}

/// A context has some bytes for each total, so its length shows whether totals were added.
#[test]
#[ignore = "slow"]
fn rolling_restarts_do_not_enlarge_a_counter() {
    let mut cluster = Cluster::start(3);
    cluster.ok(&["bucket", "create", "hits", "--kind", "counter"]);
    let mut context_bytes = Vec::new();
    for round in 1..=3 {
        for node in 1..=3 {
            cluster.stop_node(node, Duration::from_secs(30));
            cluster.start_node(node);
            cluster.await_all();
            let request = http().post(format!("{}?w=all", url(&cluster, node, 0)));
            let response = request
                .content_type("application/json")
                .send(r#"{"increment": 1}"#);
            assert_eq!(response.expect("a response").status(), 204);
        }
        let mut response = http().get(url(&cluster, 1, 0)).call().expect("a response");
        let text = response.body_mut().read_to_string().expect("a document");
        let shown: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(shown["value"], 3 * round);
        context_bytes.push(shown["context"].as_str().expect("a context").len());
    }
    assert_eq!(context_bytes, [context_bytes[0]; 3]);
}
