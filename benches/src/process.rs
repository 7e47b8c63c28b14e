//! CPU time and memory usage of processes.

use std::time::Duration;
use std::{fs, thread};

use nix::time::ClockId;
use nix::unistd::Pid;

/// Servers that use less than this together have finished their background work.
pub const IDLE_CORES: f64 = 0.2;

/// Returns the total user and system CPU time of running processes.
pub fn cpu_time(pids: &[u32]) -> Duration {
    let mut total = Duration::ZERO;
    for &pid in pids {
        let time = ClockId::pid_cpu_clock_id(Pid::from_raw(pid as i32))
            .and_then(ClockId::now)
            .unwrap_or_else(|error| panic!("cannot read the CPU time of process {pid}: {error}"));
        total += Duration::from(time);
    }
    total
}

/// Returns the CPU time of this process.
pub fn own_cpu_time() -> Duration {
    cpu_time(&[std::process::id()])
}

/// Sleeps for `duration`, and returns the average number of cores that the processes used.
pub fn measure_cores(pids: &[u32], duration: Duration) -> f64 {
    let before = cpu_time(pids);
    thread::sleep(duration);
    (cpu_time(pids) - before).div_duration_f64(duration)
}

/// Returns `total` divided by `count`, in microseconds.
pub fn average_us(total: Duration, count: f64) -> f64 {
    total.as_secs_f64() * 1e6 / count
}

/// The memory usage of a process.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// The resident set size.
    pub resident_bytes: u64,
    /// The peak resident set size since the process started.
    pub peak_bytes: u64,
}

/// Returns the memory usage of a process, or `None` if it has exited.
pub fn memory(pid: u32) -> Option<Memory> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(Memory {
        resident_bytes: parse_size(&status, "VmRSS:")?,
        peak_bytes: parse_size(&status, "VmHWM:")?,
    })
}

fn parse_size(status: &str, field: &str) -> Option<u64> {
    let (_, rest) = status.split_once(field)?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}
