//! The CPU time of this process and of others on this machine.

use std::time::Duration;

use nix::time::ClockId;

/// The CPU time that processes have used.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuUsage {
    /// This process.
    pub(super) client: Duration,
    /// The processes of `--pids` together. `None` if there are none, or if one has ended.
    pub(super) servers: Option<Duration>,
}

impl CpuUsage {
    pub(super) fn read(pids: &[i32]) -> CpuUsage {
        let client = ClockId::CLOCK_PROCESS_CPUTIME_ID.now();
        let servers = pids.iter().map(|pid| used(*pid));
        CpuUsage {
            client: client.map_or(Duration::ZERO, Duration::from),
            servers: servers.reduce(|one, other| Some(one? + other?)).flatten(),
        }
    }

    /// The difference from an earlier reading of the same processes.
    pub(super) fn since(self, earlier: CpuUsage) -> CpuUsage {
        let servers = self.servers.zip(earlier.servers);
        CpuUsage {
            client: self.client.saturating_sub(earlier.client),
            servers: servers.map(|(now, before)| now.saturating_sub(before)),
        }
    }
}

/// The CPU time that a process has used. `None` if there is no such process.
#[cfg(target_os = "linux")]
fn used(pid: i32) -> Option<Duration> {
    let clock = ClockId::pid_cpu_clock_id(nix::unistd::Pid::from_raw(pid)).ok()?;
    clock.now().ok().map(Duration::from)
}

#[cfg(not(target_os = "linux"))]
fn used(_: i32) -> Option<Duration> {
    None
}

/// Parses a process id of `--pids`.
pub(super) fn parse_pid(text: &str) -> Result<i32, String> {
    match text.parse() {
        // For the clock, 0 would be this process.
        Ok(pid) if pid > 0 && used(pid).is_some() => Ok(pid),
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
        // The two clocks are read one after the other.
        let servers = CpuUsage::read(&own).since(before).servers;
        assert!(servers > Some(Duration::from_millis(3)), "{servers:?}");

        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id().to_string();
        assert!(parse_pid(&pid).is_ok());
        child.kill().unwrap();
        child.wait().unwrap();
        for wrong in [&pid, "0", "-1", "x"] {
            assert!(parse_pid(wrong).is_err(), "{wrong}");
        }
    }
}
