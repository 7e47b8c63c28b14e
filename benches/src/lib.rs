//! This crate measures the CPU time of requests to server processes. Other processes on the machine
//! affect latency and throughput, but CPU time much less.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

const IN_FLIGHT: u64 = 64;
/// The unit of the CPU times in `/proc/PID/stat`. The kernel's interface fixes it.
const TICK: Duration = Duration::from_millis(10);

/// The arguments of the benchmark `name`, without options. `None` unless `cargo bench` has started
/// it. Cargo also starts benchmarks to list or test all targets, and then they must not take long.
pub fn arguments(name: &str) -> Option<Vec<String>> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        println!("run it with: cargo bench -p quorate-benches --bench {name}");
        return None;
    }
    arguments.retain(|argument| !argument.starts_with('-'));
    Some(arguments)
}

/// The number in an environment variable.
///
/// # Panics
/// If the variable has other text.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
}

/// Creates the directory for the results of the benchmark `name`: `BENCH_OUT`, or `target/NAME`.
///
/// # Panics
/// If it cannot be created.
pub fn output_dir(name: &str) -> PathBuf {
    let usual = || {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .with_file_name("target")
            .join(name)
    };
    let dir = std::env::var_os("BENCH_OUT").map_or_else(usual, PathBuf::from);
    fs::create_dir_all(&dir).expect("BENCH_OUT is writable");
    dir
}

/// The average cost per request.
#[derive(Clone, Copy, Debug)]
pub struct RequestCost {
    /// The number of requests per second.
    pub rate: f64,
    /// The CPU time of a request in all servers together, in microseconds.
    pub servers_us: f64,
    /// The CPU time of a request in this process, in microseconds.
    pub client_us: f64,
}

/// Measures the processes `servers` for `time`, with 64 requests in flight. `request` sends the
/// request with the given number.
///
/// # Panics
/// If a request panics.
pub async fn measure<R, F>(servers: &[u32], time: Duration, request: R) -> RequestCost
where
    R: Fn(u64) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send,
{
    let shared = Arc::new((request, AtomicU64::new(0)));
    let before = cpu_of(servers);
    let own = cpu();
    let began = Instant::now();
    let mut clients = JoinSet::new();
    for _ in 0..IN_FLIGHT {
        let shared = shared.clone();
        clients.spawn(async move {
            let (request, next) = &*shared;
            while began.elapsed() < time {
                request(next.fetch_add(1, Ordering::Relaxed)).await;
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended.expect("the requests succeed");
    }
    let done = shared.1.load(Ordering::Relaxed) as f64;
    RequestCost {
        rate: done / began.elapsed().as_secs_f64(),
        servers_us: (cpu_of(servers) - before).as_secs_f64() * 1e6 / done,
        client_us: (cpu() - own).as_secs_f64() * 1e6 / done,
    }
}

/// The CPU time of this process so far.
pub fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The total CPU time of other processes.
///
/// # Panics
/// If one of them has ended.
pub fn cpu_of(pids: &[u32]) -> Duration {
    let ticks = pids.iter().map(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
        // The process name may contain spaces. It ends at the last parenthesis.
        let (_, rest) = stat.rsplit_once(')').expect("the name of a process");
        let fields = rest.split_whitespace().skip(11).take(2);
        fields
            .map(|field| field.parse::<u32>().expect("a number"))
            .sum::<u32>()
    });
    TICK * ticks.sum::<u32>()
}
