//! Measures request latency in a cluster of three nodes, first while all are healthy and then while
//! one is paused.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench pause_latency -- [SECONDS] [PER_SECOND]
//! ```
//!
//! Requests are sent over HTTP at a fixed rate, alternately to nodes 1 and 3. Half of them are puts
//! and half are gets. Each latency is measured from the moment when the request was due. So a slow
//! request does not delay the others, which would hide the effect of the pause. Node 2 is stopped
//! with SIGSTOP: its sockets stay open, and the other nodes are not notified.

use std::env;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::{Cluster, http};
use rustix::process::Signal;

/// The maximum number of concurrent requests. At the default rate, no request has to wait for a
/// worker even if each takes a second.
const WORKERS: usize = 300;
/// The number of keys that are read. Every put uses a new key, because puts have no context here.
const KEYS: u64 = 500;
/// The size of the values.
const VALUE_BYTES: usize = 1024;
/// Excluded from the measurement, because connections have to be opened and caches filled.
const WARM_UP: Duration = Duration::from_secs(3);
/// The first second after each change, which is reported separately.
const FIRST_SECOND: Duration = Duration::from_secs(1);

/// A completed request.
struct RequestSample {
    put: bool,
    due: Duration,
    took: Duration,
    well: bool,
}

/// The state that all workers share.
struct LoadState<'a> {
    /// `http://ADDRESS/v1/buckets/B/keys` of the nodes that receive requests.
    nodes: &'a [String],
    value: &'a str,
    /// The interval between two requests.
    every: Duration,
    began: Instant,
    end: Duration,
    next: AtomicU64,
    done: Mutex<Vec<RequestSample>>,
}

impl LoadState<'_> {
    /// Sends one request after another until the run is over.
    fn work(&self) {
        let agent = http();
        loop {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let due = self.every.mul_f64(number as f64);
            if due >= self.end {
                return;
            }
            thread::sleep(due.saturating_sub(self.began.elapsed()));
            let put = number.is_multiple_of(2);
            let number = number / 2;
            let node = &self.nodes[number as usize % self.nodes.len()];
            let status = if put {
                agent.put(format!("{node}/put-{number}")).send(self.value)
            } else {
                agent.get(format!("{node}/get-{}", number % KEYS)).call()
            };
            // A get is complete when its body has arrived.
            let status = status.and_then(|mut response| {
                let body = response.body_mut().read_to_vec()?;
                Ok((response.status().as_u16(), body.len()))
            });
            let well = match status {
                Ok(response) if put => response == (204, 0),
                Ok(response) => response == (200, VALUE_BYTES),
                Err(_) => false,
            };
            let took = self.began.elapsed().saturating_sub(due);
            let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
            done.push(RequestSample {
                put,
                due,
                took,
                well,
            });
        }
    }
}

fn main() {
    let mut arguments = env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .map(|text| match text.parse::<u64>() {
            Ok(number) => number,
            Err(_) => panic!("{text} is not a number"),
        });
    let seconds = Duration::from_secs(arguments.next().unwrap_or(15));
    let rate = arguments.next().unwrap_or(400);
    let paused = WARM_UP + seconds;
    let continued = paused + seconds;
    let end = continued + seconds;

    let mut cluster = Cluster::start(3);
    let value = "x".repeat(VALUE_BYTES);
    let agent = http();
    for number in 0..KEYS {
        let url = cluster.url(1, "b", &format!("get-{number}?w=3"));
        let response = agent.put(&url).send(&value).expect("a response");
        assert_eq!(response.status(), 204, "{url}");
    }
    let nodes =
        [1, 3].map(|number| format!("http://{}/v1/buckets/b/keys", cluster.address(number)));
    let load = LoadState {
        nodes: &nodes,
        value: &value,
        every: Duration::from_secs_f64(1.0 / rate as f64),
        began: Instant::now(),
        end,
        next: AtomicU64::new(0),
        done: Mutex::default(),
    };
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| load.work());
        }
        thread::sleep(paused.saturating_sub(load.began.elapsed()));
        cluster.node(2).signal(Signal::STOP);
        thread::sleep(continued.saturating_sub(load.began.elapsed()));
        cluster.node(2).signal(Signal::CONT);
    });

    let done = load
        .done
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    println!("{rate} requests a second, milliseconds from when each was due:");
    println!("| | puts | p50 | p99 | most | gets | p50 | p99 | most | not done |");
    println!("|---|---|---|---|---|---|---|---|---|---|");
    for (name, from, until) in [
        ("all three healthy", WARM_UP, paused),
        (
            "the first second of the pause",
            paused,
            paused + FIRST_SECOND,
        ),
        ("from then on", paused + FIRST_SECOND, continued),
        (
            "the first second after it",
            continued,
            continued + FIRST_SECOND,
        ),
        ("from then on", continued + FIRST_SECOND, end),
    ] {
        let of_phase = || done.iter().filter(|one| (from..until).contains(&one.due));
        let bad = of_phase().filter(|one| !one.well).count();
        let puts = describe(of_phase().filter(|one| one.put));
        let gets = describe(of_phase().filter(|one| !one.put));
        println!("| {name} | {puts} | {gets} | {bad} |");
    }
}

/// Formats the number of requests and their latencies in milliseconds.
fn describe<'a>(requests: impl Iterator<Item = &'a RequestSample>) -> String {
    let mut took: Vec<Duration> = requests.map(|one| one.took).collect();
    took.sort();
    let at = |share: f64| {
        let rank = (share * took.len() as f64).ceil() as usize;
        let took = took.get(rank.saturating_sub(1));
        took.map_or(f64::NAN, |took| took.as_secs_f64() * 1e3)
    };
    let p50 = at(0.5);
    let p99 = at(0.99);
    let most = at(1.0);
    format!("{} | {p50:.1} | {p99:.1} | {most:.0}", took.len())
}
