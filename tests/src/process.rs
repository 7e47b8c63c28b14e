//! A child process that ends with the test that started it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process};

/// How long a cluster may take to converge after all faults have ended. It takes a second; a busy
/// machine takes longer.
pub const BOUND: Duration = Duration::from_secs(60);

/// How often [`wait_until`] checks its condition. Most waits take tenths of a second, and a check
/// is cheap.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `condition` holds. Returns false if it does not hold within `bound`.
pub fn wait_until(bound: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let until = Instant::now() + bound;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= until {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// A running process whose output goes to files.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stdout: PathBuf,
    log: PathBuf,
}

impl Process {
    /// Starts a process. Its standard output goes to `NAME.out` in `dir`, and its standard error is
    /// appended to `NAME.log`.
    ///
    /// # Panics
    /// If the process cannot be started.
    #[must_use]
    pub fn start(command: &mut Command, dir: &Path, name: &str) -> Process {
        let stdout = dir.join(format!("{name}.out"));
        let log = dir.join(format!("{name}.log"));
        let appended = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .expect("a log");
        let child = command
            .stdin(Stdio::null())
            .stdout(File::create(&stdout).expect("a file for the output"))
            .stderr(appended)
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Process { child, stdout, log }
    }

    /// The standard output so far.
    #[must_use]
    pub fn stdout(&self) -> String {
        fs::read_to_string(&self.stdout).unwrap_or_default()
    }

    /// The standard error so far, including that of earlier processes with the same name.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    /// If the process has ended.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap_or_else(|error| panic!("{signal:?} to {pid:?}: {error}"));
    }

    /// The exit status, if the process has ended.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Limits the size of the files that this process may write from now on. A write beyond the
    /// limit fails, as on a full disk. The process also receives SIGXFSZ, which ends it unless it
    /// was started with that signal ignored.
    ///
    /// # Panics
    /// If the process has ended.
    pub fn limit_files(&self, bytes: u64) {
        self.limit(Resource::Fsize, Some(bytes));
    }

    /// Limits a resource of the process from now on. `None` sets the highest limit that needs no
    /// privileges.
    ///
    /// # Panics
    /// If the process has ended.
    pub fn limit(&self, resource: Resource, most: Option<u64>) {
        // The process has inherited this hard limit from the test. Only a privileged process may
        // raise it.
        let maximum = getrlimit(resource).maximum;
        let limit = Rlimit {
            current: most.or(maximum),
            maximum,
        };
        let pid = Pid::from_child(&self.child);
        set_limit(pid, resource, limit)
            .unwrap_or_else(|error| panic!("a limit of {resource:?} for {pid:?}: {error}"));
    }

    /// Waits until the process has ended.
    ///
    /// # Panics
    /// If it does not end within `bound`.
    pub fn ended(&mut self, bound: Duration) -> ExitStatus {
        let mut status = None;
        wait_until(bound, || {
            status = self.child.try_wait().expect("a child can be waited for");
            status.is_some()
        });
        status.unwrap_or_else(|| {
            panic!(
                "the process did not end within {bound:?}; its log:\n{}",
                self.log()
            )
        })
    }

    /// Ends the process with SIGTERM, and waits until it has ended.
    ///
    /// # Panics
    /// If it does not end within `bound`, or reports a failure.
    pub fn stop(&mut self, bound: Duration) {
        self.signal(Signal::TERM);
        let status = self.ended(bound);
        assert!(status.success(), "{status}; its log:\n{}", self.log());
    }

    /// Ends the process with SIGKILL, and waits until it has ended.
    ///
    /// # Panics
    /// If the process has ended before.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.ended(Duration::from_secs(10));
    }
}

#[cfg(target_os = "linux")]
fn set_limit(pid: Pid, resource: Resource, limit: Rlimit) -> io::Result<Rlimit> {
    Ok(rustix::process::prlimit(Some(pid), resource, limit)?)
}

#[cfg(not(target_os = "linux"))]
fn set_limit(_pid: Pid, _resource: Resource, _limit: Rlimit) -> io::Result<Rlimit> {
    Err(io::Error::other("limiting another process requires Linux"))
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        if thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(30)..];
            eprintln!(
                "--- the end of {}:\n{}",
                self.log.display(),
                tail.join("\n")
            );
        }
    }
}
