//! The retry budget: a token bucket that limits hedged requests and retries.
//!
//! Sending a request twice helps while few requests need it. If all of them need it, the cluster is
//! overloaded, and twice as many requests make that worse. So each request adds a fraction of one
//! extra request to a budget, and each hedge or retry takes a whole one out. The budget has a
//! maximum, which is the size of a burst.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The cost of one extra request. Each request adds `percent` to the budget.
const COST: u64 = 100;

/// Shared by all clones of a client.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    left: AtomicU64,
    percent: u64,
    max: u64,
}

impl RetryBudget {
    /// Allows `percent` extra requests per hundred requests. The budget starts full, with `burst`
    /// extra requests.
    pub(crate) fn new(percent: u64, burst: u64) -> RetryBudget {
        RetryBudget {
            left: AtomicU64::new(burst * COST),
            percent,
            max: burst * COST,
        }
    }

    /// Adds the share of one request.
    pub(crate) fn deposit(&self) {
        // In normal operation the budget is full. Then write nothing, because other threads read
        // the same memory.
        if self.left.load(Relaxed) < self.max {
            let raised = |left: u64| Some((left + self.percent).min(self.max));
            let _ = self.left.fetch_update(Relaxed, Relaxed, raised);
        }
    }

    /// Takes out one extra request. Returns false if the budget is too low.
    pub(crate) fn try_spend(&self) -> bool {
        let reduced = |left: u64| left.checked_sub(COST);
        self.left.fetch_update(Relaxed, Relaxed, reduced).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_requests_and_a_burst_may_be_spent() {
        let budget = RetryBudget::new(20, 3);
        let spend = || (0..100).take_while(|_| budget.try_spend()).count();
        assert_eq!((spend(), spend()), (3, 0));
        (0..10).for_each(|_| budget.deposit());
        assert_eq!(spend(), 2);
        (0..1_000).for_each(|_| budget.deposit());
        assert_eq!(spend(), 3);
    }
}
