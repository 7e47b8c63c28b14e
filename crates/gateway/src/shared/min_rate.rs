//! A minimum transfer rate against slow-read attacks. The module `body` applies the same rate to
//! request bodies.
//!
//! The client must transfer a minimum number of bytes in each time window. With an average over the
//! whole transfer instead, a client could send most of a body at once, and then occupy that memory
//! for hours.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

/// Returns how many bytes must be transferred per `window` to sustain `bytes_per_second`.
pub(crate) fn min_bytes_per_window(window: Duration, bytes_per_second: usize) -> usize {
    (window.as_secs_f64() * bytes_per_second as f64) as usize
}

/// The maximum number of unsent bytes in the kernel's socket buffer. With the default of several
/// megabytes, the gateway would see no progress for minutes, and could not distinguish a slow
/// client from a stalled one.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A connection that fails if its client reads a response too slowly.
#[derive(Debug)]
pub(crate) struct MinRateStream {
    stream: TcpStream,
    window: Duration,
    /// How many bytes the client must read in a window.
    bytes_min: usize,
    /// The end of the current window. `None` if the client keeps up.
    window_end: Option<Pin<Box<Sleep>>>,
    /// The bytes that the client has read in the current window.
    bytes_read: usize,
}

impl MinRateStream {
    pub(crate) fn new(
        stream: TcpStream,
        window: Duration,
        bytes_per_second: usize,
    ) -> MinRateStream {
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
        {
            tracing::debug!(%error, "failed to set TCP_NOTSENT_LOWAT");
        }
        MinRateStream {
            stream,
            window,
            bytes_min: min_bytes_per_window(window, bytes_per_second),
            window_end: None,
            bytes_read: 0,
        }
    }

    /// Checks the result of an attempt to write `attempted` bytes.
    fn check_progress(
        &mut self,
        cx: &mut Context<'_>,
        attempted: usize,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match written {
            Poll::Ready(Ok(count)) => {
                self.bytes_read += count;
                if count == attempted || self.bytes_read >= self.bytes_min {
                    self.window_end = None;
                }
                Poll::Ready(Ok(count))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => {
                if self.window_end.is_none() {
                    self.bytes_read = 0;
                }
                let window = self.window;
                let end = self
                    .window_end
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(window)));
                match end.as_mut().poll(cx) {
                    Poll::Pending => Poll::Pending,
                    Poll::Ready(()) => Poll::Ready(Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "write timed out: client is reading too slowly",
                    ))),
                }
            }
        }
    }
}

impl AsyncRead for MinRateStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for MinRateStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_progress(cx, bytes.len(), written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let attempted = slices.iter().map(|slice| slice.len()).sum();
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.check_progress(cx, attempted, written)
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
