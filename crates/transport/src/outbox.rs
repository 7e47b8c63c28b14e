//! The sending half of a connection: bounded queues that any thread may add to, and one task that
//! sends.
//!
//! Small frames are collected in one buffer. The writer passes the whole buffer to QUIC as one
//! chunk. With 64 requests in flight, a round trip then costs 2 us of CPU, compared with 60 us one
//! at a time. Large frames have a queue of their own. Each is sent on its own stream with a lower
//! priority, and only some are in flight at once. Background frames have separate queues too: see
//! `background`.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::{Bytes, BytesMut};
use quinn::SendStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use crate::background::{self, BackgroundQueue, Priority};
use crate::budget::{self, Budget, BufferKind, Reservation};
use crate::connection::SharedConnection;
use crate::frame::{self, HEADER, INLINE_MAX};
use crate::tuning::TransportSettings;

/// Small frames are sent before large ones.
pub(crate) const SMALL_PRIORITY: i32 = 1;
const LARGE_PRIORITY: i32 = 0;

/// How many bytes are passed to QUIC before the count of queued bytes is updated. If the whole
/// queue were passed at once, all of it would count as queued until QUIC had accepted the last
/// byte.
const PIECE: usize = 256 * 1024;

/// The per-frame overhead charged to a [`Budget`], for handles and QUIC's bookkeeping.
const FRAME_OVERHEAD: usize = 128;

/// With a [`Budget`], buffers above this size are not reused, because an empty buffer's capacity is
/// not charged to it.
const REUSED_BYTES_MAX: usize = 32 * 1024;

/// Why a frame was not queued. No part of it was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// Too many bytes are queued, because the peer reads too slowly. Try later, or another node.
    #[error("send queue full: {queued} bytes queued (limit {max})")]
    Backlogged {
        /// Queued bytes, without this frame.
        queued: usize,
        /// The limit: [`TransportSettings::max_queued`], or [`TransportSettings::max_background`]
        /// for a background frame. Equal to `queued` if the [`Budget`] is exhausted.
        max: usize,
    },
    /// The connection has ended, or [`finish`](crate::Sender::finish) was called.
    #[error("connection closed")]
    Closed,
    /// The peer does not accept frames of this size, and would close the connection.
    #[error("frame too large: {length} bytes (peer limit {max})")]
    TooLarge {
        /// The frame's length in bytes.
        length: usize,
        /// The limit that the peer announced.
        max: usize,
    },
    /// A frame must have at least one byte.
    #[error("empty frame")]
    Empty,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Open,
    /// No new frames are accepted, but the queued ones are still sent.
    Finishing,
    Closed,
}

struct Queue {
    phase: Phase,
    /// Small frames with their lengths, in the format of the stream.
    small: BytesMut,
    small_reservation: Option<Reservation>,
    large: VecDeque<Bytes>,
    /// Bytes in `small`, in `large`, and in the writers: everything that QUIC has not accepted yet.
    waiting: usize,
    /// An estimate of the bytes that QUIC has not sent yet.
    unsent: usize,
    /// The connection's total UDP bytes sent when `unsent` was last updated.
    sent_bytes: u64,
}

/// The queue of one connection.
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    /// Each `Notify` has a single waiter, its writer. `notify_one` stores a permit while the writer
    /// is busy, so no wake-up is lost.
    small_ready: Notify,
    large_ready: Notify,
    low: BackgroundQueue,
    lowest: BackgroundQueue,
    max_queued: usize,
    /// The connection's memory budget. If set, it limits the queue instead of `max_queued`.
    pub(crate) budget: OnceLock<Arc<dyn Budget>>,
    /// The largest frame that the peer accepts.
    max_frame: usize,
}

