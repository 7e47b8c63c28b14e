//! The load generator. In a closed loop, a request starts when another completes. In an open loop,
//! requests start on a schedule.

use std::cell::Cell;
use std::fmt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::RngExt;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::unconstrained;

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

/// The start times of a run's requests.
pub(super) enum Schedule {
    Closed {
        end: Instant,
        remaining: Cell<u64>,
    },
    Open {
        arrivals: Mutex<UnboundedReceiver<Instant>>,
        stop: mpsc::Sender<()>,
    },
}

impl Schedule {
    /// Schedules requests until `end`, but at most `requests_max`.
    pub(super) fn new(load: LoadMode, end: Instant, requests_max: u64) -> Schedule {
        match load {
            LoadMode::Closed(_) => Schedule::Closed {
                end,
                remaining: Cell::new(requests_max),
            },
            LoadMode::Open(rate) => Schedule::spawn_open(rate, end, requests_max),
        }
    }

    /// Emits each request's scheduled time when it is due. The times are random, to model
    /// independent clients. Uses a thread, because tokio's timers round up to the next millisecond.
    fn spawn_open(rate: f64, end: Instant, requests_max: u64) -> Schedule {
        let (sender, arrivals) = unbounded_channel();
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            let mut due = Instant::now();
            for _ in 0..requests_max {
                let wait = due.min(end).saturating_duration_since(Instant::now());
                let is_stopped = stopped.recv_timeout(wait) != Err(RecvTimeoutError::Timeout);
                if is_stopped || due >= end || sender.send(due).is_err() {
                    return;
                }
                // Draw the gap from an exponential distribution, which gives Poisson arrivals.
                let gap = -(1.0 - rand::rng().random::<f64>()).ln() / rate;
                due += Duration::from_secs_f64(gap);
            }
        });
        Schedule::Open {
            arrivals: Mutex::new(arrivals),
            stop,
        }
    }

    /// Schedules no further requests. Requests that are already due still run.
    pub(super) fn stop(&self) {
        match self {
            Schedule::Closed { remaining, .. } => remaining.set(0),
            Schedule::Open { stop, .. } => _ = stop.send(()),
        }
    }

    /// Runs all requests, at most `in_flight` at a time. `request` receives the instant from which
    /// to measure its latency, which in an open loop is the scheduled time.
    pub(super) async fn run(&self, in_flight: usize, request: impl AsyncFn(Instant)) {
        let workers = (0..in_flight).map(|_| async {
            while let Some(due) = self.next().await {
                request(due).await;
            }
        });
        // Disable tokio's cooperative budget. This single task polls all requests, and tokio would
        // suspend it while some of them are ready.
        unconstrained(join_all(workers)).await;
    }

    async fn next(&self) -> Option<Instant> {
        match self {
            Schedule::Closed { end, remaining } => {
                remaining.set(remaining.get().checked_sub(1)?);
                let now = Instant::now();
                (now < *end).then_some(now)
            }
            Schedule::Open { arrivals, .. } => arrivals.lock().await.recv().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Runs a load for one second against a server that stalls from 200 ms to 600 ms. Returns the
    /// sorted latencies in milliseconds.
    async fn latencies_with_stall(load: LoadMode, in_flight: usize) -> Vec<u128> {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let latencies = RefCell::new(Vec::new());
        let schedule = Schedule::new(load, at(1000), u64::MAX);
        schedule
            .run(in_flight, async |due| {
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
        let closed = latencies_with_stall(LoadMode::Closed(1), 1).await;
        assert!(closed[closed.len() * 9 / 10] < 100, "{closed:?}");
        assert!(closed.last() >= Some(&380), "{closed:?}");

        let open = latencies_with_stall(LoadMode::Open(1000.0), 1024).await;
        assert!((800..1200).contains(&open.len()), "{}", open.len());
        assert!(open[open.len() * 7 / 10] >= 50, "{open:?}");
        assert!(open[open.len() * 9 / 10] >= 200, "{open:?}");
    }
}
