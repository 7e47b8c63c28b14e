//! The retry budget: a token bucket that limits hedged requests and retries.
//!
//! Resending helps as long as few requests need it. If all of them do, the cluster is overloaded,
//! and doubling the traffic makes that worse. Each request therefore deposits a fraction of a
//! token, and each hedge or retry spends a whole token. The bucket's capacity is the burst size.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The budget units that one hedge or retry costs. Each regular request deposits `percent` units.
const COST: u64 = 100;

/// A token bucket for retries or hedges, shared by all clones of a client.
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

    /// Credits the budget for one regular request.
    pub(crate) fn deposit(&self) {
        // The budget is normally full. Skipping the write then avoids contention with other threads
        // that read the counter.
        if self.left.load(Relaxed) < self.max {
            let _ = self.left.try_update(Relaxed, Relaxed, |balance| {
                Some((balance + self.percent).min(self.max))
            });
        }
    }

    /// Debits the cost of one extra request. Returns `false` if the budget is exhausted.
    pub(crate) fn try_spend(&self) -> bool {
        self.left
            .try_update(Relaxed, Relaxed, |balance| balance.checked_sub(COST))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_allows_a_burst_plus_a_percentage_of_requests() {
        let budget = RetryBudget::new(20, 3);
        let spend_all = || (0..100).take_while(|_| budget.try_spend()).count();
        assert_eq!(spend_all(), 3);
        assert_eq!(spend_all(), 0);
        for _ in 0..10 {
            budget.deposit();
        }
        assert_eq!(spend_all(), 2);
        for _ in 0..1_000 {
            budget.deposit();
        }
        assert_eq!(spend_all(), 3);
    }
}
