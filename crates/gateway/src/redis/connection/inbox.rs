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
use crate::redis::budget::{MemoryBudget, YieldBudget, size_of};
use crate::shared::min_rate::bytes_in;
use crate::shared::resource_pool::ClientAddress;

/// The memory for received bytes that every connection has.
const OWN_BYTES: usize = 32 << 10;
/// How much a client may send while it reads no replies, in bytes.
const AHEAD_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a command in bytes. It may have many values.
const COMMAND_BYTES_MAX: usize = 64 << 20;
/// The limits for clients that have not sent a token yet, but must.
const BEFORE_AUTH: quorate_redis::Limits = quorate_redis::Limits {
    arguments_max: 10,
    bytes_max: 2 << 10,
};
/// How long a closed connection still reads. Otherwise the system would reset it, and the client
/// would lose the last replies.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// The received bytes, and the commands in them.
pub(super) struct ReceiveBuffer<R> {
    frontend: Arc<Frontend>,
    from: R,
    /// Where the next bytes arrive.
    buffer: BytesMut,
    /// The bytes that have arrived, and their memory.
    received: VecDeque<Bytes>,
    received_bytes: usize,
    reader: CommandReader,
    /// A command that waits for the replies before it.
    next: Option<Vec<Bytes>>,
    memory: MemoryBudget,
    yield_budget: YieldBudget,
    /// Until when an unfinished command must make progress, and how much it has made.
    progress: Option<(Instant, usize)>,
    /// Memory held by dequeued commands that await a reply.
    pub(super) taken_bytes: usize,
    /// Whether the client must send a token first. It then gets only a few kilobytes.
    pub(super) needs_token: bool,
}

impl<R: AsyncRead + Unpin> ReceiveBuffer<R> {
    pub(super) fn new(from: R, frontend: Arc<Frontend>, client: ClientAddress) -> Self {
        ReceiveBuffer {
            memory: MemoryBudget::new(frontend.received.share(Some(client)), OWN_BYTES),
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

    /// Charges the received bytes to this credential. Returns false if it has no room for them.
    pub(super) fn assign(&self, credential: &Arc<str>) -> bool {
        self.memory.assign(credential)
    }

    /// The limits of a command, and of all commands of a transaction together.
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

    /// Takes the next command, if it has arrived. It has at least one argument.
    ///
    /// # Errors
    /// After [`Error::OutOfMemory`], the caller may release memory, and call again. Any other error
    /// is the last reply of the connection.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Error> {
        if let Some(argv) = self.next.take() {
            return Ok(Some(argv));
        }
        loop {
            if !self.reserve_memory() {
                let why = "memory limit for pending commands reached";
                return Err(Error::OutOfMemory(why.into()));
            }
            // If the connection has ended or failed, `wait` reports that later.
            if self.received.is_empty() && !matches!(self.read().now_or_never(), Some(Ok(1..))) {
                return Ok(None);
            }
            let (argv, count) = self.parse()?;
            self.yield_budget
                .spend(count + argv.as_deref().map_or(0, size_of))
                .await;
            if let Some(argv) = argv {
                self.progress = None;
                if !argv.is_empty() {
                    return Ok(Some(argv));
                }
            }
        }
    }

    /// Reads from the first received bytes. Also returns how many of them it has taken.
    fn parse(&mut self) -> Result<(Option<Vec<Bytes>>, usize), Error> {
        let limits = self.limits();
        let first = &mut self.received[0];
        let mut rest = &first[..];
        let argv = self.reader.read(&mut rest, &limits);
        let argv = argv.map_err(|error| Error::Invalid(error.to_string().into()))?;
        let count = first.len() - rest.len();
        first.advance(count);
        self.received_bytes -= count;
        if first.is_empty() {
            self.received.pop_front();
            self.received_bytes -= ARGUMENT_BYTES;
        }
        Ok((argv, count))
    }

    /// The next call of [`ReceiveBuffer::next`] returns this command.
    pub(super) fn put_back(&mut self, argv: Vec<Bytes>) {
        self.next = Some(argv);
    }

    /// Counts the bytes that are in memory. Returns false if there is no room for them.
    pub(super) fn reserve_memory(&self) -> bool {
        let next = self.next.as_deref().map_or(0, size_of);
        let bytes = self.received_bytes + self.reader.bytes() + next + self.taken_bytes;
        self.memory.resize(bytes)
    }

    /// Whether the client has sent no part of a command.
    pub(super) fn is_empty(&self) -> bool {
        self.next.is_none() && self.received.is_empty() && !self.reader.has_begun()
    }

    /// Whether the client has sent no further command.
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
            self.frontend.context.stats.received(count);
        }
        Ok(count)
    }

    /// Waits for more bytes. Returns false if there are none any more.
    ///
    /// # Errors
    /// If the connection has failed, or if an unfinished command arrives too slowly.
    pub(super) async fn wait(&mut self) -> io::Result<bool> {
        if self.is_empty() {
            return Ok(self.read().await? > 0);
        }
        let window = self.frontend.context.limits.rate_window;
        let (until, so_far) = self.progress.unwrap_or((Instant::now() + window, 0));
        let read = tokio::time::timeout_at(until, self.read()).await;
        let count = read.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let is_fast =
            so_far + count >= bytes_in(window, self.frontend.context.limits.bytes_per_second_min);
        self.progress = (!is_fast).then_some((until, so_far + count));
        Ok(count > 0)
    }

    /// Waits until the client has closed the connection. Receives its commands in the meantime.
    pub(super) async fn closed(&mut self) {
        while self.reserve_memory() && self.received_bytes < AHEAD_BYTES_MAX {
            if !matches!(self.read().await, Ok(1..)) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Sends replies, and returns their size. Receives further commands in the meantime, because a
    /// client may send all of them before it reads a reply.
    pub(super) async fn send(
        &mut self,
        to: &mut (impl AsyncWrite + Unpin),
        pieces: impl Iterator<Item = Bytes>,
    ) -> io::Result<usize> {
        let sending = async {
            let (mut yield_budget, mut count) = (YieldBudget::default(), 0);
            for piece in pieces {
                to.write_all(&piece).await?;
                count += piece.len();
                yield_budget.spend(piece.len()).await;
            }
            to.flush().await.map(|()| count)
        };
        let mut sending = std::pin::pin!(sending);
        let mut is_open = !self.needs_token;
        loop {
            let has_capacity = self.reserve_memory() && self.received_bytes < AHEAD_BYTES_MAX;
            tokio::select! {
                biased;
                sent = &mut sending => return sent,
                // A client that has closed its side may still read.
                count = self.read(), if is_open && has_capacity => is_open = count? > 0,
            }
        }
    }

    /// Closes the connection so that the client gets everything that was sent.
    pub(super) async fn close(mut self, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        to.shutdown().await?;
        let discard = async {
            while matches!(self.read().await, Ok(1..)) {
                self.received.clear();
            }
        };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, discard).await;
        Ok(())
    }
}
