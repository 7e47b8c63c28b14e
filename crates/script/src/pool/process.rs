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
/// How often the parent looks at a script that has not ended.
const TICK: Duration = Duration::from_millis(10);
/// A script is slow once it has used so much CPU time after its first tick. The time of day would
/// also count the work of other processes.
const SLOW: Duration = Duration::from_millis(10);
/// How many compiled scripts a child keeps, and the size of their texts in bytes.
const KEPT_MAX: usize = 256;
const KEPT_BYTES_MAX: usize = 1 << 20;
/// A frame up to this size takes one system call to read.
const FIRST_READ_BYTES: usize = 4096;

/// The inputs of a script run.
pub(super) struct Call<'a> {
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
    pub(super) host: &'a mut dyn super::Host,
}

/// A child. Dropping this kills it.
pub(super) struct Process {
    id: u32,
    link: ChildConnection,
    /// It runs on between scripts, because setting a timer can cost a system call.
    tick: Pin<Box<Sleep>>,
    _alive: mpsc::Sender<()>,
    _counted: Arc<()>,
}

/// The pipes to a child, and what the parent knows of its state.
struct ChildConnection {
    input: pipe::Sender,
    output: pipe::Receiver,
    buffer: Vec<u8>,
    /// False from a request until the child's last response to it.
    is_between_requests: bool,
    /// The numbers of the compiled scripts by their digests, and the size of their texts.
    kept: HashMap<String, usize>,
    kept_bytes: usize,
}

type Started = io::Result<(u32, ChildStdin, ChildStdout)>;

/// Starts a child, and kills it once `alive` is closed. Each child has a thread for this. Starting
/// and reaping block, and Linux kills the child when the *thread* that has started it ends.
fn keep(
    mut command: Command,
    started: oneshot::Sender<Started>,
    alive: &mpsc::Receiver<()>,
    period: Duration,
    end_idle: impl Fn(),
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
        end_idle();
    }
    let _ = child.kill();
    child.wait().ok()
}

impl Process {
    /// Starts a child, and waits until it is confined. `end_idle` is called now and then.
    pub(super) async fn start(
        settings: &Settings,
        counted: Arc<()>,
        end_idle: impl Fn() + Send + 'static,
    ) -> Result<Box<Process>, Failure> {
        system::check().map_err(Failure::CannotConfine)?;
        let cannot = |error: io::Error| {
            Failure::CannotConfine(format!("{}: {error}", settings.program.display()))
        };
        let mut command = child::command(settings);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        // With its own group, a child outlives Ctrl-C while the node finishes its requests.
        command.stderr(Stdio::null()).process_group(0);
        let (tell_started, started) = oneshot::channel();
        let (tell_ended, ended) = oneshot::channel();
        let (alive, is_alive) = mpsc::channel();
        let period = settings.idle_max;
        let keeper =
            move || tell_ended.send(keep(command, tell_started, &is_alive, period, end_idle));
        let thread = thread::Builder::new().name("script-keeper".to_owned());
        thread.spawn(keeper).map_err(cannot)?;
        let started = started.await.map_err(io::Error::other).map_err(cannot)?;
        let (id, input, output) = started.map_err(cannot)?;
        let link = ChildConnection {
            input: pipe::Sender::from_owned_fd(input.into()).map_err(cannot)?,
            output: pipe::Receiver::from_owned_fd(output.into()).map_err(cannot)?,
            buffer: vec![0; FIRST_READ_BYTES],
            is_between_requests: true,
            kept: HashMap::new(),
            kept_bytes: 0,
        };
        let mut process = Box::new(Process {
            id,
            link,
            tick: Box::pin(sleep(TICK)),
            _alive: alive,
            _counted: counted,
        });
        let why = match timeout(START_MAX, process.link.receive(settings)).await {
            Ok(Ok(ChildMessage::Ready)) => return Ok(process),
            Ok(Err(Failure::CannotConfine(why))) => why,
            Err(_) => format!("worker did not start within {} s", START_MAX.as_secs()),
            Ok(_) => {
                drop(process);
                why_ended(ended.await.ok().flatten())
            }
        };
        Err(Failure::CannotConfine(why))
    }

    pub(super) fn id(&self) -> u32 {
        self.id
    }

    /// Whether the child can take a request. It cannot if it has not responded to the last one, has
    /// ended, or has sent an unexpected frame.
    pub(super) fn is_waiting(&self) -> bool {
        let is_silent = |error: io::Error| error.kind() == ErrorKind::WouldBlock;
        self.link.is_between_requests && self.link.output.try_read(&mut [0]).is_err_and(is_silent)
    }

