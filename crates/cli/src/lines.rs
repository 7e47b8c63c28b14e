//! Writes lines on a separate thread, so that a slow disk or a full pipe does not block network
//! I/O. The queue between the threads is bounded.

use std::io::{self, Write};
use std::thread::JoinHandle;

use tokio::sync::mpsc;

/// A background thread that writes output lines in order, and tracks the last key written.
pub(crate) struct Writer {
    sender: mpsc::Sender<(Vec<u8>, Option<String>)>,
    thread: JoinHandle<WriterStats>,
}

/// The final state of a [`Writer`].
pub(crate) struct WriterStats {
    /// The last key whose line was written completely. Partial output may follow it.
    pub(crate) last: Option<String>,
    pub(crate) result: io::Result<()>,
}

/// The writer has failed. [`Writer::finish`] returns the error.
pub(crate) struct WriterClosedError;

impl Writer {
    /// Starts a thread that writes to `target`.
    pub(crate) fn start(mut target: Box<dyn Write + Send>) -> Writer {
        let (sender, mut receiver) = mpsc::channel::<(Vec<u8>, Option<String>)>(4);
        let thread = std::thread::spawn(move || {
            let mut last = None;
            while let Some((bytes, key)) = receiver.blocking_recv() {
                // Each flush ends on a line boundary, so `last` always names a fully written key.
                if let Err(error) = target.write_all(&bytes).and_then(|()| target.flush()) {
                    let result = Err(error);
                    return WriterStats { last, result };
                }
                last = key.or(last);
            }
            WriterStats {
                last,
                result: Ok(()),
            }
        });
        Writer { sender, thread }
    }

    /// Queues lines for writing. `last` is the key of the last line. Waits while the queue is full.
    pub(crate) async fn write(
        &self,
        lines: Vec<u8>,
        last: Option<String>,
    ) -> Result<(), WriterClosedError> {
        self.sender
            .send((lines, last))
            .await
            .map_err(|_| WriterClosedError)
    }

    /// Waits until everything is written or a write fails.
    pub(crate) fn finish(self) -> WriterStats {
        drop(self.sender);
        match self.thread.join() {
            Ok(written) => written,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

impl WriterStats {
    /// Accepts a broken pipe, for output that readers such as `head` need only a part of.
    pub(crate) fn ignore_broken_pipe(mut self) -> WriterStats {
        if let Err(error) = &self.result
            && error.kind() == io::ErrorKind::BrokenPipe
        {
            self.result = Ok(());
        }
        self
    }
}