impl Outbox {
    pub(crate) fn new(max_queued: usize, max_background: usize, max_frame: u32) -> Self {
        Outbox {
            queue: Mutex::new(Queue {
                phase: Phase::Open,
                small: BytesMut::new(),
                small_reservation: None,
                large: VecDeque::new(),
                waiting: 0,
                unsent: 0,
                sent_bytes: 0,
            }),
            small_ready: Notify::new(),
            large_ready: Notify::new(),
            low: BackgroundQueue::new(max_background),
            lowest: BackgroundQueue::new(max_background),
            max_queued,
            budget: OnceLock::new(),
            max_frame: max_frame as usize,
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no panic under this lock")
    }

    /// Returns the background queue for this priority.
    pub(crate) fn background(&self, priority: Priority) -> &BackgroundQueue {
        match priority {
            Priority::Low => &self.low,
            Priority::Lowest => &self.lowest,
        }
    }

    /// Queues a background frame.
    pub(crate) fn push_background(&self, body: Bytes, priority: Priority) -> Result<(), SendError> {
        self.validate_frame_size(&body)?;
        self.background(priority).push(body)
    }

    fn validate_frame_size(&self, body: &Bytes) -> Result<(), SendError> {
        if body.is_empty() {
            return Err(SendError::Empty);
        }
        if body.len() > self.max_frame {
            return Err(SendError::TooLarge {
                length: body.len(),
                max: self.max_frame,
            });
        }
        Ok(())
    }

    /// Reserves memory in the budget for a frame of up to `bytes`.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let cost = bytes.saturating_add(HEADER + FRAME_OVERHEAD);
        Reservation::new(self.budget.get()?, BufferKind::Reserved, cost)
    }

    pub(crate) fn push(&self, body: Bytes) -> Result<(), SendError> {
        self.push_reserved(body, None)
    }

    pub(crate) fn push_reserved(
        &self,
        body: Bytes,
        reserved: Option<Reservation>,
    ) -> Result<(), SendError> {
        self.validate_frame_size(&body)?;
        let mut queue = self.queue();
        if queue.phase != Phase::Open {
            return Err(SendError::Closed);
        }
        let cost = HEADER + body.len();
        let queued = queue.waiting;
        let backlogged = |max| SendError::Backlogged { queued, max };
        let reservation = match self.budget.get() {
            Some(budget) => {
                let bytes = cost + FRAME_OVERHEAD;
                let reserved = reserved
                    .and_then(|reserved| reserved.commit(bytes))
                    .or_else(|| Reservation::new(budget, BufferKind::Send, bytes));
                Some(reserved.ok_or(backlogged(queued))?)
            }
            // Count a frame as at most half the queue limit, so that a low limit does not reject
            // the largest frames forever.
            None if queued + cost.min(self.max_queued.div_ceil(2)) > self.max_queued => {
                return Err(backlogged(self.max_queued));
            }
            None => None,
        };
        queue.waiting += cost;
        queue.unsent = queue.unsent.saturating_add(cost);
        let (was_empty, ready) = if body.len() <= INLINE_MAX {
            let was_empty = queue.small.is_empty();
            frame::append_frame(&mut queue.small, &body);
            if let Some(mut reservation) = reservation {
                if let Some(earlier) = queue.small_reservation.take() {
                    reservation.merge(earlier);
                }
                queue.small_reservation = Some(reservation);
            }
            (was_empty, &self.small_ready)
        } else {
            queue
                .large
                .push_back(budget::attach_reservation(reservation, body));
            (queue.large.len() == 1, &self.large_ready)
        };
        drop(queue);
        if was_empty {
            ready.notify_one();
        }
        Ok(())
    }

