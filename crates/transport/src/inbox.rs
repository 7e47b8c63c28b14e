//! The receiving half for large frames and batches. A separate task reads each stream that the peer
//! opens. Complete frames wait in a channel for the receiver.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use quinn::RecvStream;
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::batch;
use crate::budget::{Budget, BufferKind, Reservation, attach_reservation};
use crate::connection::SharedConnection;
use crate::frame::{self, FramingError, HEADER};

/// The initial buffer size for a large frame. It doubles as bytes arrive, so a peer that announces
/// 9 MiB and sends nothing costs only this much.
const FIRST: usize = 64 * 1024;

/// The worst-case memory use per byte of a batch. Each frame needs a 32-byte handle, and may be
/// only one byte long.
const BATCH_MEMORY: u32 = 8;

/// The number of leading frame bytes passed to [`Budget::rejection`].
const HEAD_BYTES: usize = 32;

/// The frames of one stream (a large frame or a batch), and their share of the connection's budget.
/// The share is released when the receiver takes the frames.
pub(crate) struct FrameBatch {
    pub(crate) bodies: Vec<Bytes>,
    _share: Option<OwnedSemaphorePermit>,
}

enum ReceiveError {
    Violation(FramingError),
    /// The connection was lost. The reason is recorded elsewhere.
    Lost,
    /// The frame was discarded, because the budget had no room for it.
    Rejected,
}

/// Reads large frames until the connection is lost. Then it also closes the outbox, because no
/// other task is certain to notice the loss.
///
/// `max` is the largest frame accepted from the peer, and `unread` is
/// [`TransportSettings::max_unread`].
///
/// [`TransportSettings::max_unread`]: crate::TransportSettings::max_unread
pub(crate) async fn read(
    link: Arc<SharedConnection>,
    frames: mpsc::Sender<FrameBatch>,
    max: u32,
    unread: usize,
) {
    let total = unread.max(max as usize).min(u32::MAX as usize >> 3) as u32;
    let budget = Arc::new(Semaphore::new(total as usize));
    let mut readers = JoinSet::new();
    while let Ok(stream) = link.quic.accept_uni().await {
        while readers.try_join_next().is_some() {}
        let link = link.clone();
        let frames = frames.clone();
        let budget = budget.clone();
        readers.spawn(async move {
            let read = match link.outbox.budget.get() {
                Some(budget) => read_within_budget(budget, &link, stream, max).await,
                None => read_stream(stream, max, budget, total).await,
            };
            match read {
                // Ignore a send error, which means that the receiver was dropped and the connection
                // is closed.
                Ok(large) => drop(frames.send(large).await),
                Err(ReceiveError::Violation(violation)) => link.close_for_violation(violation),
                Err(ReceiveError::Lost | ReceiveError::Rejected) => {}
            }
        });
    }
    link.outbox.close();
    // Wait for all stream readers, so that complete frames are still delivered. Readers of
    // incomplete frames fail immediately.
    while readers.join_next().await.is_some() {}
}

async fn read_stream(
    mut stream: RecvStream,
    max: u32,
    budget: Arc<Semaphore>,
    total: u32,
) -> Result<FrameBatch, ReceiveError> {
    let announced = read_u32(&mut stream).await?;
    if announced == 0 {
        let length = read_u32(&mut stream).await?;
        let unpacked = read_u32(&mut stream).await?;
        let bytes = batch::check_lengths(length, unpacked).map_err(ReceiveError::Violation)?;
        let memory = length.max(unpacked) * BATCH_MEMORY;
        let share = acquire_share(budget, memory.min(total)).await?;
        let body = read_body(stream, bytes, |_| {}).await?;
        let bodies = batch::unpack(body, unpacked, max).map_err(ReceiveError::Violation)?;
        return Ok(FrameBatch {
            bodies,
            _share: Some(share),
        });
    }
    let length = frame::check_length(announced, max).map_err(ReceiveError::Violation)?;
    let share = acquire_share(budget, announced).await?;
    let body = read_body(stream, length, |_| {}).await?;
    Ok(FrameBatch {
        bodies: vec![body.freeze()],
        _share: Some(share),
    })
}

