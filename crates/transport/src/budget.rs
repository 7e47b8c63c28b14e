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
    /// Send memory for frames that do not exist yet:
    /// [`Sender::reserve`](crate::Sender::reserve).
    Reserved,
}

/// The memory that a connection may use. Its methods must not call the connection.
pub trait Budget: Send + Sync {
    /// Reserves memory for a frame. Returns the amount to release later, or `None` without room.
    fn reserve(&self, buffer: BufferKind, bytes: usize) -> Option<usize>;

    /// Releases reserved memory.
    fn release(&self, buffer: BufferKind, amount: usize);

    /// Moves an amount from [`BufferKind::Reserved`] to [`BufferKind::Send`].
    fn commit(&self, amount: usize);

    /// The response to a received frame that had no room, given its first bytes. With `None`, the
    /// connection is closed.
    fn rejection(&self, head: &[u8]) -> Option<Bytes>;

    /// An interval, and how many bytes of an unfinished frame must arrive in each.
    fn min_rate(&self) -> (Duration, usize);

    /// Reports that a frame was slower. Returns the reason for closing the connection.
    fn report_too_slow(&self) -> &'static str;
}

/// Reserved memory. Dropping it releases the memory.
pub struct Reservation {
    budget: Arc<dyn Budget>,
    buffer: BufferKind,
    amount: usize,
}

impl Reservation {
    /// `None` if the budget has no room.
    pub(crate) fn new(budget: &Arc<dyn Budget>, buffer: BufferKind, bytes: usize) -> Option<Self> {
        let amount = budget.reserve(buffer, bytes)?;
        Some(Reservation {
            budget: Arc::clone(budget),
            buffer,
            amount,
        })
    }

    /// Turns `bytes` into send memory, and releases the rest. `None` if fewer are reserved.
    pub(crate) fn commit(mut self, bytes: usize) -> Option<Self> {
        let excess = self.amount.checked_sub(bytes)?;
        self.budget.release(self.buffer, excess);
        self.budget.commit(bytes);
        (self.buffer, self.amount) = (BufferKind::Send, bytes);
        Some(self)
    }

    /// Takes over another reservation for the same buffer.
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

/// The same bytes, which keep the reservation until their last slice is dropped. QUIC holds slices
/// until they are acknowledged, so the reservation also covers its send window.
pub(crate) fn attach(reservation: Option<Reservation>, data: Bytes) -> Bytes {
    match reservation {
        Some(reservation) => Bytes::from_owner(ReservedBytes {
            data,
            _reservation: reservation,
        }),
        None => data,
    }
}