    /// Bytes that QUIC has not accepted yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue().waiting
    }

    /// Estimates the bytes that have not been transmitted yet. `sent_bytes` returns the
    /// connection's total UDP bytes sent.
    pub(crate) fn unsent(&self, sent_bytes: impl FnOnce() -> u64) -> usize {
        let mut queue = self.queue();
        if queue.unsent > 0 {
            let before = std::mem::replace(&mut queue.sent_bytes, sent_bytes());
            let sent = usize::try_from(queue.sent_bytes - before).unwrap_or(usize::MAX);
            queue.unsent = queue.unsent.saturating_sub(sent);
        }
        queue.waiting.max(queue.unsent)
    }

    /// Stops accepting frames. The writers drain the queues and then exit.
    pub(crate) fn finish(&self) {
        let mut queue = self.queue();
        if queue.phase == Phase::Open {
            queue.phase = Phase::Finishing;
        }
        drop(queue);
        self.low.end(Phase::Finishing);
        self.lowest.end(Phase::Finishing);
        self.wake_writers();
    }

    /// Stops accepting frames, and discards those that are queued.
    pub(crate) fn close(&self) {
        let mut queue = self.queue();
        queue.phase = Phase::Closed;
        queue.small = BytesMut::new();
        queue.small_reservation = None;
        queue.large = VecDeque::new();
        drop(queue);
        self.low.end(Phase::Closed);
        self.lowest.end(Phase::Closed);
        self.wake_writers();
    }

    fn wake_writers(&self) {
        self.small_ready.notify_one();
        self.large_ready.notify_one();
    }

    /// Records that QUIC has accepted this many queued bytes.
    fn on_accepted_by_quic(&self, bytes: usize) {
        let mut queue = self.queue();
        queue.waiting -= bytes;
    }

    /// Waits for small frames, and takes all of them. `None` when the queue has ended and is empty.
    async fn take_small(&self) -> Option<Bytes> {
        loop {
            {
                let mut queue = self.queue();
                if !queue.small.is_empty() {
                    let reservation = queue.small_reservation.take();
                    let is_large = queue.small.capacity() > REUSED_BYTES_MAX;
                    let frames = if is_large && reservation.is_some() {
                        std::mem::take(&mut queue.small)
                    } else {
                        queue.small.split()
                    };
                    return Some(budget::attach_reservation(reservation, frames.freeze()));
                }
                if queue.phase != Phase::Open {
                    return None;
                }
            }
            self.small_ready.notified().await;
        }
    }

    /// Waits for the next large frame. `None` when the queue has ended and is empty.
    async fn take_large(&self) -> Option<Bytes> {
        loop {
            {
                let mut queue = self.queue();
                if let Some(frame) = queue.large.pop_front() {
                    return Some(frame);
                }
                if queue.phase != Phase::Open {
                    return None;
                }
            }
            self.large_ready.notified().await;
        }
    }
}

/// Writes queued frames until the outbox is finished or the connection is lost. Returns when the
/// peer has acknowledged all written frames.
pub(crate) async fn write(
    link: Arc<SharedConnection>,
    stream: SendStream,
    tuning: &TransportSettings,
) {
    tokio::join!(
        write_small(&link, stream),
        write_large(&link, tuning.large_in_flight()),
        background::write(&link, Priority::Low),
        background::write(&link, Priority::Lowest),
    );
}

async fn write_small(link: &Arc<SharedConnection>, mut stream: SendStream) {
    while let Some(mut batch) = link.outbox.take_small().await {
        while !batch.is_empty() {
            let piece = batch.split_to(batch.len().min(PIECE));
            let length = piece.len();
            if stream.write_chunk(piece).await.is_err() {
                return;
            }
            link.outbox.on_accepted_by_quic(length);
        }
    }
    if stream.finish().is_ok() {
        let _ = stream.stopped().await;
    }
}

async fn write_large(link: &Arc<SharedConnection>, in_flight: u32) {
    let budget = Arc::new(Semaphore::new(in_flight as usize));
    let mut writers = JoinSet::new();
    while let Some(frame) = link.outbox.take_large().await {
        let cost = u32::try_from(frame.len())
            .unwrap_or(u32::MAX)
            .min(in_flight);
        let permit = budget
            .clone()
            .acquire_many_owned(cost)
            .await
            .expect("the budget is never closed");
        let Ok(stream) = link.quic.open_uni().await else {
            return;
        };
        while writers.try_join_next().is_some() {}
        writers.spawn(write_large_frame(link.clone(), stream, frame, permit));
    }
    while writers.join_next().await.is_some() {}
}

