//! Detects a saturated link to another region from the trend of its send queues.
//!
//! Queue age cannot distinguish a saturated link from a burst, because it also grows while a burst
//! drains, so this module tracks queue size instead. As in CoDel (RFC 8289), only a *standing
//! queue* counts: one that has not emptied for a whole window.
//!
//! The transport releases bytes in large batches, so the size oscillates. A queue is considered to
//! be draining if its peak is clearly lower in the second half of the window than in the first. Any
//! other standing queue means that the link is saturated.

use std::collections::VecDeque;

use quorate_protocol::BacklogTrend;

/// The number of samples in the window, at one sample per second. With fewer, each half would be
/// shorter than the time between two batches at 2 Mbit/s. With more, operators would be warned
/// later.
const WINDOW: usize = 16;

/// A queue is draining only if its peak falls by more than 1/`SHRINK_DIVISOR`. A smaller change is
/// noise, or means that the queue would need more than four minutes to drain.
const SHRINK_DIVISOR: u64 = 32;

/// A queue counts as empty below this size, in bytes.
const STANDING_BYTES_MIN: u64 = 16 << 10;

/// A snapshot of the send queues to one region.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueSample {
    pub(crate) bytes: u64,
    /// Whether a full queue has dropped writes since the last sample.
    pub(crate) has_dropped: bool,
}

/// The latest samples since the queues were last empty.
#[derive(Debug, Default)]
pub(crate) struct QueueTrend(VecDeque<QueueSample>);

impl QueueTrend {
    pub(crate) fn add(&mut self, sample: QueueSample) {
        if sample.bytes < STANDING_BYTES_MIN {
            return self.0.clear();
        }
        if self.0.len() == WINDOW {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns whether the standing queue is growing or draining, or `None` if there is none.
    pub(crate) fn backlog(&self) -> Option<BacklogTrend> {
        if self.0.len() < WINDOW {
            return None;
        }
        let earlier = self.0.range(..WINDOW / 2).map(|s| s.bytes).max()?;
        let later = self.0.range(WINDOW / 2..).map(|s| s.bytes).max()?;
        let shrinks = later < earlier - earlier / SHRINK_DIVISOR;
        let overflows = self.0.range(WINDOW / 2..).any(|sample| sample.has_dropped);
        Some(if shrinks && !overflows {
            BacklogTrend::Draining
        } else {
            BacklogTrend::Growing
        })
    }
}
