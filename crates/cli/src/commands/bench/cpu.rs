//! Measures the CPU time of this process and of local server processes.

use std::time::Duration;

use nix::time::ClockId;

/// A reading of cumulative CPU time.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuUsage {
    /// The CPU time of this process.
    pub(super) client: Duration,
    /// The total for the processes in `--pids`. `None` if there are none, or if one has exited.
    pub(super) servers: Option<Duration>,
}

impl CpuUsage {
    pub(super) fn read(pids: &[i32]) -> CpuUsage {
        let client = ClockId::CLOCK_PROCESS_CPUTIME_ID.now();
        let servers = pids.iter().map(|pid| process_cpu_time(*pid));
        CpuUsage {
            client: client.map_or(Duration::ZERO, Duration::from),
            servers: servers.reduce(|one, other| Some(one? + other?)).flatten(),
        }
    }

    /// Returns the CPU time used since an earlier reading of the same processes.
    pub(super) fn since(self, earlier: CpuUsage) -> CpuUsage {
        let servers = self.servers.zip(earlier.servers);
        CpuUsage {
            client: self.client.saturating_sub(earlier.client),
            servers: servers.map(|(now, before)| now.saturating_sub(before)),
        }
    }
}

/// Returns a process's cumulative CPU time, or `None` if the process does not exist.
#[cfg(target_os = "linux")]
fn process_cpu_time(pid: i32) -> Option<Duration> {
    let clock = ClockId::pid_cpu_clock_id(nix::unistd::Pid::from_raw(pid)).ok()?;
    clock.now().ok().map(Duration::from)
}

#[cfg(not(target_os = "linux"))]
fn process_cpu_time(_: i32) -> Option<Duration> {
    None
}

/// Parses a process id given to `--pids`.
pub(super) fn parse_pid(text: &str) -> Result<i32, String> {
    match text.parse() {
        // Reject pid 0, which the CPU clock API would interpret as this process.
        Ok(pid) if pid > 0 && process_cpu_time(pid).is_some() => Ok(pid),
        _ => Err("no such process".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn cpu_time_grows_until_a_process_has_ended() {
        let own = [std::process::id() as i32];
        let before = CpuUsage::read(&own);
        while CpuUsage::read(&own).since(before).client < Duration::from_millis(5) {}
        // The two clocks are not read atomically, so allow some slack.
        let servers = CpuUsage::read(&own).since(before).servers;
        assert!(servers > Some(Duration::from_millis(3)), "{servers:?}");

        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id().to_string();
        assert!(parse_pid(&pid).is_ok());
        child.kill().unwrap();
        child.wait().unwrap();
        for invalid in [&pid, "0", "-1", "x"] {
            assert!(parse_pid(invalid).is_err(), "{invalid}");
        }
    }
}
