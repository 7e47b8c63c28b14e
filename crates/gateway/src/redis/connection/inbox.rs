//! The query buffer of a connection: socket I/O and incremental parsing, with backpressure.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use quorate_redis::{ARGUMENT_BYTES, CommandReader, Error};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::frontend::Frontend;
use crate::redis::budget::{MemoryBudget, YieldBudget, command_bytes};
use crate::shared::min_rate::min_bytes_per_window;
use crate::shared::resource_pool::ClientAddress;

/// The receive memory that is guaranteed to every connection.
const OWN_BYTES: usize = 32 << 10;
/// The maximum number of bytes buffered from a client that is not reading its replies.
const AHEAD_BYTES_MAX: usize = 64 << 20;
/// The maximum command size in bytes. One command may carry many values.
const COMMAND_BYTES_MAX: usize = 64 << 20;
/// The command limits for clients that have yet to authenticate.
const BEFORE_AUTH: quorate_redis::Limits = quorate_redis::Limits {
    arguments_max: 10,
    bytes_max: 2 << 10,
};
/// How long a closing connection keeps draining its input. Unread input would make the OS reset the
/// connection, and the client would lose the last replies.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// Buffers a connection's input and parses it into commands.
pub(super) struct ReceiveBuffer<R> {
    frontend: Arc<Frontend>,
    from: R,
    /// The buffer into which the next socket read writes.
    buffer: BytesMut,
    /// Received chunks that have not been parsed yet.
    received: VecDeque<Bytes>,
    received_bytes: usize,
    reader: CommandReader,
    /// A command that is deferred until the earlier replies are sent.
    next: Option<Vec<Bytes>>,
    memory: MemoryBudget,
    yield_budget: YieldBudget,
    /// For a partially received command: the end of the current rate window, and the bytes received
    /// in that window.
    progress: Option<(Instant, usize)>,
    /// Memory held by dequeued commands that await a reply.
    pub(super) taken_bytes: usize,
    /// Whether the client has yet to authenticate, which limits its input to a few kilobytes.
    pub(super) needs_token: bool,
}

impl<R: AsyncRead + Unpin> ReceiveBuffer<R> {
    pub(super) fn new(from: R, frontend: Arc<Frontend>, client: ClientAddress) -> Self {
        ReceiveBuffer {
            memory: MemoryBudget::new(
                frontend.received.permit_for_address(Some(client)),
                OWN_BYTES,
            ),
            needs_token: frontend.context.rules.requires_token,
            frontend,
            from,
            buffer: BytesMut::new(),
            received: VecDeque::new(),
            received_bytes: 0,
            reader: CommandReader::default(),
            next: None,
            yield_budget: YieldBudget::default(),
            progress: None,
            taken_bytes: 0,
        }
    }

    /// Charges the buffer to this credential. Returns false if that exceeds the credential's limit.
    pub(super) fn assign_to_credential(&self, credential: &Arc<str>) -> bool {
        self.memory.assign_to_credential(credential)
    }

    /// Returns the size limits for one command, which also apply to a whole transaction.
    pub(super) fn limits(&self) -> quorate_redis::Limits {
        if self.needs_token {
            BEFORE_AUTH
        } else {
            quorate_redis::Limits {
                bytes_max: COMMAND_BYTES_MAX.max(2 * self.frontend.context.limits.value_bytes_max),
                ..quorate_redis::Limits::default()
            }
        }
    }

