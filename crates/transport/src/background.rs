//! Priority queues for background frames. No request waits for such frames, so all other frames are
//! sent first.
//!
//! Each [`Priority`] has its own queue. Frames leave it in batches. Each batch has its own stream
//! with a low priority, and only a few batches are in flight at once.
//!
//! Lowest-priority frames accumulate while a batch is in flight, and are sent when that batch is
//! acknowledged or the next one is full (as in Nagle's algorithm, RFC 896). This delays them by at
//! most one round trip, but lets them share packets and compress better.
//!
//! *Invariant:* the queue counts a frame until the peer has acknowledged it. This also bounds the
//! unacknowledged data of such frames in QUIC, and leaves room for urgent frames in the
//! connection's window.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use quinn::SendStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use crate::batch::{BATCH_MAX, pack};
use crate::connection::SharedConnection;
use crate::frame::{self, HEADER};
use crate::outbox::{Phase, SendError};

/// Maximum number of batches of one priority in flight. Each batch uses a QUIC stream, and batches
/// share the stream limit with large frames. Six batches of 256 KiB carry 15 MB per second at a
/// round-trip time of 100 ms.
const BATCHES_MAX: usize = 6;

/// The priority of a frame that is not urgent. See
/// [`Sender::send_background`](crate::Sender::send_background).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Sent after all frames from [`Sender::send`](crate::Sender::send).
    Low,
    /// Sent after [`Priority::Low`] frames as well.
    Lowest,
}

impl Priority {
    /// The priority of the QUIC streams. Large frames have priority 0.
    fn quic_stream_priority(self) -> i32 {
        match self {
            Priority::Low => -1,
            Priority::Lowest => -2,
        }
    }
}

struct Queue {
    phase: Phase,
    frames: VecDeque<Bytes>,
    /// Bytes of all frames that the peer has not acknowledged yet.
    bytes: usize,
    /// The part of `bytes` that has been sent, but not acknowledged yet.
    sent: usize,
}

impl Queue {
    /// Whether to wait for more frames before the next batch is sent.
    fn delays_batch(&self, priority: Priority) -> bool {
        priority == Priority::Lowest
            && self.phase == Phase::Open
            && self.sent > 0
            && self.bytes - self.sent < BATCH_MAX
    }
}

/// The queue for one priority.
pub(crate) struct BackgroundQueue {
    queue: Mutex<Queue>,
    ready: Notify,
    max: usize,
}

/// The content of one stream.
struct StreamPayload {
    /// The header and the body of a batch, or of a single frame that is too large for a batch.
    chunks: [Bytes; 2],
    /// The number of bytes that the payload counts against the queue's limit.
    cost: usize,
}

