//! The load generator. In a closed loop, a request starts when another completes. In an open loop,
//! requests start on a schedule.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::RngExt;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::unconstrained;

/// The maximum number of in-flight requests in an open loop; further requests are queued. The limit
/// is reached only if the cluster cannot keep up.
const IN_FLIGHT_OPEN: usize = 1024;

/// How a benchmark run generates load: in a closed or an open loop.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) enum LoadMode {
    /// A closed loop with this number of requests in flight.
    #[serde(rename = "in_flight")]
    Closed(usize),
    /// An open loop with this number of requests per second on average.
    #[serde(rename = "rate")]
    Open(f64),
}

impl fmt::Display for LoadMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LoadMode::Closed(in_flight) => write!(f, "{in_flight} in flight"),
            LoadMode::Open(rate) => write!(f, "{rate} req/s"),
        }
    }
}

/// Starts requests until `end`, and waits for all to complete. `request` receives the instant from
/// which to measure its latency, which in an open loop is the scheduled time.
pub(super) async fn run(load: LoadMode, end: Instant, request: impl AsyncFn(Instant)) {
    let (in_flight, schedule) = match load {
        LoadMode::Closed(in_flight) => (in_flight, None),
        LoadMode::Open(rate) => (
            IN_FLIGHT_OPEN,
            Some(Mutex::new(spawn_request_scheduler(rate, end))),
        ),
    };
    let next = async || match &schedule {
        Some(schedule) => schedule.lock().await.recv().await,
        None => Some(Instant::now()).filter(|now| *now < end),
    };
    let workers = (0..in_flight).map(|_| async {
        while let Some(due) = next().await {
            request(due).await;
        }
    });
    // Disable tokio's cooperative budget. This single task polls all requests, and tokio would
    // suspend it while some of them are ready.
    unconstrained(join_all(workers)).await;
}

/// Emits each request's scheduled time when it is due. The times are random, to model independent
/// clients. Uses a thread, because tokio's timers round up to the next millisecond.
fn spawn_request_scheduler(rate: f64, end: Instant) -> UnboundedReceiver<Instant> {
    let (sender, receiver) = unbounded_channel();
    thread::spawn(move || {
        let mut due = Instant::now();
        while due < end && sender.send(due).is_ok() {
            // Draw the gap from an exponential distribution, which gives Poisson arrivals.
            let gap = -(1.0 - rand::rng().random::<f64>()).ln() / rate;
            due += Duration::from_secs_f64(gap);
            thread::sleep(due.min(end).saturating_duration_since(Instant::now()));
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Runs a load for one second against a server that stalls from 200 ms to 600 ms. Returns the
    /// sorted latencies in milliseconds.
    async fn latencies_with_stall(load: LoadMode) -> Vec<u128> {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let latencies = RefCell::new(Vec::new());
        run(load, at(1000), async |due| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            if (at(200)..at(600)).contains(&Instant::now()) {
                tokio::time::sleep_until(at(600).into()).await;
            }
            latencies.borrow_mut().push(due.elapsed().as_millis());
        })
        .await;
        let mut latencies = latencies.take();
        latencies.sort();
        latencies
    }

    /// Checks for coordinated omission. The stall covers 40% of the run: a closed loop sends only
    /// one request during it, whereas an open loop counts every request that was scheduled.
    #[tokio::test]
    #[ignore = "asserts latency"]
    async fn an_open_loop_counts_a_stall_for_every_request_that_was_due() {
        let closed = latencies_with_stall(LoadMode::Closed(1)).await;
        assert!(closed[closed.len() * 9 / 10] < 100, "{closed:?}");
        assert!(closed.last() >= Some(&380), "{closed:?}");

        let open = latencies_with_stall(LoadMode::Open(1000.0)).await;
        assert!((800..1200).contains(&open.len()), "{}", open.len());
        assert!(open[open.len() * 7 / 10] >= 50, "{open:?}");
        assert!(open[open.len() * 9 / 10] >= 200, "{open:?}");
    }
}