    /// Compiles a script if the child does not have it, and runs it if there is a `call`.
    pub(super) async fn request(
        &mut self,
        script: &Script,
        call: Option<Call<'_>>,
        settings: &Settings,
        queue: &FairQueue,
    ) -> Result<Reply, Failure> {
        let deadline = Instant::now() + settings.time_max;
        let mut pending = pin!(self.link.request(script, call, settings, deadline));
        let (mut cpu_at_first_tick, mut may_be_slow) = (None, None);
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
            if may_be_slow.is_none()
                && let Some(cpu) = system::cpu_time(self.id)
                && cpu > *cpu_at_first_tick.get_or_insert(cpu) + SLOW
            {
                may_be_slow = queue.allow_slow();
                if may_be_slow.is_none() && queue.is_awaited() {
                    return Err(Failure::Preempted);
                }
            }
        }
    }
}

fn why_ended(status: Option<ExitStatus>) -> String {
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
    async fn request(
        &mut self,
        script: &Script,
        call: Option<Call<'_>>,
        settings: &Settings,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let number = match self.kept.get(script.digest()) {
            Some(number) => *number,
            None => self.load(script, settings).await?,
        };
        let Some(call) = call else {
            return Ok(Reply::Nil);
        };
        let strings = || call.keys.iter().chain(call.arguments);
        if call.keys.len() + call.arguments.len() > ELEMENTS_MAX
            || strings().map(Bytes::len).sum::<usize>() > settings.call_bytes_max
        {
            return Err(Failure::CallTooLarge);
        }
        let mut frame = Writer::new(kind::RUN);
        frame.count(number);
        frame.arguments(call.keys);
        frame.arguments(call.arguments);
        loop {
            self.send(frame).await?;
            match self.receive(settings).await? {
                ChildMessage::Done(reply) => {
                    self.is_between_requests = true;
                    return Ok(reply);
                }
                // A child that always has its next call ready would never let the timer run.
                ChildMessage::Call(_) if Instant::now() >= deadline => {
                    return Err(Failure::Timeout(settings.time_max));
                }
                ChildMessage::Call(argv) => {
                    frame = Writer::new(kind::RESPONSE);
                    frame.reply(&call.host.call(argv).await);
                }
                ChildMessage::Ready => return Err(Failure::Crashed),
            }
        }
    }

    /// Lets the child compile a script. Returns its number there.
    async fn load(&mut self, script: &Script, settings: &Settings) -> Result<usize, Failure> {
        let code = script.code();
        if code.len() > settings.call_bytes_max {
            return Err(Failure::CallTooLarge);
        }
        let is_full = self.kept.len() >= KEPT_MAX || self.kept_bytes + code.len() > KEPT_BYTES_MAX;
        if is_full {
            self.kept.clear();
            self.kept_bytes = 0;
        }
        let mut frame = Writer::new(kind::LOAD);
        frame.byte(is_full.into());
        frame.bytes(script.digest().as_bytes());
        frame.bytes(code);
        self.send(frame).await?;
        let response = self.receive(settings).await;
        self.is_between_requests = matches!(
            response,
            Ok(ChildMessage::Ready) | Err(Failure::DoesNotCompile(_))
        );
        let ChildMessage::Ready = response? else {
            return Err(Failure::Crashed);
        };
        let number = self.kept.len();
        self.kept.insert(script.digest().to_owned(), number);
        self.kept_bytes += code.len();
        Ok(number)
    }

    async fn send(&mut self, frame: Writer) -> Result<(), Failure> {
        self.is_between_requests = false;
        let sent = self.input.write_all(&frame.finish()).await;
        sent.or(Err(Failure::Crashed))
    }

    /// Reads a frame. Its length is checked before its memory is allocated.
    async fn receive(&mut self, settings: &Settings) -> Result<ChildMessage, Failure> {
        let has_read = |read: io::Result<usize>| match read {
            Ok(0) | Err(_) => Err(Failure::Crashed),
            Ok(read) => Ok(read),
        };
        let mut filled = 0;
        while filled <= HEADER {
            filled += has_read(self.output.read(&mut self.buffer[filled..]).await)?;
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
            has_read(self.output.read_buf(&mut (&mut frame).limit(missing)).await)?;
        }
        ChildMessage::decode(Bytes::from(frame))
    }
}
