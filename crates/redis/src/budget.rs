//! Deterministic metering of the CPU work and the memory of one request.

use crate::Error;

/// A request's remaining budget of reply bytes and CPU work. The work is measured in abstract
/// *steps*.
///
/// A step takes 2 to 3 ns. It compares one byte with a pattern, or copies a few bytes. Work in
/// proportion to the size of the request itself is not counted, because that size has its own
/// limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    bytes: usize,
    steps: usize,
    /// Whether any attempt to spend bytes or steps has exceeded the budget.
    is_exceeded: bool,
}

impl Budget {
    /// The CPU work limit per request, in steps of 2 to 3 ns: about 20 ms in total.
    pub const STEPS: usize = 1 << 23;
    /// The number of copied bytes that cost one step of the CPU budget.
    pub const BYTES_PER_STEP: usize = 16;
    /// The CPU budget charged for processing one command, field or element, in steps.
    pub const STEPS_PER_ITEM: usize = 64;
    /// The CPU budget charged for scanning one subscription, in steps.
    pub const STEPS_PER_NAME: usize = 16;
    /// The CPU budget charged for scanning one field or element, or adding it to a reply, in steps.
    pub(crate) const STEPS_PER_VISIT: usize = 4;

    /// Creates the budget for a request whose replies may total `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Budget {
        Budget {
            bytes,
            steps: Budget::STEPS,
            is_exceeded: false,
        }
    }

    /// Creates a CPU budget of `steps`, at most [`Budget::STEPS`], for work without a reply.
    #[must_use]
    pub fn with_steps(steps: usize) -> Budget {
        Budget {
            steps,
            ..Budget::new(0)
        }
    }

    /// Creates the budget for a request, given the value size limit. It includes headroom, because
    /// a merge can make a value exceed that limit, and clients must still be able to read it.
    #[must_use]
    pub fn for_values(bytes_max: usize) -> Budget {
        Budget::new(bytes_max.max(1 << 20).saturating_mul(3))
    }

    /// Deducts reply bytes from the budget.
    ///
    /// # Errors
    /// [`Error::OverBudget`] if too few bytes remain.
    pub fn spend_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.is_exceeded |= bytes > self.bytes;
        self.bytes = self.bytes.checked_sub(bytes).ok_or(Error::OverBudget)?;
        Ok(())
    }

    /// Deducts CPU work from the budget, in steps.
    ///
    /// # Errors
    /// [`Error::OverBudget`] if too few steps remain.
    pub fn spend_steps(&mut self, steps: usize) -> Result<(), Error> {
        self.is_exceeded |= steps > self.steps;
        self.steps = self.steps.checked_sub(steps).ok_or(Error::OverBudget)?;
        Ok(())
    }

    /// Returns the remaining reply bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the remaining CPU budget, in steps.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps
    }

    /// Returns the CPU work spent so far, in steps. If the budget was ever exceeded, the result is
    /// more than [`Budget::STEPS`], so that a replica rejects a multi-key write that it could only
    /// partly execute.
    #[must_use]
    pub fn steps_spent(&self) -> usize {
        if self.is_exceeded {
            Budget::STEPS + 1
        } else {
            Budget::STEPS - self.steps
        }
    }

    /// Resets the byte budget after the replies so far have been discarded.
    pub(crate) fn set_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
    }
}