/// Reads a client's large frame within its [`Budget`]. Clients never send batches.
///
/// A frame that exceeds the budget is rejected. If it waited instead, its bytes could fill the
/// connection's window and deadlock the frames that hold the memory.
async fn read_within_budget(
    budget: &Arc<dyn Budget>,
    link: &SharedConnection,
    mut stream: RecvStream,
    max: u32,
) -> Result<FrameBatch, ReceiveError> {
    let announced = read_u32(&mut stream).await?;
    let length = frame::check_length(announced, max).map_err(ReceiveError::Violation)?;
    // Charge a minimum, because even a tiny frame occupies a task.
    let reservation = Reservation::new(budget, BufferKind::Receive, length.max(FIRST));
    if reservation.is_none() {
        let mut head = [0; HEAD_BYTES];
        let has_head = stream.read_exact(&mut head).await.is_ok();
        let response = budget.rejection(&head);
        let is_answered =
            has_head && response.is_some_and(|response| link.outbox.push(response).is_ok());
        if !is_answered {
            link.close_gracefully("client limit reached: request memory exhausted");
        }
        while let Ok(Some(_)) = stream.read_chunk(usize::MAX, true).await {}
        return Err(ReceiveError::Rejected);
    }
    link.grant_credit(length);
    let (interval, min) = budget.min_rate();
    let received = AtomicUsize::new(0);
    let record_progress = |bytes: usize| {
        received.fetch_add(bytes, Ordering::Relaxed);
    };
    let too_slow = async {
        loop {
            tokio::time::sleep(interval).await;
            if received.swap(0, Ordering::Relaxed) < min {
                break;
            }
        }
    };
    let body = tokio::select! {
        biased;
        body = read_body(stream, length, record_progress) => body?,
        () = too_slow => {
            link.close_gracefully(budget.report_too_slow());
            return Err(ReceiveError::Lost);
        }
    };
    Ok(FrameBatch {
        bodies: vec![attach_reservation(reservation, body.freeze())],
        _share: None,
    })
}

async fn acquire_share(
    budget: Arc<Semaphore>,
    bytes: u32,
) -> Result<OwnedSemaphorePermit, ReceiveError> {
    budget
        .acquire_many_owned(bytes)
        .await
        .map_err(|_| ReceiveError::Lost)
}

async fn read_u32(stream: &mut RecvStream) -> Result<u32, ReceiveError> {
    let mut number = [0; HEADER];
    stream
        .read_exact(&mut number)
        .await
        .map_err(|error| match error {
            quinn::ReadExactError::FinishedEarly(_) => {
                ReceiveError::Violation(FramingError::Truncated)
            }
            quinn::ReadExactError::ReadError(error) => classify_read_error(&error),
        })?;
    Ok(u32::from_be_bytes(number))
}

/// Reads the rest of a stream, which must have this length.
async fn read_body(
    mut stream: RecvStream,
    length: usize,
    on_read: impl Fn(usize),
) -> Result<BytesMut, ReceiveError> {
    let mut body = BytesMut::with_capacity(length.min(FIRST));
    while body.len() < length {
        if body.len() == body.capacity() {
            body.reserve(body.len().min(length - body.len()));
        }
        let room = (length - body.len()).min(body.capacity() - body.len());
        match stream.read_buf(&mut (&mut body).limit(room)).await {
            Ok(0) => return Err(ReceiveError::Violation(FramingError::Truncated)),
            Ok(bytes) => on_read(bytes),
            Err(error) => return Err(classify_io_error(&error)),
        }
    }
    match stream.read(&mut [0]).await {
        Ok(None) => Ok(body),
        Ok(Some(_)) => Err(ReceiveError::Violation(FramingError::Trailing)),
        Err(error) => Err(classify_read_error(&error)),
    }
}

fn classify_read_error(error: &quinn::ReadError) -> ReceiveError {
    match error {
        quinn::ReadError::Reset(_) => ReceiveError::Violation(FramingError::Truncated),
        _ => ReceiveError::Lost,
    }
}

/// Like [`classify_read_error`], for `std::io` errors. quinn reports a stream reset as
/// `ConnectionReset`.
fn classify_io_error(error: &std::io::Error) -> ReceiveError {
    match error.kind() {
        std::io::ErrorKind::ConnectionReset => ReceiveError::Violation(FramingError::Truncated),
        _ => ReceiveError::Lost,
    }
}
