//! The supervisor: a second process of this binary, between `quorate lock` and its command.
//!
//! It leads the command's process group, and kills the command's processes when the command exits
//! or `quorate lock` dies. On Linux it is a child subreaper, so these processes remain its
//! descendants even after `setsid` or a double fork. Other systems only track the process group.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{self, Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, kill_process_group, wait,
};

use super::{Signals, exit_status_to_result};
use crate::failure::Failure;
use crate::output::remark;
use crate::runtime;

/// The supervisor's `argv[0]`. It omits "quorate", so that `pkill quorate` spares the supervisor.
const NAME: &str = "lock-supervisor";
const TOKEN_VARIABLE: &str = "QUORATE_FENCING_TOKEN";
const IS_LINUX: bool = cfg!(target_os = "linux");

/// How often process exits are polled. It is below the safety margin of the shortest lease.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts a supervisor that runs the command `words`.
pub(super) fn spawn(words: &[OsString], token: u64) -> io::Result<Child> {
    // Become a subreaper, so that this process inherits the command if the supervisor is killed.
    become_subreaper()?;
    let mut command = if IS_LINUX {
        if fs::read_link("/proc/self")?.as_os_str() != &*process::id().to_string() {
            return Err(io::Error::other("/proc belongs to another PID namespace"));
        }
        // Use `/proc/self/exe`, which works even after an upgrade has replaced the binary.
        Command::new("/proc/self/exe")
    } else {
        Command::new(env::current_exe()?)
    };
    command
        .arg0(NAME)
        .arg(process::id().to_string())
        .args(words);
    command.env(TOKEN_VARIABLE, token.to_string());
    // Detach stdin from the terminal. Otherwise, a read would suspend the command's background
    // process group while it holds the lock.
    if io::stdin().is_terminal() {
        command.stdin(Stdio::null());
    }
    command.process_group(0).spawn()
}

/// Runs the supervisor. Returns `None` if this process was not started as one.
pub(crate) fn run_if_supervisor() -> Option<Result<(), Failure>> {
    let mut arguments = env::args_os();
    if arguments.next()? != NAME {
        return None;
    }
    let parent = parse_pid(arguments.next()?.to_str()?)?;
    let program = arguments.next()?;
    Some(runtime::block_on(async {
        let result = run_command(parent, &program, arguments).await;
        // Outside Linux, leave the cleanup to the parent while it is alive. Killing the process
        // group from here would also kill the supervisor and lose the exit code.
        if IS_LINUX || getppid() != Some(parent) {
            kill_and_reap(getpid());
        }
        result
    }))
}

/// Runs the command until it or the parent process exits.
async fn run_command(parent: Pid, program: &OsStr, arguments: env::ArgsOs) -> Result<(), Failure> {
    let to_failure = |error: io::Error| Failure::io(format!("run {}", program.display()), &error);
    become_subreaper().map_err(to_failure)?;
    // Install handlers, so that the supervisor survives signals sent to its process group.
    let mut signals = Signals::default();
    signals.listen(&[Signal::CHILD, Signal::INT, Signal::QUIT, Signal::TERM])?;
    signals.listen(&[Signal::USR1, Signal::USR2, Signal::TSTP, Signal::TTIN])?;
    let child = Command::new(program).args(arguments).spawn();
    let command = Pid::from_child(&child.map_err(to_failure)?);
    // Handle these signals only after the spawn. Otherwise, the command would lose the effect of
    // `nohup`.
    signals.listen(&[Signal::HUP, Signal::TTOU])?;
    while getppid() == Some(parent) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == command {
                return exit_status_to_result(ExitStatus::from_raw(status.as_raw()));
            }
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, signals.next()).await;
    }
    Err(Failure::Reported)
}

/// Signals the command's processes, and resumes stopped ones so that they can react.
pub(super) fn signal_command(supervisor: Pid, signal: Signal) {
    let processes = descendants(supervisor);
    for signal in [signal, Signal::CONT] {
        // On Linux, do not send SIGKILL to the whole group: it includes the supervisor, which must
        // outlive the command as its subreaper.
        let signals_group = !IS_LINUX || signal != Signal::KILL;
        if signals_group {
            let _ = kill_process_group(supervisor, signal);
        }
        for process in &processes {
            if !signals_group || process.group != supervisor {
                // Ignore errors: the process may have exited, or may belong to another user.
                let _ = kill_process(process.pid, signal);
            }
        }
    }
}

/// Waits until the supervisor and all processes of the command have exited.
pub(super) fn join(mut supervisor: Child) -> io::Result<ExitStatus> {
    let status = supervisor.wait()?;
    if !IS_LINUX || status.signal().is_some() {
        kill_and_reap(Pid::from_child(&supervisor));
    }
    Ok(status)
}

/// Kills this process's descendants on Linux, or `group` elsewhere, and waits until all are gone.
fn kill_and_reap(group: Pid) {
    if !IS_LINUX {
        while kill_process_group(group, Signal::KILL).is_ok() {
            thread::sleep(POLL_INTERVAL);
        }
        return;
    }
    // Repeat until waiting fails with ECHILD, because a scan can miss a concurrent fork.
    let mut has_warned = false;
    loop {
        match wait(WaitOptions::NOHANG) {
            Err(Errno::CHILD) => return,
            Ok(Some(_)) => {}
            _ => {
                let mut denied = descendants(getpid());
                denied
                    .retain(|process| kill_process(process.pid, Signal::KILL) == Err(Errno::PERM));
                if !has_warned && let Some(process) = denied.first() {
                    has_warned = true;
                    let pid = process.pid.as_raw_pid();
                    remark(&format!(
                        "warning: failed to kill process {pid}: permission denied; waiting for \
                         it to exit"
                    ));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

fn become_subreaper() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

/// The ids in `/proc/PID/stat`.
struct ProcessIds {
    pid: Pid,
    parent: Pid,
    group: Pid,
}

impl ProcessIds {
    fn read(entry: fs::DirEntry) -> Option<ProcessIds> {
        let pid = parse_pid(entry.file_name().to_str()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The format is "pid (name) state parent group", and the name may contain any byte.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let parent = parse_pid(fields.nth(1)?)?;
        let group = parse_pid(fields.next()?)?;
        Some(ProcessIds { pid, parent, group })
    }
}

/// Returns the descendants of `root`, parents first. Empty on systems without `/proc`.
fn descendants(root: Pid) -> Vec<ProcessIds> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<ProcessIds> = entries.filter_map(ProcessIds::read).collect();
    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == parent) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse::<i32>().ok().filter(|pid| *pid > 0)?)
}