/// Writes one large frame. The permit is held until the peer has acknowledged the last byte,
/// because until then the frame occupies the window that it shares with small frames.
async fn write_large_frame(
    link: Arc<SharedConnection>,
    mut stream: SendStream,
    body: Bytes,
    permit: OwnedSemaphorePermit,
) {
    let cost = HEADER + body.len();
    let length = u32::try_from(body.len()).expect("checked when it was queued");
    let header = Bytes::copy_from_slice(&length.to_be_bytes());
    let _ = stream.set_priority(LARGE_PRIORITY);
    let written = stream.write_all_chunks(&mut [header, body]).await;
    link.outbox.on_accepted_by_quic(cost);
    if written.is_ok() && stream.finish().is_ok() {
        let _ = stream.stopped().await;
    }
    drop(permit);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A budget that tracks only the number of free bytes.
    struct FixedBudget(Mutex<usize>);

    impl Budget for FixedBudget {
        fn reserve(&self, _: BufferKind, bytes: usize) -> Option<usize> {
            let mut free = self.0.lock().unwrap();
            *free = free.checked_sub(bytes)?;
            Some(bytes)
        }
        fn release(&self, _: BufferKind, amount: usize) {
            *self.0.lock().unwrap() += amount;
        }
        fn commit(&self, _: usize) {}
        fn rejection(&self, _: &[u8]) -> Option<Bytes> {
            None
        }
        fn min_rate(&self) -> (std::time::Duration, usize) {
            Default::default()
        }
        fn report_too_slow(&self) -> &'static str {
            ""
        }
    }

    #[test]
    fn a_reserved_frame_is_queued_although_the_budget_is_full() {
        let budget = Arc::new(FixedBudget(Mutex::new(10_000)));
        let outbox = Outbox::new(100, 100, 1_000);
        assert!(outbox.budget.set(budget.clone()).is_ok());
        let reserved = outbox.reserve(1_000);
        let body = Bytes::from(vec![7; 900]);
        while outbox.push(body.clone()).is_ok() {}
        assert!(outbox.reserve(1_000).is_none());
        assert_eq!(outbox.push_reserved(body, reserved), Ok(()));
        outbox.close();
        assert_eq!(*budget.0.lock().unwrap(), 10_000);
    }

    #[test]
    fn the_queue_is_bounded_in_bytes() {
        let outbox = Outbox::new(100, 100, 1_000);
        let body = Bytes::from(vec![7; 46]);
        assert_eq!(outbox.push(body.clone()), Ok(()));
        assert_eq!(outbox.push(body.clone()), Ok(()));
        assert_eq!(
            outbox.push(Bytes::from_static(b"x")),
            Err(SendError::Backlogged {
                queued: 100,
                max: 100
            })
        );
        outbox.on_accepted_by_quic(50);
        assert_eq!(outbox.push(body), Ok(()));
    }

    #[test]
    fn bytes_count_as_unsent_until_quic_has_sent_them() {
        let outbox = Outbox::new(100, 100, 1_000);
        assert_eq!(outbox.push(Bytes::from(vec![7; 46])), Ok(()));
        outbox.on_accepted_by_quic(50);
        assert_eq!([0, 20, 90].map(|sent| outbox.unsent(|| sent)), [50, 30, 0]);
    }

    #[test]
    fn one_large_frame_may_exceed_the_limit() {
        let outbox = Outbox::new(100, 100, 1_000);
        let large = Bytes::from(vec![7; 500]);
        assert_eq!(outbox.push(Bytes::from_static(b"x")), Ok(()));
        assert_eq!(outbox.push(large.clone()), Ok(()));
        assert!(outbox.push(large).is_err());
    }

    #[test]
    fn frames_that_the_peer_would_reject_are_not_sent() {
        let outbox = Outbox::new(100, 100, 10);
        let long = Bytes::from(vec![7; 11]);
        assert_eq!(
            outbox.push(long),
            Err(SendError::TooLarge {
                length: 11,
                max: 10
            })
        );
        assert_eq!(outbox.push(Bytes::new()), Err(SendError::Empty));
        outbox.finish();
        assert_eq!(
            outbox.push(Bytes::from_static(b"x")),
            Err(SendError::Closed)
        );
        assert_eq!(outbox.queued_bytes(), 0);
    }
}
