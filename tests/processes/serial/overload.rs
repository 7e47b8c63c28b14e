//! A node receives more requests than it may process at the same time. It rejects the excess at
//! once with a `Retry-After` header, and all accepted requests succeed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_tests::{Cluster, http, wait_until};
use rustix::process::Signal;
use serde_json::Value;

/// The maximum number of requests that node 1 coordinates at the same time. The number of clients
/// is larger.
const REQUESTS_MAX: &str = "8";
const CLIENTS: usize = 48;
/// The duration of each phase of load.
const LOAD: Duration = Duration::from_secs(4);
/// The maximum latency of any response. It is shorter than the timeout of a request, with a margin
/// for busy machines.
const RESPONSE_MAX: Duration = Duration::from_secs(4);
/// How much the memory of the process may grow under overload.
const MEMORY_GROWN_MAX: i64 = 256 << 20;

/// The results of one phase of load.
#[derive(Default)]
struct LoadResult {
    /// The number of responses by status. Rejected requests are also separated by problem type.
    responses: BTreeMap<String, usize>,
    acknowledged: Vec<String>,
    slowest: Duration,
}

/// Every client puts its own keys at node 1, one request after another.
fn load(cluster: &Cluster, phase: &str) -> LoadResult {
    let result = Mutex::new(LoadResult::default());
    let began = Instant::now();
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let result = &result;
            scope.spawn(move || {
                let agent = http();
                for number in 0.. {
                    if began.elapsed() >= LOAD {
                        return;
                    }
                    let key = format!("{phase}-{client}-{number}");
                    let asked = Instant::now();
                    let mut response = agent
                        .put(cluster.url(1, "b", &key))
                        .send(&key)
                        .expect("a response");
                    let took = asked.elapsed();
                    let status = response.status().as_u16();
                    let mut what = status.to_string();
                    if status != 204 {
                        let retry = response.headers().get("retry-after").cloned();
                        let text = response.body_mut().read_to_string().expect("text");
                        let problem: Value = serde_json::from_str(&text).expect("a problem");
                        let hint = retry.map_or("no hint".to_owned(), |retry| {
                            format!("after {}", retry.to_str().expect("text"))
                        });
                        let kind = problem["type"].as_str().unwrap_or("no type");
                        what = format!("{what} {kind} {hint}");
                    }
                    let mut result = result.lock().expect("no panic under this lock");
                    *result.responses.entry(what).or_default() += 1;
                    result.slowest = result.slowest.max(took);
                    if status == 204 {
                        result.acknowledged.push(key);
                    }
                }
            });
        }
    });
    result.into_inner().expect("no panic under this lock")
}

/// Asserts that every request either succeeded or was rejected as overload with a retry hint.
fn assert_rejected_or_done(phase: &str, result: &LoadResult) {
    println!(
        "{phase}: {:?}, slowest {:?}",
        result.responses, result.slowest
    );
    let rejected = "503 urn:quorate:problem:overloaded after 1";
    let kinds: Vec<&str> = result.responses.keys().map(String::as_str).collect();
    assert_eq!(kinds, ["204", rejected], "{phase}");
    assert!(
        result.slowest < RESPONSE_MAX,
        "{phase}: {:?}",
        result.slowest
    );
}

fn memory(cluster: &Cluster, node: u16) -> i64 {
    let url = format!("http://{}/metrics", cluster.address(node));
    let mut reply = http().get(&url).call().expect("a response");
    let text = reply.body_mut().read_to_string().expect("text");
    let name = "quorate_process_resident_memory_bytes ";
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.expect("it tells").parse().expect("a number")
}

#[test]
#[ignore = "measures latency or memory"]
fn excess_requests_are_rejected_at_once_and_no_write_is_lost() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(3, |node, server| {
        if node == 1 {
            server.env("QUORATE_REQUESTS_MAX", REQUESTS_MAX);
        }
    });
    let before = memory(&cluster, 1);

    let healthy = load(&cluster, "healthy");
    assert_rejected_or_done("healthy", &healthy);
    // The same load while one replica does not respond. Requests take longer, but their number
    // stays bounded.
    cluster.node(3).signal(Signal::STOP);
    let paused = load(&cluster, "paused");
    cluster.node(3).signal(Signal::CONT);
    assert_rejected_or_done("paused", &paused);
    let grown = memory(&cluster, 1) - before;
    assert!(grown < MEMORY_GROWN_MAX, "grown by {grown} bytes");

    // After the load has ended, the node serves requests at once, and all acknowledged values are
    // there.
    cluster.await_all();
    let agent = http();
    let url = cluster.url(1, "b", "afterwards");
    assert_eq!(agent.put(&url).send("v").expect("a response").status(), 204);
    for key in healthy.acknowledged.iter().chain(&paused.acknowledged) {
        let url = format!("{}?r=2", cluster.url(2, "b", key));
        let mut response = agent.get(&url).call().expect("a response");
        assert_eq!(response.status(), 200, "{url}");
        assert_eq!(response.body_mut().read_to_string().expect("text"), *key);
    }
    // No hints are stored for a node that is only busy. The hints for the paused node are handed
    // off.
    let handed_off = wait_until(Duration::from_secs(60), || {
        let address = cluster.address(1);
        let result = cluster
            .cli(&["status", "-o", "json", "--endpoint", &address])
            .expect(0)
            .json();
        result["nodes"]
            .as_array()
            .expect("nodes")
            .iter()
            .all(|node| node["hints"].as_array().is_none_or(Vec::is_empty))
    });
    assert!(handed_off, "hints are left");
}