    /// Returns the next complete command, if any, without waiting for input. `argv` is never empty.
    ///
    /// # Errors
    /// After [`Error::OutOfMemory`], the caller may release memory and retry. Any other error must
    /// be the connection's last reply.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Error> {
        if let Some(argv) = self.next.take() {
            return Ok(Some(argv));
        }
        loop {
            if !self.reserve_memory() {
                let message = "memory limit for pending commands reached";
                return Err(Error::OutOfMemory(message.into()));
            }
            // End of input and read errors are reported later, by `wait`.
            if self.received.is_empty() && !matches!(self.read().now_or_never(), Some(Ok(1..))) {
                return Ok(None);
            }
            let (argv, count) = self.parse()?;
            self.yield_budget
                .record_work(count + argv.as_deref().map_or(0, command_bytes))
                .await;
            if let Some(argv) = argv {
                self.progress = None;
                if !argv.is_empty() {
                    return Ok(Some(argv));
                }
            }
        }
    }

    /// Parses the oldest chunk. Returns the command, if complete, and the number of bytes consumed.
    fn parse(&mut self) -> Result<(Option<Vec<Bytes>>, usize), Error> {
        let limits = self.limits();
        let first = &mut self.received[0];
        let mut rest = &first[..];
        let argv = self
            .reader
            .read(&mut rest, &limits)
            .map_err(|error| Error::Invalid(error.to_string().into()))?;
        let count = first.len() - rest.len();
        first.advance(count);
        self.received_bytes -= count;
        if first.is_empty() {
            self.received.pop_front();
            self.received_bytes -= ARGUMENT_BYTES;
        }
        Ok((argv, count))
    }

    /// Defers a command to the next call of [`ReceiveBuffer::next`].
    pub(super) fn put_back(&mut self, argv: Vec<Bytes>) {
        self.next = Some(argv);
    }

    /// Resizes the memory reservation to cover all buffered bytes. Returns false if the pool is
    /// exhausted.
    pub(super) fn reserve_memory(&self) -> bool {
        let next = self.next.as_deref().map_or(0, command_bytes);
        let bytes = self.received_bytes + self.reader.bytes() + next + self.taken_bytes;
        self.memory.resize(bytes)
    }

    /// Whether nothing is buffered, not even a partial command.
    pub(super) fn is_empty(&self) -> bool {
        self.next.is_none() && self.received.is_empty() && !self.reader.has_begun()
    }

    /// Whether both the buffer and the socket are empty.
    pub(super) fn is_drained(&mut self) -> bool {
        self.is_empty() && !matches!(self.read().now_or_never(), Some(Ok(1..)))
    }

    async fn read(&mut self) -> io::Result<usize> {
        let size = if self.needs_token {
            BEFORE_AUTH.bytes_max
        } else {
            OWN_BYTES / 2
        };
        if self.buffer.capacity() < size / 4 {
            self.buffer = BytesMut::with_capacity(size);
        }
        let count = self.from.read_buf(&mut self.buffer).await?;
        if count > 0 {
            self.received.push_back(self.buffer.split().freeze());
            self.received_bytes += ARGUMENT_BYTES + count;
            self.frontend.context.stats.count_received_bytes(count);
        }
        Ok(count)
    }

    /// Waits for more input. Returns false at the end of the stream.
    ///
    /// # Errors
    /// If the read fails, or if a partial command arrives below the minimum rate.
    pub(super) async fn wait(&mut self) -> io::Result<bool> {
        if self.is_empty() {
            return Ok(self.read().await? > 0);
        }
        let window = self.frontend.context.limits.rate_window;
        let (deadline, window_bytes) = self.progress.unwrap_or((Instant::now() + window, 0));
        let read = tokio::time::timeout_at(deadline, self.read()).await;
        let count = read.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let is_fast = window_bytes + count
            >= min_bytes_per_window(window, self.frontend.context.limits.bytes_per_second_min);
        self.progress = (!is_fast).then_some((deadline, window_bytes + count));
        Ok(count > 0)
    }

    /// Waits until the client closes the connection, buffering its commands in the meantime.
    pub(super) async fn wait_for_close(&mut self) {
        while self.reserve_memory() && self.received_bytes < AHEAD_BYTES_MAX {
            if !matches!(self.read().await, Ok(1..)) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Sends replies and returns their size in bytes. Keeps buffering input meanwhile, because a
    /// client may write its whole pipeline before it reads any reply.
    pub(super) async fn send(
        &mut self,
        writer: &mut (impl AsyncWrite + Unpin),
        chunks: impl Iterator<Item = Bytes>,
    ) -> io::Result<usize> {
        let sending = async {
            let mut yield_budget = YieldBudget::default();
            let mut count = 0;
            for chunk in chunks {
                writer.write_all(&chunk).await?;
                count += chunk.len();
                yield_budget.record_work(chunk.len()).await;
            }
            writer.flush().await.map(|()| count)
        };
        let mut sending = std::pin::pin!(sending);
        let mut is_open = !self.needs_token;
        loop {
            let has_capacity = self.reserve_memory() && self.received_bytes < AHEAD_BYTES_MAX;
            tokio::select! {
                biased;
                sent = &mut sending => return sent,
                // A client that has half-closed the connection may still be reading.
                count = self.read(), if is_open && has_capacity => is_open = count? > 0,
            }
        }
    }

    /// Closes the connection gracefully, so that the client receives all replies.
    pub(super) async fn close(mut self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        writer.shutdown().await?;
        let discard = async {
            while matches!(self.read().await, Ok(1..)) {
                self.received.clear();
            }
        };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, discard).await;
        Ok(())
    }
}
