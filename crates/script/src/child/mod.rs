//! The main loop of a child process: enters the sandbox, and runs scripts until its input ends.

mod convert;
mod interpreter;

use std::env;
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{self, Command};

use bytes::Bytes;

use self::interpreter::Interpreter;
use crate::wire::{HEADER, Reader, Writer, kind};
use crate::{Failure, Settings, system};

/// The first command-line argument of a new child. The child sets its resource limits and then
/// re-executes itself with [`SERVE`]. The `exec` is needed because the allocator reserves a
/// gigabyte of address space before `main` starts, and a later limit would not apply within that
/// space.
const START: &str = "--start-script-child";
const SERVE: &str = "--serve-scripts";
/// The address space that a child needs in addition to script data, in bytes: the program, its
/// libraries, the stack, and the allocator's alignment overhead.
const PROGRAM_BYTES: usize = 256 << 20;

/// The limits that a child enforces itself, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    memory: usize,
    call: usize,
    reply: usize,
}

impl Limits {
    fn build_command(self, program: &Path, stage: &str) -> Command {
        let mut command = Command::new(program);
        command.arg0("quorate-script").arg(stage).env_clear();
        command.args([self.memory, self.call, self.reply].map(|limit| limit.to_string()));
        command
    }

    fn from_arguments() -> Option<Limits> {
        let mut numbers = env::args().skip(2).map(|number| number.parse().ok());
        Some(Limits {
            memory: numbers.next()??,
            call: numbers.next()??,
            reply: numbers.next()??,
        })
    }

    /// Returns the address space limit. The data limits count twice, because a growing buffer is
    /// briefly duplicated.
    fn address_space_limit(self) -> u64 {
        (PROGRAM_BYTES + 2 * (self.memory + self.call + self.reply)) as u64
    }
}

/// The command that starts a child.
pub(crate) fn start_command(settings: &Settings) -> Command {
    let limits = Limits {
        memory: settings.memory_bytes_max,
        call: settings.call_bytes_max,
        reply: settings.reply_bytes_max,
    };
    limits.build_command(&settings.program, START)
}

/// If this process was started by a [`Pool`](crate::Pool), serves its scripts and never returns.
/// Call this first in `main`, before any thread is started.
pub fn run_if_child() {
    let stage = env::args_os().nth(1).unwrap_or_default();
    if stage != START && stage != SERVE {
        return;
    }
    let Some(limits) = Limits::from_arguments() else {
        process::exit(2);
    };
    if stage == START {
        let reason = match system::set_resource_limits(limits.address_space_limit()) {
            Err(reason) => reason,
            Ok(()) => {
                // `exec` returns only if it fails.
                let error = limits
                    .build_command(Path::new("/proc/self/exe"), SERVE)
                    .exec();
                format!("/proc/self/exe: {error}")
            }
        };
        fail(&Failure::CannotConfine(reason));
    }
    let Err(failure) = serve(limits);
    fail(&failure)
}

fn serve(limits: Limits) -> Result<std::convert::Infallible, Failure> {
    system::confine().map_err(Failure::CannotConfine)?;
    let mut interpreter = Interpreter::new(limits)?;
    send(Writer::new(kind::READY));
    loop {
        let mut request = receive();
        let response = match request.read_byte()? {
            kind::LOAD => {
                if request.read_byte()? != 0 {
                    interpreter.clear_scripts()?;
                }
                match interpreter.load(&request.read_bytes()?, &request.read_bytes()?) {
                    Ok(()) => Writer::new(kind::READY),
                    Err(failure @ Failure::DoesNotCompile(_)) => encode_failure_frame(&failure),
                    Err(failure) => return Err(failure),
                }
            }
            kind::RUN => interpreter.run(
                request.read_count()?,
                request.read_arguments()?,
                request.read_arguments()?,
            )?,
            _ => return Err(Failure::Crashed),
        };
        send(response);
        interpreter.collect_garbage_if_needed()?;
    }
}

fn encode_failure_frame(failure: &Failure) -> Writer {
    let (kind, reason) = match failure {
        Failure::CannotConfine(reason) => (kind::CANNOT_CONFINE, Some(reason)),
        Failure::DoesNotCompile(reason) => (kind::DOES_NOT_COMPILE, Some(reason)),
        Failure::Memory => (kind::MEMORY, None),
        Failure::CallTooLarge => (kind::CALL_TOO_LARGE, None),
        Failure::ReplyTooLarge => (kind::REPLY_TOO_LARGE, None),
        _ => process::exit(1),
    };
    let mut frame = Writer::new(kind);
    if let Some(reason) = reason {
        frame.write_bytes(reason.as_bytes());
    }
    frame
}

/// Notifies the parent and exits, so a script cannot catch the failure.
fn fail(failure: &Failure) -> ! {
    send(encode_failure_frame(failure));
    process::exit(1)
}

/// Writes a frame, usually with one system call. Bypasses `Stdout`, whose line buffering would
/// split the frame.
fn send(frame: Writer) {
    let frame = frame.finish();
    let mut rest = &frame[..];
    while !rest.is_empty() {
        match rustix::io::retry_on_intr(|| rustix::io::write(io::stdout(), rest)) {
            Ok(written) => rest = &rest[written..],
            Err(_) => process::exit(0),
        }
    }
}

/// Reads a frame. Exits the process if the parent has closed the pipe.
fn receive() -> Reader {
    let read = |buffer: &mut [u8]| {
        if io::stdin().read_exact(buffer).is_err() {
            process::exit(0);
        }
    };
    let mut header = [0; HEADER];
    read(&mut header);
    let mut frame = vec![0; u32::from_le_bytes(header) as usize];
    read(&mut frame);
    Reader::unbounded(Bytes::from(frame))
}
