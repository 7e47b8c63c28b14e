//! Paces the input of HTTP/2 connections until they are authenticated.
//!
//! hyper decodes all available input before it passes on the first request, and with HPACK, each
//! byte can be a header. So an unauthenticated connection delivers one header block at a time, and
//! pauses after each block that is not admitted as a request. Closing the connection instead would
//! cost more, because the client would return with a TLS handshake.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::connection_memory::ConnectionMemory;

/// How long reading pauses after a header block that was not admitted.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);

/// Wraps a connection's decrypted stream and paces reads from it. Writes pass through unchanged.
pub(super) struct PacedInput<I> {
    stream: I,
    memory: Arc<ConnectionMemory>,
    /// Set when a header block is admitted as a request. Rejections cannot be tracked directly,
    /// because hyper rejects some header blocks without any signal.
    is_admitted: Arc<AtomicBool>,
    scanner: FrameScanner,
    state: State,
}

enum State {
    Reading,
    /// The last read completed a header block.
    BlockComplete,
    /// hyper has had an opportunity to dispatch the header block.
    BlockDelivered,
    Paused(Pin<Box<Sleep>>),
}

impl<I> PacedInput<I> {
    pub(super) fn new(
        stream: I,
        memory: Arc<ConnectionMemory>,
        is_admitted: Arc<AtomicBool>,
    ) -> Self {
        PacedInput {
            stream,
            memory,
            is_admitted,
            scanner: FrameScanner::new(),
            state: State::Reading,
        }
    }

    /// Waits until the connection may be read again.
    fn poll_resume(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.state = match &mut self.state {
                State::Reading => return Poll::Ready(()),
                State::BlockComplete => {
                    self.state = State::BlockDelivered;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                State::BlockDelivered => {
                    if self.is_admitted.swap(false, Ordering::Relaxed) {
                        State::Reading
                    } else {
                        State::Paused(Box::pin(sleep(REJECTION_PAUSE)))
                    }
                }
                State::Paused(pause) => {
                    ready!(pause.as_mut().poll(cx));
                    State::Reading
                }
            };
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for PacedInput<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.memory.is_authenticated() {
            return Pin::new(&mut this.stream).poll_read(cx, buf);
        }
        ready!(this.poll_resume(cx));
        let limit = this.scanner.bytes_to_boundary().min(buf.remaining());
        let mut limited = ReadBuf::new(buf.initialize_unfilled_to(limit));
        ready!(Pin::new(&mut this.stream).poll_read(cx, &mut limited))?;
        let input = limited.filled();
        let hidden_blocks = this.scanner.count_hidden_header_blocks(input);
        this.memory.record_hidden_header_blocks(hidden_blocks);
        let length = input.len();
        if length > 0 && this.scanner.is_after_header_block() {
            this.state = State::BlockComplete;
        }
        buf.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for PacedInput<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Follows the frame boundaries of a client's input (RFC 9113, section 4.1), because hyper does not
/// report two kinds of header blocks that it holds: unfinished ones, and unread trailers.
struct FrameScanner {
    /// The remaining bytes of the preface or of a frame's payload.
    skip_bytes: usize,
    header: [u8; 9],
    header_bytes: usize,
    last_stream: u32,
}

impl FrameScanner {
    const PREFACE_BYTES: usize = 24;
    const HEADERS: u8 = 1;
    const PUSH_PROMISE: u8 = 5;
    const CONTINUATION: u8 = 9;
    const END_HEADERS: u8 = 4;
    const STREAM_ID_MASK: u32 = u32::MAX >> 1;

    fn new() -> FrameScanner {
        FrameScanner {
            skip_bytes: Self::PREFACE_BYTES,
            header: [0; 9],
            header_bytes: 0,
            last_stream: 0,
        }
    }

    /// Returns the remaining length of the current preface, frame header or payload.
    fn bytes_to_boundary(&self) -> usize {
        if self.skip_bytes > 0 {
            self.skip_bytes
        } else {
            self.header.len() - self.header_bytes
        }
    }

    /// Whether the input so far ends with the last frame of a header block.
    fn is_after_header_block(&self) -> bool {
        let [_, _, _, kind, flags, ..] = self.header;
        self.skip_bytes == 0
            && self.header_bytes == 0
            && matches!(kind, Self::HEADERS | Self::CONTINUATION)
            && flags & Self::END_HEADERS != 0
    }

    /// Scans `input`, and returns how many hidden header blocks begin in it. A header block is
    /// hidden (not reported by hyper) if it is a trailer or spans several frames.
    fn count_hidden_header_blocks(&mut self, mut input: &[u8]) -> usize {
        let mut count = 0;
        loop {
            let skipped = self.skip_bytes.min(input.len());
            self.skip_bytes -= skipped;
            let Some((byte, rest)) = input[skipped..].split_first() else {
                return count;
            };
            input = rest;
            self.header[self.header_bytes] = *byte;
            self.header_bytes += 1;
            if self.header_bytes == self.header.len() {
                let [high, middle, low, kind, flags, stream @ ..] = self.header;
                self.header_bytes = 0;
                self.skip_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                if matches!(kind, Self::HEADERS | Self::PUSH_PROMISE) {
                    let stream = u32::from_be_bytes(stream) & Self::STREAM_ID_MASK;
                    let is_trailer = stream <= self.last_stream;
                    self.last_stream = self.last_stream.max(stream);
                    count += usize::from(is_trailer || flags & Self::END_HEADERS == 0);
                }
            }
        }
    }
}
