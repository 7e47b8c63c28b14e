//! Supervises one child process: sends it scripts, serves its calls, and enforces the timeout.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::pin::{Pin, pin};
use std::process::{ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use quorate_redis::Reply;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::fair_queue::FairQueue;
use crate::wire::{ChildMessage, ELEMENTS_MAX, HEADER, Writer, kind};
use crate::{Failure, Script, Settings, child, system};

/// How long a child may take to start. It takes milliseconds, unless the machine is overloaded.
const START_MAX: Duration = Duration::from_secs(10);
/// How often the parent checks the deadline and CPU time of a running script.
const TICK: Duration = Duration::from_millis(10);
/// A script counts as slow once it has used this much CPU time after its first tick. Wall-clock
/// time would also include the work of other processes.
const SLOW: Duration = Duration::from_millis(10);
/// The maximum number of compiled scripts that a child caches.
const CACHED_MAX: usize = 256;
/// The maximum total source size of the scripts that a child caches.
const CACHED_BYTES_MAX: usize = 1 << 20;
/// A frame up to this size takes one system call to read.
const FIRST_READ_BYTES: usize = 4096;

/// The inputs of a script run.
pub(super) struct Call<'a> {
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
    pub(super) host: &'a mut dyn super::Host,
}

/// A child process, which is killed on drop.
pub(super) struct Process {
    id: u32,
    link: ChildConnection,
    /// The timer for checking a script's deadline and CPU time. It keeps running between scripts,
    /// because setting a timer can cost a system call.
    tick: Pin<Box<Sleep>>,
    _alive: mpsc::Sender<()>,
    _counted: Arc<()>,
}

/// The pipes to a child, and the parent's view of its state.
struct ChildConnection {
    input: pipe::Sender,
    output: pipe::Receiver,
    buffer: Vec<u8>,
    /// False while a request is in flight.
    is_between_requests: bool,
    /// Maps the digest of each script that the child has compiled to its script number.
    cached: HashMap<String, usize>,
    cached_bytes: usize,
}

type Started = io::Result<(u32, ChildStdin, ChildStdout)>;

/// Spawns a child, and kills it once `alive` is closed. This runs on a dedicated thread per child,
/// because spawning and reaping block, and because Linux kills the child when the *thread* that
/// spawned it exits.
fn supervise_child(
    mut command: Command,
    started: oneshot::Sender<Started>,
    alive: &mpsc::Receiver<()>,
    period: Duration,
    reap_idle: impl Fn(),
) -> Option<ExitStatus> {
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            let _ = started.send(Err(error));
            return None;
        }
    };
    if let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) {
        let _ = started.send(Ok((child.id(), input, output)));
    }
    while alive.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
        reap_idle();
    }
    let _ = child.kill();
    child.wait().ok()
}

impl Process {
    /// Starts a child, and waits until it is sandboxed. `reap_idle` is called periodically.
    pub(super) async fn start(
        settings: &Settings,
        counted: Arc<()>,
        reap_idle: impl Fn() + Send + 'static,
    ) -> Result<Box<Process>, Failure> {
        system::check_supported().map_err(Failure::CannotConfine)?;
        let start_error = |error: io::Error| {
            Failure::CannotConfine(format!("{}: {error}", settings.program.display()))
        };
        let mut command = child::start_command(settings);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        // Start the child in its own process group, so that it survives Ctrl-C while the node
        // drains its requests.
        command.stderr(Stdio::null()).process_group(0);
        let (started_sender, started) = oneshot::channel();
        let (exit_sender, exit_status) = oneshot::channel();
        let (alive, is_alive) = mpsc::channel();
        let period = settings.idle_max;
        thread::Builder::new()
            .name("script-keeper".to_owned())
            .spawn(move || {
                exit_sender.send(supervise_child(
                    command,
                    started_sender,
                    &is_alive,
                    period,
                    reap_idle,
                ))
            })
            .map_err(start_error)?;
        let started = started
            .await
            .map_err(io::Error::other)
            .map_err(start_error)?;
        let (id, input, output) = started.map_err(start_error)?;
        let link = ChildConnection {
            input: pipe::Sender::from_owned_fd(input.into()).map_err(start_error)?,
            output: pipe::Receiver::from_owned_fd(output.into()).map_err(start_error)?,
            buffer: vec![0; FIRST_READ_BYTES],
            is_between_requests: true,
            cached: HashMap::new(),
            cached_bytes: 0,
        };
        let mut process = Box::new(Process {
            id,
            link,
            tick: Box::pin(sleep(TICK)),
            _alive: alive,
            _counted: counted,
        });
        let reason = match timeout(START_MAX, process.link.receive(settings)).await {
            Ok(Ok(ChildMessage::Ready)) => return Ok(process),
            Ok(Err(Failure::CannotConfine(reason))) => reason,
            Err(_) => format!("worker did not start within {} s", START_MAX.as_secs()),
            Ok(_) => {
                drop(process);
                describe_startup_exit(exit_status.await.ok().flatten())
            }
        };
        Err(Failure::CannotConfine(reason))
    }

    pub(super) fn id(&self) -> u32 {
        self.id
    }

