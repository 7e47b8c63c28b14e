//! Reads and writes lines on separate threads, so that a slow disk or a full pipe does not delay
//! the sockets. The queues between the threads are bounded.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::thread::JoinHandle;

use tokio::sync::mpsc;

/// A batch is sent when it has this many lines or bytes. Sending single lines would cost more in
/// thread wake-ups than in reading.
const BATCH_LINES: usize = 256;
const BATCH_BYTES: usize = 256 * 1024;

/// A line without its line break.
pub(crate) struct Line {
    /// The line number, from 1.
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
    // The thread is never joined, because it may block on a terminal after everything else has
    // ended.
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

/// A thread that writes the lines of keys in order.
pub(crate) struct Writer {
    sender: mpsc::Sender<(Vec<u8>, Option<String>)>,
    thread: JoinHandle<WriterStats>,
}

/// The output written by a [`Writer`].
pub(crate) struct WriterStats {
    /// The last key whose line is complete. A part of the next lines may follow it.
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
                // Each flush ends with a whole line, so it is clear which keys are written.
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

    /// Waits until everything is written, or until writing has failed. If the reader has closed the
    /// pipe, as `head` does, that is no error: the reader has all that it wants.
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

    fn all(text: &'static str, max: usize) -> (Vec<(u64, String)>, bool) {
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
    fn lines_have_their_number() {
        let (lines, is_broken) = all("a\n\n bc\n\nlast", 5);
        let expected = [(1, "a"), (3, " bc"), (5, "last")];
        let expected = expected.map(|(number, text)| (number, text.to_owned()));
        assert_eq!(lines, expected);
        assert!(!is_broken);
    }

    #[test]
    fn a_line_that_is_too_long_ends_the_reading() {
        let (lines, is_broken) = all("abcde\nabcdef\na\n", 5);
        assert_eq!((lines.len(), is_broken), (1, true));
    }
}
