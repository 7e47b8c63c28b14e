//! A bounded queue in front of standard error, so that logging never blocks a node or a gateway.
//!
//! `tracing-appender` provides the queue and its writer thread, and drops lines if the queue is
//! full. This module adds a flush with a timeout, for exits and panics.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{panic, thread};

use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// The capacity of the log queue. A full queue of typical lines takes about 4 MiB.
const LINES_MAX: usize = 16_384;

/// How long a flush waits for a blocked standard error.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The log queue of this process.
#[derive(Debug)]
pub struct LogQueue {
    sender: NonBlocking,
    submitted: AtomicU64,
    written: AtomicU64,
    failed: AtomicU64,
    /// The writer thread's guard. It is never dropped, because its `drop` prints to standard
    /// output, which may be the same blocked pipe as standard error.
    _worker: WorkerGuard,
}

impl LogQueue {
    /// Starts the writer thread, and sends panic messages through the queue. Call
    /// [`flush`](Self::flush) before the process exits.
    pub fn install() {
        let queue = QUEUE.get_or_init(|| {
            let (sender, worker) = NonBlockingBuilder::default()
                .buffered_lines_limit(LINES_MAX)
                .thread_name("log")
                .finish(CountingStderr);
            LogQueue {
                sender,
                submitted: AtomicU64::new(0),
                written: AtomicU64::new(0),
                failed: AtomicU64::new(0),
                _worker: worker,
            }
        });
        // Replace the default panic hook, which writes directly to standard error and could block.
        panic::set_hook(Box::new(|info| {
            let thread = thread::current();
            let mut message = format!("thread '{}' {info}\n", thread.name().unwrap_or("<unnamed>"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                message += &format!("stack backtrace:\n{backtrace}");
            }
            queue.push_and_flush(&message);
        }));
    }

    /// Returns the queue, if it is installed.
    #[must_use]
    pub fn get() -> Option<&'static LogQueue> {
        QUEUE.get()
    }

    /// Queues a line, which includes its newline. Drops it if the queue is full.
    pub fn push(&self, line: &str) {
        self.submitted.fetch_add(1, Ordering::SeqCst);
        // A lossy writer never fails.
        let _ = self.sender.clone().write_all(line.as_bytes());
    }

    /// Queues and flushes a line that may be the last before the process exits. Blocks for at most
    /// two seconds.
    pub fn push_and_flush(&self, line: &str) {
        // Flush first to make room, in case the queue is full.
        self.flush();
        self.push(line);
        self.flush();
    }

    /// Waits until the queue is empty, for at most a second.
    pub fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while !self.is_empty() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_empty(&self) -> bool {
        let finished = self.written.load(Ordering::SeqCst) + self.dropped_lines();
        finished >= self.submitted.load(Ordering::SeqCst)
    }

    /// The number of lines that were lost to a full queue or a write error.
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.sender.error_counter().dropped_lines() as u64 + self.failed.load(Ordering::SeqCst)
    }
}

/// The output of the writer thread, which passes one whole line per call.
struct CountingStderr;

impl Write for CountingStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let queue = QUEUE.wait();
        let counter = match io::stderr().write_all(line) {
            Ok(()) => &queue.written,
            Err(_) => &queue.failed,
        };
        counter.fetch_add(1, Ordering::SeqCst);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use super::*;

    const CHILD_VARIABLE: &str = "LOG_QUEUE_TEST_CHILD";

    /// This test reruns itself in a child process, because the queue and the panic hook are global.
    #[test]
    fn queued_lines_and_the_message_of_a_panic_are_written() {
        if env::var_os(CHILD_VARIABLE).is_some() {
            LogQueue::install();
            for number in 1..=100 {
                LogQueue::get().unwrap().push(&format!("line {number}\n"));
            }
            let _ = panic::catch_unwind(|| panic!("broken invariant"));
            std::process::exit(1);
        }
        let output = Command::new(env::current_exe().unwrap())
            .arg("queued_lines_and_the_message_of_a_panic_are_written")
            .env(CHILD_VARIABLE, "1")
            .output()
            .unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert!(log.contains("line 100\nthread '"), "{log}");
        assert!(log.contains("broken invariant"), "{log}");
    }
}
