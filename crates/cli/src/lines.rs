//! Reads and writes lines on separate threads, so that a slow disk or a full pipe does not block
//! network I/O. The queues between the threads are bounded.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::thread::JoinHandle;

use tokio::sync::mpsc;

/// The maximum number of lines per batch. Sending single lines would cost more in thread wake-ups
/// than in reading.
const BATCH_LINES: usize = 256;
/// A batch is also sent once it has this many bytes.
const BATCH_BYTES: usize = 256 * 1024;

/// A line without its line break.
pub(crate) struct Line {
    /// The 1-based line number.
    pub(crate) number: u64,
    pub(crate) text: Vec<u8>,
}

/// A message from the reader thread: a batch of lines, or an error.
pub(crate) type LineBatch = Result<Vec<Line>, ReadError>;

/// Why reading ended early.
pub(crate) enum ReadError {
    /// The line with this number exceeds the maximum length.
    TooLong(u64),
    /// The source could not be read.
    Unreadable(io::Error),
}

/// Reads lines of at most `max` bytes. Empty lines are skipped. The channel closes at the end.
pub(crate) fn read(source: Box<dyn Read + Send>, max: usize) -> mpsc::Receiver<LineBatch> {
    let (sender, receiver) = mpsc::channel(1);
    // The thread is never joined, because it may still be blocked on a terminal read when the
    // command finishes.
    std::thread::spawn(move || {
        let mut source = BufReader::with_capacity(64 * 1024, source);
        let mut number = 0;
        loop {
            let mut batch = Vec::new();
            let mut bytes = 0;
            let end_of_input = loop {
                if batch.len() >= BATCH_LINES || bytes >= BATCH_BYTES {
                    break None;
                }
                let mut text = Vec::new();
                match (&mut source)
                    .take(max as u64 + 1)
                    .read_until(b'\n', &mut text)
                {
                    Ok(0) => break Some(None),
                    Ok(_) => number += 1,
                    Err(error) => break Some(Some(ReadError::Unreadable(error))),
                }
                if text.last() == Some(&b'\n') {
                    text.pop();
                } else if text.len() > max {
                    break Some(Some(ReadError::TooLong(number)));
                }
                if !text.trim_ascii().is_empty() {
                    bytes += text.len();
                    batch.push(Line { number, text });
                }
            };
            if !batch.is_empty() && sender.blocking_send(Ok(batch)).is_err() {
                return;
            }
            match end_of_input {
                None => {}
                Some(None) => return,
                Some(Some(error)) => {
                    let _ = sender.blocking_send(Err(error));
                    return;
                }
            }
        }
    });
    receiver
}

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

    /// Waits until everything is written or a write fails. A broken pipe is not an error, because
    /// readers such as `head` close it once they have enough.
    pub(crate) fn finish(self) -> WriterStats {
        drop(self.sender);
        let mut written = match self.thread.join() {
            Ok(written) => written,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        if let Err(error) = &written.result
            && error.kind() == io::ErrorKind::BrokenPipe
        {
            written.result = Ok(());
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all_lines(text: &'static str, max: usize) -> (Vec<(u64, String)>, bool) {
        let mut batches = read(Box::new(text.as_bytes()), max);
        let mut lines = Vec::new();
        while let Some(batch) = batches.blocking_recv() {
            let Ok(batch) = batch else {
                return (lines, true);
            };
            lines.extend(batch.into_iter().map(|line| {
                let text = String::from_utf8(line.text).unwrap();
                (line.number, text)
            }));
        }
        (lines, false)
    }

    #[test]
    fn line_numbers_count_skipped_empty_lines() {
        let (lines, has_error) = read_all_lines("a\n\n bc\n\nlast", 5);
        let expected =
            [(1, "a"), (3, " bc"), (5, "last")].map(|(number, text)| (number, text.to_owned()));
        assert_eq!(lines, expected);
        assert!(!has_error);
    }

    #[test]
    fn overlong_line_stops_reading() {
        let (lines, has_error) = read_all_lines("abcde\nabcdef\na\n", 5);
        assert_eq!((lines.len(), has_error), (1, true));
    }
}
