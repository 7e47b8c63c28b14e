//! Reserves memory for a response before its request is sent. The store rejects a request whose
//! response would be larger, and changes nothing.

use quorate_crdt::{NAMED_MAX, Operation};
use quorate_protocol::{Action, Request};
use quorate_redis::{Error, KeyCommand};

use crate::redis::budget::{MemoryBudget, SMALL_REPLY_BYTES};

/// The response memory that is included in each store permit, in bytes.
const PERMIT_BYTES: usize = 256 << 10;
/// The memory that a pop command such as `LPOP` reserves before its reply size is known, in bytes.
const POP_BYTES: usize = 16 << 10;

/// Whether the command is a pop, whose reply is the only copy of the data that it removes.
pub(super) fn is_pop(command: &KeyCommand) -> bool {
    match command.command().name {
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" | "getdel" | "getset" => true,
        "set" => {
            let mut options = command.arguments().iter().skip(1);
            options.any(|option| option.eq_ignore_ascii_case(b"get"))
        }
        _ => false,
    }
}

/// Returns the reply size limit in bytes, if the request is a Redis write that includes a pop.
/// A node must reserve this much before it runs the request, because a dropped reply loses data.
#[must_use]
pub fn pop_reply_bytes_max(request: &Request) -> Option<usize> {
    let Request::Write(write) = request else {
        return None;
    };
    let bytes_max = write.options.response_bytes_max?;
    let operations = write.keys.iter().flat_map(|key| match &key.action {
        Action::Change(change) => change.operations.as_slice(),
        _ => &[],
    });
    let mut named = 0;
    for bytes in operations {
        // The node rejects a request that is malformed or names too many elements.
        let operation = Operation::decode(bytes).ok()?;
        named += operation.item_count().max(1);
        if named > NAMED_MAX {
            return None;
        }
        if matches!(&operation, Operation::Redis(command) if is_pop(command)) {
            return Some(bytes_max as usize);
        }
    }
    None
}

/// The memory for one response. Dropping it releases the reservation.
pub(super) struct ResponseMemory<'a> {
    budget: &'a MemoryBudget,
    bytes_max: usize,
    /// The part of `bytes_max` that is charged to the budget.
    reserved_bytes: usize,
    /// Whether `bytes_max` relies on the store permit, which is released before the replies are
    /// sent.
    uses_permit: bool,
}

impl<'a> ResponseMemory<'a> {
    /// Uses the memory included in the store permit, without reserving any more.
    pub(super) fn from_permit(budget: &'a MemoryBudget) -> Self {
        ResponseMemory {
            budget,
            bytes_max: PERMIT_BYTES,
            reserved_bytes: 0,
            uses_permit: true,
        }
    }

    /// Reserves memory for replies that must not be dropped, so that
    /// [`ResponseMemory::keep_replies`] cannot fail. This succeeds even if the pool is exhausted,
    /// because each command has already been charged for a small reply.
    pub(super) fn guaranteed(budget: &'a MemoryBudget, replies: usize) -> Self {
        let reserved_bytes = budget.take(POP_BYTES).map_or(0, |()| POP_BYTES);
        ResponseMemory {
            budget,
            bytes_max: reserved_bytes + replies * SMALL_REPLY_BYTES,
            reserved_bytes,
            uses_permit: false,
        }
    }

    pub(super) fn budget(&self) -> &'a MemoryBudget {
        self.budget
    }

    pub(super) fn bytes_max(&self) -> u32 {
        u32::try_from(self.bytes_max).unwrap_or(u32::MAX)
    }

    /// Reserves memory for a response of this size.
    pub(super) fn grow(&mut self, bytes: u32) -> Result<(), Error> {
        let bytes = self.bytes_max.max(bytes as usize);
        self.budget.take(bytes - self.reserved_bytes)?;
        self.bytes_max = bytes;
        self.reserved_bytes = bytes;
        self.uses_permit = false;
        Ok(())
    }

    /// Leaves the replies charged to the budget, and releases the rest of the reservation.
    pub(super) fn keep_replies(mut self, reply_bytes: usize) -> Result<(), Error> {
        if self.uses_permit {
            return self.budget.take(reply_bytes);
        }
        self.reserved_bytes = self.reserved_bytes.saturating_sub(reply_bytes);
        Ok(())
    }
}

impl Drop for ResponseMemory<'_> {
    fn drop(&mut self) {
        self.budget.release(self.reserved_bytes);
    }
}