    /// Whether the child can accept a request: it has responded to the last one, is still alive,
    /// and has sent nothing since.
    pub(super) fn is_ready(&self) -> bool {
        self.link.is_between_requests
            && self
                .link
                .output
                .try_read(&mut [0])
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Compiles the script unless the child has cached it, and runs it if `call` is given.
    pub(super) async fn send_script(
        &mut self,
        script: &Script,
        call: Option<Call<'_>>,
        settings: &Settings,
        queue: &FairQueue,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + settings.time_max;
        let mut pending = pin!(self.link.send_script(script, call, settings, deadline));
        let mut cpu_at_first_tick = None;
        let mut slow_permit = None;
        loop {
            tokio::select! {
                biased;
                result = &mut pending => return result,
                () = &mut self.tick => {}
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(Failure::Timeout(settings.time_max));
            }
            self.tick.as_mut().reset(deadline.min(now + TICK));
            if slow_permit.is_none()
                && let Some(cpu) = system::cpu_time(self.id)
                && cpu > *cpu_at_first_tick.get_or_insert(cpu) + SLOW
            {
                slow_permit = queue.try_acquire_slow_permit();
                if slow_permit.is_none() && queue.has_waiters() {
                    return Err(Failure::Preempted);
                }
            }
        }
    }
}

fn describe_startup_exit(status: Option<ExitStatus>) -> String {
    match status {
        Some(status) if status.signal() == Some(Signal::SYS.as_raw()) => {
            "worker killed by a syscall filter; under systemd, add `seccomp` to \
             `SystemCallFilter`"
                .to_owned()
        }
        Some(status) => format!("worker exited during startup ({status})"),
        None => "worker exited during startup".to_owned(),
    }
}

impl ChildConnection {
    async fn send_script(
        &mut self,
        script: &Script,
        call: Option<Call<'_>>,
        settings: &Settings,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let number = match self.cached.get(script.digest()) {
            Some(number) => *number,
            None => self.load(script, settings).await?,
        };
        let Some(call) = call else {
            return Ok(Reply::Nil);
        };
        let strings = call.keys.iter().chain(call.arguments);
        if call.keys.len() + call.arguments.len() > ELEMENTS_MAX
            || strings.map(Bytes::len).sum::<usize>() > settings.call_bytes_max
        {
            return Err(Failure::CallTooLarge);
        }
        let mut frame = Writer::new(kind::RUN);
        frame.write_count(number);
        frame.write_arguments(call.keys);
        frame.write_arguments(call.arguments);
        loop {
            self.send(frame).await?;
            match self.receive(settings).await? {
                ChildMessage::Done(reply) => {
                    self.is_between_requests = true;
                    return Ok(reply);
                }
                // Check the deadline here too: a child that always has its next call ready would
                // starve the timer.
                ChildMessage::Call(_) if Instant::now() >= deadline => {
                    return Err(Failure::Timeout(settings.time_max));
                }
                ChildMessage::Call(argv) => {
                    frame = Writer::new(kind::RESPONSE);
                    frame.write_reply(&call.host.call(argv).await);
                }
                ChildMessage::Ready => return Err(Failure::Crashed),
            }
        }
    }

    /// Sends a script to the child to compile. Returns the number that the child assigns to it.
    async fn load(&mut self, script: &Script, settings: &Settings) -> Result<usize, Failure> {
        let code = script.code();
        if code.len() > settings.call_bytes_max {
            return Err(Failure::CallTooLarge);
        }
        let is_full =
            self.cached.len() >= CACHED_MAX || self.cached_bytes + code.len() > CACHED_BYTES_MAX;
        if is_full {
            self.cached.clear();
            self.cached_bytes = 0;
        }
        let mut frame = Writer::new(kind::LOAD);
        frame.write_byte(is_full.into());
        frame.write_bytes(script.digest().as_bytes());
        frame.write_bytes(code);
        self.send(frame).await?;
        let response = self.receive(settings).await;
        self.is_between_requests = matches!(
            response,
            Ok(ChildMessage::Ready) | Err(Failure::DoesNotCompile(_))
        );
        let ChildMessage::Ready = response? else {
            return Err(Failure::Crashed);
        };
        let number = self.cached.len();
        self.cached.insert(script.digest().to_owned(), number);
        self.cached_bytes += code.len();
        Ok(number)
    }

    async fn send(&mut self, frame: Writer) -> Result<(), Failure> {
        self.is_between_requests = false;
        let sent = self.input.write_all(&frame.finish()).await;
        sent.or(Err(Failure::Crashed))
    }

    /// Reads a frame. Its length is checked before its memory is allocated.
    async fn receive(&mut self, settings: &Settings) -> Result<ChildMessage, Failure> {
        let check_read = |read: io::Result<usize>| match read {
            Ok(0) | Err(_) => Err(Failure::Crashed),
            Ok(read) => Ok(read),
        };
        let mut filled = 0;
        while filled <= HEADER {
            filled += check_read(self.output.read(&mut self.buffer[filled..]).await)?;
        }
        let (header, start) = self.buffer[..filled]
            .split_first_chunk()
            .ok_or(Failure::Crashed)?;
        let len = u32::from_le_bytes(*header) as usize;
        match start[0] {
            _ if start.len() > len => return Err(Failure::Crashed),
            kind::CALL if len > settings.call_bytes_max => return Err(Failure::CallTooLarge),
            kind::DONE if len > settings.reply_bytes_max => return Err(Failure::ReplyTooLarge),
            kind::CALL | kind::DONE => {}
            _ if len > FIRST_READ_BYTES => return Err(Failure::Crashed),
            _ => {}
        }
        let mut frame = Vec::with_capacity(len);
        frame.put_slice(start);
        while frame.len() < len {
            let missing = len - frame.len();
            check_read(self.output.read_buf(&mut (&mut frame).limit(missing)).await)?;
        }
        ChildMessage::decode(Bytes::from(frame))
    }
}
