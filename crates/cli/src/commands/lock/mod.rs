//! `quorate lock`

pub(crate) mod supervisor;

use std::ffi::OsString;
use std::future::poll_fn;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;

use quorate_client::Error;
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{self, SignalKind};

use crate::failure::Failure;
use crate::options::{self, ClusterArgs};
use crate::output::remark;
use crate::runtime;

/// The exit code if the lease was lost, whether the command was terminated or finished without the
/// lock.
const LEASE_LOST: u8 = 5;

/// After an interrupt, how long to let the client leave the lock's wait queue in the background.
const LEAVE_TIME: Duration = Duration::from_millis(250);

/// Run a command while holding a lock
///
/// Waits for the lock, runs the command, and releases the lock. The bucket must be linearizable.
/// Waiters are served in arrival order. The fencing token is passed to the command in
/// QUORATE_FENCING_TOKEN.
///
/// The lease is renewed while the command runs. If no renewal succeeds for 70% of the lease, the
/// command receives SIGTERM, followed by SIGKILL at 90%. The command also receives SIGKILL if
/// `quorate lock` is killed.
///
/// The command has its own process group, and cannot read from the terminal. SIGHUP, SIGINT,
/// SIGQUIT, SIGTERM, SIGUSR1 and SIGUSR2 are forwarded to all of the command's processes. Processes
/// that remain when the command exits are killed, and the lock is released after they have exited.
/// On Linux, this includes processes in other process groups and sessions. Processes of another
/// user cannot be killed, so put sudo before `quorate lock`.
///
/// The exit code is that of the command, or 128 plus the number of the signal that terminated it.
/// The exit code is 3 if the bucket does not exist, 4 if another client holds the lock until the
/// timeout, and 5 if the lease was lost.
#[derive(clap::Args)]
pub(crate) struct LockArgs {
    /// Bucket name
    bucket: String,

    /// Lock key
    key: String,

    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    words: Vec<OsString>,

    /// Lease duration, from 1s to 1d; a failed holder's lock expires after this time [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = options::duration)]
    lease: Option<Duration>,

    /// How long to wait for the lock; 0 makes one attempt [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = options::duration)]
    timeout: Option<Duration>,

    /// Holder name shown to other clients [default: host name and process id]
    #[arg(long)]
    name: Option<String>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl LockArgs {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let lease = self.lease.unwrap_or(quorate_client::Lock::LEASE_DEFAULT);
        runtime::block_on(async {
            let bucket = self.cluster.connect().await?.bucket(&self.bucket);
            let mut request = bucket.lock(&self.key).lease(lease).timeout(self.timeout);
            if let Some(name) = &self.name {
                request = request.name(name);
            }
            let mut signals = Signals::default();
            // A waiter that one of these signals killed would block the queue for a lease.
            signals.listen(&[
                Signal::INT,
                Signal::QUIT,
                Signal::TERM,
                Signal::USR1,
                Signal::USR2,
            ])?;
            if !may_be_ignored(Signal::HUP) {
                signals.listen(&[Signal::HUP])?;
            }
            let acquired = tokio::select! {
                biased;
                signal = signals.next() => {
                    tokio::time::sleep(LEAVE_TIME).await;
                    return exit_status_to_result(ExitStatus::from_raw(signal.as_raw()));
                }
                acquired = request.into_future() => acquired,
            };
            let lock = acquired.map_err(|error| match &error {
                Error::Locked { .. } => Failure::Condition(error.to_string()),
                _ => Failure::from_client_error(&error),
            })?;
            let result = self.supervise(&lock, lease / 5, signals).await;
            match lock.release().await {
                Ok(()) => {}
                Err(error @ Error::LockLost { .. }) => {
                    remark(&format!("error: {error}"));
                    return Err(Failure::Exit(LEASE_LOST));
                }
                Err(error) => remark(&format!("warning: failed to release the lock: {error}")),
            }
            result
        })
    }

    /// Runs the command. `grace` is the time between SIGTERM and SIGKILL. All processes of the
    /// command have exited when this returns.
    async fn supervise(
        &self,
        lock: &quorate_client::Lock,
        grace: Duration,
        mut signals: Signals,
    ) -> Result<(), Failure> {
        signals.listen(&[Signal::TSTP])?;
        let child = supervisor::spawn(&self.words, lock.fencing_token())
            .map_err(|error| Failure::io("start the supervisor process", &error))?;
        let pid = Pid::from_child(&child);
        // Handle an ignored SIGHUP only after the spawn. Otherwise, the command would lose the
        // effect of `nohup`.
        signals.listen(&[Signal::HUP])?;
        let mut exit = tokio::task::spawn_blocking(move || supervisor::join(child));
        loop {
            tokio::select! {
                biased;
                () = lock.expires_within(grace) => break,
                status = &mut exit => {
                    let status = status.map_err(Failure::new)?;
                    return exit_status_to_result(status.map_err(Failure::new)?);
                }
                signal = signals.next() => {
                    // Ctrl-Z is ignored, because a stopped process cannot renew its lease.
                    if signal != Signal::TSTP {
                        supervisor::signal_command(pid, signal);
                    }
                }
            }
        }
        supervisor::signal_command(pid, Signal::TERM);
        let mut has_exited = tokio::select! {
            _ = &mut exit => true,
            () = lock.lost() => false,
            () = tokio::time::sleep(grace) => false,
        };
        while !has_exited {
            supervisor::signal_command(pid, Signal::KILL);
            let exited = tokio::time::timeout(supervisor::POLL_INTERVAL, &mut exit);
            has_exited = exited.await.is_ok();
        }
        let key = &self.key;
        remark(&format!(
            "error: lease on '{key}' was lost; command terminated"
        ));
        Err(Failure::Exit(LEASE_LOST))
    }
}

/// Converts the command's exit status to this process's result, following shell conventions.
fn exit_status_to_result(status: ExitStatus) -> Result<(), Failure> {
    if status.success() {
        return Ok(());
    }
    let code = status
        .code()
        .or(status.signal().map(|number| 128 + number))
        .and_then(|code| u8::try_from(code).ok());
    Err(Failure::Exit(code.unwrap_or(1)))
}

/// Whether this process may ignore `signal`, as under `nohup`. Only Linux tells that it does not.
fn may_be_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_none_or(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// The signals that this process handles.
#[derive(Default)]
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn listen(&mut self, signals: &[Signal]) -> Result<(), Failure> {
        for &signal in signals {
            if self.0.iter().any(|(handled, _)| *handled == signal) {
                continue;
            }
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()))
                .map_err(|error| Failure::io("install signal handlers", &error))?;
            self.0.push((signal, stream));
        }
        Ok(())
    }

    async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}