impl BackgroundQueue {
    pub(crate) fn new(max: usize) -> Self {
        BackgroundQueue {
            queue: Mutex::new(Queue {
                phase: Phase::Open,
                frames: VecDeque::new(),
                bytes: 0,
                sent: 0,
            }),
            ready: Notify::new(),
            max,
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no panic under this lock")
    }

    /// Queues a frame, unless too many bytes are queued. An empty queue accepts a frame of any
    /// size.
    pub(crate) fn push(&self, body: Bytes) -> Result<(), SendError> {
        let mut queue = self.queue();
        if queue.phase != Phase::Open {
            return Err(SendError::Closed);
        }
        let cost = HEADER + body.len();
        if queue.bytes > 0 && queue.bytes + cost > self.max {
            return Err(SendError::Backlogged {
                queued: queue.bytes,
                max: self.max,
            });
        }
        queue.bytes += cost;
        queue.frames.push_back(body);
        drop(queue);
        self.ready.notify_one();
        Ok(())
    }

    /// Bytes that the peer has not acknowledged yet.
    pub(crate) fn bytes(&self) -> usize {
        self.queue().bytes
    }

    pub(crate) fn end(&self, phase: Phase) {
        let mut queue = self.queue();
        if queue.phase != Phase::Closed {
            queue.phase = phase;
        }
        if phase == Phase::Closed {
            queue.frames = VecDeque::new();
        }
        drop(queue);
        self.ready.notify_one();
    }

    /// Waits for the next payload to send. Returns `None` once the queue has ended and is empty.
    async fn next(&self, priority: Priority) -> Option<StreamPayload> {
        loop {
            {
                let mut queue = self.queue();
                if !queue.delays_batch(priority) {
                    if let Some(outgoing) = take_batch(&mut queue.frames) {
                        queue.sent += outgoing.cost;
                        return Some(outgoing);
                    }
                    if queue.phase != Phase::Open {
                        return None;
                    }
                }
            }
            self.ready.notified().await;
        }
    }

    fn on_acknowledged(&self, bytes: usize) {
        let mut queue = self.queue();
        queue.bytes -= bytes;
        queue.sent -= bytes;
        drop(queue);
        self.ready.notify_one();
    }
}

/// Takes as many frames as fit into a batch.
fn take_batch(frames: &mut VecDeque<Bytes>) -> Option<StreamPayload> {
    let mut batch = BytesMut::new();
    while let Some(body) = frames.pop_front() {
        if batch.len() + HEADER + body.len() <= BATCH_MAX {
            frame::append_frame(&mut batch, &body);
        } else if batch.is_empty() {
            let length = u32::try_from(body.len()).expect("checked when it was queued");
            let header = Bytes::copy_from_slice(&length.to_be_bytes());
            return Some(StreamPayload {
                cost: HEADER + body.len(),
                chunks: [header, body],
            });
        } else {
            frames.push_front(body);
            break;
        }
    }
    (!batch.is_empty()).then(|| StreamPayload {
        cost: batch.len(),
        chunks: pack(batch.freeze()),
    })
}

/// Sends the frames of this priority, until the queue has ended and is empty, or the connection is
/// lost.
pub(crate) async fn write(link: &Arc<SharedConnection>, priority: Priority) {
    let slots = Arc::new(Semaphore::new(BATCHES_MAX));
    let mut in_flight = JoinSet::new();
    loop {
        let slot = slots
            .clone()
            .acquire_owned()
            .await
            .expect("the places are never closed");
        let Some(outgoing) = link.outbox.background(priority).next(priority).await else {
            break;
        };
        let Ok(stream) = link.quic.open_uni().await else {
            return;
        };
        while in_flight.try_join_next().is_some() {}
        let _ = stream.set_priority(priority.quic_stream_priority());
        in_flight.spawn(write_payload(
            link.clone(),
            priority,
            stream,
            outgoing,
            slot,
        ));
    }
    while in_flight.join_next().await.is_some() {}
}

/// Writes one stream, and releases its slot once the peer has acknowledged the last byte.
async fn write_payload(
    link: Arc<SharedConnection>,
    priority: Priority,
    mut stream: SendStream,
    mut outgoing: StreamPayload,
    slot: OwnedSemaphorePermit,
) {
    let written = stream.write_all_chunks(&mut outgoing.chunks).await;
    if written.is_ok() && stream.finish().is_ok() {
        let _ = stream.stopped().await;
    }
    link.outbox
        .background(priority)
        .on_acknowledged(outgoing.cost);
    drop(slot);
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn a_rejected_frame_changes_nothing() {
        let queue = BackgroundQueue::new(100);
        let body = Bytes::from(vec![7; 46]);
        assert_eq!(queue.push(body.clone()), Ok(()));
        assert_eq!(queue.push(body.clone()), Ok(()));
        let backlogged = SendError::Backlogged {
            queued: 100,
            max: 100,
        };
        assert_eq!(queue.push(body.clone()), Err(backlogged.clone()));
        // Frames count until they are acknowledged.
        let next = pin!(queue.next(Priority::Lowest)).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Some(outgoing)) = next else {
            panic!("both are ready");
        };
        assert_eq!(outgoing.cost, 100);
        assert_eq!(queue.push(body.clone()), Err(backlogged));
        queue.on_acknowledged(outgoing.cost);
        assert_eq!(queue.push(Bytes::from(vec![7; 1_000])), Ok(()), "alone");
        assert!(queue.push(body).is_err());
    }

    #[test]
    fn lowest_priority_frames_are_collected_while_a_batch_is_in_flight() {
        for (priority, delays_batch) in [(Priority::Low, false), (Priority::Lowest, true)] {
            let queue = BackgroundQueue::new(10 * BATCH_MAX);
            let next = || {
                let mut next = pin!(queue.next(priority));
                match next.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(outgoing) => outgoing.map(|outgoing| outgoing.cost),
                    Poll::Pending => None,
                }
            };
            let push = |bytes: usize| queue.push(Bytes::from(vec![7; bytes])).unwrap();
            push(96);
            assert_eq!(next(), Some(100), "nothing is under way");
            push(96);
            assert_eq!(next(), (!delays_batch).then_some(100));
            push(BATCH_MAX - HEADER);
            assert!(next().is_some(), "the next batch is full");
            push(96);
            queue.end(Phase::Finishing);
            while next().is_some() {}
            assert!(queue.queue().frames.is_empty());
        }
    }

    #[test]
    fn batches_are_bounded_and_keep_the_order() {
        let frame = |length: usize| Bytes::from(vec![7; length]);
        let sizes = [10, BATCH_MAX, 20, BATCH_MAX - 2 * HEADER - 20, 30];
        let mut frames: VecDeque<Bytes> = sizes.iter().map(|size| frame(*size)).collect();
        let costs: Vec<usize> = std::iter::from_fn(|| take_batch(&mut frames))
            .map(|outgoing| outgoing.cost)
            .collect();
        assert_eq!(costs, [14, BATCH_MAX + HEADER, BATCH_MAX, 34]);
    }
}
