//! Deterministic metering of the CPU work and the memory of one request.

use crate::Error;

/// A request's remaining budget of reply bytes and steps.
///
/// A step takes 2 to 3 ns. It compares one byte with a pattern, or copies a few bytes. Work in
/// proportion to the size of the request itself is not counted, because that size has its own
/// limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    bytes: usize,
    steps: usize,
    /// Whether it has rejected anything.
    is_exceeded: bool,
}

impl Budget {
    /// The steps of a request. They take about 20 ms.
    pub const STEPS: usize = 1 << 23;
    /// How many bytes are copied in one step.
    pub const BYTES_PER_STEP: usize = 16;
    /// The steps for handling one command, field or element.
    pub const STEPS_PER_ITEM: usize = 64;
    /// The steps for passing one subscription in a search.
    pub const STEPS_PER_NAME: usize = 16;
    /// The steps for passing one field or element in a search, or for adding it to a reply.
    pub(crate) const STEPS_PER_VISIT: usize = 4;

    /// The budget of a request whose replies may have so many bytes together.
    #[must_use]
    pub fn new(bytes: usize) -> Budget {
        Budget {
            bytes,
            steps: Budget::STEPS,
            is_exceeded: false,
        }
    }

    /// A budget of so many steps, at most [`Budget::STEPS`], for work without a reply.
    #[must_use]
    pub fn of_steps(steps: usize) -> Budget {
        Budget {
            steps,
            ..Budget::new(0)
        }
    }

    /// The budget of a request on a value that may have so many bytes. A merge can make a value
    /// larger than its limit, and clients must still be able to read it.
    #[must_use]
    pub fn for_values(bytes_max: usize) -> Budget {
        Budget::new(bytes_max.max(1 << 20).saturating_mul(3))
    }

    /// Spends bytes.
    ///
    /// # Errors
    /// [`Error::OverBudget`], if fewer are left.
    pub fn spend_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.is_exceeded |= bytes > self.bytes;
        self.bytes = self.bytes.checked_sub(bytes).ok_or(Error::OverBudget)?;
        Ok(())
    }

    /// Spends steps.
    ///
    /// # Errors
    /// [`Error::OverBudget`], if fewer are left.
    pub fn spend_steps(&mut self, steps: usize) -> Result<(), Error> {
        self.is_exceeded |= steps > self.steps;
        self.steps = self.steps.checked_sub(steps).ok_or(Error::OverBudget)?;
        Ok(())
    }

    /// The bytes that are left.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The steps that are left.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps
    }

    /// The steps that were spent. More than [`Budget::STEPS`] if the budget has rejected anything.
    /// So a replica rejects a write to several keys that it could run only in part.
    #[must_use]
    pub fn steps_spent(&self) -> usize {
        if self.is_exceeded {
            Budget::STEPS + 1
        } else {
            Budget::STEPS - self.steps
        }
    }

    /// Allows so many bytes again, because the replies so far were dropped.
    pub(crate) fn set_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
    }
}
