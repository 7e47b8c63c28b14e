//! Memory accounting for the frames of a client connection, against limits that the caller sets.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

/// The buffers of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BufferKind {
    /// Large frames, from their announcement until the application drops them.
    Receive,
    /// All frames, from [`Sender::send`](crate::Sender::send) until the peer acknowledges them.
    Send,
    /// Send memory set aside for future frames by [`Sender::reserve`](crate::Sender::reserve).
    Reserved,
}

/// A connection's memory budget. Implementations must not call back into the connection.
pub trait Budget: Send + Sync {
    /// Reserves memory for a frame. Returns the amount to release later, or `None` if the budget is
    /// exhausted.
    fn reserve(&self, buffer: BufferKind, bytes: usize) -> Option<usize>;

    /// Releases reserved memory.
    fn release(&self, buffer: BufferKind, amount: usize);

    /// Moves an amount from [`BufferKind::Reserved`] to [`BufferKind::Send`].
    fn commit(&self, amount: usize);

    /// Builds the response to a received frame that exceeded the budget, given the frame's first
    /// bytes. Returning `None` closes the connection.
    fn rejection(&self, head: &[u8]) -> Option<Bytes>;

    /// The minimum transfer rate for a partial frame, as an interval and the bytes required per
    /// interval.
    fn min_rate(&self) -> (Duration, usize);

    /// Reports that a frame arrived below the minimum rate. Returns the reason for closing the
    /// connection.
    fn report_too_slow(&self) -> &'static str;
}

/// Reserved memory. Dropping it releases the memory.
pub struct Reservation {
    budget: Arc<dyn Budget>,
    buffer: BufferKind,
    amount: usize,
}

impl Reservation {
    /// Reserves `bytes`, or returns `None` if the budget is exhausted.
    pub(crate) fn new(budget: &Arc<dyn Budget>, buffer: BufferKind, bytes: usize) -> Option<Self> {
        let amount = budget.reserve(buffer, bytes)?;
        Some(Reservation {
            budget: Arc::clone(budget),
            buffer,
            amount,
        })
    }

    /// Converts `bytes` of this reservation into send memory, and releases the rest. Returns `None`
    /// if the reservation is smaller than `bytes`.
    pub(crate) fn commit(mut self, bytes: usize) -> Option<Self> {
        let excess = self.amount.checked_sub(bytes)?;
        self.budget.release(self.buffer, excess);
        self.budget.commit(bytes);
        self.buffer = BufferKind::Send;
        self.amount = bytes;
        Some(self)
    }

    /// Absorbs another reservation for the same buffer.
    pub(crate) fn merge(&mut self, mut other: Reservation) {
        self.amount += std::mem::take(&mut other.amount);
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reservation({:?}, {} bytes)", self.buffer, self.amount)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.budget.release(self.buffer, self.amount);
        }
    }
}

struct ReservedBytes {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Wraps `data` so that the reservation is held until the last `Bytes` that refers to it is
/// dropped. QUIC keeps sent data until it is acknowledged, so the reservation also covers QUIC's
/// send window.
pub(crate) fn attach_reservation(reservation: Option<Reservation>, data: Bytes) -> Bytes {
    match reservation {
        Some(reservation) => Bytes::from_owner(ReservedBytes {
            data,
            _reservation: reservation,
        }),
        None => data,
    }
}
